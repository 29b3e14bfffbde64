"""Download the public data sets that the policy benchmarks replay."""
