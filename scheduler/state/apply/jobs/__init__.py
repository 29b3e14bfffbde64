"""Apply the commands and rules of a job's life, from admission to garbage collection."""
