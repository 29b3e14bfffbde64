# A test suite in the format of Antithesis. See docs/guides/antithesis.md.
services:
  store:
    build:
      context: .
      args:
        PYTHON: ${PYTHON_IMAGE:-python:3}
    image: suite-example
    command: [python3, /app/store.py]
    environment:
      FLUSH: ${FLUSH:-0}

  client:
    image: suite-example
    command: [python3, /app/store_client.py]
    depends_on: [store]
    volumes: ["./test:/opt/antithesis/test/v1:ro"]
