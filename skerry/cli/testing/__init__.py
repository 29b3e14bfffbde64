"""Commands for test clusters and faults: ``dev``, ``chaos``, ``trace``, ``sim`` and the dashboard."""
