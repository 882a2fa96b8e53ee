{{- if include "nova.classes" . }}
{{ include "nova.account" (list . "nova-controller" dict) }}
---
apiVersion: rbac.authorization.k8s.io/v1
kind: ClusterRole
metadata: {name: nova-controller}
rules:
  - {apiGroups: [""], resources: [pods, services, namespaces], verbs: [list, watch]}
  # The admission policy nova-node-labels restricts the patches to nova's labels.
  - {apiGroups: [""], resources: [nodes], verbs: [list, watch, patch]}
  - {apiGroups: [events.k8s.io], resources: [events], verbs: [create]}
  - {apiGroups: [nova.io], resources: [policies, policyceilings, approvals, credentials, syscallprofiles], verbs: [list, watch]}
  - apiGroups: [nova.io]
    resources: [policies/status, approvals/status, credentials/status, syscallprofiles/status]
    verbs: [update, patch]
  - {apiGroups: [nova.io], resources: [nodeconfigs, podinventories, policystates], verbs: [list, watch, create, update]}
  - {apiGroups: [certificates.k8s.io], resources: [certificatesigningrequests], verbs: [list, watch, delete]}
  - apiGroups: [certificates.k8s.io]
    resources: [certificatesigningrequests/approval, certificatesigningrequests/status]
    verbs: [update, patch]
  - {apiGroups: [certificates.k8s.io], resources: [signers], resourceNames: [nova.io/svid], verbs: [approve, sign]}
  {{- if .Values.csi.enabled }}
  - {apiGroups: [config.aether.io], resources: [endpointpolicies], verbs: [list, watch]}
  - {apiGroups: [config.aether.io], resources: [endpointpolicies/status], verbs: [patch]}
  {{- end }}
---
apiVersion: rbac.authorization.k8s.io/v1
kind: Role
metadata: {name: nova-controller, namespace: {{ .Release.Namespace }}}
rules:
  - {apiGroups: [""], resources: [secrets], verbs: [get, list, watch, create]}
  - {apiGroups: [""], resources: [configmaps], verbs: [create]}
  - {apiGroups: [""], resources: [configmaps], resourceNames: [nova-trust], verbs: [get, update, patch]}
  - {apiGroups: [coordination.k8s.io], resources: [leases], verbs: [create]}
  - {apiGroups: [coordination.k8s.io], resources: [leases], resourceNames: [nova-controller], verbs: [get, update, patch]}
---
{{ include "nova.account" (list . "nova-node" dict) }}
---
# The admission policy nova-agents restricts the writes to the agent's own node.
apiVersion: rbac.authorization.k8s.io/v1
kind: ClusterRole
metadata: {name: nova-node}
rules:
  - {apiGroups: [""], resources: [services], verbs: [list, watch]}
  - {apiGroups: [discovery.k8s.io], resources: [endpointslices], verbs: [list, watch]}
  - {apiGroups: [events.k8s.io], resources: [events], verbs: [create]}
  - {apiGroups: [nova.io], resources: [nodeconfigs], verbs: [get, list, watch]}
  - {apiGroups: [nova.io], resources: [podinventories], verbs: [list, watch]}
  - {apiGroups: [nova.io], resources: [nodeconfigs/status], verbs: [get, patch]}
  - {apiGroups: [certificates.k8s.io], resources: [certificatesigningrequests], verbs: [create, list, watch]}
---
apiVersion: rbac.authorization.k8s.io/v1
kind: Role
metadata: {name: nova-node, namespace: {{ .Release.Namespace }}}
rules:
  - {apiGroups: [""], resources: [configmaps], resourceNames: [nova-trust], verbs: [get, list, watch]}
{{- range $role, $verbs := dict "view" "get, list, watch" "edit" "create, update, patch, delete, deletecollection" }}
---
# Kubernetes includes `view` in `edit`, and `edit` in `admin`. Approvals and credentials are for cluster administrators.
apiVersion: rbac.authorization.k8s.io/v1
kind: ClusterRole
metadata:
  name: nova-{{ $role }}
  labels: {rbac.authorization.k8s.io/aggregate-to-{{ $role }}: "true"}
rules:
  - {apiGroups: [nova.io], resources: [policies, syscallprofiles], verbs: [{{ $verbs }}]}
  {{- if $.Values.csi.enabled }}
  - {apiGroups: [config.aether.io], resources: [endpointpolicies], verbs: [{{ $verbs }}]}
  {{- end }}
{{- end }}
{{- end }}
