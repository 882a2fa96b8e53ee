{{/* The enabled RuntimeClasses, separated by spaces. Empty in an installation of only the CSI driver. */}}
{{- define "nova.classes" -}}
{{ list (ternary "nova" "" .Values.kata.enabled) (ternary "nova-runc" "" .Values.runc.enabled) | compact | join " " }}
{{- end }}

{{/*
Non-empty if Helm itself manages the release, and so runs hooks at their time. `helm template` has no cluster to look at.
Its output goes to tools that would start the pods of the hooks at once.
*/}}
{{- define "nova.runsHooks" -}}
{{ if lookup "v1" "Namespace" "" "kube-system" }}true{{ end }}
{{- end }}

{{/* Public keys as JSON, without those that are set to null. Helm keeps such a key unless the chart has a default. */}}
{{- define "nova.keys" -}}
{{- $keys := dict }}
{{- range $id, $key := . }}{{ if $key }}{{ $_ := set $keys $id $key }}{{ end }}{{ end }}
{{- toJson $keys }}
{{- end }}

{{/* A container's image. Takes the root context and the image name. */}}
{{- define "nova.image" -}}
{{- $root := first . -}}
image: {{ $root.Values.image.registry }}/{{ last . }}:{{ $root.Values.image.tag | default $root.Chart.AppVersion }}
imagePullPolicy: {{ $root.Values.image.pullPolicy }}
terminationMessagePolicy: FallbackToLogsOnError
{{- end }}

{{/* A component's node selector as JSON, without the keys that are set to null. Takes the component's values. */}}
{{- define "nova.nodeSelector" -}}
{{- $selector := dict }}
{{- range $key, $value := .nodeSelector }}
{{- if not (kindIs "invalid" $value) }}{{ $_ := set $selector $key (toString $value) }}{{ end }}
{{- end }}
{{- toJson $selector }}
{{- end }}

{{/* Pod settings of all components. Takes the root context and the component's values. */}}
{{- define "nova.pod" -}}
enableServiceLinks: false
nodeSelector: {{ merge (dict "kubernetes.io/os" "linux") (include "nova.nodeSelector" (last .) | fromJson) | toJson }}
tolerations: {{ toJson (last .).tolerations }}
{{- with (first .).Values.image.pullSecrets }}
imagePullSecrets: [{{ range . }}{name: {{ quote . }}}, {{ end }}]
{{- end }}
{{- end }}

{{/* A container security context that meets the "restricted" Pod Security Standard. */}}
{{- define "nova.restricted" -}}
securityContext:
  runAsNonRoot: true
  runAsUser: 65532
  runAsGroup: 65532
  allowPrivilegeEscalation: false
  readOnlyRootFilesystem: true
  capabilities: {drop: [ALL]}
  seccompProfile: {type: RuntimeDefault}
{{- end }}

{{/* A ServiceAccount, bound to the ClusterRole and Role of its name. Takes the root context, name and annotations. */}}
{{- define "nova.account" -}}
{{- $name := index . 1 -}}
apiVersion: v1
kind: ServiceAccount
metadata: {name: {{ $name }}, namespace: {{ (first .).Release.Namespace }}, annotations: {{ toJson (last .) }}}
{{- include "nova.bindings" (list (first .) $name $name (last .)) }}
{{- end }}

{{/* Binds a ClusterRole and a Role. Takes the root context, their name, the ServiceAccount and the annotations. */}}
{{- define "nova.bindings" -}}
{{- $namespace := (first .).Release.Namespace }}
{{- $name := index . 1 }}
{{- range $kind := list "ClusterRole" "Role" }}
---
apiVersion: rbac.authorization.k8s.io/v1
kind: {{ $kind }}Binding
metadata: {name: {{ $name }}, {{ if eq $kind "Role" }}namespace: {{ $namespace }}, {{ end }}annotations: {{ toJson (last $) }}}
roleRef: {apiGroup: rbac.authorization.k8s.io, kind: {{ $kind }}, name: {{ $name }}}
subjects: [{kind: ServiceAccount, name: {{ index $ 2 }}, namespace: {{ $namespace }}}]
{{- end }}
{{- end }}

{{/*
The match condition of a strict namespace: a new pod, or an update that changes an image or adds a container. Other
updates start no new code, and must keep working for pods that predate the label.
*/}}
{{- define "nova.startsContainer" -}}
name: starts-container
expression: >-
  oldObject == null
  {{- range list "containers" "initContainers" "ephemeralContainers" }} ||
  object.spec.?{{ . }}.orValue([]).map(c, c.image) != oldObject.spec.?{{ . }}.orValue([]).map(c, c.image)
  {{- end }}
{{- end }}

{{/* The head of a ValidatingAdmissionPolicy, after its binding. Takes the name. */}}
{{- define "nova.admissionPolicy" -}}
---
apiVersion: admissionregistration.k8s.io/v1
kind: ValidatingAdmissionPolicyBinding
metadata: {name: {{ . }}}
spec: {policyName: {{ . }}, validationActions: [Deny]}
---
apiVersion: admissionregistration.k8s.io/v1
kind: ValidatingAdmissionPolicy
metadata: {name: {{ . }}}
{{- end }}
