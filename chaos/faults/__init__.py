"""One class for each fault, and the engine that selects targets, injects faults, heals them and proves their effect."""
