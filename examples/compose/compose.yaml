# A web app that is built locally, with Redis and PostgreSQL. See docs/guides/compose-files.md.
name: notes

x-service: &service
  restart: unless-stopped
  networks: [back]

x-check: &check
  interval: 1s
  timeout: 5s

services:
  web:
    <<: *service
    build:
      context: web
      args:
        PYTHON: ${PYTHON_IMAGE:-python:3}
    environment:
      GREETING: ${GREETING:-Hello}
    ports: ["8080:8000"]
    networks: [front, back]
    secrets: [db-password]
    deploy:
      replicas: 3
      resources:
        limits: {memory: 128m}
    depends_on:
      db: {condition: service_healthy}
      redis: {condition: service_started}
    healthcheck:
      <<: *check
      test: wget -qO- 127.0.0.1:8000/healthz

  redis:
    <<: *service
    image: redis:7
    command: redis-server /etc/redis.conf
    volumes:
      - ./redis.conf:/etc/redis.conf:ro
      - visits:/data

  db:
    <<: *service
    image: postgres:15
    environment:
      POSTGRES_PASSWORD_FILE: /run/secrets/db-password
      POSTGRES_HOST_AUTH_METHOD: password
    secrets: [db-password]
    volumes: ["notes:/var/lib/postgresql/data"]
    healthcheck:
      <<: *check
      test: [CMD, pg_isready, --host, 127.0.0.1]

networks:
  front:
  back: {internal: true}

volumes:
  notes:
  visits:

secrets:
  db-password: {file: db-password.txt}
