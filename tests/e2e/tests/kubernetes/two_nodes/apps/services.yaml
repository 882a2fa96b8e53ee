# `web` and `db` share the default ServiceAccount and a port. The pods are created by services.rs.
apiVersion: v1
kind: List
items:
  - {apiVersion: v1, kind: Namespace, metadata: {name: names}}
  - {apiVersion: v1, kind: Namespace, metadata: {name: far}}
  - {apiVersion: v1, kind: ServiceAccount, metadata: {namespace: names, name: client}}
  - apiVersion: v1
    kind: Service
    metadata: {namespace: names, name: web}
    spec: {selector: {app: web}, ports: [{name: http, port: 80, targetPort: app}]}
  - apiVersion: v1
    kind: Service
    metadata: {namespace: names, name: db}
    spec: {selector: {app: db}, clusterIP: None, publishNotReadyAddresses: true, ports: [{name: http, port: 8080}]}
  - apiVersion: v1
    kind: Service
    metadata: {namespace: names, name: legacy}
    spec: {type: ExternalName, externalName: remote.far.svc.cluster.local}
  - apiVersion: v1
    kind: Service
    metadata: {namespace: names, name: partner}
    spec: {type: ExternalName, externalName: partner.lab.test}
  - apiVersion: v1
    kind: Service
    metadata: {namespace: far, name: remote}
    spec: {selector: {app: remote}, ports: [{port: 80, targetPort: 8080}]}
  - apiVersion: v1
    kind: Service
    metadata: {namespace: far, name: outside}
    spec: {selector: {app: outside}, ports: [{name: a, port: 80, targetPort: 8080}, {name: b, port: 81, targetPort: 8080}]}
  - apiVersion: nova.io/v1alpha1
    kind: Policy
    metadata: {namespace: names, name: client}
    spec:
      rules:
        - {from: {workload: client}, to: {service: web, port: http}, http: {methods: [GET], paths: [/]}}
        - {from: {workload: client}, to: {service: db, port: 8080}, http: {methods: [GET], paths: [/]}}
        - {from: {workload: client}, to: {service: remote, namespace: far, port: 80}}
        - {from: {workload: client}, to: {service: outside, namespace: far, port: 80}, http: {methods: [GET], paths: [/]}}
        - {from: {workload: client}, to: {service: kubernetes, namespace: default, port: 443}}
        - {from: {workload: client}, to: {service: partner, port: 6443, addresses: [10.88.0.1/32]}}
        - {from: {workload: client}, to: {external: api.lab.test, port: 6443, addresses: [10.88.0.1/32]}}
        - {from: {workload: client}, to: {cidr: 10.0.0.0/8, port: 10250}}
        - {from: {workload: client}, to: {cidr: 10.0.0.0/8, port: 81}}
  - apiVersion: nova.io/v1alpha1
    kind: Policy
    metadata: {namespace: far, name: remote}
    spec:
      rules:
        - {from: {workload: client, namespace: names}, to: {service: remote, port: 80}}
