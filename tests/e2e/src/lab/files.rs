//! The files that an operator would write: configuration, placements and rules.

use std::fs;
use std::io::Write;
use std::os::unix::fs::{OpenOptionsExt, chown};
use std::path::{Path, PathBuf};
use std::process::Command;

use anyhow::Context;
use rcgen::{KeyPair, PKCS_ECDSA_P256_SHA256};
use serde_json::{Value, json};

use super::artifacts::GuestKind;
use super::spawn::run;

/// A workload with one pod.
#[derive(Debug, Clone, Copy)]
pub struct Workload {
    /// Workload ID.
    pub id: &'static str,
    /// The tenant that owns it.
    pub tenant: &'static str,
    /// Pod UID.
    pub pod: &'static str,
    /// Workload IP address.
    pub ip: &'static str,
}

/// The caller.
pub const X: Workload = Workload { id: "x", tenant: "t", pod: "pod-x", ip: "10.64.3.11" };
/// The callee.
pub const A: Workload = Workload { id: "service-a", tenant: "t", pod: "pod-a", ip: "10.64.3.21" };
/// A workload that no rule allows x to call.
pub const B: Workload = Workload { id: "b", tenant: "t", pod: "pod-b", ip: "10.64.3.31" };
/// The workloads that run the lab's guest agent, so that the lab can execute commands in them.
pub const WORKLOADS: [Workload; 3] = [X, A, B];
/// A workload with a third-party app, started on demand. See [`super::web`].
pub const WEB: Workload = Workload { id: "web", tenant: "t", pod: "pod-web", ip: "10.64.3.41" };

impl Workload {
    /// Returns the path of the workload's SPIFFE ID.
    pub fn spiffe_path(&self) -> String {
        format!("/t/{}/w/{}", self.tenant, self.id)
    }

    /// Returns the workload's DNS name.
    pub fn host(&self) -> String {
        format!("{}.{}.nova", self.id, self.tenant)
    }
}

/// The lab's policy rules.
pub const RULES: &str = r#"external_cas:
  - { name: partner-ca, pem_file: partner-ca.pem }
  - { name: stripe-ca, pem_file: stripe-ca.pem }
credentials:
  - { name: stripe, form: bearer, hosts: [api.stripe.com], owner: lab }
rules:
  - id: x-to-a
    tenant: t
    from: { workload: x }
    to: { workload: service-a, port: https }
    http: { methods: [GET, POST], paths: ["/v1/orders/**"] }
  - id: a-to-b
    tenant: t
    from: { workload: service-a }
    to: { workload: b, port: https }
    http: { methods: [GET], paths: ["/v1/**"] }
  - id: a-to-stripe
    tenant: t
    from: { workload: service-a }
    to: { external: api.stripe.com, port: 443, ca: stripe-ca, addresses: [10.64.99.80/32] }
    http: { methods: [POST], paths: ["/v1/charges"] }
    credential: stripe
  - id: partner-to-a
    tenant: t
    from: { external_ca: partner-ca, uri: "spiffe://partner/*" }
    to: { workload: service-a, port: https }
    http: { methods: [GET], paths: ["/v1/orders/**"] }
  - id: outside-to-a-raw
    tenant: t
    from: { cidr: 10.64.98.0/24 }
    to: { workload: service-a, port: raw }
  - id: x-to-db
    tenant: t
    from: { workload: x }
    to: { external: db.example.net, port: 5432, addresses: [10.64.99.90/32] }
  - id: x-pings-db
    tenant: t
    from: { workload: x }
    to: { cidr: 10.64.99.90/32, protocol: icmp }
    icmp: { types: [echo], rate_per_s: 5 }
"#;

/// The rule that scenario 11 adds.
pub const RULE_X_TO_B: &str = r#"  - id: x-to-b
    tenant: t
    from: { workload: x }
    to: { workload: b, port: https }
    http: { methods: [GET], paths: ["/v1/**"] }
"#;

/// Two dependencies that share a privileged port, and one on another port.
const X_DEPENDENCIES: &str = "    dependencies:
      - { host: service-a.t.nova, port: 443, guest_ip: 127.0.1.1 }
      - { host: b.t.nova, port: 443, guest_ip: 127.0.1.2 }
      - { host: db.example.net, port: 5432, guest_ip: 127.0.1.3 }
";

/// Returns the contents of `placements.yaml` for [`WORKLOADS`].
pub fn placements_yaml(kind: GuestKind, trust_domain: &str) -> String {
    with_trust_domain(&endpoints_yaml(kind), trust_domain)
}

/// Completes the `endpoints` section of a placements file.
pub(super) fn with_trust_domain(endpoints: &str, trust_domain: &str) -> String {
    format!("trust_domain: {trust_domain}\n{endpoints}")
}

/// Returns the `endpoints` section for [`WORKLOADS`].
pub(super) fn endpoints_yaml(kind: GuestKind) -> String {
    let mut text = "endpoints:\n".to_owned();
    for workload in WORKLOADS {
        text.push_str(&endpoint_yaml(kind, workload));

        if workload.id == X.id {
            text.push_str(X_DEPENDENCIES);
        }
        if workload.id == A.id {
            text.push_str("    credentials: [stripe]\n");
        }
    }

    text
}

/// Returns the entry of the `endpoints` section for a workload that runs the lab's guest agent.
pub fn endpoint_yaml(kind: GuestKind, Workload { id, tenant, pod, ip }: Workload) -> String {
    let listen = match kind {
        GuestKind::Microvm => "vsock:any:16000",
        GuestKind::Process => "unix:/run/nova/link/guest_16000",
    };

    format!(
        "  - workload_id: {id}\n    tenant: {tenant}\n    pod_uid: {pod}\n    workload_ip: {ip}\n    state: ready\n    \
         backend: {{ hybrid: {{ file: v.sock, half_close: false }} }}\n    drain_timeout_ms: 30000\n    ports:\n      \
         - {{ name: https, port: 443, target_port: 8080, mode: mtls, protocol: http }}\n      \
         - {{ name: raw, port: 5432, target_port: 5432, mode: tcp, protocol: tcp }}\n    guest:\n      \
         memory_mib: 384\n      command: [/nova/nova-lab, agent, --listen, \"{listen}\", --name, {id}, \
         --app, \"http:8080\", --app, \"tcp-first:5432\"]\n"
    )
}

/// Builds a bundle from `rules.yaml` and `endpoints.yaml` in `dir`, signs it with a new key, and writes the bundle and
/// keys to `dir`.
///
/// # Errors
/// Fails with the compiler's diagnostics if the rules are invalid.
pub fn publish_bundle(bins: &Path, dir: &Path) -> anyhow::Result<()> {
    write_signing_key(dir)?;
    build_bundle(bins, dir, "endpoints.yaml")
}

/// Generates the bundle signing key and the node's `keys.json`.
pub fn write_signing_key(dir: &Path) -> anyhow::Result<()> {
    let key = KeyPair::generate_for(&PKCS_ECDSA_P256_SHA256)?;
    write_secret(&dir.join("signing.pem"), &key.serialize_pem())?;
    Ok(fs::write(dir.join("keys.json"), json!({"lab": ["ES256", key.public_key_pem()]}).to_string())?)
}

/// Compiles `rules.yaml` and the `workloads` file in `dir` into a signed `bundle.tar.gz`.
pub fn build_bundle(bins: &Path, dir: &Path, workloads: &str) -> anyhow::Result<()> {
    let mut build = Command::new(bins.join("nova-policy"));
    build.current_dir(dir).args(["bundle", "build", "--rules", "rules.yaml", "--workloads", workloads]);
    build.args(["--node", "node-1", "--key", "signing.pem", "--key-id", "lab", "-o", "bundle.tar.gz"]);

    // The default serial is a timestamp, which makes revisions hard to read.
    if !dir.join("bundle.tar.gz").exists() {
        build.args(["--serial", "1"]);
    }

    run(&mut build).map(drop)
}

/// Writes a random credential for api.stripe.com, owned by `owner`. Its value occurs nowhere else on the machine.
pub fn write_credential(dir: &Path, owner: Option<u32>) -> anyhow::Result<()> {
    let value = fs::read_to_string("/proc/sys/kernel/random/uuid").context("failed to generate a credential")?;
    let file = credential_path(dir);
    fs::create_dir(dir.join("credentials"))?;
    write_secret(&file, value.trim_end())?;
    chown(&file, owner, owner).context("failed to change the credential's owner")
}

/// Returns the path of the api.stripe.com credential.
pub fn credential_path(dir: &Path) -> PathBuf {
    dir.join("credentials/stripe")
}

/// Creates a file with mode 0600.
pub fn write_secret(path: &Path, text: &str) -> anyhow::Result<()> {
    let mut file = fs::OpenOptions::new().write(true).create_new(true).mode(0o600).open(path)?;
    file.write_all(text.as_bytes()).with_context(|| path.display().to_string())
}

/// Reads a JSON Lines file, ignoring an unterminated last line that is still being written. A missing file counts as
/// empty.
pub fn read_json_lines(path: &Path) -> anyhow::Result<Vec<Value>> {
    let text = match fs::read_to_string(path) {
        Err(error) if error.kind() == std::io::ErrorKind::NotFound => String::new(),
        text => text.with_context(|| path.display().to_string())?,
    };
    let complete = text.rfind('\n').map_or("", |end| &text[..end]);
    complete.lines().map(|line| serde_json::from_str(line).with_context(|| line.to_owned())).collect()
}
