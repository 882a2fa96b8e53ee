# See docs/kubernetes/install.md. Object names are fixed, so a cluster can have only one release.

# The images nova-node, nova-controller and nova-uds-csi, which `cargo xtask images` builds.
image:
  # The registry and path that you pushed them to, such as registry.example.com/nova.
  registry: localhost
  # Defaults to the chart's appVersion.
  tag: ""
  pullPolicy: IfNotPresent
  # Names of Secrets in the release's namespace.
  pullSecrets: []

# The SPIFFE trust domain of all workloads. Do not change it after installation.
trustDomain: cluster.local

# The supervisors' policy engine: `rego` for regorus, or `wasm` for opa-wasm. See docs/reference/bundles.md.
policyEngine: rego

identity:
  # Lifetime of the workloads' certificates, which are renewed after about half of it. It is also the longest that a
  # connection between workloads lasts.
  lifetime: 24h
  # Obtains the certificates from SPIRE instead of the controller. See docs/kubernetes/identity.md.
  spire:
    enabled: false
    # The SPIRE agent's admin_socket_path on the node.
    adminSocket: /run/spire/agent-admin/admin.sock
    # Creates ClusterSPIFFEIDs, which requires the SPIRE controller manager.
    register: true
    className: ""

# Lets Credentials refer to Vault or OpenBao. Set `address`, and either `role` or `tokenSecret`.
vault:
  address: ""
  # PEM certificates of Vault's CA. Defaults to the public roots.
  ca: ""
  # The controller logs in to this role with a token of its ServiceAccount.
  role: ""
  authMount: kubernetes
  audience: vault
  # A Secret in the release's namespace with a Vault token under the key `token`.
  tokenSecret: ""
  refresh: 30s
  # How long values stay in use while Vault is unreachable.
  maxStale: 1h

# Public keys that can approve held changes, as KEY_ID: [ALGORITHM, PEM]. See docs/kubernetes/approvals.md.
approvers: {}
# The keys that approve the risks of SyscallProfiles, in the same form. If only `approvers` is set, risks stay held.
securityApprovers: {}

# Certificate authorities that rules can name for external hosts, as {name, pem} or {name, federated}.
externalCAs: []

# The pods whose X-Forwarded-For and X-Forwarded-Proto reach all apps, as {namespace, labels}. Add `extraHeaders` only
# for headers that the proxy always overwrites. See docs/kubernetes/migrate.md.
ingressControllers: []

# Services on each node that rules can grant with `host_service`, as {name, port} or {name, port, address}. The address
# defaults to the node's own.
hostServices: []

# RuntimeClass `nova`: each pod runs in a Kata Containers VM. A node gets pods of this class once it has Kata, which you
# can install before or after nova. See docs/reference/kubernetes/kata.md.
kata:
  enabled: true
  # The directory on the node that Kata is installed in.
  prefix: /opt/kata
  # Kata's configuration file on the node. Defaults to that of runtime-rs for QEMU.
  config: ""
  # Added to each pod's resource requests. The VM takes 256Mi of the memory, and QEMU and Kata's shim the rest.
  overhead: {cpu: 250m, memory: 384Mi}
  # Keeps ordinary pods from controlling Kata VMs. On all of nova's nodes, unprivileged containers without a seccomp
  # profile lose AF_VSOCK, io_uring and the 32-bit socketcall. See docs/reference/kubernetes/kata.md#security.
  vsockGuard:
    enabled: true
    # Pods in these namespaces can act as any Kata pod on their node.
    exemptNamespaces: []

# RuntimeClass `nova-runc`: pods share the node's kernel, so a kernel exploit bypasses the supervisor.
runc:
  enabled: false
  overhead: {memory: 20Mi}

admission:
  # The highest nova.io/max-connections that a pod may set, from 4096 (the default for pods) to 25000.
  maxConnections: 16384
  # Each of these lets the author of a nova pod reach the node, and so bypass the supervisor.
  allowHostPath: false
  allowHostPID: false
  allowHostIPC: false
  # The CSI drivers, besides nova's own, whose inline volumes nova pods may use. The pod's author chooses a volume's
  # attributes, so list no driver that connects to a server named there.
  inlineCSIDrivers: []

# The DaemonSet with the node agent.
node:
  # Uninstall before you change these paths, or the old files remain.
  containerd:
    # containerd 2.2 or later, as a path or a name in the node's standard directories.
    binary: containerd
    config: /etc/containerd/config.toml
    # The file that nova writes. It is added to `imports` in the main file unless a pattern there matches it.
    dropIn: /etc/containerd/conf.d/nova.toml
    # Runs on the node, only if the configuration has changed. Running containers are not affected.
    restartCommand: [systemctl, restart, containerd]
  # The agent's port in the node's network namespace, for probes and metrics.
  port: 9464
  # TOML that is merged into the supervisors' configuration. See docs/reference/configuration.md.
  # For example, "audit.bytes_per_hour = 20_000_000_000" sets the audit budget of each pod.
  extraConfig: ""
  # How long connections may stay open on a supervisor that an upgrade replaces, from 1 to 300.
  drainSeconds: 10
  # Number or percentage of nodes that upgrade at the same time.
  maxUnavailable: 1
  nodeSelector: {}
  tolerations: [{operator: Exists}]
  # For the agent only. The supervisors run outside its pod, so reserve memory for them in the kubelet.
  resources:
    requests: {cpu: 50m, memory: 64Mi}

controller:
  replicas: 2
  # Lets the controller start on a kernel without Landlock. See docs/reference/host-isolation.md.
  allowNoLandlock: false
  # Root on a replica's node can obtain all keys and credentials, so choose nodes without tenant pods. One label must
  # start with node-restriction.kubernetes.io/, which a node cannot give itself.
  nodeSelector: {}
  tolerations: []
  resources:
    requests: {cpu: 50m, memory: 128Mi}

# The CSI driver for Unix sockets, and the EndpointPolicy resource. See docs/kubernetes/sockets.md.
# To install nothing else, set kata.enabled=false.
csi:
  enabled: true
  # The kubelet's --root-dir, which k0s and MicroK8s change.
  kubeletRoot: /var/lib/kubelet
  # Further options of nova-uds-csi, such as those of the socket broker.
  extraArgs: []

# Serves the metrics of the agents and controllers on their pod addresses, without authentication, and adds the
# prometheus.io annotations.
metrics:
  enabled: false

# Runs an OpenTelemetry Collector on each node, which sends the audit logs. See docs/operations/audit-export.md.
auditExport:
  enabled: false
  image: otel/opentelemetry-collector-k8s:0.165.0
  # Settings of the Collector's otlp_http exporter, such as `tls` and `headers`.
  exporter:
    # The URL of an OTLP/HTTP receiver, without /v1/logs.
    endpoint: ""
  # A Secret in the release's namespace, which is mounted at /etc/nova/audit-export.
  secret: ""
  resources:
    requests: {cpu: 20m, memory: 64Mi}
    limits: {memory: 512Mi}

# The pods of `helm test`.
test:
  tolerations: []
  # Namespaces besides nova's own whose pods may run on the nodes of controller.nodeSelector.
  trustedNamespaces: [kube-system]

uninstall:
  # How long `helm uninstall` waits for nodes to clean up. Keep it below Helm's --timeout.
  timeoutSeconds: 180
  # Includes the pod that uninstalls nova in the output of `helm template`. Applying that output uninstalls nova.
  render: false
