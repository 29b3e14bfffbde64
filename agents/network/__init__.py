"""The network of a node: firewall rules, virtual IPs, published ports and DNS."""
