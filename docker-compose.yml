# A whole cluster: three replicas, four agents, a chaos proxy in every link, a gateway, a dashboard and a `cli` service.
#
#   docker-compose up                             # or: docker compose up; builds the image the first time
#   docker-compose logs ui                        # the dashboard's login URL, which `up` prints too
#   docker/skerry status                          # any command, on the files in the current directory
#   docker-compose --profile monitoring up        # with Prometheus, Grafana and Jaeger: docs/guides/monitoring.md
#   docker-compose down -v                        # leaves nothing
#
# Power cuts of your own software need docker-compose.disks.yml as well.
# After changing the sources: `up -d --build`.  See docs/guides/cluster-in-docker.md and docs/guides/upgrading.md.

x-logging: &logging              # by default, Docker keeps a container's output without limit
  driver: json-file
  options: {max-size: 10m, max-file: "2"}

x-common: &common
  logging: *logging
  image: ${SKERRY_IMAGE:-skerry:local}
  pull_policy: never             # built once, by the credentials service, on which all others depend
  init: true                     # reaps what workloads leave behind, and passes signals on
  stop_grace_period: 20s
  restart: unless-stopped        # depends_on orders only `up`, so every service also waits for the others by itself

x-environment: &environment
  SKERRY_CLUSTER_NAME: compose
  SKERRY_SECURITY_TLS_DIR: /run/skerry     # a volume of its own for each container
  SKERRY_TRACE_DIR: /var/lib/skerry/trace
  SUPERVISOR_LISTEN: 0.0.0.0:7300          # for kill and pause faults
  SUPERVISOR_TOKEN_FILE: /run/skerry/supervisor-token
  SKERRY_RAFT_ELECTION_TIMEOUT_MS: "300"   # the containers share one machine
  OTEL_EXPORTER_OTLP_ENDPOINT: ${SKERRY_OTLP_ENDPOINT:-}   # http://jaeger:4318 with the monitoring profile

x-check: &check                  # a check keeps watching for minutes, and ends when the state changes: docker/health.py
  interval: 1s
  timeout: 6m
  start_period: 90s              # a slow machine is no illness
  retries: 3

x-replica: &replica
  <<: *common
  command: skerry replica
  depends_on:                    # not on the proxy: an upgrade would replace it first, and so pause writes twice
    credentials: {condition: service_completed_successfully}
  cap_drop: [ALL]
  read_only: true
  security_opt: ["no-new-privileges:true"]
  healthcheck:
    <<: *check
    test: ["CMD", "health", "--watch", "replica"]

x-replica-environment: &replica-environment
  <<: *environment
  SKERRY_REPLICA_DATA_DIR: /var/lib/skerry/data/replica
  SKERRY_REPLICA_LISTEN_LINKS: 0.0.0.0:7100
  SKERRY_REPLICA_LISTEN_API: 0.0.0.0:7200
  SKERRY_NETWORK_SUBNET_PREFIX: "22"       # about 1,000 workload addresses for each agent
  SKERRY_LINKS_TOPOLOGY: ${SKERRY_TOPOLOGY:-star}   # or ring, or mesh: docs/concepts/topology.md

x-uids: &uids uids:/run/skerry/users   # where agents claim distinct UID ranges

x-registry-login: &registry-login registry-credentials:/run/skerry-registry:ro

x-registry-environment: &registry-environment
  SKERRY_IMAGES_LOCAL_REGISTRY: registry:5000
  SKERRY_IMAGES_LOCAL_REGISTRY_PASSWORD_FILE: /run/skerry-registry/password

x-agent: &agent
  <<: *common
  command: skerry agent
  # Stopped first, an agent can still say what became of its workloads. Started last, it leaves the replicas the CPUs.
  depends_on:
    registry: {condition: service_started}
    proxy: {condition: service_started}
    n1: {condition: service_healthy}
    n2: {condition: service_healthy}
    n3: {condition: service_healthy}
  # Workloads get cgroups and namespaces of their own: the agent makes them, so it needs what `docker run` withholds.
  cap_add: [SYS_ADMIN, NET_ADMIN, SYS_PTRACE]
  security_opt: ["seccomp=unconfined", "apparmor=unconfined"]
  sysctls: {net.ipv4.ip_forward: 1}   # an agent routes its workloads' traffic, and cannot write /proc/sys
  healthcheck:
    <<: *check
    test: ["CMD", "health", "--watch", "node", "n1:7100", "n2:7100", "n3:7100"]

x-agent-environment: &agent-environment
  <<: [*environment, *registry-environment]
  SKERRY_AGENT_DATA_DIR: /var/lib/skerry/data/agent
  SKERRY_AGENT_CPU: "1"
  SKERRY_AGENT_MEMORY: 1Gi
  SKERRY_AGENT_PIDS: "6144"      # the agents share one kernel, and each would otherwise offer half of its PIDs
  SKERRY_AGENT_DRIVERS: wasm
  SKERRY_AGENT_STOP_WORKLOADS_ON_EXIT: "true"
  SKERRY_AGENT_CHAOS_LISTEN: 0.0.0.0:7400   # for faults on workloads: docs/guides/security.md
  SKERRY_SECURITY_CHAOS_TOKEN_FILE: /run/skerry/chaos-token
  SKERRY_SECURITY_ALLOW_CLEAR_TEXT: "true"  # for that endpoint; the links still use TLS
  SKERRY_IMAGES_LAYOUT_DIRS: /srv/images

x-monitoring: &monitoring
  logging: *logging
  profiles: [monitoring]
  restart: unless-stopped
  cap_drop: [ALL]
  security_opt: ["no-new-privileges:true"]

# Each service that others dial has a `hostname`. That name survives `docker network disconnect` and `connect`, whereas
# the service's name is an alias, which Docker forgets.
services:
  n1:
    <<: *replica
    hostname: n1
    environment:
      <<: *replica-environment
      SKERRY_REPLICA_ID: n1
      SKERRY_REPLICA_PEERS: n1=n1:7100,n2=proxy:7112,n3=proxy:7113
    ports: ["127.0.0.1:${SKERRY_PORT_N1-7201}:7200"]
    volumes: ["n1-credentials:/run/skerry", "trace:/var/lib/skerry/trace", "n1:/var/lib/skerry/data"]
  n2:
    <<: *replica
    hostname: n2
    environment:
      <<: *replica-environment
      SKERRY_REPLICA_ID: n2
      SKERRY_REPLICA_PEERS: n1=proxy:7121,n2=n2:7100,n3=proxy:7123
    ports: ["127.0.0.1:${SKERRY_PORT_N2-7202}:7200"]
    volumes: ["n2-credentials:/run/skerry", "trace:/var/lib/skerry/trace", "n2:/var/lib/skerry/data"]
  n3:
    <<: *replica
    hostname: n3
    environment:
      <<: *replica-environment
      SKERRY_REPLICA_ID: n3
      SKERRY_REPLICA_PEERS: n1=proxy:7131,n2=proxy:7132,n3=n3:7100
    ports: ["127.0.0.1:${SKERRY_PORT_N3-7203}:7200"]
    volumes: ["n3-credentials:/run/skerry", "trace:/var/lib/skerry/trace", "n3:/var/lib/skerry/data"]

  a1:
    <<: *agent
    hostname: a1
    environment:
      <<: *agent-environment
      SKERRY_AGENT_ID: a1
      SKERRY_AGENT_REPLICAS: proxy:7211,proxy:7212,proxy:7213
    volumes: ["a1-credentials:/run/skerry", *uids, *registry-login, "trace:/var/lib/skerry/trace", "a1:/var/lib/skerry/data"]
  a2:
    <<: *agent
    hostname: a2
    environment:
      <<: *agent-environment
      SKERRY_AGENT_ID: a2
      SKERRY_AGENT_REPLICAS: proxy:7221,proxy:7222,proxy:7223
    volumes: ["a2-credentials:/run/skerry", *uids, *registry-login, "trace:/var/lib/skerry/trace", "a2:/var/lib/skerry/data"]
  a3:
    <<: *agent
    hostname: a3
    environment:
      <<: *agent-environment
      SKERRY_AGENT_ID: a3
      SKERRY_AGENT_REPLICAS: proxy:7231,proxy:7232,proxy:7233
    volumes: ["a3-credentials:/run/skerry", *uids, *registry-login, "trace:/var/lib/skerry/trace", "a3:/var/lib/skerry/data"]
  a4:
    <<: *agent
    hostname: a4
    environment:
      <<: *agent-environment
      SKERRY_AGENT_ID: a4
      SKERRY_AGENT_REPLICAS: proxy:7241,proxy:7242,proxy:7243
    volumes: ["a4-credentials:/run/skerry", *uids, *registry-login, "trace:/var/lib/skerry/trace", "a4:/var/lib/skerry/data"]

  agent:                          # any number more: docker-compose up -d --scale agent=2
    <<: *agent
    scale: 0
    environment:
      <<: *agent-environment      # the nodes are named agent-1, agent-2, ...
      SKERRY_AGENT_REPLICAS: n1:7100,n2:7100,n3:7100
      SHARED_DATA_DIR: /var/lib/skerry/data     # each container takes a subdirectory for its data and certificate
      JOIN_TOKEN_FILE: /run/skerry-join/token   # written by `cli`
      SUPERVISOR_LISTEN: ""
      SKERRY_AGENT_CHAOS_LISTEN: ""
      SKERRY_SECURITY_CHAOS_TOKEN_FILE: ""
    # Its data needs a volume too: image layers cannot be stacked on the container's own overlay file system.
    # An anonymous one would outlive `down -v` once its container is gone, as after a plain `down`.
    volumes: ["join:/run/skerry-join:ro", *uids, *registry-login, "trace:/var/lib/skerry/trace", "agents:/var/lib/skerry/data"]

  credentials:                    # creates the CA, gives each container only its own credentials, and exits
    <<: *common
    build:
      context: .
      dockerfile: docker/Dockerfile
      args:
        BASE_IMAGE: ${BASE_IMAGE:-python:3.11-slim-bookworm}
    command: python -m skerry.dev.credentials /run/skerry compose n1,n2,n3 a1,a2,a3,a4
    labels: [skerry.credentials]  # docker/skerry shows why it failed
    restart: "no"
    network_mode: none
    cap_drop: [ALL]
    read_only: true
    volumes:
      - ca:/run/skerry/ca
      - client-credentials:/run/skerry/client
      - proxy-credentials:/run/skerry/proxy
      - n1-credentials:/run/skerry/n1
      - n2-credentials:/run/skerry/n2
      - n3-credentials:/run/skerry/n3
      - a1-credentials:/run/skerry/a1
      - a2-credentials:/run/skerry/a2
      - a3-credentials:/run/skerry/a3
      - a4-credentials:/run/skerry/a4

  proxy:
    <<: *common
    hostname: proxy
    command: >-
      skerry chaos proxy --listen 0.0.0.0:8474 --allow-clear-text --token-file /run/skerry/chaos-token
      --proxies /etc/skerry/proxies.json --trace /var/lib/skerry/trace
    depends_on:
      credentials: {condition: service_completed_successfully}
    cap_drop: [ALL]
    read_only: true
    security_opt: ["no-new-privileges:true"]
    healthcheck:
      <<: *check
      test: ["CMD", "health", "--watch", "proxy"]
    ports: ["127.0.0.1:${SKERRY_PORT_PROXY-7274}:8474"]   # not 8474, where the host may have a Toxiproxy of its own
    volumes: ["proxy-credentials:/run/skerry:ro", "trace:/var/lib/skerry/trace"]

  registry:                       # your own images: docker save IMAGE | docker-compose exec -T cli skerry image push -
    <<: *common
    hostname: registry
    command: python -m skerry.dev.registry /var/lib/skerry/data /run/skerry/password 0.0.0.0:5000
    depends_on:
      credentials: {condition: service_completed_successfully}
    cap_drop: [ALL]
    read_only: true
    security_opt: ["no-new-privileges:true"]
    volumes: ["registry-credentials:/run/skerry", "registry:/var/lib/skerry/data"]

  cli: &client
    <<: *common
    command: run-service cli
    labels: [skerry.client]       # for docker/skerry
    cap_drop: [ALL]
    security_opt: ["no-new-privileges:true"]
    environment: &client-environment
      <<: *registry-environment
      SKERRY_ADDRESS: n1:7200,n2:7200,n3:7200
      SKERRY_TOKEN_FILE: /run/skerry/token
      SKERRY_CA_FILE: /run/skerry/ca.pem
      SKERRY_ALLOW_CLEAR_TEXT: "true"   # for the chaos proxy and the dashboard, which have tokens of their own
      SKERRY_CHAOS_API: http://proxy:8474
      SKERRY_CHAOS_AGENTS: a1=a1:7400,a2=a2:7400,a3=a3:7400,a4=a4:7400
      SKERRY_DASHBOARD_RUNS: /runs/runs
      SKERRY_GATEWAY_URL: http://gateway:7280
      SKERRY_SUPERVISORS: n1=n1:7300,n2=n2:7300,n3=n3:7300,a1=a1:7300,a2=a2:7300,a3=a3:7300,a4=a4:7300
    depends_on:                   # so that `up -d` returns when the cluster is ready
      n1: {condition: service_healthy}
      n2: {condition: service_healthy}
      n3: {condition: service_healthy}
      a1: {condition: service_healthy}
      a2: {condition: service_healthy}
      a3: {condition: service_healthy}
      a4: {condition: service_healthy}
    working_dir: /runs            # where `skerry chaos run` and `skerry trace fetch` leave their traces
    volumes:
      - client-credentials:/run/skerry:ro
      - *registry-login
      - runs:/runs
      - join:/run/skerry-join
      - gateway-credentials:/run/skerry-gateway

  gateway:                        # serves the routes; to do without: docker-compose up --scale gateway=0
    <<: *common
    hostname: gateway
    command: run-service gateway
    cap_drop: [ALL]
    read_only: true
    security_opt: ["no-new-privileges:true"]
    environment:
      SKERRY_ADDRESS: n1:7200,n2:7200,n3:7200
      SKERRY_TOKEN_FILE: /run/skerry/token   # written by `cli`; it can only read, and report traffic
      SKERRY_CA_FILE: /run/skerry/ca.pem
    depends_on: [proxy]
    ports: ["127.0.0.1:${SKERRY_PORT_GATEWAY-7280}:7280"]
    volumes: ["gateway-credentials:/run/skerry:ro", "gateway:/var/lib/skerry/data"]

  ui:                             # the dashboard; to do without: docker-compose up --scale ui=0
    <<: *client
    command: skerry ui --listen 0.0.0.0:7200 --public-url http://127.0.0.1:${SKERRY_PORT_UI:-7200}
    depends_on: [a1, a2, a3, a4]  # not on their health, so that it prints its URL while `up -d` still waits
    ports: ["127.0.0.1:${SKERRY_PORT_UI:-7200}:7200"]
    environment:
      <<: *client-environment
      SKERRY_DASHBOARD_TRACE: /var/lib/skerry/trace   # for the freezes and restarts that nobody injected
    volumes: ["client-credentials:/run/skerry:ro", *registry-login, "runs:/runs", "trace:/var/lib/skerry/trace:ro"]

  prometheus-token:               # gives Prometheus a read-only token and the CA, and exits
    <<: *client
    profiles: [monitoring]
    restart: on-failure
    command: run-service prometheus-token
    volumes: ["client-credentials:/run/skerry:ro", "prometheus-credentials:/run/prometheus"]

  prometheus:
    <<: *monitoring
    image: prom/prometheus:v2.53.4
    depends_on:
      prometheus-token: {condition: service_completed_successfully}
    ports: ["127.0.0.1:${SKERRY_PORT_PROMETHEUS:-9090}:9090"]
    volumes:
      - ./deploy/prometheus:/etc/prometheus:ro
      - prometheus-credentials:/run/prometheus:ro
      - prometheus:/prometheus

  grafana:                        # anyone who reaches the port may view, and nobody may log in
    <<: *monitoring
    image: grafana/grafana:11.6.1
    environment:
      GF_AUTH_ANONYMOUS_ENABLED: "true"
      GF_AUTH_BASIC_ENABLED: "false"
      GF_AUTH_DISABLE_LOGIN_FORM: "true"
      GF_SECURITY_DISABLE_INITIAL_ADMIN_CREATION: "true"
      GF_ANALYTICS_REPORTING_ENABLED: "false"
      GF_DASHBOARDS_DEFAULT_HOME_DASHBOARD_PATH: /etc/grafana/dashboards/skerry.json
    ports: ["127.0.0.1:${SKERRY_PORT_GRAFANA:-3000}:3000"]
    volumes:
      - ./deploy/grafana/provisioning:/etc/grafana/provisioning:ro
      - ./deploy/grafana/skerry.json:/etc/grafana/dashboards/skerry.json:ro

  jaeger:
    <<: *monitoring
    image: jaegertracing/all-in-one:1.62.0
    environment:
      MEMORY_MAX_TRACES: "10000"
    tmpfs: [/tmp]                 # its image would get an anonymous volume there
    ports: ["127.0.0.1:${SKERRY_PORT_JAEGER:-16686}:16686"]

volumes:
  ca:
  prometheus:
  prometheus-credentials:
  join:
  uids:
  client-credentials:
  gateway-credentials:
  gateway:
  proxy-credentials:
  registry-credentials:
  registry:
  n1-credentials:
  n2-credentials:
  n3-credentials:
  a1-credentials:
  a2-credentials:
  a3-credentials:
  a4-credentials:
  trace:
  runs:
  agents:
  n1:
  n2:
  n3:
  a1:
  a2:
  a3:
  a4:
