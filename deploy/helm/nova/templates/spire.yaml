{{- with .Values.identity.spire }}
{{- if and .enabled .register (include "nova.classes" $) }}
{{- /*
A pod outside nova could fetch a workload's SVID and bypass its egress rules, and a labelled namespace has such pods until
they are replaced. Their ID is empty, so they get no entry. `urlquery` dereferences the pointer, which `eq` does not.
*/}}
{{- $ifNovaPod := `{{ if eq (urlquery .PodSpec.RuntimeClassName) "nova" "nova-runc" }}` }}
{{- $enrolled := dict "key" "nova.io/runtime-class" "operator" "Exists" }}
{{- $strict := dict "key" "nova.io/strict" "operator" "In" "values" (list "true") }}
{{- range $name, $requirement := dict "nova-workloads" $enrolled "nova-strict-workloads" $strict }}
---
apiVersion: spire.spiffe.io/v1alpha1
kind: ClusterSPIFFEID
metadata: {name: {{ $name }}}
spec:
  className: {{ quote $.Values.identity.spire.className }}
  spiffeIDTemplate: {{ print $ifNovaPod "spiffe://" $.Values.trustDomain "/t/{{ .PodMeta.Namespace }}/w/{{ .PodSpec.ServiceAccountName }}{{ end }}" | quote }}
  dnsNameTemplates: [{{ quote "{{ .PodSpec.ServiceAccountName }}.{{ .PodMeta.Namespace }}.nova" }}]
  namespaceSelector:
    matchExpressions: [{{ toJson $requirement }}]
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
