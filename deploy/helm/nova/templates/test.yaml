{{- /* `helm test`. It has a namespace of its own, because nova pods cannot run in the release's. */}}
{{- with $classes := include "nova.classes" . }}
{{- $hook := dict "helm.sh/hook" "test" "helm.sh/hook-delete-policy" "before-hook-creation,hook-succeeded" }}
apiVersion: v1
kind: Namespace
metadata: {name: nova-test, annotations: {{ merge (dict "helm.sh/hook-weight" "-1") $hook | toJson }}}
{{- range $class := splitList " " $classes }}
{{- $metadata := dict "name" $class "namespace" "nova-test" "annotations" $hook | toJson }}
---
apiVersion: v1
kind: ServiceAccount
metadata: {{ $metadata }}
{{- /* With approvers, a new rule is held, so no call can be tested. */}}
{{- if not $.Values.approvers }}
---
apiVersion: nova.io/v1alpha1
kind: Policy
metadata: {{ $metadata }}
spec:
  rules:
    - {from: {workload: {{ $class }}}, to: {workload: {{ $class }}, port: 8080}, http: {methods: [GET], paths: [/allowed]}}
---
apiVersion: v1
kind: Service
metadata: {{ $metadata }}
spec:
  selector: {server: {{ $class }}}
  ports: [{name: http, port: 80, targetPort: 8080}]
---
# Not a Pod, for which Helm would wait.
apiVersion: apps/v1
kind: Deployment
metadata: {{ $metadata }}
spec:
  selector: {matchLabels: {server: {{ $class }}}}
  template:
    metadata: {labels: {server: {{ $class }}}}
    spec:
      {{- include "nova.testPod" (list $ $class "server, '8080'") | nindent 6 }}
          readinessProbe: {httpGet: {port: 8080}, periodSeconds: 2, timeoutSeconds: 5}
{{- end }}
---
apiVersion: v1
kind: Pod
metadata:
  name: {{ $class }}
  namespace: nova-test
  annotations: {{ merge (dict "helm.sh/hook-weight" "1" "helm.sh/hook-output-log-policy" "hook-failed") $hook | toJson }}
spec:
  restartPolicy: Never
  {{- $args := ternary (printf "client, --host=%s.nova-test, --port=80" $class) "interfaces" (empty $.Values.approvers) }}
  {{- include "nova.testPod" (list $ $class $args) | nindent 2 }}
{{- end }}
{{- end }}

{{- define "nova.testPod" -}}
runtimeClassName: {{ index . 1 }}
serviceAccountName: {{ index . 1 }}
tolerations: {{ toJson (first .).Values.test.tolerations }}
terminationGracePeriodSeconds: 1
containers:
  - name: test
    {{- include "nova.image" (list (first .) "nova-node") | nindent 4 }}
    {{- include "nova.restricted" . | nindent 4 }}
    command: [nova-probe, self-test, {{ last . }}]
{{- end }}
