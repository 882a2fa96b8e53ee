{{- if .Values.auditExport.enabled }}
{{- if not (include "nova.classes" .) }}
{{- fail "auditExport: the CSI driver alone has no audit log; set kata.enabled or runc.enabled" }}
{{- end }}
{{- if not .Values.auditExport.exporter.endpoint }}
{{- fail "auditExport: set auditExport.exporter.endpoint to the URL of an OTLP/HTTP receiver" }}
{{- end }}
{{- $config := .Files.Get "files/audit-export.yaml" }}
{{- $exporter := dict "exporters" (dict "otlp_http" .Values.auditExport.exporter) | toYaml }}
apiVersion: v1
kind: ConfigMap
metadata: {name: nova-audit-export, namespace: {{ .Release.Namespace }}}
data:
  audit-export.yaml: {{ quote $config }}
  exporter.yaml: {{ quote $exporter }}
---
# Not a container of nova-node, whose API token and host namespaces it would share.
apiVersion: apps/v1
kind: DaemonSet
metadata: {name: nova-audit-export, namespace: {{ .Release.Namespace }}}
spec:
  selector:
    matchLabels: {app.kubernetes.io/name: nova-audit-export}
  template:
    metadata:
      labels: {app.kubernetes.io/name: nova-audit-export}
      annotations: {checksum/config: {{ print $config $exporter | sha256sum | quote }}}
    spec:
      {{- include "nova.pod" (list . .Values.node) | nindent 6 }}
      automountServiceAccountToken: false
      priorityClassName: system-node-critical
      containers:
        - name: collector
          image: {{ quote .Values.auditExport.image }}
          imagePullPolicy: {{ .Values.image.pullPolicy }}
          terminationMessagePolicy: FallbackToLogsOnError
          args:
            - --feature-gates=stanza.synchronousLogEmitter
            - --config=/config/audit-export.yaml
            - --config=/config/exporter.yaml
          env:
            - {name: NOVA_NODE, valueFrom: {fieldRef: {fieldPath: spec.nodeName}}}
            - {name: NOVA_LOG_DIR, value: /var/lib/nova}
            - {name: NOVA_DEDICATED_DIR, value: /var/lib/nova/dedicated}
            - {name: NOVA_EXPORT_DIR, value: /offsets}
          resources: {{ toJson .Values.auditExport.resources }}
          securityContext:
            runAsNonRoot: true
            # The node agent gives this user the offsets' directory, and lets this group read the logs.
            runAsUser: 2100000002
            runAsGroup: 2100000002
            allowPrivilegeEscalation: false
            readOnlyRootFilesystem: true
            capabilities: {drop: [ALL]}
            seccompProfile: {type: RuntimeDefault}
          volumeMounts:
            - {name: logs, mountPath: /var/lib/nova, readOnly: true}
            - {name: offsets, mountPath: /offsets}
            - {name: config, mountPath: /config, readOnly: true}
            {{- if .Values.auditExport.secret }}
            - {name: secret, mountPath: /etc/nova/audit-export, readOnly: true}
            {{- end }}
      volumes:
        # The pod waits until the node agent has created these.
        - {name: logs, hostPath: {path: /var/lib/nova, type: Directory}}
        - {name: offsets, hostPath: {path: /var/lib/nova/audit-export, type: Directory}}
        - {name: config, configMap: {name: nova-audit-export}}
        {{- with .Values.auditExport.secret }}
        - {name: secret, secret: {secretName: {{ quote . }}}}
        {{- end }}
{{- end }}
