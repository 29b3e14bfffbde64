"""The request handlers, with one module per resource."""
