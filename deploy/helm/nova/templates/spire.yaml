{{- with .Values.identity.spire }}
{{- if and .enabled .register (include "nova.classes" $) }}
{{- range $name, $label := dict "nova-workloads" "require-runtime-class" "nova-strict-workloads" "strict" }}
---
apiVersion: spire.spiffe.io/v1alpha1
kind: ClusterSPIFFEID
metadata: {name: {{ $name }}}
spec:
  className: {{ quote $.Values.identity.spire.className }}
  spiffeIDTemplate: {{ print "spiffe://" $.Values.trustDomain "/t/{{ .PodMeta.Namespace }}/w/{{ .PodSpec.ServiceAccountName }}" | quote }}
  dnsNameTemplates: [{{ quote "{{ .PodSpec.ServiceAccountName }}.{{ .PodMeta.Namespace }}.nova" }}]
  # Elsewhere, a pod outside nova could fetch a workload's SVID and bypass its egress rules.
  namespaceSelector:
    matchLabels: {nova.io/{{ $label }}: "true"}
{{- end }}
---
# List this ID in the SPIRE agent's authorized_delegates.
apiVersion: spire.spiffe.io/v1alpha1
kind: ClusterSPIFFEID
metadata: {name: nova-node}
spec:
  className: {{ quote .className }}
  spiffeIDTemplate: spiffe://{{ $.Values.trustDomain }}/nova/node
  namespaceSelector:
    matchLabels: {kubernetes.io/metadata.name: {{ $.Release.Namespace }}}
  podSelector:
    matchLabels: {app.kubernetes.io/name: nova-node}
{{- end }}
{{- end }}
