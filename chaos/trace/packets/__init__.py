"""The packets between the members of a system under test: their capture file, and what became of each."""
