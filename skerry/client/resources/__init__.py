"""One class for each resource of the API. `Client` has an attribute for each."""
