"""Run the Raft core: the asyncio driver, background threads, the state machine and telemetry."""
