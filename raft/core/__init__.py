"""The Raft protocol as a pure state machine: events in, effects out, with no I/O."""
