"""Commands that set up a machine: a development cluster, ``doctor``, the dashboard, examples and editor schemas."""
