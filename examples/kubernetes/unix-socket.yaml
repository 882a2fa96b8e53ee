# A Service whose pods listen only on a Unix socket. The pod meets the "restricted" Pod Security
# Standard. The chart's node agent does not deliver to such pods; see docs/sockets.md.
apiVersion: v1
kind: Service
metadata:
  name: orders
  namespace: shop
spec:
  selector: {app: orders}
  ports:
    - {name: http, port: 80, targetPort: 8080}
---
apiVersion: config.aether.io/v1
kind: EndpointPolicy
metadata:
  name: orders-socket
  namespace: shop
spec:
  targetRef: {kind: Service, name: orders}
  udsSocket: uds/app.sock
---
apiVersion: v1
kind: Pod
metadata:
  name: orders
  namespace: shop
  labels: {app: orders, aether.io/managed: "true"}
  annotations:
    # Redundant here. If it differed from the policy, the annotation would take precedence.
    endpoint.aether.io/uds-socket: uds/app.sock
spec:
  securityContext:
    runAsNonRoot: true
    runAsUser: 1000
    # Required: the driver uses it as the volume's group.
    fsGroup: 2000
    seccompProfile: {type: RuntimeDefault}
  containers:
    - name: orders
      image: orders
      args: [--listen, /sockets/app.sock]
      securityContext:
        allowPrivilegeEscalation: false
        capabilities: {drop: [ALL]}
      volumeMounts:
        - {name: uds, mountPath: /sockets}
  volumes:
    - name: uds
      csi: {driver: csi.aether.io}
