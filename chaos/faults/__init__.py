"""The fault registry, and the links that each network fault affects."""
