"""The node's DNS server, which runs as a process of its own, and the ``resolv.conf`` of workloads."""
