"""How traffic reaches workloads: addresses, services, the catalog and HTTP routes."""
