# A StatefulSet with a Service for clients and a headless one for its peers, and a CronJob that calls another namespace.
apiVersion: v1
kind: Namespace
metadata: {name: peers, labels: {nova.io/runtime-class: nova-runc, nova.io/mode: audit}}
---
{apiVersion: v1, kind: Namespace, metadata: {name: archive}}
---
{apiVersion: v1, kind: ServiceAccount, metadata: {name: db, namespace: peers}}
---
{apiVersion: v1, kind: ServiceAccount, metadata: {name: backup, namespace: peers}}
---
{apiVersion: v1, kind: ServiceAccount, metadata: {name: store, namespace: archive}}
---
{apiVersion: v1, kind: Service, metadata: {name: db, namespace: peers}, spec: {selector: {app: db}, ports: [{port: 2379}]}}
---
apiVersion: v1
kind: Service
metadata: {name: db-headless, namespace: peers}
spec: {clusterIP: None, selector: {app: db}, ports: [{port: 2380}]}
---
apiVersion: v1
kind: Service
metadata: {name: store, namespace: archive}
spec: {selector: {app: store}, ports: [{port: 80, targetPort: 8080}]}
---
apiVersion: v1
kind: Pod
metadata: {name: store, namespace: archive, labels: {app: store}}
spec:
  serviceAccountName: store
  terminationGracePeriodSeconds: 1
  containers: [{name: store, image: "localhost/busybox:1", command: [httpd, -f, -p, "8080", -h, /etc]}]
---
apiVersion: apps/v1
kind: StatefulSet
metadata: {name: db, namespace: peers}
spec:
  replicas: 2
  serviceName: db-headless
  podManagementPolicy: Parallel
  selector: {matchLabels: {app: db}}
  template:
    metadata: {labels: {app: db}}
    spec:
      serviceAccountName: db
      terminationGracePeriodSeconds: 1
      containers: [{name: db, image: "localhost/python:1", command: [httpd, -f, -p, "2380", -h, /etc]}]
---
apiVersion: batch/v1
kind: CronJob
metadata: {name: backup, namespace: peers}
spec:
  schedule: "0 3 * * *"
  suspend: true
  jobTemplate:
    spec:
      backoffLimit: 0
      template:
        spec:
          serviceAccountName: backup
          restartPolicy: Never
          containers: [{name: backup, image: "localhost/busybox:1", command: [wget, -q, -O-, "http://store.archive/group"]}]
