{{- /* Keeps the controller's keys on the nodes that controller.nodeSelector selects. */}}
{{- if include "nova.classes" . }}
{{- $selector := include "nova.nodeSelector" .Values.controller | fromJson }}

{{- /* A node must match every label, so one that the NodeRestriction admission plugin protects is enough. */}}
{{- $pinned := false }}
{{- range $key, $_ := $selector }}
{{- if regexMatch `^([^/]+\.)?node-restriction\.kubernetes\.io/` $key }}{{ $pinned = true }}{{ end }}
{{- end }}
{{- if and $selector (not $pinned) }}
{{- fail "controller.nodeSelector needs a label that starts with node-restriction.kubernetes.io/, or a node could label itself to attract the controller and read its keys; add such a label to the nodes and the selector" }}
{{- end }}
{{ include "nova.admissionPolicy" "nova-node-labels" }}
spec:
  matchConstraints:
    resourceRules:
      - {apiGroups: [""], apiVersions: [v1], resources: [nodes], operations: [UPDATE]}
  matchConditions:
    - name: controller
      expression: >-
        ['nova-controller', 'nova-uninstall'].exists(account,
        request.userInfo.username == 'system:serviceaccount:{{ .Release.Namespace }}:' + account)
  variables:
    - {name: new, expression: "object.metadata.?labels.orValue({})"}
    - {name: old, expression: "oldObject.metadata.?labels.orValue({})"}
  validations:
    # With an owner reference, the garbage collector could be made to delete the Node.
    - expression: >-
        [variables.new, variables.old].all(labels, labels.all(key,
        key in ['nova.io/ready', 'nova.io/kata'] || variables.new[?key] == variables.old[?key])) &&
        {{- range list "annotations" "finalizers" "ownerReferences" }}
        dyn(object.metadata).?{{ . }} == dyn(oldObject.metadata).?{{ . }} &&
        {{- end }}
        object.spec == oldObject.spec
      message: nova may change only a Node's labels nova.io/ready and nova.io/kata
      reason: Forbidden
{{ include "nova.admissionPolicy" "nova-mirror-pods" }}
spec:
  matchConstraints:
    namespaceSelector:
      matchLabels: {kubernetes.io/metadata.name: {{ quote .Release.Namespace }}}
    objectSelector:
      matchLabels: {app.kubernetes.io/name: nova-controller}
    resourceRules:
      - {apiGroups: [""], apiVersions: [v1], resources: [pods], operations: [CREATE]}
  validations:
    # Any kubelet can create a mirror pod in any namespace.
    - expression: "!('kubernetes.io/config.mirror' in object.metadata.?annotations.orValue({}))"
      message: a static pod would receive the requests for nova's webhook; change its label app.kubernetes.io/name
      reason: Forbidden
{{- if include "nova.runsHooks" . }}
---
apiVersion: v1
kind: Pod
metadata:
  name: nova-placement
  namespace: {{ .Release.Namespace }}
  annotations:
    helm.sh/hook: test
    # Runs last, because Helm stops at the first failure.
    helm.sh/hook-weight: "100"
    helm.sh/hook-delete-policy: before-hook-creation,hook-succeeded
    helm.sh/hook-output-log-policy: hook-failed,hook-succeeded
spec:
  {{- include "nova.pod" (list . .Values.controller) | nindent 2 }}
  {{- if $pinned }}
  serviceAccountName: nova-controller
  {{- else }}
  automountServiceAccountToken: false
  {{- end }}
  restartPolicy: Never
  containers:
    - name: test
      {{- include "nova.image" (list . "nova-controller") | nindent 6 }}
      {{- include "nova.restricted" . | nindent 6 }}
      command: [nova-controller, check-placement]
      args:
        {{- range $key, $value := $selector }}
        - {{ printf "--node-label=%s=%s" $key $value | quote }}
        {{- end }}
        {{- range concat (list .Release.Namespace "nova-test") (.Values.test.trustedNamespaces | default list) }}
        - {{ print "--trusted-namespace=" . | quote }}
        {{- end }}
        {{- if .Values.controller.allowNoLandlock }}
        - --allow-no-landlock
        {{- end }}
{{- end }}
{{- end }}
