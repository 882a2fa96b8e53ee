# The policy compiler's view of the same pods. A platform exports this from its placement database.
trust_domain: example.org
endpoints:
  - workload_id: orders
    tenant: shop
    pod_uid: orders-1
    workload_ip: 10.64.3.21
    ports: [{name: https, port: 443, target_port: 8080, mode: mtls, protocol: http}]

  - workload_id: web
    tenant: shop
    pod_uid: web-1
    workload_ip: 10.64.3.11
