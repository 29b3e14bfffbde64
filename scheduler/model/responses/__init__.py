"""The responses of the HTTP API, by resource. The client returns them, and OpenAPI describes them."""
