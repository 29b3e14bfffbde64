"""Linux isolation primitives: namespaces, UIDs, capabilities, seccomp and networking."""
