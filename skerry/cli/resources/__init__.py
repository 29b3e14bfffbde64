"""Commands for the objects that jobs use, such as services, secrets, volumes and locks."""
