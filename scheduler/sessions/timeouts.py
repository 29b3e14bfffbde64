"""How long a session waits for Raft. Read these through the module, because the fuzzer overrides them."""

BARRIER_S = 2.0
PROPOSE_S = 5.0
