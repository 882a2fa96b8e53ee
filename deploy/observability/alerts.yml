# Prometheus alert rules. docs/operations/runbook.md explains each alert, and alerts.test.yml tests it.
groups:
  - name: nova-calls
    rules:
      # Each call once: a tunnel or WebSocket is a stream if it opened, and otherwise a request or a failed connection.
      - record: workload:nova_calls:rate5m
        expr: |
          sum by (node, tenant, workload, direction, verdict, reason) (
            rate(nova_requests_total{status!="1xx"}[5m])
            or label_replace(rate(nova_streams_total[5m]), "kind", "stream", "", "")
            or label_replace(rate(nova_connections_total{verdict="error"}[5m]), "kind", "connection", "", "")
          )

      # The second line covers a rule without any success, and therefore without such a series.
      - record: rule:nova_request_success:ratio_rate5m
        expr: |
          (sum by (tenant, workload, direction, rule) (rate(nova_requests_total{result="success"}[5m]))
            or 0 * sum by (tenant, workload, direction, rule) (rate(nova_requests_total{result="failure"}[5m])))
          / (sum by (tenant, workload, direction, rule) (rate(nova_requests_total{result=~"success|failure"}[5m])) > 0)

      - record: rule:nova_request_duration_seconds:p99_rate5m
        expr: |
          histogram_quantile(0.99,
            sum by (tenant, workload, direction, rule, le) (rate(nova_request_duration_seconds_bucket[5m])))

  - name: nova-node
    rules:
      - alert: NovaSupervisorDown
        expr: |
          max by (node) (up{job=~"nova-supervisor|nova-node"}) == 0
          or max by (node) (nova_instance_up) == 0
        for: 2m
        labels: {severity: critical}
        annotations:
          summary: "No supervisor on {{ $labels.node }} responds."
          runbook_url: docs/operations/runbook.md#novasupervisordown

      - alert: NovaInstanceDown
        expr: |
          up{job="nova-supervisor"} == 0 and on (node) up{job="nova-supervisor"} == 1
          or nova_instance_up == 0 and on (node) nova_instance_up == 1
        for: 15m
        labels: {severity: warning}
        annotations:
          summary: "One of the supervisors on {{ $labels.node }} does not respond."
          runbook_url: docs/operations/runbook.md#novainstancedown

      - alert: NovaMetricsMissing
        expr: absent(nova_bundle_serial)
        for: 10m
        labels: {severity: warning}
        annotations:
          summary: "Prometheus has no metrics from any supervisor."
          runbook_url: docs/operations/runbook.md#novametricsmissing

      # `process` fails during every drain. The other excluded checks have their own alerts.
      - alert: NovaNotReady
        expr: min by (node, job, check) (nova_ready{check!~"policy|audit|process|controller"}) == 0
        for: 5m
        labels: {severity: critical}
        annotations:
          summary: "{{ $labels.job }} on {{ $labels.node }} fails the {{ $labels.check }} check."
          runbook_url: docs/operations/runbook.md#novanotready

      - alert: NovaAgentDisconnected
        expr: max by (node) (nova_warning{code="agent_disconnected"}) == 1
        for: 5m
        labels: {severity: critical}
        annotations:
          summary: "A supervisor on {{ $labels.node }} has lost its node agent, so its endpoints are not updated."
          runbook_url: docs/operations/runbook.md#novaagentdisconnected

      # The first line excludes deliberate settings. The other excluded codes have their own alerts.
      - alert: NovaWarning
        expr: |
          max by (node, job, code) (nova_warning{
            code!~"audit_mode|record_mode|lab_settings",
            code!~"agent_disconnected|endpoint_status|svid_expiring",
            code!~"policy_(expired|rejected|store|unreachable|wrong_key)"
          }) == 1
        for: 15m
        labels: {severity: warning}
        annotations:
          summary: "{{ $labels.job }} on {{ $labels.node }} has the warning {{ $labels.code }}."
          runbook_url: docs/operations/runbook.md#novawarning

      - alert: NovaAuditLogUnwritable
        expr: min by (node, job) (nova_ready{check="audit"}) == 0
        for: 1m
        labels: {severity: critical}
        annotations:
          summary: "{{ $labels.job }} on {{ $labels.node }} cannot write its audit log and denies new calls."
          runbook_url: docs/operations/runbook.md#novaauditlogunwritable

      - alert: NovaAuditDiskLow
        expr: min by (node) (nova_audit_disk_free_bytes) < 2 ^ 30
        for: 5m
        labels: {severity: warning}
        annotations:
          summary: "Less than 1 GiB is free for the audit log on {{ $labels.node }}."
          runbook_url: docs/operations/runbook.md#novaauditdisklow

      - alert: NovaSyscallSupervisorDown
        expr: max by (node) (up{job="nova-syscall-supervisor"}) == 0
        for: 2m
        labels: {severity: critical}
        annotations:
          summary: "The syscall supervisor on {{ $labels.node }} does not respond."
          runbook_url: docs/operations/runbook.md#novasyscallsupervisordown

      - alert: NovaDnsFailing
        expr: |
          sum by (node) (workload:nova_calls:rate5m{reason="resolve_failed"}) > 0.05
          > 0.25 * sum by (node) (workload:nova_calls:rate5m{direction="egress", verdict!="deny"})
        for: 10m
        labels: {severity: warning}
        annotations:
          summary: "Name resolution fails for over 25% of the outbound calls on {{ $labels.node }}."
          runbook_url: docs/operations/runbook.md#novadnsfailing

  - name: nova-policy
    rules:
      # The timestamps are 0 while no bundle is active.
      - alert: NovaBundleExpired
        expr: min by (node) (nova_bundle_expiry_timestamp_seconds > 0) < time()
        for: 15m
        labels: {severity: warning}
        annotations:
          summary: "The bundle on {{ $labels.node }} has expired and is in its grace period."
          runbook_url: docs/operations/runbook.md#novabundleexpired

      - alert: NovaBundleExpiring
        expr: min by (node) (nova_bundle_grace_end_timestamp_seconds > 0) - time() < 12 * 3600
        for: 5m
        labels: {severity: critical}
        annotations:
          summary: "{{ $labels.node }} will deny all calls within 12 hours unless it gets a new bundle."
          runbook_url: docs/operations/runbook.md#novabundleexpiring

      - alert: NovaNoPolicy
        expr: min by (node) (nova_bundle_serial) == 0
        for: 2m
        labels: {severity: critical}
        annotations:
          summary: "A supervisor on {{ $labels.node }} has no active bundle and denies all calls."
          runbook_url: docs/operations/runbook.md#novanopolicy

      - alert: NovaBundleRejected
        expr: max by (node) (nova_bundle_last_load_failed) == 1
        for: 15m
        labels: {severity: warning}
        annotations:
          summary: "{{ $labels.node }} cannot load its latest bundle."
          runbook_url: docs/operations/runbook.md#novabundlerejected

      # A node may lag behind a controller that publishes often, so it is compared with the oldest recent serial.
      - alert: NovaBundleBehind
        expr: |
          min by (node, bundle) (nova_bundle_serial > 0)
          < on (bundle) group_left () max by (bundle) (min_over_time(nova_controller_bundle_serial[2m]))
        for: 3m
        labels: {severity: critical}
        annotations:
          summary: "{{ $labels.node }} has not activated the latest version of the bundle {{ $labels.bundle }}."
          runbook_url: docs/operations/runbook.md#novabundlebehind

      # SVIDs are renewed at half of their lifetime. This fires at a quarter, or with 2 hours left if that is less.
      - alert: NovaSvidExpiring
        expr: count by (node) (nova_svid_ttl_seconds <= max_over_time(nova_svid_ttl_seconds[6h]) / 4)
        for: 2m
        labels: {severity: critical}
        annotations:
          summary: "SVIDs on {{ $labels.node }} are not being renewed and will expire soon."
          runbook_url: docs/operations/runbook.md#novasvidexpiring

      - alert: NovaControllerDown
        expr: max by (job) (up{job=~"nova-controller|nova-policy-controller"}) == 0
        for: 5m
        labels: {severity: critical}
        annotations:
          summary: "No replica of {{ $labels.job }} responds."
          runbook_url: docs/operations/runbook.md#novacontrollerdown

      - alert: NovaControllerNotSynced
        expr: max by (job) (nova_controller_synced) == 0
        for: 5m
        labels: {severity: critical}
        annotations:
          summary: "No replica of {{ $labels.job }} is a synced leader, so no changes are published."
          runbook_url: docs/operations/runbook.md#novacontrollernotsynced

      - alert: NovaControllerErrors
        expr: |
          sum by (job) (increase(nova_controller_errors_total[10m])) > 0
          or sum by (job) (increase(nova_controller_failures_total[10m])) > 0
        for: 15m
        labels: {severity: warning}
        annotations:
          summary: "{{ $labels.job }} keeps failing to publish."
          runbook_url: docs/operations/runbook.md#novacontrollererrors

      - alert: NovaControllerInputRejected
        expr: |
          max by (job) (
            nova_controller_input_errors + nova_controller_invalid_objects + nova_controller_rules_over_limit
            or nova_controller_invalid_policies + nova_controller_degraded_policies + nova_controller_rejected_pods
          ) > 0
        for: 5m
        labels: {severity: warning}
        annotations:
          summary: "{{ $labels.job }} has input that is invalid or exceeds a limit, and does not apply it."
          runbook_url: docs/operations/runbook.md#novacontrollerinputrejected

      - alert: NovaChangeHeld
        expr: max by (job) (nova_controller_held_objects or nova_controller_held_policies) > 0
        for: 1h
        labels: {severity: warning}
        annotations:
          summary: "{{ $labels.job }} has a change that waits for approval."
          runbook_url: docs/operations/runbook.md#novachangeheld

      # Rules and workloads are rarely deployed in the same minute.
      - alert: NovaRuleMismatch
        expr: max by (job) (nova_controller_rules_with_warnings) > 0
        for: 30m
        labels: {severity: warning}
        annotations:
          summary: "{{ $labels.job }} has rules that do not fit the workload table."
          runbook_url: docs/operations/runbook.md#novarulemismatch

  - name: nova-workloads
    rules:
      # Endpoints that drain are leaving on purpose.
      - alert: NovaWorkloadDown
        expr: |
          count by (tenant, workload) (nova_endpoint_status{phase=~"WAITING|SVID_READY|UNHEALTHY"})
          unless on (tenant, workload) nova_endpoint_healthy == 1
        for: 5m
        labels: {severity: critical}
        annotations:
          summary: "{{ $labels.tenant }}/{{ $labels.workload }} has no healthy endpoint."
          runbook_url: docs/operations/runbook.md#novaworkloaddown

      - alert: NovaEndpointUnhealthy
        expr: |
          count by (node, tenant, workload, pod) (nova_endpoint_status{phase=~"WAITING|SVID_READY|UNHEALTHY"})
          and on (tenant, workload) nova_endpoint_healthy == 1
        for: 15m
        labels: {severity: warning}
        annotations:
          summary: "An endpoint of {{ $labels.tenant }}/{{ $labels.workload }} on {{ $labels.node }} is not healthy."
          runbook_url: docs/operations/runbook.md#novaendpointunhealthy

      - alert: NovaEndpointRejected
        expr: max by (node) (nova_endpoints_rejected or nova_sockets_refused) > 0
        for: 15m
        labels: {severity: warning}
        annotations:
          summary: "A supervisor on {{ $labels.node }} has rejected an endpoint."
          runbook_url: docs/operations/runbook.md#novaendpointrejected

      # The excluded reasons usually mean that the client gave up.
      - alert: NovaErrorRateHigh
        expr: |
          sum by (tenant, workload, direction) (workload:nova_calls:rate5m{verdict="error", reason!~"aborted|upstream_cancelled"}) > 0.1
          > 0.05 * sum by (tenant, workload, direction) (workload:nova_calls:rate5m{verdict!="deny"})
        for: 10m
        labels: {severity: warning}
        annotations:
          summary: "Over 5% of the allowed {{ $labels.direction }} calls of {{ $labels.tenant }}/{{ $labels.workload }} fail."
          runbook_url: docs/operations/runbook.md#novaerrorratehigh

      - alert: NovaSuccessRateLow
        expr: |
          rule:nova_request_success:ratio_rate5m < 0.95
          and sum by (tenant, workload, direction, rule) (rate(nova_requests_total{result="failure"}[5m])) > 0.1
        for: 10m
        labels: {severity: warning}
        annotations:
          summary: "Over 5% of the {{ $labels.direction }} requests of {{ $labels.tenant }}/{{ $labels.workload }} under the rule {{ $labels.rule }} fail."
          runbook_url: docs/operations/runbook.md#novasuccessratelow

      # `unless` also covers a workload that had no denials, and therefore no series, an hour ago.
      - alert: NovaDenialSpike
        expr: |
          sum by (tenant, workload, direction) (rate(nova_denials_total{verdict="deny"}[5m])) > 1
          unless sum by (tenant, workload, direction) (rate(nova_denials_total{verdict="deny"}[5m]))
          < 5 * sum by (tenant, workload, direction) (rate(nova_denials_total{verdict="deny"}[1h] offset 1h))
        for: 10m
        labels: {severity: warning}
        annotations:
          summary: "Far more {{ $labels.direction }} calls of {{ $labels.tenant }}/{{ $labels.workload }} are denied than an hour ago."
          runbook_url: docs/operations/runbook.md#novadenialspike

      - alert: NovaReplicaEjected
        expr: count by (destination, address) (nova_replica_ejected)
        for: 15m
        labels: {severity: warning}
        annotations:
          summary: "Callers cannot reach {{ $labels.destination }} at {{ $labels.address }}."
          runbook_url: docs/operations/runbook.md#novareplicaejected
