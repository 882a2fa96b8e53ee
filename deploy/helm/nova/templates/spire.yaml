{{- with .Values.identity.spire }}
{{- if and .enabled .register (include "nova.classes" $) }}
apiVersion: spire.spiffe.io/v1alpha1
kind: ClusterSPIFFEID
metadata: {name: nova-workloads}
spec:
  className: {{ quote .className }}
  spiffeIDTemplate: {{ print "spiffe://" $.Values.trustDomain "/t/{{ .PodMeta.Namespace }}/w/{{ .PodSpec.ServiceAccountName }}" | quote }}
  dnsNameTemplates: [{{ quote "{{ .PodSpec.ServiceAccountName }}.{{ .PodMeta.Namespace }}.nova" }}]
  # Elsewhere, a pod outside nova could fetch a workload's SVID and bypass its egress rules.
  namespaceSelector:
    matchLabels: {nova.io/require-runtime-class: "true"}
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
