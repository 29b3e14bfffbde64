"""Compare rollouts with those of the real kube-controller-manager. See docs/conformance.md."""
