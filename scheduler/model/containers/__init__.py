"""What runs on a node: the task, its image, its health check and its driver."""
