"""The `netns` backend: a network namespace per process, and network faults from nftables."""
