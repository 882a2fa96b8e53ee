# Declares the CSI driver that gives pods a directory for their Unix socket. See docs/sockets.md.
apiVersion: storage.k8s.io/v1
kind: CSIDriver
metadata:
  name: csi.aether.io
spec:
  # Volumes are node-local and share their pod's lifetime, so nothing is attached or provisioned.
  attachRequired: false
  volumeLifecycleModes: [Ephemeral]
  storageCapacity: false
  requiresRepublish: false
  seLinuxMount: false
  # Pass the pod's identity and fsGroup to the driver.
  podInfoOnMount: true
  fsGroupPolicy: File
