"""Search for the faults that make a scenario fail (``skerry chaos search``). Start at `engine.py`."""
