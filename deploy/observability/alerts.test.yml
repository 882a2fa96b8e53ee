# Run with `promtool test rules alerts.test.yml`. Samples are one minute apart.
# Series that are named after a harmless situation, such as `idle`, must not fire.
rule_files: [alerts.yml]
group_eval_order: [nova-calls, nova-node, nova-policy, nova-workloads]
tests:
  - interval: 1m
    input_series:
      - {series: 'up{job="nova-supervisor",node="n1",instance="a"}', values: 0x30}
      - {series: 'up{job="nova-node",node="n2"}', values: 1x30}
      - {series: 'nova_instance_up{node="n2",socket="a"}', values: 0x30}
      - {series: 'up{job="nova-supervisor",node="one-left",instance="a"}', values: 0x30}
      - {series: 'up{job="nova-supervisor",node="one-left",instance="b"}', values: 1x30}
    alert_rule_test:
      - {alertname: NovaSupervisorDown, eval_time: 1m}
      - alertname: NovaSupervisorDown
        eval_time: 2m
        exp_alerts:
          - exp_labels: {severity: critical, node: n1}
            exp_annotations:
              summary: No supervisor on n1 responds.
              runbook_url: docs/operations/runbook.md#novasupervisordown
          - exp_labels: {severity: critical, node: n2}
            exp_annotations:
              summary: No supervisor on n2 responds.
              runbook_url: docs/operations/runbook.md#novasupervisordown

  - interval: 1m
    input_series:
      - {series: 'up{job="nova-supervisor",node="n1",instance="a"}', values: 0x30}
      - {series: 'up{job="nova-supervisor",node="n1",instance="b"}', values: 1x30}
      - {series: 'nova_instance_up{node="n2",socket="a"}', values: 0x30}
      - {series: 'nova_instance_up{node="n2",socket="b"}', values: 1x30}
      - {series: 'up{job="nova-supervisor",node="all-down"}', values: 0x30}
    alert_rule_test:
      - {alertname: NovaInstanceDown, eval_time: 14m}
      - alertname: NovaInstanceDown
        eval_time: 15m
        exp_alerts:
          - exp_labels: {severity: warning, job: nova-supervisor, node: n1, instance: a}
            exp_annotations:
              summary: One of the supervisors on n1 does not respond.
              runbook_url: docs/operations/runbook.md#novainstancedown
          - exp_labels: {severity: warning, node: n2, socket: a}
            exp_annotations:
              summary: One of the supervisors on n2 does not respond.
              runbook_url: docs/operations/runbook.md#novainstancedown

  - interval: 1m
    input_series:
      - {series: 'nova_bundle_serial{node="n1"}', values: 1x9 stale}
    alert_rule_test:
      - {alertname: NovaMetricsMissing, eval_time: 19m}
      - alertname: NovaMetricsMissing
        eval_time: 20m
        exp_alerts:
          - exp_labels: {severity: warning}
            exp_annotations:
              summary: Prometheus has no metrics from any supervisor.
              runbook_url: docs/operations/runbook.md#novametricsmissing

  - interval: 1m
    input_series:
      - {series: 'nova_ready{job="nova-supervisor",node="n1",check="identity"}', values: 0x30}
      - {series: 'nova_ready{job="nova-supervisor",node="n1",check="accept"}', values: 1x30}
      - {series: 'nova_ready{job="nova-supervisor",node="draining",check="process"}', values: 0x30}
    alert_rule_test:
      - {alertname: NovaNotReady, eval_time: 4m}
      - alertname: NovaNotReady
        eval_time: 5m
        exp_alerts:
          - exp_labels: {severity: critical, job: nova-supervisor, node: n1, check: identity}
            exp_annotations:
              summary: nova-supervisor on n1 fails the identity check.
              runbook_url: docs/operations/runbook.md#novanotready

  - interval: 1m
    input_series:
      - {series: 'nova_ready{job="nova-supervisor",node="n1",check="audit"}', values: 1x4 0x10}
    alert_rule_test:
      - {alertname: NovaAuditLogUnwritable, eval_time: 5m}
      - alertname: NovaAuditLogUnwritable
        eval_time: 6m
        exp_alerts:
          - exp_labels: {severity: critical, job: nova-supervisor, node: n1}
            exp_annotations:
              summary: nova-supervisor on n1 cannot write its audit log and denies new calls.
              runbook_url: docs/operations/runbook.md#novaauditlogunwritable

  - interval: 1m
    input_series:
      - {series: 'nova_audit_disk_free_bytes{node="n1"}', values: 2000000000x4 1000000000x10}
    alert_rule_test:
      - {alertname: NovaAuditDiskLow, eval_time: 9m}
      - alertname: NovaAuditDiskLow
        eval_time: 10m
        exp_alerts:
          - exp_labels: {severity: warning, node: n1}
            exp_annotations:
              summary: Less than 1 GiB is free for the audit log on n1.
              runbook_url: docs/operations/runbook.md#novaauditdisklow

  - interval: 1m
    input_series:
      - {series: 'up{job="nova-syscall-supervisor",node="n1"}', values: 1x4 0x10}
    alert_rule_test:
      - {alertname: NovaSyscallSupervisorDown, eval_time: 6m}
      - alertname: NovaSyscallSupervisorDown
        eval_time: 7m
        exp_alerts:
          - exp_labels: {severity: critical, node: n1}
            exp_annotations:
              summary: The syscall supervisor on n1 does not respond.
              runbook_url: docs/operations/runbook.md#novasyscallsupervisordown

  - interval: 1m
    input_series:
      - {series: 'nova_requests_total{node="n1",direction="egress",verdict="error",reason="resolve_failed"}', values: 0+60x30}
      - {series: 'nova_requests_total{node="tunnels",direction="egress",verdict="error",reason="resolve_failed"}', values: 0+60x30}
      - {series: 'nova_streams_total{node="tunnels",direction="egress",verdict="allow",reason="rule"}', values: 0+600x30}
      - {series: 'nova_requests_total{node="idle",direction="egress",verdict="error",reason="resolve_failed"}', values: 0+1x30}
    alert_rule_test:
      - {alertname: NovaDnsFailing, eval_time: 9m}
      - alertname: NovaDnsFailing
        eval_time: 15m
        exp_alerts:
          - exp_labels: {severity: warning, node: n1}
            exp_annotations:
              summary: Name resolution fails for over 25% of the outbound calls on n1.
              runbook_url: docs/operations/runbook.md#novadnsfailing

  - interval: 1m
    input_series:
      - {series: 'nova_bundle_expiry_timestamp_seconds{node="n1"}', values: 270x30}
      - {series: 'nova_bundle_expiry_timestamp_seconds{node="no-policy"}', values: 0x30}
    alert_rule_test:
      - {alertname: NovaBundleExpired, eval_time: 19m}
      - alertname: NovaBundleExpired
        eval_time: 20m
        exp_alerts:
          - exp_labels: {severity: warning, node: n1}
            exp_annotations:
              summary: The bundle on n1 has expired and is in its grace period.
              runbook_url: docs/operations/runbook.md#novabundleexpired

  - interval: 1m
    input_series:
      - {series: 'nova_bundle_grace_end_timestamp_seconds{node="n1"}', values: 43470x30}
      - {series: 'nova_bundle_grace_end_timestamp_seconds{node="no-policy"}', values: 0x30}
    alert_rule_test:
      - {alertname: NovaBundleExpiring, eval_time: 9m}
      - alertname: NovaBundleExpiring
        eval_time: 10m
        exp_alerts:
          - exp_labels: {severity: critical, node: n1}
            exp_annotations:
              summary: n1 will deny all calls within 12 hours unless it gets a new bundle.
              runbook_url: docs/operations/runbook.md#novabundleexpiring

  - interval: 1m
    input_series:
      - {series: 'nova_bundle_serial{node="n1"}', values: 7x4 0x10}
    alert_rule_test:
      - {alertname: NovaNoPolicy, eval_time: 6m}
      - alertname: NovaNoPolicy
        eval_time: 7m
        exp_alerts:
          - exp_labels: {severity: critical, node: n1}
            exp_annotations:
              summary: A supervisor on n1 has no active bundle and denies all calls.
              runbook_url: docs/operations/runbook.md#novanopolicy

  - interval: 1m
    input_series:
      - {series: 'nova_bundle_last_load_failed{node="n1"}', values: 1x30}
      - {series: 'nova_bundle_last_load_failed{node="recovered"}', values: 1x9 0x20}
    alert_rule_test:
      - {alertname: NovaBundleRejected, eval_time: 14m}
      - alertname: NovaBundleRejected
        eval_time: 15m
        exp_alerts:
          - exp_labels: {severity: warning, node: n1}
            exp_annotations:
              summary: n1 cannot load its latest bundle.
              runbook_url: docs/operations/runbook.md#novabundlerejected

  - interval: 1m
    input_series:
      - {series: 'nova_svid_ttl_seconds{node="n1"}', values: 3600-60x59}
      - {series: 'nova_svid_ttl_seconds{node="short-lived"}', values: 600-60x4 600-60x4 600-60x4 600-60x4 600-60x4 600-60x4 600-60x4 600-60x4 600-60x4 600-60x4 600-60x4 600-60x4}
    alert_rule_test:
      - {alertname: NovaSvidExpiring, eval_time: 46m}
      - alertname: NovaSvidExpiring
        eval_time: 47m
        exp_alerts:
          - exp_labels: {severity: critical, node: n1}
            exp_annotations:
              summary: SVIDs on n1 are not being renewed and will expire soon.
              runbook_url: docs/operations/runbook.md#novasvidexpiring

  - interval: 1m
    input_series:
      - {series: 'up{job="nova-policy-controller"}', values: 0x30}
      - {series: 'up{job="nova-controller",instance="a"}', values: 0x30}
      - {series: 'up{job="nova-controller",instance="b"}', values: 1x30}
    alert_rule_test:
      - {alertname: NovaControllerDown, eval_time: 4m}
      - alertname: NovaControllerDown
        eval_time: 5m
        exp_alerts:
          - exp_labels: {severity: critical, job: nova-policy-controller}
            exp_annotations:
              summary: No replica of nova-policy-controller responds.
              runbook_url: docs/operations/runbook.md#novacontrollerdown

  - interval: 1m
    input_series:
      - {series: 'nova_controller_synced{job="nova-controller",instance="a"}', values: 1x9 0x20}
      - {series: 'nova_controller_synced{job="nova-controller",instance="b"}', values: 0x30}
    alert_rule_test:
      - {alertname: NovaControllerNotSynced, eval_time: 14m}
      - alertname: NovaControllerNotSynced
        eval_time: 15m
        exp_alerts:
          - exp_labels: {severity: critical, job: nova-controller}
            exp_annotations:
              summary: No replica of nova-controller is a synced leader, so no changes are published.
              runbook_url: docs/operations/runbook.md#novacontrollernotsynced

  - interval: 1m
    input_series:
      - {series: 'nova_controller_errors_total{job="nova-controller"}', values: 0+1x30}
      - {series: 'nova_controller_failures_total{job="nova-policy-controller"}', values: 0+1x30}
      - {series: 'nova_controller_errors_total{job="once"}', values: 0 1x30}
    alert_rule_test:
      - {alertname: NovaControllerErrors, eval_time: 15m}
      - alertname: NovaControllerErrors
        eval_time: 16m
        exp_alerts:
          - exp_labels: {severity: warning, job: nova-controller}
            exp_annotations:
              summary: nova-controller keeps failing to publish.
              runbook_url: docs/operations/runbook.md#novacontrollererrors
          - exp_labels: {severity: warning, job: nova-policy-controller}
            exp_annotations:
              summary: nova-policy-controller keeps failing to publish.
              runbook_url: docs/operations/runbook.md#novacontrollererrors

  - interval: 1m
    input_series:
      - {series: 'nova_controller_input_errors{job="table"}', values: 1x10}
      - {series: 'nova_controller_invalid_objects{job="table"}', values: 0x10}
      - {series: 'nova_controller_rules_over_limit{job="table"}', values: 0x10}
      - {series: 'nova_controller_input_errors{job="file"}', values: 0x10}
      - {series: 'nova_controller_invalid_objects{job="file"}', values: 1x10}
      - {series: 'nova_controller_rules_over_limit{job="file"}', values: 0x10}
      - {series: 'nova_controller_input_errors{job="tenant"}', values: 0x10}
      - {series: 'nova_controller_invalid_objects{job="tenant"}', values: 0x10}
      - {series: 'nova_controller_rules_over_limit{job="tenant"}', values: 1x10}
      - {series: 'nova_controller_input_errors{job="repaired"}', values: 1x2 0x8}
      - {series: 'nova_controller_invalid_objects{job="repaired"}', values: 0x10}
      - {series: 'nova_controller_rules_over_limit{job="repaired"}', values: 0x10}
    alert_rule_test:
      - {alertname: NovaControllerInputRejected, eval_time: 4m}
      - alertname: NovaControllerInputRejected
        eval_time: 5m
        exp_alerts:
          - exp_labels: {severity: warning, job: table}
            exp_annotations:
              summary: table has input that is invalid or exceeds a limit, and does not apply it.
              runbook_url: docs/operations/runbook.md#novacontrollerinputrejected
          - exp_labels: {severity: warning, job: file}
            exp_annotations:
              summary: file has input that is invalid or exceeds a limit, and does not apply it.
              runbook_url: docs/operations/runbook.md#novacontrollerinputrejected
          - exp_labels: {severity: warning, job: tenant}
            exp_annotations:
              summary: tenant has input that is invalid or exceeds a limit, and does not apply it.
              runbook_url: docs/operations/runbook.md#novacontrollerinputrejected

  - interval: 1m
    input_series:
      - {series: 'nova_endpoint_status{tenant="t",workload="a",phase="UNHEALTHY"}', values: 1x30}
      - {series: 'nova_endpoint_healthy{tenant="t",workload="a"}', values: 0x30}
      - {series: 'nova_endpoint_status{tenant="t",workload="one-left",pod="1",phase="UNHEALTHY"}', values: 1x30}
      - {series: 'nova_endpoint_healthy{tenant="t",workload="one-left",pod="2"}', values: 1x30}
      - {series: 'nova_endpoint_status{tenant="t",workload="finished",phase="DRAINED"}', values: 1x30}
    alert_rule_test:
      - {alertname: NovaWorkloadDown, eval_time: 4m}
      - alertname: NovaWorkloadDown
        eval_time: 5m
        exp_alerts:
          - exp_labels: {severity: critical, tenant: t, workload: a}
            exp_annotations:
              summary: t/a has no healthy endpoint.
              runbook_url: docs/operations/runbook.md#novaworkloaddown

  - interval: 1m
    input_series:
      - {series: 'nova_endpoint_status{node="n1",tenant="t",workload="a",pod="1",phase="WAITING"}', values: 1x30}
      - {series: 'nova_endpoint_healthy{tenant="t",workload="a",pod="2"}', values: 1x30}
      - {series: 'nova_endpoint_status{tenant="t",workload="all-down",phase="UNHEALTHY"}', values: 1x30}
    alert_rule_test:
      - {alertname: NovaEndpointUnhealthy, eval_time: 14m}
      - alertname: NovaEndpointUnhealthy
        eval_time: 15m
        exp_alerts:
          - exp_labels: {severity: warning, node: n1, tenant: t, workload: a, pod: "1"}
            exp_annotations:
              summary: An endpoint of t/a on n1 is not healthy.
              runbook_url: docs/operations/runbook.md#novaendpointunhealthy

  - interval: 1m
    input_series:
      - {series: 'nova_endpoints_rejected{node="n1"}', values: 1x30}
      - {series: 'nova_endpoints_rejected{node="fine"}', values: 0x30}
    alert_rule_test:
      - {alertname: NovaEndpointRejected, eval_time: 14m}
      - alertname: NovaEndpointRejected
        eval_time: 15m
        exp_alerts:
          - exp_labels: {severity: warning, node: n1}
            exp_annotations:
              summary: A supervisor on n1 has rejected an endpoint.
              runbook_url: docs/operations/runbook.md#novaendpointrejected

  - interval: 1m
    input_series:
      - {series: 'nova_connections_total{tenant="t",workload="a",direction="ingress",verdict="error",reason="guest_refused"}', values: 0+60x30}
      - {series: 'nova_requests_total{workload="busy",verdict="error",reason="upstream_closed"}', values: 0+60x30}
      - {series: 'nova_requests_total{workload="busy",verdict="allow",reason="rule"}', values: 0+6000x30}
      - {series: 'nova_requests_total{workload="idle",verdict="error",reason="upstream_closed"}', values: 0+1x30}
      - {series: 'nova_requests_total{workload="cancelled",verdict="error",reason="aborted"}', values: 0+60x30}
    alert_rule_test:
      - {alertname: NovaErrorRateHigh, eval_time: 9m}
      - alertname: NovaErrorRateHigh
        eval_time: 15m
        exp_alerts:
          - exp_labels: {severity: warning, tenant: t, workload: a, direction: ingress}
            exp_annotations:
              summary: Over 5% of the allowed ingress calls of t/a fail.
              runbook_url: docs/operations/runbook.md#novaerrorratehigh

  - interval: 1m
    input_series:
      - {series: 'nova_requests_total{tenant="t",workload="a",direction="ingress",rule="web",status="2xx",result="success"}', values: 0+120x30}
      - {series: 'nova_requests_total{tenant="t",workload="a",direction="ingress",rule="web",status="5xx",result="failure"}', values: 0+60x30}
      - {series: 'nova_requests_total{tenant="t",workload="a",direction="ingress",rule="web",result="cancelled"}', values: 0+6000x30}
      - {series: 'nova_requests_total{tenant="t",workload="a",direction="ingress",rule="busy",result="success"}', values: 0+6000x30}
      - {series: 'nova_requests_total{tenant="t",workload="a",direction="ingress",rule="busy",result="failure"}', values: 0+60x30}
      - {series: 'nova_requests_total{tenant="t",workload="a",direction="egress",rule="rpc",status="2xx",grpc_status="INTERNAL",result="failure"}', values: 0+60x30}
      - {series: 'nova_requests_total{rule="idle",result="failure"}', values: 0+1x30}
      - {series: 'nova_requests_total{rule="denied",verdict="deny",status="5xx"}', values: 0+60x30}
    alert_rule_test:
      - {alertname: NovaSuccessRateLow, eval_time: 9m}
      - alertname: NovaSuccessRateLow
        eval_time: 15m
        exp_alerts:
          - exp_labels: {severity: warning, tenant: t, workload: a, direction: ingress, rule: web}
            exp_annotations:
              summary: Over 5% of the ingress requests of t/a under the rule web fail.
              runbook_url: docs/operations/runbook.md#novasuccessratelow
          - exp_labels: {severity: warning, tenant: t, workload: a, direction: egress, rule: rpc}
            exp_annotations:
              summary: Over 5% of the egress requests of t/a under the rule rpc fail.
              runbook_url: docs/operations/runbook.md#novasuccessratelow

  - interval: 1m
    input_series:
      - {series: 'nova_requests_total{workload="websockets",status="1xx"}', values: 0+60x30}
      - {series: 'nova_streams_total{workload="websockets"}', values: 0+60x30}
    promql_expr_test:
      - expr: workload:nova_calls:rate5m
        eval_time: 10m
        exp_samples: [{labels: 'workload:nova_calls:rate5m{workload="websockets"}', value: 1}]

  - interval: 1m
    input_series:
      - {series: 'nova_denials_total{tenant="t",workload="a",direction="egress",verdict="deny"}', values: _x120 0+600x30}
      - {series: 'nova_denials_total{workload="steady",verdict="deny"}', values: 0+600x150}
      - {series: 'nova_denials_total{workload="audit-mode",verdict="would_deny"}', values: _x120 0+600x30}
    alert_rule_test:
      - {alertname: NovaDenialSpike, eval_time: 129m}
      - alertname: NovaDenialSpike
        eval_time: 135m
        exp_alerts:
          - exp_labels: {severity: warning, tenant: t, workload: a, direction: egress}
            exp_annotations:
              summary: Far more egress calls of t/a are denied than an hour ago.
              runbook_url: docs/operations/runbook.md#novadenialspike

  - interval: 1m
    input_series:
      - {series: 'nova_replica_ejected{destination="a",address="10.0.0.1:443",pod="1"}', values: 1x30}
      - {series: 'nova_replica_ejected{destination="a",address="10.0.0.1:443",pod="2"}', values: 1x30}
      - {series: 'nova_replica_ejected{destination="recovered"}', values: 1x9 stale}
    alert_rule_test:
      - {alertname: NovaReplicaEjected, eval_time: 14m}
      - alertname: NovaReplicaEjected
        eval_time: 15m
        exp_alerts:
          - exp_labels: {severity: warning, destination: a, address: "10.0.0.1:443"}
            exp_annotations:
              summary: Callers cannot reach a at 10.0.0.1:443.
              runbook_url: docs/operations/runbook.md#novareplicaejected

  - interval: 1m
    input_series:
      - {series: 'nova_warning{node="n1",instance="a",code="agent_disconnected"}', values: 1x30}
      - {series: 'nova_warning{node="n1",instance="b",code="agent_disconnected"}', values: 0x30}
      - {series: 'nova_warning{node="restarted",code="agent_disconnected"}', values: 1x2 0x27}
      - {series: 'nova_warning{job="nova-supervisor",node="n2",code="vault_unavailable"}', values: 1x30}
      - {series: 'nova_warning{job="nova-supervisor",node="n2",code="reload_failed"}', values: 0x30}
      - {series: 'nova_warning{job="nova-supervisor",node="n2",code="audit_mode"}', values: 1x30}
      - {series: 'nova_warning{job="nova-supervisor",node="n2",code="policy_rejected"}', values: 1x30}
    alert_rule_test:
      - {alertname: NovaAgentDisconnected, eval_time: 4m}
      - alertname: NovaAgentDisconnected
        eval_time: 5m
        exp_alerts:
          - exp_labels: {severity: critical, node: n1}
            exp_annotations:
              summary: A supervisor on n1 has lost its node agent, so its endpoints are not updated.
              runbook_url: docs/operations/runbook.md#novaagentdisconnected
      - {alertname: NovaWarning, eval_time: 14m}
      - alertname: NovaWarning
        eval_time: 15m
        exp_alerts:
          - exp_labels: {severity: warning, job: nova-supervisor, node: n2, code: vault_unavailable}
            exp_annotations:
              summary: nova-supervisor on n2 has the warning vault_unavailable.
              runbook_url: docs/operations/runbook.md#novawarning

  - interval: 1m
    input_series:
      - {series: 'nova_controller_bundle_serial{job="c",bundle="n1"}', values: 100x4 200x20}
      - {series: 'nova_bundle_serial{node="host-1",bundle="n1",instance="a"}', values: 100x25}
      - {series: 'nova_bundle_serial{node="host-1",bundle="n1",instance="b"}', values: 100x4 200x20}
      - {series: 'nova_controller_bundle_serial{job="c",bundle="n2"}', values: 100x25}
      - {series: 'nova_bundle_serial{node="host-2",bundle="n2"}', values: 100x25}
      - {series: 'nova_controller_bundle_serial{job="c",bundle="n2/shop/db"}', values: 150x4 200x20}
      - {series: 'nova_bundle_serial{node="host-2",bundle="n2/shop/db"}', values: 150x25}
      - {series: 'nova_controller_bundle_serial{job="c",bundle="busy"}', values: 101+1x25}
      - {series: 'nova_bundle_serial{node="busy",bundle="busy"}', values: 100+1x25}
      - {series: 'nova_controller_bundle_serial{job="c",bundle="no-policy"}', values: 100x25}
      - {series: 'nova_bundle_serial{node="no-policy",bundle="no-policy"}', values: 0x25}
    alert_rule_test:
      - {alertname: NovaBundleBehind, eval_time: 8m}
      - alertname: NovaBundleBehind
        eval_time: 10m
        exp_alerts:
          - exp_labels: {severity: critical, node: host-1, bundle: n1}
            exp_annotations:
              summary: host-1 has not activated the latest version of the bundle n1.
              runbook_url: docs/operations/runbook.md#novabundlebehind
          - exp_labels: {severity: critical, node: host-2, bundle: n2/shop/db}
            exp_annotations:
              summary: host-2 has not activated the latest version of the bundle n2/shop/db.
              runbook_url: docs/operations/runbook.md#novabundlebehind

  - interval: 1m
    input_series:
      - {series: 'nova_controller_invalid_policies{job="invalid"}', values: 1x10}
      - {series: 'nova_controller_degraded_policies{job="invalid"}', values: 0x10}
      - {series: 'nova_controller_rejected_pods{job="invalid"}', values: 0x10}
      - {series: 'nova_controller_invalid_policies{job="degraded"}', values: 0x10}
      - {series: 'nova_controller_degraded_policies{job="degraded"}', values: 1x10}
      - {series: 'nova_controller_rejected_pods{job="degraded"}', values: 0x10}
      - {series: 'nova_controller_invalid_policies{job="pod"}', values: 0x10}
      - {series: 'nova_controller_degraded_policies{job="pod"}', values: 0x10}
      - {series: 'nova_controller_rejected_pods{job="pod"}', values: 1x10}
      - {series: 'nova_controller_invalid_policies{job="healthy"}', values: 0x10}
      - {series: 'nova_controller_degraded_policies{job="healthy"}', values: 0x10}
      - {series: 'nova_controller_rejected_pods{job="healthy"}', values: 0x10}
    alert_rule_test:
      - alertname: NovaControllerInputRejected
        eval_time: 5m
        exp_alerts:
          - exp_labels: {severity: warning, job: invalid}
            exp_annotations:
              summary: invalid has input that is invalid or exceeds a limit, and does not apply it.
              runbook_url: docs/operations/runbook.md#novacontrollerinputrejected
          - exp_labels: {severity: warning, job: degraded}
            exp_annotations:
              summary: degraded has input that is invalid or exceeds a limit, and does not apply it.
              runbook_url: docs/operations/runbook.md#novacontrollerinputrejected
          - exp_labels: {severity: warning, job: pod}
            exp_annotations:
              summary: pod has input that is invalid or exceeds a limit, and does not apply it.
              runbook_url: docs/operations/runbook.md#novacontrollerinputrejected

  - interval: 1m
    input_series:
      - {series: 'nova_controller_held_objects{job="platform"}', values: 1x60}
      - {series: 'nova_controller_held_policies{job="cluster"}', values: 1x60}
      - {series: 'nova_controller_held_objects{job="approved"}', values: 1x30 0x30}
    alert_rule_test:
      - {alertname: NovaChangeHeld, eval_time: 59m}
      - alertname: NovaChangeHeld
        eval_time: 60m
        exp_alerts:
          - exp_labels: {severity: warning, job: platform}
            exp_annotations:
              summary: platform has a change that waits for approval.
              runbook_url: docs/operations/runbook.md#novachangeheld
          - exp_labels: {severity: warning, job: cluster}
            exp_annotations:
              summary: cluster has a change that waits for approval.
              runbook_url: docs/operations/runbook.md#novachangeheld

  - interval: 1m
    input_series:
      - {series: 'nova_controller_rules_with_warnings{job="renamed"}', values: 1x30}
      - {series: 'nova_controller_rules_with_warnings{job="rollout"}', values: 1x10 0x20}
    alert_rule_test:
      - {alertname: NovaRuleMismatch, eval_time: 29m}
      - alertname: NovaRuleMismatch
        eval_time: 30m
        exp_alerts:
          - exp_labels: {severity: warning, job: renamed}
            exp_annotations:
              summary: renamed has rules that do not fit the workload table.
              runbook_url: docs/operations/runbook.md#novarulemismatch

  - interval: 1m
    input_series:
      - {series: 'nova_endpoints_rejected{node="n1"}', values: 0x15}
      - {series: 'nova_sockets_refused{node="n1",reason="runtime_mismatch"}', values: 1x15}
      - {series: 'nova_sockets_refused{node="healthy",reason="runtime_mismatch"}', values: 0x15}
    alert_rule_test:
      - alertname: NovaEndpointRejected
        eval_time: 15m
        exp_alerts:
          - exp_labels: {severity: warning, node: n1}
            exp_annotations:
              summary: A supervisor on n1 has rejected an endpoint.
              runbook_url: docs/operations/runbook.md#novaendpointrejected
