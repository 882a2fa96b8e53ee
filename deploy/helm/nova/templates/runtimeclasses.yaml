{{- range $name, $class := dict "nova" .Values.kata "nova-runc" .Values.runc }}
{{- if $class.enabled }}
---
apiVersion: node.k8s.io/v1
kind: RuntimeClass
metadata: {name: {{ $name }}}
handler: {{ $name }}
overhead: {podFixed: {{ toJson $class.overhead }}}
scheduling:
  # The controller sets these labels from the status that each node's agent reports.
  nodeSelector:
    nova.io/ready: "true"
    {{- if eq $name "nova" }}
    nova.io/kata: "true"
    {{- end }}
{{- end }}
{{- end }}
