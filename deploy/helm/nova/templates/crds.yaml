{{- /* Helm neither upgrades nor deletes the contents of a chart's crds directory, so these are templates. */}}
{{- if include "nova.classes" . }}
{{ .Files.Get "files/crds.yaml" }}
{{- else if not .Values.csi.enabled }}
{{- fail "nothing to install: set kata.enabled, runc.enabled or csi.enabled" }}
{{- end }}
{{- if .Values.csi.enabled }}
---
{{ .Files.Get "files/endpointpolicies.yaml" }}
{{- end }}
