"""The HTTP API framework: routing, OpenAPI, problem documents and the shares of tenants."""
