# The workloads on this node. A node agent would send the same data over the control stream, with a
# fresh boot token for each boot.
endpoints:
  - workload_id: x
    tenant: t
    pod_uid: pod-x
    generation: 1
    workload_ip: 127.0.0.11
    backend: { hybrid: { file: v.sock, half_close: false } }
    ports: []
    state: ready
    boot_token: 00000000000000000000000000000011
  - workload_id: service-a
    tenant: t
    pod_uid: pod-a
    generation: 1
    workload_ip: 127.0.0.21
    backend: { hybrid: { file: v.sock, half_close: false } }
    ports:
      # Without `health`, the app is healthy if it accepts a connection.
      - name: https
        port: 28443
        target_port: 28080
        mode: mtls
        protocol: http
        health: { http_path: /ready, interval_ms: 1000 }
    state: ready
    boot_token: 00000000000000000000000000000021
