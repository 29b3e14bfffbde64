"""A long live run with job churn and faults, which fails if resource use or latency grows."""
