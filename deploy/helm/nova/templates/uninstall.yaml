{{- if and (include "nova.classes" .) (or (include "nova.runsHooks" .) .Values.uninstall.render) }}
{{- /* Hooks, so that these permissions exist only during `helm uninstall`. */}}
{{- $hook := dict "helm.sh/hook" "pre-delete" "helm.sh/hook-delete-policy" "before-hook-creation,hook-succeeded" }}
{{ include "nova.account" (list . "nova-uninstall" $hook) }}
---
apiVersion: rbac.authorization.k8s.io/v1
kind: ClusterRole
metadata: {name: nova-uninstall, annotations: {{ toJson $hook }}}
rules:
  - {apiGroups: [""], resources: [pods], verbs: [list]}
  - {apiGroups: [""], resources: [nodes], verbs: [list, patch]}
  - {apiGroups: [certificates.k8s.io], resources: [certificatesigningrequests], verbs: [deletecollection]}
---
apiVersion: rbac.authorization.k8s.io/v1
kind: Role
metadata: {name: nova-uninstall, namespace: {{ .Release.Namespace }}, annotations: {{ toJson $hook }}}
rules:
  - {apiGroups: [apps], resources: [daemonsets], resourceNames: [nova-node], verbs: [patch, get]}
  - {apiGroups: [apps], resources: [deployments/scale], resourceNames: [nova-controller], verbs: [patch]}
  - {apiGroups: [""], resources: [secrets, configmaps], resourceNames: [nova-keys, nova-trust], verbs: [get, delete]}
  - {apiGroups: [coordination.k8s.io], resources: [leases], resourceNames: [nova-controller], verbs: [get, delete]}
---
apiVersion: v1
kind: Pod
metadata:
  name: nova-uninstall
  namespace: {{ .Release.Namespace }}
  annotations: {{ merge (dict "helm.sh/hook-weight" "1" "helm.sh/hook-output-log-policy" "hook-failed,hook-succeeded") $hook | toJson }}
spec:
  {{- include "nova.pod" (list . .Values.controller) | nindent 2 }}
  serviceAccountName: nova-uninstall
  restartPolicy: Never
  containers:
    - name: uninstall
      {{- include "nova.image" (list . "nova-controller") | nindent 6 }}
      {{- include "nova.restricted" . | nindent 6 }}
      command: [nova-controller, uninstall, --timeout-seconds={{ .Values.uninstall.timeoutSeconds }}]
      args: [{{ if .Values.controller.allowNoLandlock }}--allow-no-landlock{{ end }}]
{{- end }}
