{{- /* `helm test`. It has a namespace of its own, because nova pods cannot run in the release's. */}}
{{- with $classes := and (include "nova.runsHooks" .) (include "nova.classes" .) }}
{{- $hook := dict "helm.sh/hook" "test" "helm.sh/hook-delete-policy" "before-hook-creation,hook-succeeded" }}
{{- /* The logs of a pod that has passed hold its warnings. */}}
{{- $podHook := merge (dict "helm.sh/hook-weight" "1" "helm.sh/hook-output-log-policy" "hook-succeeded,hook-failed") $hook }}
apiVersion: v1
kind: Namespace
metadata:
  name: nova-test
  # Some containers must have no seccomp profile.
  labels: {pod-security.kubernetes.io/enforce: baseline}
  annotations: {{ merge (dict "helm.sh/hook-weight" "-1") $hook | toJson }}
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
    - {from: {workload: {{ $class }}}, to: {workload: {{ $class }}, port: 8080}, http: {methods: [GET], paths: [/allowed, /messages]}}
    # Never called. It gives the pods an interception CA.
    - {from: {workload: {{ $class }}}, to: {external: nova-test.example.com, port: 443}, tls: intercept, http: {methods: [GET], paths: [/]}}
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
      {{- include "nova.testPod" (list $ $class) | nindent 6 }}
      containers:
        {{- include "nova.testContainer" (list $ "server" "server, '8080'") | nindent 8 }}
          readinessProbe: {httpGet: {port: 8080}, periodSeconds: 2, timeoutSeconds: 5}
{{- end }}
---
apiVersion: v1
kind: Pod
metadata: {name: {{ $class }}, namespace: nova-test, annotations: {{ toJson $podHook }}}
spec:
  restartPolicy: Never
  {{- include "nova.testPod" (list $ $class) | nindent 2 }}
  containers:
    {{- include "nova.testContainer" (list $ "no-profile" "vsock") | nindent 4 }}
    {{- include "nova.testContainer" (list $ "runtime-default" "vsock") | nindent 4 }}
    {{- if $.Values.approvers }}
    {{- include "nova.testContainer" (list $ "interfaces" "interfaces") | nindent 4 }}
    {{- else }}
    {{- include "nova.testContainer" (list $ "client" (printf "client, --host=%s.nova-test, --port=80" $class)) | nindent 4 }}
    {{- include "nova.testContainer" (list $ "trust" "trust, /.nova/trust") | nindent 4 }}
    {{- end }}
---
# A Guaranteed pod, whose processes the kernel kills last.
# The limits are also requests, so they must fit on a small node.
apiVersion: v1
kind: Pod
metadata: {name: {{ $class }}-memory, namespace: nova-test, annotations: {{ toJson $podHook }}}
spec:
  restartPolicy: Never
  {{- include "nova.testPod" (list $ $class) | nindent 2 }}
  initContainers:
    {{- include "nova.testContainer" (list $ "allocate" "allocate, '512'") | nindent 4 }}
      restartPolicy: Always
      resources: {limits: {cpu: 150m, memory: 368Mi}}
  containers:
    {{- include "nova.testContainer" (list $ "survive" "survive") | nindent 4 }}
      resources: {limits: {cpu: 100m, memory: 32Mi}}
{{- end }}
{{- if $.Values.kata.enabled }}
---
apiVersion: v1
kind: Pod
metadata: {name: ordinary, namespace: nova-test, annotations: {{ toJson $podHook }}}
spec:
  restartPolicy: Never
  tolerations: {{ toJson $.Values.test.tolerations }}
  nodeSelector: {nova.io/ready: "true"}
  affinity:
    nodeAffinity:
      preferredDuringSchedulingIgnoredDuringExecution:
        - {weight: 100, preference: {matchExpressions: [{key: nova.io/kata, operator: In, values: ["true"]}]}}
  containers:
    {{- $guard := $.Values.kata.vsockGuard }}
    {{- $isGuarded := and $guard.enabled (not (has "nova-test" $guard.exemptNamespaces)) }}
    {{- include "nova.testContainer" (list $ "no-profile" (ternary "vsock" "vsock, --exempt" $isGuarded)) | nindent 4 }}
    {{- include "nova.testContainer" (list $ "runtime-default" "vsock") | nindent 4 }}
{{- end }}
{{- end }}

{{- /* Takes the root context and the class. */}}
{{- define "nova.testPod" -}}
runtimeClassName: {{ last . }}
serviceAccountName: {{ last . }}
tolerations: {{ toJson (first .).Values.test.tolerations }}
terminationGracePeriodSeconds: 1
{{- end }}

{{- /* Takes the root context, the name and the arguments. Only the container `no-profile` has no seccomp profile. */}}
{{- define "nova.testContainer" -}}
{{- $context := (include "nova.restricted" . | fromYaml).securityContext -}}
- name: {{ index . 1 }}
  {{- include "nova.image" (list (first .) "nova-node") | nindent 2 }}
  securityContext: {{ ternary (omit $context "seccompProfile") $context (eq (index . 1) "no-profile") | toJson }}
  command: [nova-probe, self-test, {{ last . }}]
{{- end }}
