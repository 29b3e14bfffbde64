"""The HTTP API framework: routing, OpenAPI, problem documents and multiplexed client streams."""
