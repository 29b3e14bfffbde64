"""A long live run with job churn, traffic and faults, which fails if resource use or latency grows."""
