"""Sites: place by latency, cost, energy and carbon intensity, and wait for a cleaner hour."""
