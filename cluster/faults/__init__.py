"""The parts of fault injection that the chaos harness shares with the processes that it tests."""
