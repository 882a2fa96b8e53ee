{{- if include "nova.classes" . }}
apiVersion: apps/v1
kind: DaemonSet
metadata: {name: nova-node, namespace: {{ .Release.Namespace }}}
spec:
  selector:
    matchLabels: {app.kubernetes.io/name: nova-node}
  updateStrategy:
    rollingUpdate: {maxSurge: 0, maxUnavailable: {{ .Values.node.maxUnavailable }}}
  template:
    metadata:
      labels: {app.kubernetes.io/name: nova-node}
      {{- if .Values.metrics.enabled }}
      annotations: {prometheus.io/scrape: "true", prometheus.io/port: "{{ .Values.node.port }}"}
      {{- end }}
    spec:
      {{- include "nova.pod" (list . .Values.node) | nindent 6 }}
      serviceAccountName: nova-node
      priorityClassName: system-node-critical
      hostNetwork: true
      hostPID: true
      # The agent reads the cluster's DNS servers and domain from resolv.conf.
      dnsPolicy: ClusterFirstWithHostNet
      initContainers:
        # Enters the node's mount namespace, so it needs no volumes.
        - name: install
          {{- include "nova.image" (list . "nova-node") | nindent 10 }}
          command: [nova-kube-agent, install]
          args:
            {{- with .Values.node.containerd }}
            - {{ print "--containerd=" .binary | quote }}
            - {{ print "--containerd-config=" .config | quote }}
            - {{ print "--containerd-drop-in=" .dropIn | quote }}
            {{- range .restartCommand }}
            - {{ print "--restart-command=" . | quote }}
            {{- end }}
            {{- end }}
            {{- if .Values.runc.enabled }}
            - --runc
            {{- end }}
            {{- if .Values.kata.enabled }}
            - --kata
            {{- end }}
          securityContext: {privileged: true, readOnlyRootFilesystem: true}
      containers:
        - name: agent
          {{- include "nova.image" (list . "nova-node") | nindent 10 }}
          command: [nova-kube-agent, run]
          args:
            - --node=$(NODE_NAME)
            - --namespace={{ .Release.Namespace }}
            - {{ print "--extra-config=" .Values.node.extraConfig | quote }}
            {{- range .Values.hostServices }}
            {{- if eq (int .port) (int $.Values.node.port) }}
            {{- fail (printf "hostServices: %s has the port of nova's node agent; change it, or node.port" .name) }}
            {{- end }}
            {{- if regexMatch `^(127\.|0\.|169\.254\.169\.254$)` (.address | default "") }}
            {{- fail (printf "hostServices: %s cannot have a loopback or metadata address; use another one" .name) }}
            {{- end }}
            - {{ printf "--host-service=%s=%s:%d" .name (.address | default "$(NODE_IP)") (int .port) | quote }}
            {{- end }}
            - --drain-seconds={{ int .Values.node.drainSeconds }}
            - --trust-domain={{ .Values.trustDomain }}
            - --listen={{ ternary "0.0.0.0" "127.0.0.1" .Values.metrics.enabled }}:{{ .Values.node.port }}
            {{- if .Values.kata.enabled }}
            - --kata
            - {{ print "--kata-prefix=" .Values.kata.prefix | quote }}
            {{- with .Values.kata.config }}
            - {{ print "--kata-config=" . | quote }}
            {{- end }}
            {{- end }}
            {{- if .Values.identity.spire.enabled }}
            - --spire-socket=/run/spire/{{ base .Values.identity.spire.adminSocket }}
            {{- end }}
            {{- if and .Values.kata.enabled .Values.kata.vsockGuard.enabled }}
            - --vsock-guard
            {{- range .Values.kata.vsockGuard.exemptNamespaces }}
            - {{ print "--vsock-guard-exempt=" . | quote }}
            {{- end }}
            {{- end }}
            {{- if or .Values.admission.allowHostPID .Values.admission.allowHostIPC }}
            - --allow-host-namespaces
            {{- end }}
          env:
            - {name: NODE_NAME, valueFrom: {fieldRef: {fieldPath: spec.nodeName}}}
            - {name: NODE_IP, valueFrom: {fieldRef: {fieldPath: status.hostIP}}}
          ports:
            - {name: metrics, containerPort: {{ .Values.node.port }}}
          # Stops a rollout at the first node that fails.
          readinessProbe:
            httpGet: {host: 127.0.0.1, port: metrics, path: /readyz}
            periodSeconds: 5
            timeoutSeconds: 5
          livenessProbe:
            httpGet: {host: 127.0.0.1, port: metrics, path: /healthz}
            timeoutSeconds: 5
            failureThreshold: 12
          resources: {{ toJson .Values.node.resources }}
          securityContext: {privileged: true, readOnlyRootFilesystem: true}
          volumeMounts:
            - {name: run, mountPath: /run/nova, mountPropagation: HostToContainer}
            # Where `nova-agent status` looks by default.
            - {name: run, mountPath: /run/nova-agent, subPath: agent}
            - {name: state, mountPath: /var/lib/nova}
            - {name: netns, mountPath: /run/netns, mountPropagation: HostToContainer}
            - {name: nri, mountPath: /run/nri}
            {{- if .Values.identity.spire.enabled }}
            - {name: spire, mountPath: /run/spire, readOnly: true}
            {{- end }}
            {{- if .Values.kata.enabled }}
            # The sockets of Kata's Go and Rust shims.
            - {name: kata-go, mountPath: /run/vc}
            - {name: kata-rust, mountPath: /run/kata}
            {{- end }}
      volumes:
        - {name: run, hostPath: {path: /run/nova, type: DirectoryOrCreate}}
        - {name: state, hostPath: {path: /var/lib/nova, type: DirectoryOrCreate}}
        - {name: netns, hostPath: {path: /run/netns, type: DirectoryOrCreate}}
        - {name: nri, hostPath: {path: /run/nri, type: DirectoryOrCreate}}
        {{- if .Values.identity.spire.enabled }}
        - {name: spire, hostPath: {path: {{ dir .Values.identity.spire.adminSocket | quote }}, type: DirectoryOrCreate}}
        {{- end }}
        {{- if .Values.kata.enabled }}
        - {name: kata-go, hostPath: {path: /run/vc, type: DirectoryOrCreate}}
        - {name: kata-rust, hostPath: {path: /run/kata, type: DirectoryOrCreate}}
        {{- end }}
{{- end }}
