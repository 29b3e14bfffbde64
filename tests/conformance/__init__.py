"""Compare Skerry's placement rules with kube-scheduler's test cases."""
