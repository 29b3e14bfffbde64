"""The claims that a run makes, and the verdict that follows from them."""
