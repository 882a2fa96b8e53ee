# ports.rs creates the namespace, and a Secret with ports.py and a certificate.
apiVersion: v1
kind: List
items:
  - {apiVersion: v1, kind: ServiceAccount, metadata: {namespace: ports, name: client}}
  - {apiVersion: v1, kind: ServiceAccount, metadata: {namespace: ports, name: vault}}
  - apiVersion: v1
    kind: Service
    metadata: {namespace: ports, name: vault}
    spec:
      selector: {app: vault}
      ports:
        - {name: data, port: 8080}
        - {name: https, port: 443, targetPort: 8443}
        - {name: shared, port: 7000}
        - {name: private, port: 7001}
  - apiVersion: nova.io/v1alpha1
    kind: Policy
    metadata: {namespace: ports, name: vault}
    spec:
      rules:
        - {from: {workload: client}, to: {cidr: 10.0.0.0/8, port: 8080}}
        - {from: {workload: client}, to: {external: "*.svc.cluster.local", port: 8080, addresses: [10.0.0.0/8]}}
        - {from: {workload: client}, to: {workload: vault, port: data}}
        - {from: {workload: client}, to: {service: vault, port: https}}
        - {from: {workload: client}, to: {service: vault, port: 7000}}
        - {from: {workload: client}, to: {service: vault, port: 7001}}
  - apiVersion: v1
    kind: Pod
    metadata:
      namespace: ports
      name: vault
      labels: {app: vault}
      annotations: {nova.io/ports: '[{"port": 7000, "loopback": true}]'}
    spec:
      runtimeClassName: nova-runc
      serviceAccountName: vault
      nodeName: node-2
      terminationGracePeriodSeconds: 0
      volumes: [{name: files, secret: {secretName: files}}]
      containers:
        - name: app
          image: localhost/python:1
          command: [python3, /files/ports.py]
          volumeMounts: [{name: files, mountPath: /files}]
  - apiVersion: v1
    kind: Pod
    metadata: {namespace: ports, name: client}
    spec:
      runtimeClassName: nova-runc
      serviceAccountName: client
      nodeName: node-1
      terminationGracePeriodSeconds: 0
      volumes: [{name: files, secret: {secretName: files}}]
      containers:
        - {name: app, image: "localhost/curl:1", volumeMounts: [{name: files, mountPath: /files}]}
