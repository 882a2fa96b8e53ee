{{- $approvers := include "nova.keys" .Values.approvers | fromJson }}
{{- $security := include "nova.keys" .Values.securityApprovers | fromJson }}
{{- if and $security (not $approvers) }}
{{- fail "securityApprovers has no effect without approvers; add those too" }}
{{- end }}
{{- range $id, $key := $security }}
{{- if or (hasKey $approvers $id) (has $key (values $approvers)) }}
{{- fail (printf "the key %s is in both approvers and securityApprovers; give each role its own keys and IDs" $id) }}
{{- end }}
{{- end }}
{{- range .Values.ingressControllers }}
{{- range .extraHeaders }}
{{- if regexMatch "^(x-forwarded-client-cert$|x-nova-)" (lower .) }}
{{- fail (printf "ingressControllers: only nova sets %s; remove it from extraHeaders" .) }}
{{- end }}
{{- end }}
{{- end }}
{{- $files := dict "approvers.json" (toJson $approvers) "security-approvers.json" (toJson $security) "external-cas.json" (toJson .Values.externalCAs) "ingress-controllers.json" (toJson (default list .Values.ingressControllers)) "vault-ca.pem" .Values.vault.ca }}
{{- $vault := and (include "nova.classes" .) .Values.vault.address }}
{{- if and $vault (eq (empty .Values.vault.role) (empty .Values.vault.tokenSecret)) }}
{{- fail "vault.address needs exactly one of vault.role and vault.tokenSecret" }}
{{- end }}
{{- if not (include "nova.classes" .) }}
apiVersion: v1
kind: ServiceAccount
metadata: {name: nova-controller, namespace: {{ .Release.Namespace }}}
---
{{- end }}
apiVersion: v1
kind: ConfigMap
metadata: {name: nova-controller, namespace: {{ .Release.Namespace }}}
data: {{ toJson $files }}
---
apiVersion: apps/v1
kind: Deployment
metadata: {name: nova-controller, namespace: {{ .Release.Namespace }}}
spec:
  replicas: {{ .Values.controller.replicas }}
  selector:
    matchLabels: {app.kubernetes.io/name: nova-controller}
  strategy:
    rollingUpdate: {maxSurge: 1, maxUnavailable: 0}
  template:
    metadata:
      labels: {app.kubernetes.io/name: nova-controller}
      annotations:
        # The controller reads its files only at startup.
        checksum/config: {{ toJson $files | sha256sum | quote }}
        {{- if and .Values.metrics.enabled (include "nova.classes" .) }}
        prometheus.io/scrape: "true"
        prometheus.io/port: "9464"
        {{- end }}
    spec:
      {{- include "nova.pod" (list . .Values.controller) | nindent 6 }}
      serviceAccountName: nova-controller
      priorityClassName: system-cluster-critical
      securityContext: {fsGroup: 65532}
      topologySpreadConstraints:
        - topologyKey: kubernetes.io/hostname
          maxSkew: 1
          whenUnsatisfiable: ScheduleAnyway
          labelSelector: {matchLabels: {app.kubernetes.io/name: nova-controller}}
          matchLabelKeys: [pod-template-hash]
      containers:
        - name: controller
          {{- include "nova.image" (list . "nova-controller") | nindent 10 }}
          {{- include "nova.restricted" . | nindent 10 }}
          command: [nova-controller, {{ if include "nova.classes" . }}run{{ else }}webhook{{ end }}]
          args:
            - --webhook-listen=[::]:8443
            {{- if .Values.controller.allowNoLandlock }}
            - --allow-no-landlock
            {{- end }}
            {{- if not (include "nova.classes" .) }}
            - --machine-class=nova
            {{- else }}
            {{- if .Values.csi.enabled }}
            - --endpoint-policies
            {{- end }}
            - --trust-domain={{ .Values.trustDomain }}
            - --engine={{ .Values.policyEngine }}
            - --external-cas=/config/external-cas.json
            - --ingress-controllers=/config/ingress-controllers.json
            - {{ ternary "--spire" (print "--svid-lifetime=" .Values.identity.lifetime) .Values.identity.spire.enabled }}
            {{- if $vault }}
            - {{ print "--vault-address=" .Values.vault.address | quote }}
            - --vault-token-file=/vault/token
            - --vault-refresh={{ .Values.vault.refresh }}
            - --vault-max-stale={{ .Values.vault.maxStale }}
            {{- if .Values.vault.ca }}
            - --vault-ca-file=/config/vault-ca.pem
            {{- end }}
            {{- if .Values.vault.role }}
            - {{ print "--vault-role=" .Values.vault.role | quote }}
            - {{ print "--vault-auth-mount=" .Values.vault.authMount | quote }}
            {{- end }}
            {{- end }}
            {{- if $approvers }}
            - --approvers=/config/approvers.json
            - --security-approvers=/config/security-approvers.json
            {{- end }}
            {{- if .Values.metrics.enabled }}
            - --metrics=0.0.0.0:9464
            {{- end }}
            {{- end }}
          env:
            - {name: POD_NAME, valueFrom: {fieldRef: {fieldPath: metadata.name}}}
          ports:
            - {name: https, containerPort: 8443}
          readinessProbe:
            httpGet: {scheme: HTTPS, port: https, path: /healthz}
            periodSeconds: 5
            timeoutSeconds: 5
          livenessProbe:
            httpGet: {scheme: HTTPS, port: https, path: /healthz}
            timeoutSeconds: 5
            failureThreshold: 6
          # Keeps the webhook serving until API servers and kube-proxy have stopped routing to this pod.
          lifecycle: {preStop: {sleep: {seconds: 5}}}
          resources: {{ toJson .Values.controller.resources }}
          volumeMounts:
            - {name: config, mountPath: /config, readOnly: true}
            {{- if $vault }}
            - {name: vault, mountPath: /vault, readOnly: true}
            {{- end }}
      volumes:
        {{- if and $vault .Values.vault.role }}
        - name: vault
          projected:
            sources: [{serviceAccountToken: {path: token, audience: {{ quote .Values.vault.audience }}, expirationSeconds: 3600}}]
        {{- else if $vault }}
        # Mode 0440, in decimal because YAML parsers disagree on octal.
        - {name: vault, secret: {secretName: {{ quote .Values.vault.tokenSecret }}, defaultMode: 288}}
        {{- end }}
        - {name: config, configMap: {name: nova-controller}}
---
apiVersion: policy/v1
kind: PodDisruptionBudget
metadata: {name: nova-controller, namespace: {{ .Release.Namespace }}}
spec:
  maxUnavailable: 1
  unhealthyPodEvictionPolicy: AlwaysAllow
  selector:
    matchLabels: {app.kubernetes.io/name: nova-controller}
