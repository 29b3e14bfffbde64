"""Other consensus systems that the Raft benchmark measures for comparison."""
