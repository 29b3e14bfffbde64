"""Commands that operate a cluster: daemons, members, configuration and backups."""
