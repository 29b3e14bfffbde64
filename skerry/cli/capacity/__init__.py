"""Commands that manage nodes and how their capacity is shared, and that compare scheduling policies."""
