"""The dashboard: a web server that is an ordinary client of every replica and of the chaos API."""
