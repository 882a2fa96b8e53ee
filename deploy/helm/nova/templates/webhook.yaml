{{- /* Upgrades keep the certificate, so that old and new replicas are both trusted. */}}
{{- $tls := (lookup "v1" "Secret" .Release.Namespace "nova-webhook").data }}
{{- if not $tls }}
{{- $host := printf "nova-webhook.%s.svc" .Release.Namespace }}
{{- $ca := genCA "nova-webhook-ca" 3650 }}
{{- $leaf := genSignedCert $host nil (list $host) 3650 $ca }}
{{- $tls = dict "ca.crt" (b64enc $ca.Cert) "tls.crt" (b64enc $leaf.Cert) "tls.key" (b64enc $leaf.Key) }}
{{- end }}
apiVersion: v1
kind: Secret
metadata: {name: nova-webhook, namespace: {{ .Release.Namespace }}}
type: kubernetes.io/tls
data: {{ toJson $tls }}
---
apiVersion: v1
kind: Service
metadata: {name: nova-webhook, namespace: {{ .Release.Namespace }}}
spec:
  selector: {app.kubernetes.io/name: nova-controller}
  ports:
    - {name: https, port: 443, targetPort: https}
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
      caBundle: {{ get $tls "ca.crt" }}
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
      caBundle: {{ get $tls "ca.crt" }}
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
      caBundle: {{ get $tls "ca.crt" }}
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
      caBundle: {{ get $tls "ca.crt" }}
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
      caBundle: {{ get $tls "ca.crt" }}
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
      caBundle: {{ get $tls "ca.crt" }}
    # Admit objects while the webhook is down. The controller and the driver validate them again.
    failurePolicy: Ignore
    timeoutSeconds: 5
    sideEffects: None
    admissionReviewVersions: [v1]
  {{- end }}
{{- end }}
