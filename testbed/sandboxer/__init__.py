"""Drive a real sandboxer without an agent."""
