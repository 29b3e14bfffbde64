"""What the clients of a run did and saw: their writes and HTTP requests, their jobs, and the outages."""
