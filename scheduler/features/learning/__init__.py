"""Learned policies: let a trained model choose the scheduling profile, and when to rebalance."""
