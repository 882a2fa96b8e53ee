{{- /* The controller issues the certificate, stores it in the Secret nova-webhook, and sets each caBundle. */}}
apiVersion: v1
kind: Service
metadata: {name: nova-webhook, namespace: {{ .Release.Namespace }}}
spec:
  selector: {app.kubernetes.io/name: nova-controller}
  ports:
    - {name: https, port: 443, targetPort: https}
{{- include "nova.bindings" (list . "nova-webhook" "nova-controller" dict) }}
---
apiVersion: rbac.authorization.k8s.io/v1
kind: Role
metadata: {name: nova-webhook, namespace: {{ .Release.Namespace }}}
rules:
  - {apiGroups: [""], resources: [secrets], verbs: [create]}
  - {apiGroups: [""], resources: [secrets], resourceNames: [nova-webhook], verbs: [list, watch]}
  - {apiGroups: [""], resources: [services], resourceNames: [nova-webhook], verbs: [get]}
---
apiVersion: rbac.authorization.k8s.io/v1
kind: ClusterRole
metadata: {name: nova-webhook}
rules:
  # The admission policy nova-webhooks restricts the patches to caBundle.
  - apiGroups: [admissionregistration.k8s.io]
    resources: [mutatingwebhookconfigurations, validatingwebhookconfigurations]
    resourceNames: [nova, nova-resources]
    verbs: [list, watch, patch]
{{ include "nova.admissionPolicy" "nova-webhooks" }}
spec:
  matchConstraints:
    resourceRules:
      - apiGroups: [admissionregistration.k8s.io]
        apiVersions: ["*"]
        resources: [mutatingwebhookconfigurations, validatingwebhookconfigurations]
        operations: [UPDATE]
  matchConditions:
    - {name: controller, expression: "request.userInfo.username == 'system:serviceaccount:{{ .Release.Namespace }}:nova-controller'"}
  {{- $fields := list "name" "rules" "namespaceSelector" "objectSelector" "matchConditions" "matchPolicy" "failurePolicy" "reinvocationPolicy" "sideEffects" "timeoutSeconds" "admissionReviewVersions" }}
  # Everything but caBundle.
  variables:
    {{- range $name, $object := dict "new" "object" "old" "oldObject" }}
    - name: {{ $name }}
      expression: >-
        dyn({{ $object }}).?webhooks.orValue([]).map(webhook, [
        {{- range $fields }}
        webhook.?{{ . }},
        {{- end }}
        webhook.clientConfig.?service, webhook.clientConfig.?url]) +
        [[{{ range list "labels" "annotations" "finalizers" }}dyn({{ $object }}).metadata.?{{ . }}, {{ end }}dyn({{ $object }}).metadata.?ownerReferences]]
    {{- end }}
  validations:
    # A webhook with other rules would see, or could change, any object in the cluster.
    - expression: variables.new == variables.old
      message: nova may change only the caBundle of its webhooks
      reason: Forbidden
{{- if include "nova.classes" . }}
---
apiVersion: admissionregistration.k8s.io/v1
kind: MutatingWebhookConfiguration
metadata: {name: nova}
webhooks:
  # These set the class, so they precede pods.nova.io. After a webhook's change, the API server repeats its RuntimeClass
  # admission, which adds the overhead and the node selector.
  {{- range $class := include "nova.classes" . | splitList " " }}
  - name: {{ $class }}.runtime-class.nova.io
    namespaceSelector:
      matchLabels: {nova.io/runtime-class: {{ $class }}}
      matchExpressions:
        - {key: kubernetes.io/metadata.name, operator: NotIn, values: [{{ quote $.Release.Namespace }}]}
    rules:
      - {apiGroups: [""], apiVersions: [v1], resources: [pods], operations: [CREATE], scope: Namespaced}
    matchConditions:
      - {name: no-class, expression: "object.spec.?runtimeClassName.orValue('') == ''"}
    clientConfig:
      service: {namespace: {{ $.Release.Namespace }}, name: nova-webhook, path: /enrol/{{ $class }}}
    failurePolicy: Fail
    sideEffects: None
    admissionReviewVersions: [v1]
  {{- end }}
  - name: pods.nova.io
    rules:
      - {apiGroups: [""], apiVersions: [v1], resources: [pods], operations: [CREATE], scope: Namespaced}
    # Other pods, including the controller's own, do not depend on the webhook.
    matchConditions:
      - {name: nova-class, expression: "object.spec.?runtimeClassName.orValue('') in ['nova', 'nova-runc']"}
    clientConfig:
      service: {namespace: {{ .Release.Namespace }}, name: nova-webhook, path: /mutate}
    failurePolicy: Fail
    # Other webhooks may add containers that have probes.
    reinvocationPolicy: IfNeeded
    sideEffects: None
    admissionReviewVersions: [v1]
---
apiVersion: admissionregistration.k8s.io/v1
kind: ValidatingWebhookConfiguration
metadata: {name: nova-resources}
webhooks:
  - name: resources.nova.io
    rules:
      - {apiGroups: [nova.io], apiVersions: ["*"], resources: [policies, policyceilings, syscallprofiles, credentials], operations: [CREATE, UPDATE]}
    # Deleting an object, which may involve updating its finalizers, must not depend on the webhook.
    matchConditions:
      - {name: new-spec, expression: "oldObject == null || object.?spec != oldObject.?spec"}
    clientConfig:
      service: {namespace: {{ .Release.Namespace }}, name: nova-webhook, path: /validate-resource}
    failurePolicy: Fail
    sideEffects: None
    admissionReviewVersions: [v1]
  - name: events.nova.io
    rules:
      - {apiGroups: [events.k8s.io], apiVersions: [v1], resources: [events], operations: [CREATE]}
    matchConditions:
      - {name: agent, expression: "request.userInfo.username == 'system:serviceaccount:{{ .Release.Namespace }}:nova-node'"}
      - {name: about-pod, expression: "object.?regarding.?kind.orValue('') == 'Pod' || has(object.metadata.annotations)"}
    clientConfig:
      service: {namespace: {{ .Release.Namespace }}, name: nova-webhook, path: /validate}
    failurePolicy: Fail
    sideEffects: None
    admissionReviewVersions: [v1]
  # Looks for secrets in literal values. The admission policy nova-strict checks everything else.
  - name: environment.nova.io
    namespaceSelector:
      matchLabels: {nova.io/strict: "true"}
    rules:
      - {apiGroups: [""], apiVersions: [v1], resources: [pods, pods/ephemeralcontainers], operations: [CREATE, UPDATE]}
    matchConditions:
      - {{ include "nova.startsContainer" . | indent 8 | trim }}
    clientConfig:
      service: {namespace: {{ .Release.Namespace }}, name: nova-webhook, path: /validate-environment}
    failurePolicy: Fail
    sideEffects: None
    admissionReviewVersions: [v1]
{{- end }}
{{- if .Values.csi.enabled }}
---
apiVersion: admissionregistration.k8s.io/v1
kind: ValidatingWebhookConfiguration
metadata: {name: nova}
webhooks:
  {{- range $kind := list "pods" "policies" }}
  - name: {{ $kind }}.admission.aether.io
    {{- if eq $kind "pods" }}
    matchConditions:
      - name: in-mesh
        expression: >-
          object.spec.?runtimeClassName.orValue('') in ['nova', 'nova-runc'] ||
          object.metadata.?labels[?'aether.io/managed'].orValue('') == 'true'
    rules:
      - {apiGroups: [""], apiVersions: [v1], resources: [pods], operations: [CREATE], scope: Namespaced}
    {{- else }}
    rules:
      - {apiGroups: [config.aether.io], apiVersions: [v1], resources: [endpointpolicies], operations: [CREATE, UPDATE]}
    {{- end }}
    clientConfig:
      service: {namespace: {{ $.Release.Namespace }}, name: nova-webhook, path: /validate}
    # Admit objects while the webhook is down. The controller and the driver validate them again.
    failurePolicy: Ignore
    timeoutSeconds: 5
    sideEffects: None
    admissionReviewVersions: [v1]
  {{- end }}
{{- end }}
