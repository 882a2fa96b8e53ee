# Configures Unix socket delivery for all pods of a Service. See docs/kubernetes/sockets.md.
apiVersion: apiextensions.k8s.io/v1
kind: CustomResourceDefinition
metadata:
  name: endpointpolicies.config.aether.io
spec:
  group: config.aether.io
  names:
    kind: EndpointPolicy
    listKind: EndpointPolicyList
    plural: endpointpolicies
    singular: endpointpolicy
  scope: Namespaced
  versions:
    - name: v1
      served: true
      storage: true
      subresources: {status: {}}
      additionalPrinterColumns:
        - name: Service
          type: string
          jsonPath: .spec.targetRef.name
        - name: Socket
          type: string
          jsonPath: .spec.udsSocket
        - name: State
          type: string
          jsonPath: .status.conditions[0].reason
      schema:
        openAPIV3Schema:
          type: object
          required: [spec]
          properties:
            spec:
              type: object
              required: [targetRef, udsSocket]
              properties:
                targetRef:
                  description: A Service in the same namespace as the policy.
                  type: object
                  required: [kind, name]
                  properties:
                    group:
                      type: string
                      enum: ["", core]
                    kind:
                      type: string
                      enum: [Service]
                    name:
                      type: string
                      minLength: 1
                udsSocket:
                  description: >-
                    The socket that the pods listen on, as <volume>/<file>. The volume must use the
                    CSI driver, and the file name is limited to 54 bytes.
                    A pod's endpoint.aether.io/uds-socket annotation takes precedence.
                  type: string
                  minLength: 3
                  maxLength: 64
                  pattern: ^[^/]+/[^/]+$
            status:
              type: object
              properties:
                conditions:
                  description: The Ready condition, which is false if the policy does not apply to all its pods.
                  type: array
                  items:
                    type: object
                    required: [type, status, reason, message, lastTransitionTime]
                    properties:
                      type: {type: string}
                      status: {type: string}
                      reason: {type: string}
                      message: {type: string}
                      observedGeneration: {type: integer, format: int64}
                      lastTransitionTime: {type: string, format: date-time}
