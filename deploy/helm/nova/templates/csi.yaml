{{- if .Values.csi.enabled }}
{{- $kubelet := .Values.csi.kubeletRoot }}
apiVersion: storage.k8s.io/v1
kind: CSIDriver
metadata: {name: csi.aether.io}
spec:
  # Volumes are node-local and share their pod's lifetime, so nothing is attached or provisioned.
  attachRequired: false
  volumeLifecycleModes: [Ephemeral]
  # Pass the pod's identity and fsGroup to the driver.
  podInfoOnMount: true
  fsGroupPolicy: File
---
apiVersion: apps/v1
kind: DaemonSet
metadata: {name: nova-uds-csi, namespace: {{ .Release.Namespace }}}
spec:
  selector:
    matchLabels: {app.kubernetes.io/name: nova-uds-csi}
  updateStrategy:
    # The driver does not start while another instance is serving on the same node.
    rollingUpdate: {maxSurge: 0, maxUnavailable: {{ .Values.node.maxUnavailable }}}
  template:
    metadata:
      labels: {app.kubernetes.io/name: nova-uds-csi}
    spec:
      {{- include "nova.pod" (list . .Values.node) | nindent 6 }}
      automountServiceAccountToken: false
      # Pods with socket volumes cannot start or terminate while the driver is down.
      priorityClassName: system-node-critical
      terminationGracePeriodSeconds: 15
      containers:
        - name: driver
          {{- include "nova.image" (list . "nova-uds-csi") | nindent 10 }}
          command: [nova-uds-csi, --node-id=$(NODE_NAME), --kubelet-root={{ $kubelet }}]
          args: {{ toJson .Values.csi.extraArgs }}
          env:
            - {name: NODE_NAME, valueFrom: {fieldRef: {fieldPath: spec.nodeName}}}
          # Bidirectional mount propagation requires a privileged container.
          securityContext: {privileged: true, readOnlyRootFilesystem: true}
          livenessProbe:
            exec: {command: [nova-uds-csi, --probe, --kubelet-root={{ $kubelet }}]}
            periodSeconds: 30
            timeoutSeconds: 5
          # Stops a rollout at the first node if the kubelet rejects the driver.
          readinessProbe:
            exec: {command: [nova-uds-csi, --ready, --kubelet-root={{ $kubelet }}]}
            timeoutSeconds: 5
          resources:
            requests: {cpu: 10m, memory: 16Mi}
            limits: {memory: 64Mi}
          volumeMounts:
            - {name: pods, mountPath: {{ $kubelet }}/pods, mountPropagation: Bidirectional}
            - {name: sockets, mountPath: /run/aether/uds, mountPropagation: Bidirectional}
            - {name: plugin, mountPath: {{ $kubelet }}/plugins/csi.aether.io}
            - {name: registry, mountPath: {{ $kubelet }}/plugins_registry}
      volumes:
        - {name: pods, hostPath: {path: {{ $kubelet }}/pods, type: Directory}}
        - {name: sockets, hostPath: {path: /run/aether/uds, type: DirectoryOrCreate}}
        - {name: plugin, hostPath: {path: {{ $kubelet }}/plugins/csi.aether.io, type: DirectoryOrCreate}}
        - {name: registry, hostPath: {path: {{ $kubelet }}/plugins_registry, type: Directory}}
{{- end }}
