"""Apply the commands that decide where allocations run."""
