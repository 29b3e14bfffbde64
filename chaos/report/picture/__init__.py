"""The picture of a cluster at one moment, which the dashboard draws live and the report plays back.

`state` defines what the picture is given, and ``picture.js`` draws it.
"""
