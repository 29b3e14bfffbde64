"""Optional features, each in a folder of its own. The core imports none of them. See DESIGN.md in this directory."""
