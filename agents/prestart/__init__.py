"""Turn an assignment into a start request for the sandboxer. `hooks` runs the steps in order."""
