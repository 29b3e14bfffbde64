# promtool test rules alerts.test.yml
rule_files: [alerts.yml]
evaluation_interval: 1m

tests:
  - name: every alert fires just beyond its threshold
    interval: 1m
    input_series:
      - {series: 'skerry_leading{instance="n1"}', values: 0x70}
      - {series: 'up{job="skerry", instance="n2"}', values: 0x70}
      - {series: 'skerry_nodes_lost', values: 2x70}
      - {series: 'skerry_gateway_requests_total{route="shop/web", status="200"}', values: 0+94x70}
      - {series: 'skerry_gateway_requests_total{route="shop/web", status="502"}', values: 0+6x70}
      - {series: 'skerry_gateway_requests_total{route="shop/api", status="200"}', values: 0+9989x70}
      - {series: 'skerry_gateway_requests_total{route="shop/api", status="503"}', values: 0+11x70}
      - {series: 'skerry_gateway_request_seconds_bucket{route="shop/api", le="0.1"}', values: 0+0x70}
      - {series: 'skerry_gateway_request_seconds_bucket{route="shop/api", le="0.2"}', values: 0+989x70}
      - {series: 'skerry_gateway_request_seconds_bucket{route="shop/api", le="0.25"}', values: 0+1000x70}
      - {series: 'skerry_gateway_request_seconds_bucket{route="shop/api", le="+Inf"}', values: 0+1000x70}
      - {series: 'skerry_gateway_endpoints{route="shop/web", breaker="open"}', values: 1x70}
      - {series: 'skerry_gateway_errors_total{instance="g1", code="overloaded"}', values: 0+1x70}
      - {series: 'skerry_gateway_catalog_age_seconds{instance="g1"}', values: 61x70}
      - {series: 'skerry_clock_uncertain{instance="n1"}', values: 1x70}
      - {series: 'skerry_certificate_expiry_timestamp_seconds{instance="n1", certificate="replica"}', values: 600000x70}
      - {series: 'skerry_certificate_expiry_timestamp_seconds{instance="n1", certificate="ca"}', values: 7700000x70}
      - {series: 'skerry_node_certificate_expiry_timestamp_seconds{node="a1"}', values: 600000x70}
      - {series: 'skerry_placements_total{outcome="placed"}', values: 0+94x70}
      - {series: 'skerry_placements_total{outcome="refused"}', values: 0+6x70}
      - {series: 'skerry_placement_latency_seconds_bucket{le="5.0"}', values: 0+90x70}
      - {series: 'skerry_placement_latency_seconds_bucket{le="10.0"}', values: 0+98x70}
      - {series: 'skerry_placement_latency_seconds_bucket{le="30.0"}', values: 0+100x70}
      - {series: 'skerry_placement_latency_seconds_bucket{le="+Inf"}', values: 0+100x70}
      - {series: 'skerry_jobs_waiting', values: 1x70}
      - {series: 'skerry_resource_offered{resource="cpu"}', values: 100x70}
      - {series: 'skerry_resource_allocated{resource="cpu"}', values: 10x70}
      - {series: 'skerry_resource_offered{resource="memory"}', values: 100x70}
      - {series: 'skerry_resource_allocated{resource="memory"}', values: 49x70}
      - {series: 'skerry_node_start_seconds_count{node="a1"}', values: 0+94x70}
      - {series: 'skerry_node_start_failures_total{node="a1"}', values: 0+6x70}
      - {series: 'skerry_workload_cpu_periods_total{namespace="shop", workload="web"}', values: 0+100x70}
      - {series: 'skerry_workload_cpu_throttled_periods_total{namespace="shop", workload="web"}', values: 0+6x70}
      - {series: 'skerry_node_oom_kills_total{node="a1"}', values: 0x60 _ _ 1x8}
      - {series: 'skerry_autoscaler_metric_missing{namespace="shop", workload="web"}', values: 1x70}
      - {series: 'skerry_deadline_jobs{state="at-risk"}', values: 2x70}
      - {series: 'skerry_can_sign_certificates{instance="n1"}', values: 0x70}
      - {series: 'skerry_job_unready{instance="n1", namespace="shop", workload="web"}', values: 1x63 stale}
      - {series: 'skerry_job_unready{instance="n2", namespace="shop", workload="web"}', values: _x64 1x6}
      - {series: 'skerry_job_rollout_stalled{instance="n1", namespace="shop", workload="api"}', values: 1x70}
      - {series: 'skerry_failing_jobs_truncated{instance="n1", kind="unready"}', values: 7x70}
    alert_rule_test:
      - alertname: SkerryNoLeader
        eval_time: 65m
        exp_alerts:
          - exp_labels: {severity: critical}
            exp_annotations:
              summary: "No reachable replica leads, so nothing can be placed. See `skerry status`."
      - alertname: SkerryReplicaDown
        eval_time: 65m
        exp_alerts:
          - exp_labels: {severity: warning, job: skerry, instance: n2}
            exp_annotations:
              summary: "Replica n2 cannot be scraped. See `skerry status`."
      - alertname: SkerryNodeLost
        eval_time: 65m
        exp_alerts:
          - exp_labels: {severity: warning}
            exp_annotations:
              summary: "Lost nodes: 2. See `skerry node ls`."
      - alertname: SkerryClockUncertain
        eval_time: 65m
        exp_alerts:
          - exp_labels: {severity: warning, instance: n1}
            exp_annotations:
              summary: "The clock of n1 is too uncertain for commit wait. See `skerry status`."
      - alertname: SkerryCertificateExpiring
        eval_time: 65m
        exp_alerts:
          - exp_labels: {severity: warning, instance: n1, certificate: replica}
            exp_annotations:
              summary: "The certificate of n1 expires within 7 days. See its log."
          - exp_labels: {severity: warning, node: a1}
            exp_annotations:
              summary: "The certificate of a1 expires within 7 days. See its log."
      - alertname: SkerryCaExpiring
        eval_time: 65m
        exp_alerts:
          - exp_labels: {severity: warning}
            exp_annotations:
              summary: "The cluster's CA expires within 90 days."
      - alertname: SkerryPlacementFailures
        eval_time: 65m
        exp_alerts:
          - exp_labels: {severity: warning}
            exp_annotations:
              summary: "6% of placements fail. See skerry_placement_rejections_total."
      - alertname: SkerryPlacementSlow
        eval_time: 65m
        exp_alerts:
          - exp_labels: {severity: warning}
            exp_annotations:
              summary: "The 99th percentile of placement latency is above 10 s. See skerry_placement_phase_seconds."
      - alertname: SkerryJobsPending
        eval_time: 65m
        exp_alerts:
          - exp_labels: {severity: warning}
            exp_annotations:
              summary: "Jobs have been pending for 15 minutes. See `skerry explain`."
      - alertname: SkerryLowUtilisation
        eval_time: 65m
        exp_alerts:
          - exp_labels: {severity: info}
            exp_annotations:
              summary: "At most 49% of CPU, memory and GPUs is allocated."
      - alertname: SkerryStartFailures
        eval_time: 65m
        exp_alerts:
          - exp_labels: {severity: warning}
            exp_annotations:
              summary: "6% of attempts cannot be started. See `skerry job ls`."
      - alertname: SkerryCpuThrottled
        eval_time: 65m
        exp_alerts:
          - exp_labels: {severity: warning, namespace: shop, workload: web}
            exp_annotations:
              summary: "shop/web reaches its CPU limit in 6% of periods."
      - alertname: SkerryGatewayErrors
        eval_time: 65m
        exp_alerts:
          - exp_labels: {severity: critical, route: shop/web}
            exp_annotations:
              summary: "6% of the requests of route shop/web fail."
      - alertname: SkerryGatewaySuccessLow
        eval_time: 65m
        exp_alerts:
          - exp_labels: {severity: warning, route: shop/api}
            exp_annotations:
              summary: "Less than 99.9% of the requests of route shop/api succeed."
          - exp_labels: {severity: warning, route: shop/web}
            exp_annotations:
              summary: "Less than 99.9% of the requests of route shop/web succeed."
      - alertname: SkerryGatewaySlow
        eval_time: 65m
        exp_alerts:
          - exp_labels: {severity: warning, route: shop/api}
            exp_annotations:
              summary: "The 99th percentile of the latency of route shop/api is above 200 ms."
      - alertname: SkerryGatewayBreakerOpen
        eval_time: 65m
        exp_alerts:
          - exp_labels: {severity: warning, route: shop/web}
            exp_annotations:
              summary: "An endpoint of route shop/web is ready, but fails."
      - alertname: SkerryGatewayShedding
        eval_time: 65m
        exp_alerts:
          - exp_labels: {severity: warning, instance: g1}
            exp_annotations:
              summary: "Gateway g1 is overloaded and rejects requests."
      - alertname: SkerryGatewayCatalogStale
        eval_time: 65m
        exp_alerts:
          - exp_labels: {severity: warning, instance: g1}
            exp_annotations:
              summary: "Gateway g1 cannot read the catalog, and uses old endpoints."
      - alertname: SkerryAutoscalerMetricMissing
        eval_time: 65m
        exp_alerts:
          - exp_labels: {severity: warning, namespace: shop, workload: web}
            exp_annotations:
              summary: "shop/web lacks metrics to scale down. See `skerry explain`."
      - alertname: SkerryDeadlineAtRisk
        eval_time: 65m
        exp_alerts:
          - exp_labels: {severity: warning, state: at-risk}
            exp_annotations:
              summary: "2 unfinished jobs have a deadline that is at-risk. See `skerry job ls`."
      - alertname: SkerryCannotSignCertificates
        eval_time: 65m
        exp_alerts:
          - exp_labels: {severity: critical}
            exp_annotations:
              summary: >-
                No reachable replica can sign certificates, so machines cannot enrol or renew. See `skerry status`.
      - alertname: SkerryJobUnready
        eval_time: 65m
        exp_alerts:
          - exp_labels: {severity: critical, namespace: shop, workload: web}
            exp_annotations:
              summary: "shop/web has no ready allocation. See `skerry explain`."
      - alertname: SkerryRolloutStalled
        eval_time: 65m
        exp_alerts:
          - exp_labels: {severity: warning, namespace: shop, workload: api}
            exp_annotations:
              summary: "The rollout of shop/api has stalled. See `skerry explain`."
      - alertname: SkerryFailingJobsTruncated
        eval_time: 65m
        exp_alerts:
          - exp_labels: {severity: warning, kind: unready}
            exp_annotations:
              summary: "7 unready jobs are beyond the limit for alerts by name. See `skerry job ls`."
      - alertname: SkerryOomKill
        eval_time: 65m
        exp_alerts:
          - exp_labels: {severity: warning, node: a1}
            exp_annotations:
              summary: "A workload on a1 ran out of memory. skerry_workload_oom_kills_total names it."

  - name: nothing fires just within the thresholds, for an election, a restart or one failed request
    interval: 1m
    input_series:
      - {series: 'skerry_leading{instance="n1"}', values: 1 1 0 1x70}
      - {series: 'up{job="skerry", instance="n2"}', values: 1 0 0 1x70}
      - {series: 'skerry_nodes_lost', values: 0x70}
      - {series: 'skerry_gateway_requests_total{route="shop/web", status="200"}', values: 0+10x70}
      - {series: 'skerry_gateway_requests_total{route="shop/web", status="502"}', values: 0x30 1x40}
      - {series: 'skerry_gateway_requests_total{route="shop/api", status="200"}', values: 0+9991x70}
      - {series: 'skerry_gateway_requests_total{route="shop/api", status="503"}', values: 0+9x70}
      - {series: 'skerry_gateway_request_seconds_bucket{route="shop/api", le="0.1"}', values: 0+0x70}
      - {series: 'skerry_gateway_request_seconds_bucket{route="shop/api", le="0.2"}', values: 0+991x70}
      - {series: 'skerry_gateway_request_seconds_bucket{route="shop/api", le="0.25"}', values: 0+1000x70}
      - {series: 'skerry_gateway_request_seconds_bucket{route="shop/api", le="+Inf"}', values: 0+1000x70}
      - {series: 'skerry_gateway_endpoints{route="shop/web", breaker="open"}', values: 1 1 0x68}
      - {series: 'skerry_gateway_errors_total{instance="g1", code="overloaded"}', values: 0 0 9x68}
      - {series: 'skerry_gateway_catalog_age_seconds{instance="g1"}', values: 59x70}
      - {series: 'skerry_clock_uncertain{instance="n1"}', values: 0 1 0x70}
      - {series: 'skerry_certificate_expiry_timestamp_seconds{instance="n1", certificate="replica"}', values: 620000x70}
      - {series: 'skerry_certificate_expiry_timestamp_seconds{instance="n1", certificate="ca"}', values: 7800000x70}
      - {series: 'skerry_node_certificate_expiry_timestamp_seconds{node="a1"}', values: 620000x70}
      - {series: 'skerry_placements_total{outcome="placed"}', values: 0+96x70}
      - {series: 'skerry_placements_total{outcome="refused"}', values: 0+4x70}
      - {series: 'skerry_placement_latency_seconds_bucket{le="5.0"}', values: 0+90x70}
      - {series: 'skerry_placement_latency_seconds_bucket{le="10.0"}', values: 0+100x70}
      - {series: 'skerry_placement_latency_seconds_bucket{le="30.0"}', values: 0+100x70}
      - {series: 'skerry_placement_latency_seconds_bucket{le="+Inf"}', values: 0+100x70}
      - {series: 'skerry_jobs_waiting', values: 0x60 1x10}
      - {series: 'skerry_resource_offered{resource="cpu"}', values: 100x70}
      - {series: 'skerry_resource_allocated{resource="cpu"}', values: 10x70}
      - {series: 'skerry_resource_offered{resource="memory"}', values: 100x70}
      - {series: 'skerry_resource_allocated{resource="memory"}', values: 51x70}
      - {series: 'skerry_node_start_seconds_count{node="a1"}', values: 0+96x70}
      - {series: 'skerry_node_start_failures_total{node="a1"}', values: 0+4x70}
      - {series: 'skerry_workload_cpu_periods_total{namespace="shop", workload="web"}', values: 0+100x70}
      - {series: 'skerry_workload_cpu_throttled_periods_total{namespace="shop", workload="web"}', values: 0+4x70}
      - {series: 'skerry_node_oom_kills_total{node="a1"}', values: 3x60 0x10}
      - {series: 'skerry_autoscaler_metric_missing{namespace="shop", workload="web"}', values: 1x10 0x60}
      - {series: 'skerry_can_sign_certificates{instance="n1"}', values: 1x70}
      - {series: 'skerry_can_sign_certificates{instance="n4"}', values: 0x70}
      - {series: 'skerry_job_unready{namespace="shop", workload="web"}', values: 1 stale}
      - {series: 'skerry_job_rollout_stalled{namespace="shop", workload="api"}', values: 1 stale}
      - {series: 'skerry_failing_jobs_truncated{kind="unchecked"}', values: 9 9 0x68}
    promql_expr_test:
      - {expr: 'count_over_time(ALERTS{alertstate="firing"}[70m])', eval_time: 69m, exp_samples: []}

  - name: gateway errors below 5% are not critical
    interval: 1m
    input_series:
      - {series: 'skerry_gateway_requests_total{route="shop/web", status="200"}', values: 0+96x20}
      - {series: 'skerry_gateway_requests_total{route="shop/web", status="502"}', values: 0+4x20}
    alert_rule_test:
      - {alertname: SkerryGatewayErrors, eval_time: 20m, exp_alerts: []}
