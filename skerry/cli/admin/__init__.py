"""Commands that run and administer a cluster: daemons, members, backups, certificates and ``doctor``."""
