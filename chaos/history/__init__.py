"""Operation histories and a linearizability checker, in the style of Jepsen's Knossos."""
