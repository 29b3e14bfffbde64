"""Available mode: scheduling on a replica without a quorum, and the merge afterwards. See DESIGN.md."""
