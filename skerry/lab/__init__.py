"""Tools for experiments: the development cluster, scenario runs, the dashboard, replay and training."""
