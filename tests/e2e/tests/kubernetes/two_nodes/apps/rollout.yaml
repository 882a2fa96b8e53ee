# A server that closes its ports on SIGTERM and exits later, and clients outside nova that hold their connections.
{apiVersion: v1, kind: Namespace, metadata: {name: rollout}}
---
{apiVersion: v1, kind: ServiceAccount, metadata: {name: web, namespace: rollout}}
---
apiVersion: v1
kind: Service
metadata: {name: web, namespace: rollout}
spec: {selector: {app: web}, ports: [{name: http, port: 8080}, {name: grpc, port: 9090}]}
---
apiVersion: nova.io/v1alpha1
kind: Policy
metadata: {name: web, namespace: rollout}
spec:
  rules: [{from: {ordinary_pods: {}}, to: {service: web, port: "*"}}]
---
apiVersion: apps/v1
kind: Deployment
metadata: {name: web, namespace: rollout}
spec:
  progressDeadlineSeconds: 3600
  selector: {matchLabels: {app: web}}
  strategy: {rollingUpdate: {maxUnavailable: 0}}
  template:
    metadata: {labels: {app: web}}
    spec:
      runtimeClassName: nova
      serviceAccountName: web
      containers:
        - name: web
          image: localhost/clients:1
          command: [sh, -c, "nova-clients replica -name $HOSTNAME & trap 'kill $!; sleep 3; exit' TERM; wait"]
          readinessProbe: {tcpSocket: {port: 9090}, periodSeconds: 1, timeoutSeconds: 5}
          lifecycle: {preStop: {sleep: {seconds: 5}}}
---
apiVersion: v1
kind: Pod
metadata: {name: client, namespace: rollout}
spec:
  serviceAccountName: web
  terminationGracePeriodSeconds: 1
  # The load starts once the Service works.
  initContainers:
    - name: wait
      image: localhost/busybox:1
      command: [sh, -c, "until timeout 5 wget -q -O - http://web:8080; do sleep 1; done"]
  containers:
    - {name: http, image: "localhost/clients:1", command: [nova-clients, load, -workers=1, "-url=http://web:8080"]}
    - {name: grpc, image: "localhost/clients:1", command: [nova-clients, load, -workers=1, "-url=grpc://web:9090"]}
