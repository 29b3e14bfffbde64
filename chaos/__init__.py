"""Fault injection and verification: a deterministic simulator, a fuzzer, chaos scenarios and trace checkers."""
