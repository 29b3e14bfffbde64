"""Present a run to its reader: `story` tells what happened, and `pages` renders the report and the timeline."""
