# Generated from frontends/kubernetes/api by: NOVA_REGENERATE=1 cargo test -p nova-kube-api --test chart
---
apiVersion: apiextensions.k8s.io/v1
kind: CustomResourceDefinition
metadata:
  name: credentials.nova.io
spec:
  group: nova.io
  names:
    categories:
    - nova
    kind: Credential
    plural: credentials
    singular: credential
  scope: Cluster
  versions:
  - additionalPrinterColumns:
    - jsonPath: .spec.workloads.namespace
      name: Namespace
      type: string
    - jsonPath: .spec.form
      name: Form
      type: string
    - jsonPath: .status.conditions[0].reason
      name: State
      type: string
    - jsonPath: .status.conditions[0].message
      name: Message
      type: string
    - jsonPath: .metadata.creationTimestamp
      name: Age
      type: date
    name: v1alpha1
    schema:
      openAPIV3Schema:
        description: Auto-generated derived type for CredentialSpec via `CustomResource`
        properties:
          spec:
            description: >-
              A secret, token or client certificate that nova adds to outbound calls, so that
              pods never hold it.
            properties:
              body:
                description: "Body types in which a placeholder is replaced: `json`, `form` or `text`."
                items:
                  type: string
                nullable: true
                type: array
              ca:
                description: >-
                  The entry of the chart's `externalCAs` that issues the hosts' certificates.
                  Defaults to the public roots.
                nullable: true
                type: string
              form:
                description: How the value is added to a request, or presented as a client certificate.
                enum:
                - header
                - bearer
                - basic
                - query
                - sigv4
                - placeholder
                - svid
                - certificate
                type: string
              header:
                description: Header name of the `header` form, or one or more of the `placeholder` form.
                x-kubernetes-preserve-unknown-fields: true
              hosts:
                description: Exact names of the only hosts that may receive the value.
                items:
                  type: string
                maxItems: 64
                minItems: 1
                type: array
              owner:
                description: The party responsible for the credential. Defaults to `admin`.
                nullable: true
                type: string
              parameter:
                description: Query parameter of the `query` form, or one or more of the `placeholder` form.
                x-kubernetes-preserve-unknown-fields: true
              region:
                description: AWS region of the `sigv4` form.
                nullable: true
                type: string
              service:
                description: AWS service of the `sigv4` form.
                nullable: true
                type: string
              source:
                description: The location of the value. The `svid` form and tokens have none.
                oneOf:
                - required:
                  - secret
                - required:
                  - vault
                properties:
                  secret:
                    description: A Secret of type `nova.io/credential` in nova's own namespace.
                    properties:
                      key:
                        description: Key within the Secret. Defaults to `value`.
                        nullable: true
                        type: string
                      name:
                        description: Name of the Secret.
                        type: string
                    required:
                    - name
                    type: object
                  vault:
                    description: A secret in Vault's KV version 2 engine.
                    properties:
                      key:
                        description: Field within the secret. Defaults to `value`.
                        nullable: true
                        type: string
                      path:
                        description: API path, such as `secret/data/shop/stripe`.
                        pattern: ^[\w./@-]+/data/[\w./@-]+$
                        type: string
                    required:
                    - path
                    type: object
                type: object
              spiffe_id:
                description: The SPIFFE ID that the hosts must present instead of their DNS names.
                nullable: true
                type: string
              token:
                description: >-
                  A short-lived token from the workload's JWT-SVID, for `bearer`, `header` and
                  `sigv4`. Requires SPIRE.
                properties:
                  audience:
                    description: The aud claim of the JWT-SVID.
                    nullable: true
                    type: string
                  endpoint:
                    description: An endpoint that exchanges the JWT-SVID for an access token or AWS keys.
                    nullable: true
                    properties:
                      addresses:
                        description: Private ranges that the endpoint may resolve to.
                        items:
                          type: string
                        nullable: true
                        type: array
                      audience:
                        description: The audience parameter.
                        nullable: true
                        type: string
                      ca:
                        description: Name of the external CA that issues the endpoint's certificate.
                        nullable: true
                        type: string
                      client_id:
                        description: The client_id parameter.
                        nullable: true
                        type: string
                      grant:
                        description: client_credentials, jwt_spiffe, jwt_bearer, token_exchange or web_identity.
                        nullable: true
                        type: string
                      resource:
                        description: The resource parameter.
                        nullable: true
                        type: string
                      role_arn:
                        description: The IAM role that the grant web_identity assumes.
                        nullable: true
                        type: string
                      scope:
                        description: The scope parameter.
                        nullable: true
                        type: string
                      url:
                        description: HTTPS URL, without a query.
                        nullable: true
                        type: string
                      via:
                        description: Name of a parent proxy in the supervisor's configuration.
                        nullable: true
                        type: string
                    type: object
                    x-kubernetes-preserve-unknown-fields: true
                type: object
                x-kubernetes-preserve-unknown-fields: true
              workloads:
                description: >-
                  The only workloads that may use the credential. Each also needs a Policy rule
                  that names it.
                properties:
                  namespace:
                    description: The namespace.
                    type: string
                  serviceAccounts:
                    description: Names of the ServiceAccounts.
                    items:
                      type: string
                    minItems: 1
                    type: array
                required:
                - namespace
                - serviceAccounts
                type: object
            required:
            - form
            - hosts
            - workloads
            type: object
          status:
            description: The state of a Credential.
            nullable: true
            properties:
              conditions:
                default: []
                description: The `Ready` condition.
                items:
                  description: >-
                    Condition contains details for one aspect of the current state of this API
                    Resource.
                  properties:
                    lastTransitionTime:
                      description: >-
                        lastTransitionTime is the last time the condition transitioned from one status
                        to another. This should be when the underlying condition changed.  If that is not
                        known, then using the time when the API field changed is acceptable.
                      format: date-time
                      type: string
                    message:
                      description: >-
                        message is a human readable message indicating details about the transition.
                        This may be an empty string.
                      type: string
                    observedGeneration:
                      description: >-
                        observedGeneration represents the .metadata.generation that the condition was
                        set based upon. For instance, if .metadata.generation is currently 12, but the
                        .status.conditions[x].observedGeneration is 9, the condition is out of date with
                        respect to the current state of the instance.
                      format: int64
                      type: integer
                    reason:
                      description: >-
                        reason contains a programmatic identifier indicating the reason for the
                        condition's last transition. Producers of specific condition types may define expected
                        values and meanings for this field, and whether the values are considered a
                        guaranteed API. The value should be a CamelCase string. This field may not be empty.
                      type: string
                    status:
                      description: status of the condition, one of True, False, Unknown.
                      type: string
                    type:
                      description: type of condition in CamelCase or in foo.example.com/CamelCase.
                      type: string
                  required:
                  - lastTransitionTime
                  - message
                  - reason
                  - status
                  - type
                  type: object
                type: array
              unreachableSince:
                description: Start of the current Vault outage, if any.
                format: date-time
                nullable: true
                type: string
            type: object
        required:
        - spec
        title: Credential
        type: object
    served: true
    storage: true
    subresources:
      status: {}
---
apiVersion: apiextensions.k8s.io/v1
kind: CustomResourceDefinition
metadata:
  name: nodeconfigs.nova.io
spec:
  group: nova.io
  names:
    kind: NodeConfig
    plural: nodeconfigs
    singular: nodeconfig
  scope: Cluster
  versions:
  - additionalPrinterColumns:
    - jsonPath: .status.ready
      name: Ready
      type: boolean
    - jsonPath: .status.message
      name: Message
      type: string
    name: v1alpha1
    schema:
      openAPIV3Schema:
        description: Auto-generated derived type for NodeConfigSpec via `CustomResource`
        properties:
          spec:
            description: >-
              The pods and policy of the node with the same name. Written by nova's
              controller; do not edit.
            properties:
              bundle:
                description: The signed bundle of the shared supervisors.
                nullable: true
                type: string
              credentials:
                additionalProperties:
                  description: A credential's value that only one node can decrypt.
                  properties:
                    data:
                      default: ""
                      description: The encapsulated key, followed by the ciphertext.
                      type: string
                    origin:
                      default: ""
                      description: Digest of the value's source, its namespace and the node's key.
                      type: string
                    version:
                      default: ""
                      description: The version that the source reported for the value.
                      type: string
                  type: object
                default: {}
                description: The values of the credentials that the pods list, by name.
                type: object
              dedicatedBundles:
                additionalProperties:
                  type: string
                default: {}
                description: The signed bundles of dedicated supervisors, by `TENANT/NAME` of the workload.
                type: object
              dedicatedSigning:
                additionalProperties:
                  description: The inputs and validity of a bundle.
                  properties:
                    digest:
                      default: ""
                      description: Hex SHA-256 digest of the bundle and of everything that it was built from.
                      type: string
                    excluded:
                      additionalProperties:
                        type: string
                      default: {}
                      description: The namespaces whose rules the bundle omits, each with the reason.
                      type: object
                    renewAt:
                      default: 0
                      description: Time of the next renewal, in Unix seconds.
                      format: uint64
                      minimum: 0.0
                      type: integer
                    serial:
                      default: 0
                      description: The bundle's serial number.
                      format: uint64
                      minimum: 0.0
                      type: integer
                  type: object
                default: {}
                description: The same for each dedicated bundle.
                type: object
              formerWorkloads:
                additionalProperties:
                  format: uint64
                  minimum: 0.0
                  type: integer
                description: |-
                  The time at which each workload that has left the node did so, by `TENANT/NAME`, in Unix seconds. The node's
                  audit records about it can still be trusted.
                type: object
              pods:
                additionalProperties:
                  description: A pod that is scheduled to the node and has not finished.
                  properties:
                    containers:
                      additionalProperties:
                        description: How one container of a pod starts.
                        properties:
                          confined:
                            default: false
                            description: >-
                              Whether the container has a profile, or has had one. It then never starts
                              unconfined.
                            type: boolean
                          image:
                            default: ""
                            description: The container's image as the controller saw it.
                            type: string
                          recorded:
                            description: Whether its syscalls are recorded, because it has no profile.
                            type: boolean
                          refusal:
                            description: The reason why it must not start, with a remedy.
                            nullable: true
                            type: string
                          warning:
                            description: >-
                              The reason why it runs unconfined although its ServiceAccount has profiles,
                              with a remedy.
                            nullable: true
                            type: string
                        type: object
                      description: >-
                        All containers by name, if the pod is subject to syscall profiles. Then no
                        others may start.
                      type: object
                    endpoint:
                      default:
                        additional_ips: []
                        backend: null
                        boot_token: null
                        credentials: []
                        dependencies: []
                        drain_timeout_ms: null
                        generation: null
                        guest: null
                        image_digest: null
                        isolation: null
                        labels: {}
                        limits: {}
                        node: null
                        pod_uid: ""
                        ports: []
                        spiffe_id: null
                        state: null
                        tenant: ""
                        uds_socket: null
                        volumes: []
                        workload_id: ""
                        workload_ip: ""
                      description: The endpoint, without the address and backend, which only the node knows.
                      type: object
                      x-kubernetes-preserve-unknown-fields: true
                    identityCredentials:
                      description: >-
                        The endpoint's credentials that come from the workload's identity, and so have
                        no value to wait for.
                      items:
                        type: string
                      type: array
                    loopbackPorts:
                      description: The ports on which connections also reach an app that listens only on 127.0.0.1.
                      items:
                        format: int32
                        type: integer
                      type: array
                    name:
                      default: ""
                      description: The pod's name. Its namespace is the endpoint's tenant.
                      type: string
                    runtimeClass:
                      default: ""
                      description: The pod's `runtimeClassName`.
                      type: string
                  type: object
                default: {}
                description: The node's pods, by UID.
                type: object
              rejectedPods:
                additionalProperties:
                  type: string
                default: {}
                description: Pods that cannot run, by UID, with the reason and a remedy.
                type: object
              signing:
                default:
                  digest: ""
                  excluded: {}
                  renewAt: 0
                  serial: 0
                description: >-
                  The record from which any replica of the controller can tell whether `bundle`
                  is current.
                properties:
                  digest:
                    default: ""
                    description: Hex SHA-256 digest of the bundle and of everything that it was built from.
                    type: string
                  excluded:
                    additionalProperties:
                      type: string
                    default: {}
                    description: The namespaces whose rules the bundle omits, each with the reason.
                    type: object
                  renewAt:
                    default: 0
                    description: Time of the next renewal, in Unix seconds.
                    format: uint64
                    minimum: 0.0
                    type: integer
                  serial:
                    default: 0
                    description: The bundle's serial number.
                    format: uint64
                    minimum: 0.0
                    type: integer
                type: object
              syscallProfiles:
                additionalProperties:
                  type: string
                default: {}
                description: >-
                  The signed syscall profiles of the pods' containers, by `TENANT.WORKLOAD.<hex
                  image digest>`.
                type: object
              zone:
                description: >-
                  The node's label `topology.kubernetes.io/zone`, for the `trafficDistribution`
                  of Services.
                type: string
            type: object
          status:
            description: The state of a node. Admission lets only that node's agent write it.
            nullable: true
            properties:
              kataProblem:
                default: ""
                description: Why the node cannot run pods of the class `nova`. Empty if it can.
                type: string
              message:
                default: ""
                description: Why it cannot, or else a problem that affects its running pods.
                type: string
              ready:
                default: false
                description: Whether the node can start pods.
                type: boolean
              sealingKey:
                description: The public key that credentials are sealed to. It changes when the node reboots.
                nullable: true
                type: string
            type: object
        required:
        - spec
        title: NodeConfig
        type: object
    served: true
    storage: true
    subresources:
      status: {}
---
apiVersion: apiextensions.k8s.io/v1
kind: CustomResourceDefinition
metadata:
  name: policies.nova.io
spec:
  group: nova.io
  names:
    categories:
    - nova
    kind: Policy
    plural: policies
    singular: policy
  scope: Namespaced
  versions:
  - additionalPrinterColumns:
    - jsonPath: .status.state
      name: State
      type: string
    - jsonPath: .status.rulesInForce
      name: In force
      type: integer
    - jsonPath: .status.message
      name: Message
      type: string
    - jsonPath: .metadata.creationTimestamp
      name: Age
      type: date
    name: v1alpha1
    schema:
      openAPIV3Schema:
        description: Allows calls from and to the nova pods of a namespace.
        properties:
          spec:
            description: The rules. An unknown field makes the Policy invalid.
            properties:
              rules:
                description: Each rule allows one caller to reach one destination. Everything else is denied.
                items:
                  description: A rule.
                  nullable: false
                  properties:
                    additional_credentials:
                      description: Further Credentials. Several injected ones need the placeholder form.
                      items:
                        type: string
                      nullable: true
                      type: array
                    app_credentials:
                      description: "The app's own credentials in requests to an external host: allow, remove or deny."
                      nullable: true
                      type: string
                    audit:
                      description: Allow and log the requests that the rule would deny.
                      nullable: true
                      type: boolean
                    credential:
                      description: >-
                        Name of a Credential for an external host. Only a client certificate works
                        without http.
                      nullable: true
                      type: string
                    from:
                      description: >-
                        The callers. Set one of workload, labels, ordinary_pods, external_ca, jwt and
                        cidr.
                      nullable: true
                      properties:
                        cidr:
                          description: Range of client addresses. By itself, it admits clients outside nova.
                          nullable: true
                          type: string
                        cn:
                          description: The common name of the client's certificate.
                          nullable: true
                          type: string
                        dns:
                          description: A DNS name in the client's certificate, or *. followed by a suffix.
                          nullable: true
                          type: string
                        external_ca:
                          description: Name of an external CA in the chart's values. Requires uri, dns or cn.
                          nullable: true
                          type: string
                        jwt:
                          description: Clients with a matching bearer token, on a port with mode tls.
                          nullable: true
                          properties:
                            claims:
                              description: Required claims, each with one value or a list of values.
                              nullable: true
                              type: object
                              x-kubernetes-preserve-unknown-fields: true
                            issuer:
                              description: The token's issuer.
                              nullable: true
                              type: string
                            subject:
                              description: The token's subject.
                              nullable: true
                              type: string
                          type: object
                          x-kubernetes-preserve-unknown-fields: true
                        labels:
                          additionalProperties:
                            nullable: true
                            type: string
                          description: Selects the pods that have all of these labels.
                          nullable: true
                          type: object
                        namespace:
                          description: "The callers' namespace, which must allow the call too. Default: that of the Policy."
                          nullable: true
                          type: string
                        ordinary_pods:
                          description: Pods outside nova, which are identified by their addresses.
                          nullable: true
                          properties:
                            labels:
                              additionalProperties:
                                nullable: true
                                type: string
                              description: Selects the pods that have all of these labels.
                              nullable: true
                              type: object
                            namespace:
                              description: "Default: that of the Policy."
                              nullable: true
                              type: string
                          type: object
                          x-kubernetes-preserve-unknown-fields: true
                        uri:
                          description: A SPIFFE ID in the client's certificate, or a prefix followed by /*.
                          nullable: true
                          type: string
                        workload:
                          description: Name of a ServiceAccount, or * for all.
                          nullable: true
                          type: string
                      type: object
                      x-kubernetes-preserve-unknown-fields: true
                    get_body:
                      description: "A body on GET and HEAD requests to an external host: allow or deny."
                      nullable: true
                      type: string
                    grpc:
                      description: The allowed gRPC calls.
                      nullable: true
                      properties:
                        methods:
                          description: "Default: all methods."
                          items:
                            type: string
                          nullable: true
                          type: array
                        services:
                          description: Fully qualified service names.
                          items:
                            type: string
                          nullable: true
                          type: array
                      type: object
                      x-kubernetes-preserve-unknown-fields: true
                    http:
                      description: The allowed HTTP requests. Without http or grpc, the rule allows any bytes.
                      nullable: true
                      properties:
                        empty_segments:
                          description: Also match paths that contain //.
                          nullable: true
                          type: boolean
                        encoded_percent:
                          description: Also match paths with %25 before two hex digits.
                          nullable: true
                          type: boolean
                        encoded_slash:
                          description: Also match paths that contain %2F.
                          nullable: true
                          type: boolean
                        literal_paths:
                          description: "For object stores: match and forward paths verbatim."
                          nullable: true
                          type: boolean
                        methods:
                          description: HTTP methods, or *.
                          items:
                            type: string
                          nullable: true
                          type: array
                        paths:
                          description: Patterns such as /exact/path, /prefix/** and /a/*/b.
                          items:
                            type: string
                          nullable: true
                          type: array
                      type: object
                      x-kubernetes-preserve-unknown-fields: true
                    icmp:
                      description: The allowed ICMP messages, with to.protocol icmp.
                      nullable: true
                      properties:
                        rate_per_s:
                          description: Maximum messages per second.
                          nullable: true
                          type: integer
                        types:
                          description: Only echo.
                          items:
                            type: string
                          nullable: true
                          type: array
                      type: object
                      x-kubernetes-preserve-unknown-fields: true
                    id:
                      description: "Audit records name the rule POLICY--ID. Default: its index."
                      nullable: true
                      type: string
                    mcp:
                      description: >-
                        The allowed MCP messages, with http. Wider rules then do not apply to this
                        server.
                      nullable: true
                      properties:
                        methods:
                          description: Further JSON-RPC methods, such as resources/read.
                          items:
                            type: string
                          nullable: true
                          type: array
                        tools:
                          description: Tool names, or * for all.
                          items:
                            type: string
                          nullable: true
                          type: array
                      type: object
                      x-kubernetes-preserve-unknown-fields: true
                    sni:
                      description: "Whether passthrough TLS must carry a server name: required or optional."
                      nullable: true
                      type: string
                    tls:
                      description: "TLS to the destination: originate, passthrough, none or intercept."
                      nullable: true
                      type: string
                    to:
                      description: >-
                        The destination. Set one of workload, labels, service, external, host_service
                        and cidr.
                      nullable: true
                      properties:
                        addresses:
                          description: Private ranges that the external host may resolve to.
                          items:
                            type: string
                          nullable: true
                          type: array
                        aliases:
                          description: "For workload: host names that replace its short name. Prefer a Service."
                          items:
                            type: string
                          nullable: true
                          type: array
                        ca:
                          description: Name of the external CA that issues the external host's certificate.
                          nullable: true
                          type: string
                        cidr:
                          description: Range of addresses that may be dialed literally.
                          nullable: true
                          type: string
                        external:
                          description: >-
                            A DNS name outside the cluster, *. followed by a suffix, or * for any public
                            host.
                          nullable: true
                          type: string
                        host_service:
                          description: Name of an entry in the chart's hostServices.
                          nullable: true
                          type: string
                        labels:
                          additionalProperties:
                            nullable: true
                            type: string
                          description: Selects the pods that have all of these labels.
                          nullable: true
                          type: object
                        namespace:
                          description: "The destination's namespace, which must allow the call too. Default: that of the Policy."
                          nullable: true
                          type: string
                        port:
                          description: >-
                            Port number. Pods and Services also accept a port name, or * for all declared
                            ports.
                          nullable: true
                          x-kubernetes-int-or-string: true
                        port_numbers:
                          description: The numbers that a pod's named port may have.
                          items:
                            type: integer
                          nullable: true
                          type: array
                        protocol:
                          description: "For external and cidr: tcp (the default), udp or icmp."
                          nullable: true
                          type: string
                        service:
                          description: Name of a Service.
                          nullable: true
                          type: string
                        spiffe_id:
                          description: The SPIFFE ID that the external host must present instead of its DNS name.
                          nullable: true
                          type: string
                        via:
                          description: Name of a parent proxy in the supervisor's configuration.
                          nullable: true
                          type: string
                        workload:
                          description: Name of a ServiceAccount, or * for all.
                          nullable: true
                          type: string
                      type: object
                      x-kubernetes-preserve-unknown-fields: true
                    upgrade:
                      description: The allowed HTTP upgrades. Only websocket.
                      items:
                        type: string
                      nullable: true
                      type: array
                  required:
                  - from
                  - to
                  type: object
                  x-kubernetes-preserve-unknown-fields: true
                maxItems: 1000
                type: array
            required:
            - rules
            type: object
            x-kubernetes-preserve-unknown-fields: true
          status:
            description: The effect of a Policy.
            nullable: true
            properties:
              approveWith:
                default: []
                description: The commands that approve the held changes.
                items:
                  type: string
                type: array
              conditions:
                default: []
                description: "`Ready` is true if the state is `Active`."
                items:
                  description: >-
                    Condition contains details for one aspect of the current state of this API
                    Resource.
                  properties:
                    lastTransitionTime:
                      description: >-
                        lastTransitionTime is the last time the condition transitioned from one status
                        to another. This should be when the underlying condition changed.  If that is not
                        known, then using the time when the API field changed is acceptable.
                      format: date-time
                      type: string
                    message:
                      description: >-
                        message is a human readable message indicating details about the transition.
                        This may be an empty string.
                      type: string
                    observedGeneration:
                      description: >-
                        observedGeneration represents the .metadata.generation that the condition was
                        set based upon. For instance, if .metadata.generation is currently 12, but the
                        .status.conditions[x].observedGeneration is 9, the condition is out of date with
                        respect to the current state of the instance.
                      format: int64
                      type: integer
                    reason:
                      description: >-
                        reason contains a programmatic identifier indicating the reason for the
                        condition's last transition. Producers of specific condition types may define expected
                        values and meanings for this field, and whether the values are considered a
                        guaranteed API. The value should be a CamelCase string. This field may not be empty.
                      type: string
                    status:
                      description: status of the condition, one of True, False, Unknown.
                      type: string
                    type:
                      description: type of condition in CamelCase or in foo.example.com/CamelCase.
                      type: string
                  required:
                  - lastTransitionTime
                  - message
                  - reason
                  - status
                  - type
                  type: object
                type: array
              errors:
                default: []
                description: The reasons why the Policy is invalid, each with a remedy.
                items:
                  type: string
                type: array
              held:
                default: []
                description: The changes that wait for approval, with their risks.
                items:
                  type: object
                  x-kubernetes-preserve-unknown-fields: true
                type: array
              message:
                default: ""
                description: The first error, risk or warning.
                type: string
              observedGeneration:
                default: 0
                description: The generation that this status describes.
                format: int64
                type: integer
              rulesInForce:
                default: 0
                description: The number of rules in force, without those that a ceiling forbids entirely.
                format: int64
                type: integer
              state:
                default: ""
                description: "`Active`, `Held`, `Limited`, `Invalid` or `Degraded`. Held and invalid rules keep their last approved form."
                type: string
              warnings:
                default: []
                description: Rules that are valid but may not do what was intended, each with a remedy.
                items:
                  type: string
                type: array
            type: object
        required:
        - spec
        title: Policy
        type: object
    served: true
    storage: true
    subresources:
      status: {}
---
apiVersion: apiextensions.k8s.io/v1
kind: CustomResourceDefinition
metadata:
  name: policystates.nova.io
spec:
  group: nova.io
  names:
    kind: PolicyState
    plural: policystates
    singular: policystate
  scope: Cluster
  versions:
  - name: v1alpha1
    schema:
      openAPIV3Schema:
        description: >-
          The approved rules of the namespace with the same name. Written by nova's
          controller; do not edit.
        properties:
          spec:
            description: |-
              The approved rules of the namespace with the same name. It is cluster-scoped, so that no Role in that namespace can
              grant access to it.
            properties:
              gate:
                description: >-
                  The state of the change gate, as gzip-compressed JSON. Absent if it is too
                  large.
                nullable: true
                type: string
              services:
                additionalProperties:
                  items:
                    description: >-
                      The pods of a Service that have the same workload and target ports, and are all
                      inside or all outside nova.
                    properties:
                      ordinary:
                        default: false
                        description: Whether the pods are outside nova.
                        type: boolean
                      ports:
                        additionalProperties:
                          format: int32
                          type: integer
                        default: {}
                        description: The target port of each TCP port of the Service.
                        type: object
                      workload:
                        default: ""
                        description: >-
                          The workload, in the Service's namespace. For ordinary pods, the one that they
                          would have in nova.
                        type: string
                    type: object
                  type: array
                default: {}
                description: >-
                  The last known backends of each Service, which keep rules unchanged while it is
                  scaled to zero.
                type: object
            type: object
        required:
        - spec
        title: PolicyState
        type: object
    served: true
    storage: true
---
apiVersion: apiextensions.k8s.io/v1
kind: CustomResourceDefinition
metadata:
  name: approvals.nova.io
spec:
  group: nova.io
  names:
    categories:
    - nova
    kind: Approval
    plural: approvals
    singular: approval
  scope: Namespaced
  versions:
  - additionalPrinterColumns:
    - jsonPath: .spec.approvals[0].object
      name: Object
      type: string
    - jsonPath: .status.state
      name: State
      type: string
    - jsonPath: .status.message
      name: Message
      type: string
    - jsonPath: .metadata.creationTimestamp
      name: Age
      type: date
    name: v1alpha1
    schema:
      openAPIV3Schema:
        description: Signed approvals of held changes.
        properties:
          spec:
            description: |-
              Approves held changes in this namespace. Written by `nova-policy approve --kubernetes`. The signatures carry the
              authority, not the permission to create this object.
            properties:
              approvals:
                description: One signature for each change.
                items:
                  description: An approver's signature over one change. It works only once.
                  properties:
                    jws:
                      description: Detached JWS over that digest.
                      maxLength: 1024
                      type: string
                    object:
                      description: The object that changes, such as `rule/NAMESPACE/ID`.
                      maxLength: 512
                      type: string
                    sha256:
                      description: Hex SHA-256 digest of the change.
                      maxLength: 64
                      type: string
                  required:
                  - jws
                  - object
                  - sha256
                  type: object
                maxItems: 1000
                minItems: 1
                type: array
            required:
            - approvals
            type: object
          status:
            description: The effect of an Approval.
            nullable: true
            properties:
              conditions:
                default: []
                description: "`Ready` is true if the state is `Accepted`."
                items:
                  description: >-
                    Condition contains details for one aspect of the current state of this API
                    Resource.
                  properties:
                    lastTransitionTime:
                      description: >-
                        lastTransitionTime is the last time the condition transitioned from one status
                        to another. This should be when the underlying condition changed.  If that is not
                        known, then using the time when the API field changed is acceptable.
                      format: date-time
                      type: string
                    message:
                      description: >-
                        message is a human readable message indicating details about the transition.
                        This may be an empty string.
                      type: string
                    observedGeneration:
                      description: >-
                        observedGeneration represents the .metadata.generation that the condition was
                        set based upon. For instance, if .metadata.generation is currently 12, but the
                        .status.conditions[x].observedGeneration is 9, the condition is out of date with
                        respect to the current state of the instance.
                      format: int64
                      type: integer
                    reason:
                      description: >-
                        reason contains a programmatic identifier indicating the reason for the
                        condition's last transition. Producers of specific condition types may define expected
                        values and meanings for this field, and whether the values are considered a
                        guaranteed API. The value should be a CamelCase string. This field may not be empty.
                      type: string
                    status:
                      description: status of the condition, one of True, False, Unknown.
                      type: string
                    type:
                      description: type of condition in CamelCase or in foo.example.com/CamelCase.
                      type: string
                  required:
                  - lastTransitionTime
                  - message
                  - reason
                  - status
                  - type
                  type: object
                type: array
              message:
                default: ""
                description: The approver's key, or the reason for a refusal.
                type: string
              observedGeneration:
                default: 0
                description: The generation that this status describes.
                format: int64
                type: integer
              state:
                default: ""
                description: "`Accepted`, `Refused`, or `Unused` if no such change is held."
                type: string
            type: object
        required:
        - spec
        title: Approval
        type: object
    served: true
    storage: true
    subresources:
      status: {}
---
apiVersion: apiextensions.k8s.io/v1
kind: CustomResourceDefinition
metadata:
  name: syscallprofiles.nova.io
spec:
  group: nova.io
  names:
    categories:
    - nova
    kind: SyscallProfile
    plural: syscallprofiles
    singular: syscallprofile
  scope: Namespaced
  versions:
  - additionalPrinterColumns:
    - jsonPath: .spec.serviceAccount
      name: Account
      type: string
    - jsonPath: .status.state
      name: State
      type: string
    - jsonPath: .status.message
      name: Message
      type: string
    - jsonPath: .spec.image
      name: Image
      priority: 1
      type: string
    - jsonPath: .metadata.creationTimestamp
      name: Age
      type: date
    name: v1alpha1
    schema:
      openAPIV3Schema:
        description: Confines the containers of one image and ServiceAccount.
        properties:
          spec:
            description: The profile of one image under one ServiceAccount.
            properties:
              image:
                description: The digest that follows `@` in a container's `image`.
                maxLength: 71
                pattern: ^sha256:[0-9a-f]{64}$
                type: string
                x-kubernetes-validations:
                - message: is immutable; create another SyscallProfile
                  rule: self == oldSelf
              nova:
                description: The allowed programs.
                properties:
                  execute:
                    description: >-
                      Files and directories that Landlock allows to be executed. If empty, Landlock
                      does not restrict execution.
                    items:
                      description: An absolute path without symlinks, '.' or '..'.
                      maxLength: 4096
                      pattern: ^/
                      type: string
                    maxItems: 256
                    type: array
                  programs:
                    items:
                      properties:
                        path:
                          description: An absolute path without symlinks, '.' or '..'.
                          maxLength: 4096
                          pattern: ^/
                          type: string
                        sha256:
                          pattern: ^[0-9a-f]{64}$
                          type: string
                      required:
                      - path
                      - sha256
                      type: object
                      x-kubernetes-preserve-unknown-fields: true
                    maxItems: 4096
                    type: array
                required:
                - execute
                - programs
                type: object
                x-kubernetes-preserve-unknown-fields: true
              seccomp:
                description: "The allowed syscalls: `linux.seccomp` of the OCI runtime specification, restricted to allow rules."
                properties:
                  architectures:
                    items:
                      enum:
                      - SCMP_ARCH_X86_64
                      - SCMP_ARCH_AARCH64
                      type: string
                    minItems: 1
                    type: array
                  defaultAction:
                    enum:
                    - SCMP_ACT_ERRNO
                    type: string
                  syscalls:
                    items:
                      properties:
                        action:
                          enum:
                          - SCMP_ACT_ALLOW
                          type: string
                        args:
                          description: All conditions must match.
                          items:
                            properties:
                              index:
                                maximum: 5.0
                                minimum: 0.0
                                type: integer
                              op:
                                enum:
                                - SCMP_CMP_NE
                                - SCMP_CMP_LT
                                - SCMP_CMP_LE
                                - SCMP_CMP_EQ
                                - SCMP_CMP_GE
                                - SCMP_CMP_GT
                                - SCMP_CMP_MASKED_EQ
                                type: string
                              value:
                                format: int64
                                minimum: 0.0
                                type: integer
                              valueTwo:
                                format: int64
                                minimum: 0.0
                                type: integer
                            required:
                            - index
                            - op
                            - value
                            type: object
                            x-kubernetes-preserve-unknown-fields: true
                          maxItems: 6
                          type: array
                        names:
                          items:
                            type: string
                          type: array
                      required:
                      - action
                      - names
                      type: object
                      x-kubernetes-preserve-unknown-fields: true
                    type: array
                required:
                - architectures
                - defaultAction
                - syscalls
                type: object
                x-kubernetes-preserve-unknown-fields: true
              serviceAccount:
                description: The ServiceAccount of the pods.
                maxLength: 253
                minLength: 1
                type: string
                x-kubernetes-validations:
                - message: is immutable; create another SyscallProfile
                  rule: self == oldSelf
            required:
            - image
            - nova
            - seccomp
            - serviceAccount
            type: object
          status:
            description: The effect of a SyscallProfile.
            nullable: true
            properties:
              conditions:
                default: []
                description: "`Ready` is true if the state is `Active`. `Covered` is false if the ServiceAccount has unconfined containers."
                items:
                  description: >-
                    Condition contains details for one aspect of the current state of this API
                    Resource.
                  properties:
                    lastTransitionTime:
                      description: >-
                        lastTransitionTime is the last time the condition transitioned from one status
                        to another. This should be when the underlying condition changed.  If that is not
                        known, then using the time when the API field changed is acceptable.
                      format: date-time
                      type: string
                    message:
                      description: >-
                        message is a human readable message indicating details about the transition.
                        This may be an empty string.
                      type: string
                    observedGeneration:
                      description: >-
                        observedGeneration represents the .metadata.generation that the condition was
                        set based upon. For instance, if .metadata.generation is currently 12, but the
                        .status.conditions[x].observedGeneration is 9, the condition is out of date with
                        respect to the current state of the instance.
                      format: int64
                      type: integer
                    reason:
                      description: >-
                        reason contains a programmatic identifier indicating the reason for the
                        condition's last transition. Producers of specific condition types may define expected
                        values and meanings for this field, and whether the values are considered a
                        guaranteed API. The value should be a CamelCase string. This field may not be empty.
                      type: string
                    status:
                      description: status of the condition, one of True, False, Unknown.
                      type: string
                    type:
                      description: type of condition in CamelCase or in foo.example.com/CamelCase.
                      type: string
                  required:
                  - lastTransitionTime
                  - message
                  - reason
                  - status
                  - type
                  type: object
                type: array
              held:
                default: []
                description: The change that waits for approval, as input for `nova-policy approve --held`.
                items:
                  type: object
                  x-kubernetes-preserve-unknown-fields: true
                type: array
              keyId:
                default: ""
                description: ID of the key that signed it.
                type: string
              message:
                default: ""
                description: The error, the reason for the hold, or a warning.
                type: string
              observedGeneration:
                default: 0
                description: The generation that this status describes.
                format: int64
                type: integer
              signed:
                description: The form in force, as nodes receive it.
                nullable: true
                type: string
              state:
                default: ""
                description: "`Active`, `Held` or `Invalid`. A held or invalid profile stays in force in its last approved form."
                type: string
            type: object
        required:
        - spec
        title: SyscallProfile
        type: object
    served: true
    storage: true
    subresources:
      status: {}
---
apiVersion: apiextensions.k8s.io/v1
kind: CustomResourceDefinition
metadata:
  name: policyceilings.nova.io
spec:
  group: nova.io
  names:
    categories:
    - nova
    kind: PolicyCeiling
    plural: policyceilings
    singular: policyceiling
  scope: Cluster
  versions:
  - additionalPrinterColumns:
    - jsonPath: .spec.namespaceSelector
      name: Namespaces
      type: string
    - jsonPath: .spec.allow
      name: Allow
      type: string
    - jsonPath: .spec.deny
      name: Deny
      type: string
    - jsonPath: .metadata.creationTimestamp
      name: Age
      type: date
    name: v1alpha1
    schema:
      openAPIV3Schema:
        description: Limits the destinations that the nova pods of some namespaces can be granted.
        properties:
          spec:
            properties:
              allow:
                description: The only destinations outside its own namespace that a pod can be granted.
                items:
                  description: Set one of external, cidr, namespace and host_service.
                  nullable: true
                  properties:
                    cidr:
                      description: Range of addresses, whether they are dialed or a name resolves to them.
                      nullable: true
                      type: string
                    external:
                      description: A DNS name, *. followed by a suffix, or * for any public host.
                      nullable: true
                      type: string
                    host_service:
                      description: Name of a host service, or * for all.
                      nullable: true
                      type: string
                    namespace:
                      description: The pods and Services of a namespace, or * for all.
                      nullable: true
                      type: string
                    ports:
                      description: "TCP and UDP ports. Default: all, and ICMP."
                      items:
                        type: integer
                      nullable: true
                      type: array
                  type: object
                  x-kubernetes-preserve-unknown-fields: true
                nullable: true
                type: array
              deny:
                description: Destinations that cannot be granted, even if allow covers them.
                items:
                  description: Set one of external, cidr, namespace and host_service.
                  nullable: true
                  properties:
                    cidr:
                      description: Range of addresses, whether they are dialed or a name resolves to them.
                      nullable: true
                      type: string
                    external:
                      description: A DNS name, *. followed by a suffix, or * for any public host.
                      nullable: true
                      type: string
                    host_service:
                      description: Name of a host service, or * for all.
                      nullable: true
                      type: string
                    namespace:
                      description: The pods and Services of a namespace, or * for all.
                      nullable: true
                      type: string
                    ports:
                      description: "TCP and UDP ports. Default: all, and ICMP."
                      items:
                        type: integer
                      nullable: true
                      type: array
                  type: object
                  x-kubernetes-preserve-unknown-fields: true
                nullable: true
                type: array
              namespaceSelector:
                description: >-
                  A label selector is a label query over a set of resources. The result of
                  matchLabels and matchExpressions are ANDed. An empty label selector matches all
                  objects. A null label selector matches no objects.
                properties:
                  matchExpressions:
                    description: >-
                      matchExpressions is a list of label selector requirements. The requirements are
                      ANDed.
                    items:
                      description: >-
                        A label selector requirement is a selector that contains values, a key, and an
                        operator that relates the key and values.
                      properties:
                        key:
                          description: key is the label key that the selector applies to.
                          type: string
                        operator:
                          description: >-
                            operator represents a key's relationship to a set of values. Valid operators
                            are In, NotIn, Exists and DoesNotExist.
                          type: string
                        values:
                          description: >-
                            values is an array of string values. If the operator is In or NotIn, the values
                            array must be non-empty. If the operator is Exists or DoesNotExist, the values
                            array must be empty. This array is replaced during a strategic merge patch.
                          items:
                            type: string
                          type: array
                      required:
                      - key
                      - operator
                      type: object
                    type: array
                  matchLabels:
                    additionalProperties:
                      type: string
                    description: >-
                      matchLabels is a map of {key,value} pairs. A single {key,value} in the
                      matchLabels map is equivalent to an element of matchExpressions, whose key field is
                      "key", the operator is "In", and the values array contains only "value". The
                      requirements are ANDed.
                    type: object
                type: object
            required:
            - namespaceSelector
            type: object
            x-kubernetes-preserve-unknown-fields: true
        required:
        - spec
        title: PolicyCeiling
        type: object
    served: true
    storage: true
---
apiVersion: apiextensions.k8s.io/v1
kind: CustomResourceDefinition
metadata:
  name: podinventories.nova.io
spec:
  group: nova.io
  names:
    kind: PodInventory
    plural: podinventories
    singular: podinventory
  scope: Cluster
  versions:
  - name: v1alpha1
    schema:
      openAPIV3Schema:
        description: >-
          The pods of the node with the same name. Written by nova's controller; do not
          edit.
        properties:
          spec:
            description: >-
              The pods of the node with the same name. Agents read this instead of Pods,
              whose specs can contain secrets.
            properties:
              pods:
                default: []
                description: >-
                  The nova pods from the time that they are scheduled, and the ordinary pods that
                  have an address.
                items:
                  description: A pod that has not finished.
                  properties:
                    dnsName:
                      description: "`HOSTNAME.SUBDOMAIN`, if a nova pod sets both."
                      type: string
                    hostNetwork:
                      description: Whether the addresses are the node's, and so do not identify the pod.
                      type: boolean
                    ips:
                      default: []
                      description: The pod's addresses.
                      items:
                        type: string
                      type: array
                    labels:
                      additionalProperties:
                        type: string
                      description: The labels of an ordinary pod that rules can select.
                      type: object
                    namespace:
                      default: ""
                      description: The pod's namespace.
                      type: string
                    trustedHeaders:
                      description: >-
                        The forwarding headers that the pod may set, if it is one of the chart's
                        `ingressControllers`.
                      items:
                        type: string
                      type: array
                    uid:
                      default: ""
                      description: The pod's UID.
                      type: string
                    workload:
                      description: The workload of a nova pod. Empty for an ordinary pod.
                      type: string
                  type: object
                type: array
            type: object
        required:
        - spec
        title: PodInventory
        type: object
    served: true
    storage: true
