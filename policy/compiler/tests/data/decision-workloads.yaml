trust_domain: n
endpoints:
  - workload_id: x
    tenant: t
    pod_uid: pod-x
    workload_ip: 10.64.3.20
    node: node-1
  - workload_id: service-a
    tenant: t
    labels: { app: a }
    pod_uid: pod-a
    workload_ip: 10.64.3.21
    node: node-1
    ports:
      - { name: https, port: 443, target_port: 8080, mode: mtls, protocol: http }
      - { name: health, port: 8081, mode: tls, protocol: http }
  - workload_id: db
    tenant: t
    pod_uid: pod-db
    workload_ip: 10.64.3.22
    node: node-2
    ports: [{ name: postgres, port: 5432, mode: mtls, protocol: tcp }]
  - workload_id: new
    tenant: t
    pod_uid: pod-new
    workload_ip: 10.64.3.23
    node: node-2
    ports: [{ name: https, port: 443, mode: mtls, protocol: http }]
