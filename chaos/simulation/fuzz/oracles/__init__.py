"""Checks of a fuzzer run that need its plan or live state, and not only its trace."""
