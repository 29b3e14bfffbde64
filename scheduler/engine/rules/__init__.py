"""The individual placement rules, with kube-scheduler's semantics, as functions over all nodes."""
