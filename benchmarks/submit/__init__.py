"""Latency and throughput from job submission to committed placement."""
