"""Turn a trace into a narrative summary (`skerry trace explain`)."""
