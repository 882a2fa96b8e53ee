# Service account for `nova-admission policies`, which runs alongside the controller and reports the
# effective EndpointPolicy of each Service. See docs/sockets.md.
apiVersion: v1
kind: ServiceAccount
metadata:
  name: nova-policies
  namespace: nova-system
---
apiVersion: rbac.authorization.k8s.io/v1
kind: ClusterRole
metadata:
  name: nova-policies
rules:
  - {apiGroups: [config.aether.io], resources: [endpointpolicies], verbs: [get, list, watch]}
---
apiVersion: rbac.authorization.k8s.io/v1
kind: ClusterRoleBinding
metadata:
  name: nova-policies
roleRef: {apiGroup: rbac.authorization.k8s.io, kind: ClusterRole, name: nova-policies}
subjects:
  - {kind: ServiceAccount, name: nova-policies, namespace: nova-system}
