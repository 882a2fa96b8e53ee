# Pods with `runtimeClassName: nova` each run in a VM without a NIC. See docs/node/kata.md.
apiVersion: node.k8s.io/v1
kind: RuntimeClass
metadata:
  name: nova
handler: nova
# The VM is larger than its containers' limits by overhead_memory in 10-nova.toml. It shares the pod's
# cgroup with QEMU, virtiofsd and the shim, which get another 128 MiB.
overhead:
  podFixed: {cpu: 250m, memory: 384Mi}
scheduling:
  # Selects nodes that can run the supervisor and its guests. docs/node/kata.md shows how to set the
  # label.
  nodeSelector:
    nova.io/cap.nova-runtime: "true"
