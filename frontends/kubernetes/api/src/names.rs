//! Well-known labels, annotations, paths and object names. The chart uses the same values.

pub use nova_model::service_account::{hashed_label, workload_id};

/// Node label that RuntimeClasses select. The controller sets it to `true` once the node's agent is ready.
pub const NODE_READY_LABEL: &str = "nova.io/ready";
/// Node label that the class `nova` also selects. It is `true` if the node is ready and has Kata.
pub const NODE_KATA_LABEL: &str = "nova.io/kata";
/// Namespace label. If `true`, every container in the namespace needs a syscall profile, and exec is refused.
pub const REQUIRE_PROFILES_LABEL: &str = "nova.io/require-syscall-profiles";
/// Namespace label. If `true`, the syscalls of new containers that have no profile are recorded.
pub const RECORD_SYSCALLS_LABEL: &str = "nova.io/record-syscalls";
/// Namespace label. If `true`, it implies [`REQUIRE_PROFILES_LABEL`], and admission accepts only hardened Kata pods.
pub const STRICT_LABEL: &str = "nova.io/strict";
/// Namespace label. If it is [`AUDIT_MODE`], calls that the namespace's Policies would deny are allowed and logged.
pub const MODE_LABEL: &str = "nova.io/mode";
/// The only value of [`MODE_LABEL`].
pub const AUDIT_MODE: &str = "audit";
/// Pod annotation: `shared` (the default) or `dedicated`.
pub const ISOLATION_ANNOTATION: &str = "nova.io/isolation";
/// Pod annotation: the maximum number of open connections.
pub const MAX_CONNECTIONS_ANNOTATION: &str = "nova.io/max-connections";
/// Pod annotation with the range to which the pod resolves external hosts.
pub const SYNTHETIC_RANGE_ANNOTATION: &str = "nova.io/synthetic-range";
/// Pod annotation: a JSON list that adds ports or sets their mode and protocol.
pub const PORTS_ANNOTATION: &str = "nova.io/ports";
/// Pod annotation that makes containerd refuse containers that our NRI plugin has not processed.
pub const REQUIRED_PLUGINS_ANNOTATION: &str = "required-plugins.noderesource.dev/pod";

/// RuntimeClass and containerd handler of Kata pods.
pub const KATA_CLASS: &str = "nova";
/// RuntimeClass and containerd handler of pods that share the node's kernel.
pub const RUNC_CLASS: &str = "nova-runc";
/// Name of the NRI plugin.
pub const NRI_PLUGIN: &str = "nova";
/// Read-only directory with `nova-shim` and `nova-probe` in every container.
pub const CONTAINER_BIN_DIR: &str = "/.nova/bin";
/// The prefix that runs a command under its container's syscall profile, if the container has one.
pub const SHIM_PREFIX: [&str; 4] = ["/.nova/bin/nova-shim", "exec", "--pod", "--"];

/// Signer name of the CertificateSigningRequests for SVIDs.
pub const SVID_SIGNER: &str = "nova.io/svid";
/// Annotation of such a request: the workload, as `NAMESPACE/WORKLOAD`.
pub const WORKLOAD_ANNOTATION: &str = "nova.io/workload";
/// Type of the Secrets that Credentials can refer to.
pub const CREDENTIAL_SECRET_TYPE: &str = "nova.io/credential";
/// ServiceAccount of the node agents.
pub const AGENT_SERVICE_ACCOUNT: &str = "nova-node";
/// Secret with the controller's signing key and CA.
pub const KEYS_SECRET: &str = "nova-keys";
/// ConfigMap with the public halves of [`KEYS_SECRET`].
pub const TRUST_CONFIG_MAP: &str = "nova-trust";
/// Entry of [`TRUST_CONFIG_MAP`] with the keys that verify bundles and profiles.
pub const TRUST_KEYS: &str = "keys.json";
/// Entry of [`TRUST_CONFIG_MAP`] with the root certificates of SVIDs.
pub const TRUST_ROOTS: &str = "bundle.pem";

/// Returns whether `name` is one of nova's RuntimeClasses or handlers.
pub fn is_nova_class(name: &str) -> bool {
    name == KATA_CLASS || name == RUNC_CLASS
}

/// Returns whether the command of a probe or hook cannot escape its container's syscall profile. `nova-probe` needs no
/// profile, because it is static and starts no programs, unless it resolves names, for which glibc loads NSS modules.
pub fn is_confined_command(command: &[String]) -> bool {
    let is_probe = |program: &String| program.strip_prefix(CONTAINER_BIN_DIR) == Some("/nova-probe");
    matches!(command, [program, kind, ..] if is_probe(program) && ["http", "tcp", "grpc"].contains(&kind.as_str()))
        || command.iter().take(SHIM_PREFIX.len()).eq(SHIM_PREFIX)
}
