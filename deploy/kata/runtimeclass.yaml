# Pods with `runtimeClassName: nova` each run in a VM without a NIC. See docs/node/kata.md.
apiVersion: node.k8s.io/v1
kind: RuntimeClass
metadata:
  name: nova
handler: nova
scheduling:
  # Selects nodes that can run the supervisor and its guests. docs/node/kata.md shows how to set the
  # label.
  nodeSelector:
    nova.io/cap.nova-runtime: "true"
