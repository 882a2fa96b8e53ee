# trust_domain is omitted, so the node's trust domain applies.
endpoints:
  - workload_id: x
    tenant: t
    pod_uid: pod-x
    workload_ip: 10.64.3.11
    backend: { hybrid: { file: v.sock, half_close: false } }
    boot_token: 00000000000000000000000000000011
  - workload_id: service-a
    tenant: t
    pod_uid: pod-a
    workload_ip: 10.64.3.21
    backend: { hybrid: { file: v.sock, half_close: false } }
    ports: [{ name: https, port: 443, target_port: 28080, mode: mtls, protocol: http }]
    boot_token: 00000000000000000000000000000021
