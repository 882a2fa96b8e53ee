# Runs the CSI driver on every node. Set `image` to your own build; see docs/sockets.md. If the
# kubelet's root directory is not /var/lib/kubelet, change the paths below and add --kubelet-root to
# the arguments and to both probe commands.
apiVersion: apps/v1
kind: DaemonSet
metadata:
  name: nova-uds-csi
  # The namespace must allow privileged pods.
  namespace: kube-system
  labels:
    app.kubernetes.io/name: nova-uds-csi
spec:
  selector:
    matchLabels:
      app.kubernetes.io/name: nova-uds-csi
  updateStrategy:
    type: RollingUpdate
    # The driver does not start while another instance is serving on the same node.
    rollingUpdate:
      maxSurge: 0
      maxUnavailable: 1
  template:
    metadata:
      labels:
        app.kubernetes.io/name: nova-uds-csi
    spec:
      # The driver does not use the Kubernetes API.
      automountServiceAccountToken: false
      enableServiceLinks: false
      # Pods with socket volumes cannot start or terminate while the driver is down.
      priorityClassName: system-node-critical
      tolerations:
        - operator: Exists
      nodeSelector:
        kubernetes.io/os: linux
      terminationGracePeriodSeconds: 15
      containers:
        - name: driver
          image: nova-uds-csi
          args:
            - --node-id=$(NODE_NAME)
          env:
            - name: NODE_NAME
              valueFrom:
                fieldRef:
                  fieldPath: spec.nodeName
          securityContext:
            # Bidirectional mount propagation requires a privileged container.
            privileged: true
            readOnlyRootFilesystem: true
          # Show the cause of a crash in the pod status.
          terminationMessagePolicy: FallbackToLogsOnError
          livenessProbe:
            exec:
              command: [nova-uds-csi, --probe]
            periodSeconds: 30
            timeoutSeconds: 5
          # Stops a rollout at the first node if the kubelet rejects the driver.
          readinessProbe:
            exec:
              command: [nova-uds-csi, --ready]
            timeoutSeconds: 5
          resources:
            requests:
              cpu: 10m
              memory: 16Mi
            limits:
              memory: 64Mi
          volumeMounts:
            - name: pods
              mountPath: /var/lib/kubelet/pods
              mountPropagation: Bidirectional
            - name: sockets
              mountPath: /run/aether/uds
              mountPropagation: Bidirectional
            - name: plugin
              mountPath: /var/lib/kubelet/plugins/csi.aether.io
            - name: registry
              mountPath: /var/lib/kubelet/plugins_registry
      volumes:
        - name: pods
          hostPath:
            path: /var/lib/kubelet/pods
            type: Directory
        - name: sockets
          hostPath:
            path: /run/aether/uds
            type: DirectoryOrCreate
        - name: plugin
          hostPath:
            path: /var/lib/kubelet/plugins/csi.aether.io
            type: DirectoryOrCreate
        - name: registry
          hostPath:
            path: /var/lib/kubelet/plugins_registry
            type: Directory
