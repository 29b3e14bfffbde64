"""Commands that inject faults and study the results: ``chaos``, ``trace``, ``sim`` and the dashboard."""
