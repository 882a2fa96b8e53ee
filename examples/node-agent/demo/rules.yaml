external_cas:
  - {name: partner-ca, pem_file: ../partner-ca.pem}

rules:
  - id: web-to-orders
    tenant: shop
    from: {workload: web}
    to: {workload: orders, port: https}
    http: {methods: [GET], paths: ["/v1/orders/**"]}

  - id: partner-to-orders
    tenant: shop
    from: {external_ca: partner-ca, uri: "spiffe://partner/billing"}
    to: {workload: orders, port: https}
    http: {methods: [GET], paths: ["/v1/orders/**"]}
