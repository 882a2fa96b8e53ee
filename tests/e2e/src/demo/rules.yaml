external_cas:
  - {name: partner-ca, pem_file: partner-ca.pem}
  - {name: stripe-ca, pem_file: stripe-ca.pem}

credentials:
  - {name: stripe, tenant: shop, form: bearer, hosts: [api.stripe.com], owner: payments}

rules:
  - id: web-to-orders
    tenant: shop
    from: {workload: web}
    to: {workload: orders, port: https}
    http: {methods: [GET, POST], paths: ["/v1/orders/**"]}

  - id: partner-to-orders
    tenant: shop
    from: {external_ca: partner-ca, uri: "spiffe://partner/billing"}
    to: {workload: orders, port: https}
    http: {methods: [GET], paths: ["/v1/orders/**"]}

  - id: web-to-stripe
    tenant: shop
    from: {workload: web}
    # The simulated API has a private CA and a private address.
    to: {external: api.stripe.com, port: 443, ca: stripe-ca, addresses: [10.64.99.80/32]}
    http: {methods: [POST], paths: [/v1/charges]}
    credential: stripe
