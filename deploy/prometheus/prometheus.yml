# Scrapes the Compose cluster. For another cluster, change the targets and the two file names.
global:
  scrape_interval: 15s
  evaluation_interval: 15s

rule_files: [alerts.yml]

scrape_configs:
  - job_name: skerry
    scheme: https
    tls_config: &tls {ca_file: /run/prometheus/ca.pem}
    authorization: &token {credentials_file: /run/prometheus/token}   # skerry token create prometheus --ttl never
    static_configs: &replicas
      - targets: ["n1:7200", "n2:7200", "n3:7200"]

  # Each replica also serves the metrics of the agents that are connected to it.
  - job_name: skerry-nodes
    metrics_path: /metrics/nodes
    scheme: https
    tls_config: *tls
    authorization: *token
    static_configs: *replicas
    metric_relabel_configs:   # so that a node's series continue when its agent moves to another replica
      - {action: labeldrop, regex: instance}

  - job_name: skerry-gateways   # their --listen-admin addresses
    static_configs:
      - targets: ["gateway:7300"]
