"""Apply the commands that change a node, and the reports that its agent sends."""
