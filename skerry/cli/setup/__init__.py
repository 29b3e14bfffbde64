"""Commands that set up a machine: a development cluster, the dashboard, the examples and editor schemas."""
