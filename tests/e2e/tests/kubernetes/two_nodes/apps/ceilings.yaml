# A namespace that may call one external host, and a pod that is scheduled but never gets an address.
{apiVersion: v1, kind: Namespace, metadata: {name: capped, labels: {nova.io/runtime-class: nova-runc}}}
---
{apiVersion: v1, kind: ServiceAccount, metadata: {name: app, namespace: capped}}
---
apiVersion: nova.io/v1alpha1
kind: PolicyCeiling
metadata: {name: capped}
spec:
  namespaceSelector: {matchLabels: {kubernetes.io/metadata.name: capped}}
  allow: [{external: api.lab.test}]
---
apiVersion: nova.io/v1alpha1
kind: Policy
metadata: {name: app, namespace: capped}
spec:
  rules:
    - {from: {workload: app}, to: {workload: app, port: 6443}}
    - {from: {workload: app}, to: {external: other.lab.test, port: 443}}
---
{apiVersion: v1, kind: Service, metadata: {name: listed, namespace: capped}, spec: {ports: [{port: 6443}]}}
---
apiVersion: v1
kind: Pod
metadata: {name: pending, namespace: capped}
spec:
  serviceAccountName: app
  nodeName: node-2
  containers:
    - name: app
      image: localhost/busybox:1
      ports: [{containerPort: 6443}]
      volumeMounts: [{name: missing, mountPath: /missing}]
  volumes: [{name: missing, configMap: {name: missing}}]
---
apiVersion: v1
kind: Pod
metadata: {name: client, namespace: capped}
spec:
  serviceAccountName: app
  nodeName: node-1
  terminationGracePeriodSeconds: 1
  containers: [{name: app, image: "localhost/busybox:1"}]
