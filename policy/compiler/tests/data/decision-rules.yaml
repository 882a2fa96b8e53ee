# Rules for the test cases in decision-cases.json.
external_cas:
  - name: partner-ca
    pem_file: partner-ca.pem
credentials:
  - { name: stripe-live, form: bearer, hosts: [api.stripe.com], owner: security }
rules:
  - id: x-to-a
    tenant: t
    from: { workload: x }
    to: { workload: service-a, port: https }
    http: { methods: [GET, POST], paths: ["/v1/orders/**"] }
  - id: a-to-stripe
    tenant: t
    from: { workload: service-a }
    to: { external: api.stripe.com, port: 443 }
    http: { methods: [POST], paths: ["/v1/charges"] }
    credential: stripe-live
  - id: a-to-db
    tenant: t
    from: { labels: { app: a } }
    to: { workload: db, port: postgres }
  - id: a-new
    tenant: t
    from: { workload: service-a }
    to: { workload: new, port: https }
    http: { methods: [GET], paths: ["/v1/*/detail"] }
    audit: true
  - id: a-wild
    tenant: t
    from: { workload: service-a }
    to: { external: "*.example.com", port: 443 }
    http: { methods: ["*"] }
  - id: partner-to-a
    tenant: t
    from: { external_ca: partner-ca, uri: "spiffe://partner/*" }
    to: { workload: service-a, port: https }
  - id: vpc-lb-to-a
    tenant: t
    from: { cidr: 10.64.0.0/16 }
    to: { workload: service-a, port: health }
  - id: x-to-legacy
    tenant: t
    from: { workload: x }
    to: { cidr: 10.20.0.0/16, port: 5432 }
