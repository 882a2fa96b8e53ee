# Admission webhook that validates the Unix socket settings of pods and EndpointPolicies. Set
# `image` to your own build. docs/sockets.md shows how to create the image and the certificate.
apiVersion: apps/v1
kind: Deployment
metadata:
  name: nova-admission
  namespace: nova-system
spec:
  replicas: 2
  selector:
    matchLabels: {app: nova-admission}
  template:
    metadata:
      labels: {app: nova-admission}
    spec:
      # The webhook makes no outbound requests.
      automountServiceAccountToken: false
      securityContext:
        runAsNonRoot: true
        runAsUser: 65532
        runAsGroup: 65532
        fsGroup: 65532
        seccompProfile: {type: RuntimeDefault}
      containers:
        - name: nova-admission
          image: nova-admission
          args: [serve, --certificate=/certificate/tls.crt, --key=/certificate/tls.key]
          ports:
            - {name: https, containerPort: 8443}
          readinessProbe:
            httpGet: {scheme: HTTPS, port: https, path: /ready}
          resources:
            requests: {cpu: 10m, memory: 16Mi}
            limits: {memory: 128Mi}
          securityContext:
            allowPrivilegeEscalation: false
            readOnlyRootFilesystem: true
            capabilities: {drop: [ALL]}
          volumeMounts:
            - {name: certificate, mountPath: /certificate, readOnly: true}
      volumes:
        - name: certificate
          # Mode 0440, written in decimal because YAML parsers disagree on octal.
          secret: {secretName: nova-admission, defaultMode: 288}
---
apiVersion: v1
kind: Service
metadata:
  name: nova-admission
  namespace: nova-system
spec:
  selector: {app: nova-admission}
  ports:
    - {name: https, port: 443, targetPort: https}
---
apiVersion: admissionregistration.k8s.io/v1
kind: ValidatingWebhookConfiguration
metadata:
  name: nova-admission
webhooks:
  - name: pods.admission.aether.io
    # Only pods in the mesh are sent to the webhook.
    objectSelector:
      matchLabels: {aether.io/managed: "true"}
    rules:
      - {apiGroups: [""], apiVersions: [v1], resources: [pods], operations: [CREATE], scope: Namespaced}
    clientConfig:
      service: {namespace: nova-system, name: nova-admission, path: /validate}
    # Admit pods while the webhook is down. The node validates them again.
    failurePolicy: Ignore
    timeoutSeconds: 5
    sideEffects: None
    admissionReviewVersions: [v1]
  - name: policies.admission.aether.io
    rules:
      - {apiGroups: [config.aether.io], apiVersions: [v1], resources: [endpointpolicies], operations: [CREATE, UPDATE], scope: Namespaced}
    clientConfig:
      service: {namespace: nova-system, name: nova-admission, path: /validate}
    failurePolicy: Ignore
    timeoutSeconds: 5
    sideEffects: None
    admissionReviewVersions: [v1]
