# Alert rules for one Skerry cluster. Test them with: promtool test rules alerts.test.yml
groups:
  - name: skerry-cluster
    rules:
      - alert: SkerryNoLeader
        expr: absent(skerry_leading == 1)
        for: 1m
        labels: {severity: critical}
        annotations:
          summary: No reachable replica leads, so nothing can be placed. See `skerry status`.
      - alert: SkerryReplicaDown
        expr: up{job="skerry"} == 0
        for: 5m
        labels: {severity: warning}
        annotations:
          summary: Replica {{ $labels.instance }} cannot be scraped. See `skerry status`.
      - alert: SkerryNodeLost
        expr: max(skerry_nodes_lost) > 0
        for: 1m
        labels: {severity: warning}
        annotations:
          summary: "Lost nodes: {{ $value }}. See `skerry node ls`."
      - alert: SkerryClockUncertain
        expr: skerry_clock_uncertain == 1
        for: 1m
        labels: {severity: warning}
        annotations:
          summary: The clock of {{ $labels.instance }} is too uncertain for commit wait. See `skerry status`.
      # With the default lifetime, certificates renew themselves when 15 days are left.
      - alert: SkerryCertificateExpiring
        expr: >-
          skerry_certificate_expiry_timestamp_seconds{certificate="replica"} - time() < 7 * 86400
          or skerry_node_certificate_expiry_timestamp_seconds - time() < 7 * 86400
        for: 5m
        labels: {severity: warning}
        annotations:
          summary: The certificate of {{ or $labels.node $labels.instance }} expires within 7 days. See its log.
      - alert: SkerryCaExpiring
        expr: min(skerry_certificate_expiry_timestamp_seconds{certificate="ca"}) - time() < 90 * 86400
        for: 5m
        labels: {severity: warning}
        annotations:
          summary: The cluster's CA expires within 90 days.
      - alert: SkerryCannotSignCertificates
        expr: max(skerry_can_sign_certificates) == 0
        for: 5m
        labels: {severity: critical}
        annotations:
          summary: No reachable replica can sign certificates, so machines cannot enrol or renew. See `skerry status`.

  - name: skerry-scheduling
    rules:
      - alert: SkerryPlacementFailures
        expr: >-
          sum(rate(skerry_placements_total{outcome=~"refused|error"}[5m])) / sum(rate(skerry_placements_total[5m]))
          > 0.05
        for: 10m
        labels: {severity: warning}
        annotations:
          summary: "{{ $value | humanizePercentage }} of placements fail. See skerry_placement_rejections_total."
      - alert: SkerryPlacementSlow
        expr: histogram_quantile(0.99, sum by (le) (rate(skerry_placement_latency_seconds_bucket[5m]))) > 10
        for: 10m
        labels: {severity: warning}
        annotations:
          summary: The 99th percentile of placement latency is above 10 s. See skerry_placement_phase_seconds.
      # A job that fits nowhere is never proposed, so neither of the rules above sees it.
      - alert: SkerryJobsPending
        expr: max(skerry_jobs_waiting) > 0
        for: 15m
        labels: {severity: warning}
        annotations:
          summary: Jobs have been pending for 15 minutes. See `skerry explain`.
      - alert: SkerryLowUtilisation
        expr: max(skerry_resource_allocated{resource=~"cpu|memory|gpu"} / skerry_resource_offered) < 0.5
        for: 1h
        labels: {severity: info}
        annotations:
          summary: At most {{ $value | humanizePercentage }} of CPU, memory and GPUs is allocated.

  - name: skerry-gateways
    rules:
      - alert: SkerryGatewayErrors
        expr: >-
          sum by (route) (rate(skerry_gateway_requests_total{status=~"5.."}[5m]))
          / sum by (route) (rate(skerry_gateway_requests_total[5m]))
          > 0.05
        for: 5m
        labels: {severity: critical}
        annotations:
          summary: "{{ $value | humanizePercentage }} of the requests of route {{ $labels.route }} fail."
      # This waits longer than its window, because one failure can be more than 0.1% of a quiet route's requests.
      - alert: SkerryGatewaySuccessLow
        expr: >-
          sum by (route) (rate(skerry_gateway_requests_total{status=~"5.."}[5m]))
          / sum by (route) (rate(skerry_gateway_requests_total[5m]))
          > 0.001
        for: 10m
        labels: {severity: warning}
        annotations:
          summary: "Less than 99.9% of the requests of route {{ $labels.route }} succeed."
      # The histogram has a bucket boundary at 0.2. A threshold between two boundaries would only be estimated.
      - alert: SkerryGatewaySlow
        expr: histogram_quantile(0.99, sum by (route, le) (rate(skerry_gateway_request_seconds_bucket[5m]))) > 0.2
        for: 10m
        labels: {severity: warning}
        annotations:
          summary: "The 99th percentile of the latency of route {{ $labels.route }} is above 200 ms."
      - alert: SkerryGatewayBreakerOpen
        expr: sum by (route) (skerry_gateway_endpoints{breaker!="closed"}) > 0
        for: 5m
        labels: {severity: warning}
        annotations:
          summary: "An endpoint of route {{ $labels.route }} is ready, but fails."
      - alert: SkerryGatewayShedding
        expr: sum by (instance) (rate(skerry_gateway_errors_total{code="overloaded"}[2m])) > 0
        for: 5m
        labels: {severity: warning}
        annotations:
          summary: "Gateway {{ $labels.instance }} is overloaded and rejects requests."
      - alert: SkerryGatewayCatalogStale
        expr: skerry_gateway_catalog_age_seconds > 60
        for: 1m
        labels: {severity: warning}
        annotations:
          summary: "Gateway {{ $labels.instance }} cannot read the catalog, and uses old endpoints."

  - name: skerry-workloads
    rules:
      # The window bridges a change of leader, and a crash loop whose runs last some seconds.
      - alert: SkerryJobUnready
        expr: max by (namespace, workload) (max_over_time(skerry_job_unready[1m])) > 0
        for: 2m
        labels: {severity: critical}
        annotations:
          summary: "{{ $labels.namespace }}/{{ $labels.workload }} has no ready allocation. See `skerry explain`."
      - alert: SkerryRolloutStalled
        expr: max by (namespace, workload) (max_over_time(skerry_job_rollout_stalled[1m])) > 0
        for: 2m
        labels: {severity: warning}
        annotations:
          summary: "The rollout of {{ $labels.namespace }}/{{ $labels.workload }} has stalled. See `skerry explain`."
      - alert: SkerryFailingJobsTruncated
        expr: max by (kind) (skerry_failing_jobs_truncated) > 0
        for: 5m
        labels: {severity: warning}
        annotations:
          summary: "{{ $value }} {{ $labels.kind }} jobs are beyond the limit for alerts by name. See `skerry job ls`."
      - alert: SkerryStartFailures
        expr: >-
          sum(rate(skerry_node_start_failures_total[5m]))
          / (sum(rate(skerry_node_start_failures_total[5m])) + sum(rate(skerry_node_start_seconds_count[5m])))
          > 0.05
        for: 10m
        labels: {severity: warning}
        annotations:
          summary: "{{ $value | humanizePercentage }} of attempts cannot be started. See `skerry job ls`."
      - alert: SkerryCpuThrottled
        expr: >-
          sum by (namespace, workload) (rate(skerry_workload_cpu_throttled_periods_total[5m]))
          / sum by (namespace, workload) (rate(skerry_workload_cpu_periods_total[5m]))
          > 0.05
        for: 15m
        labels: {severity: warning}
        annotations:
          summary: >-
            {{ $labels.namespace }}/{{ $labels.workload }} reaches its CPU limit in
            {{ $value | humanizePercentage }} of periods.
      - alert: SkerryAutoscalerMetricMissing
        expr: max by (namespace, workload) (skerry_autoscaler_metric_missing) > 0
        for: 15m
        labels: {severity: warning}
        annotations:
          summary: "{{ $labels.namespace }}/{{ $labels.workload }} lacks metrics to scale down. See `skerry explain`."
      - alert: SkerryDeadlineAtRisk
        expr: max by (state) (skerry_deadline_jobs{state!="on-track"}) > 0
        for: 1m
        labels: {severity: warning}
        annotations:
          summary: "{{ $value }} unfinished jobs have a deadline that is {{ $labels.state }}. See `skerry job ls`."
      - alert: SkerryOomKill
        expr: sum by (node) (increase(skerry_node_oom_kills_total[10m])) > 0
        labels: {severity: warning}
        annotations:
          summary: A workload on {{ $labels.node }} ran out of memory. skerry_workload_oom_kills_total names it.
