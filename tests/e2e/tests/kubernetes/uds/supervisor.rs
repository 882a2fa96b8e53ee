//! A rootless supervisor on the Kubernetes node, and clients for the apps behind it.

use std::fs;
use std::os::unix::fs::chown;
use std::path::PathBuf;
use std::process::Command;
use std::sync::atomic::{AtomicBool, Ordering};

use anyhow::{Context, ensure};
use nova_e2e::kubernetes::{Cluster, TIMEOUT};
use nova_e2e::lab::artifacts::Artifacts;
use nova_e2e::lab::files::publish_bundle;
use nova_e2e::lab::spawn::run;
use nova_e2e::lab::wait_for;
use nova_programs::client;
use nova_programs::load::LoadOutcome;
use nova_testkit::SupervisorConfig;
use nova_testkit::pki::Ca;
use nova_testkit::programs::{SecretPipe, log_tail};
use serde_json::Value;
use tempfile::TempDir;

/// UID and GID of the supervisor, which the broker must allow.
pub(crate) const USER: u32 = 990;
/// File name of every app's socket.
pub(crate) const SOCKET: &str = "app.sock";
/// Path and host of client requests.
const PATH: &str = "/v1/orders/1";
const HOST: &str = "app.t.nova";
/// Length of one load round in seconds.
const ROUND_SECS: &str = "3";

const RULES: &str = r#"external_cas:
  - { name: callers, pem_file: callers.pem }
rules:
  - id: callers-to-app
    tenant: t
    from: { external_ca: callers, uri: "spiffe://callers/*" }
    to: { workload: app, port: https }
    http: { methods: [GET], paths: ["/v1/**"] }
"#;

/// The supervisor's files, which persist across node reboots.
pub(crate) struct Supervisor {
    dir: TempDir,
    bins: PathBuf,
    broker: String,
    /// Certificate and key of the workload CA.
    ca_identity: String,
    /// Client certificate chain and key.
    client_identity: String,
}

impl Supervisor {
    /// Writes the supervisor's files. It will reach apps through `broker`.
    pub(crate) fn new(stage: &Artifacts, broker: &str) -> anyhow::Result<Self> {
        let dir = tempfile::Builder::new().prefix("nova-uds-").tempdir()?;
        let ca = Ca::permanent("lab CA", Some("dev.invalid"));
        let client_ca = Ca::permanent("callers CA", Some("callers"));
        let client_identity = client_ca.issue_pem(Some("spiffe://callers/lab"), None).combined();
        let path = dir.path();
        fs::write(path.join("roots.pem"), ca.pem())?;
        fs::write(path.join("callers.pem"), client_ca.pem())?;
        fs::write(path.join("rules.yaml"), RULES)?;

        // Rules refer to workloads, so the pod UID is only a placeholder.
        fs::write(path.join("endpoints.yaml"), endpoints("placeholder", "10.64.3.1"))?;
        publish_bundle(&stage.bins, path)?;
        chown(path, Some(USER), Some(USER))?;

        Ok(Self {
            dir,
            bins: stage.bins.clone(),
            broker: broker.to_owned(),
            ca_identity: ca.identity_pem(),
            client_identity,
        })
    }

    /// Starts the supervisor in a slave mount namespace, so that it sees the node's mounts but cannot propagate its
    /// own.
    pub(crate) fn start(&self, node: &Cluster) -> anyhow::Result<()> {
        let handover = SecretPipe::new(&self.ca_identity)?;
        let dir = self.dir.path();

        // With one worker thread, later clients reuse the pooled connections to the app.
        let config = SupervisorConfig::in_dir(dir)
            .set("node.workers", 1)
            .run_as(USER)
            .set("sockets.broker", &self.broker)
            .set("identity.ca_fd", handover.fd())
            .managed_routes("10.64.3.0/26");
        fs::write(dir.join("supervisor.toml"), config.to_string())?;

        let program = [self.bins.join("nova-supervisor"), "run".into(), "--config".into(), dir.join("supervisor.toml")];
        let namespace = ["unshare", "--mount", "--propagation", "slave"].map(PathBuf::from);
        node.start_program("supervisor", namespace.into_iter().chain(program))
    }

    /// Adds `pod` as an endpoint and waits until a request to it succeeds.
    pub(crate) fn serve(&self, node: &Cluster, pod: &Value) -> anyhow::Result<()> {
        let uid = pod["metadata"]["uid"].as_str().context("pod has no UID")?;
        fs::write(self.dir.path().join("endpoints.yaml"), endpoints(uid, pod_ip(pod)?))?;

        let result = wait_for("a request succeeds", TIMEOUT, || self.send_request(node, pod));
        result.with_context(|| format!("supervisor log:\n{}", log_tail(&node.path("/var/log/supervisor"))))
    }

    fn send_request(&self, node: &Cluster, pod: &Value) -> anyhow::Result<()> {
        let handover = SecretPipe::new(&self.client_identity)?;
        let mut client = node.command(self.bins.join("nova-lab"));
        client.args(["client", "--connect", &format!("{}:443", pod_ip(pod)?), "--sni", HOST, "--get", PATH]);
        let outcome: client::ClientOutcome =
            serde_json::from_slice(&run(self.with_identity(&mut client, &handover))?.stdout)?;
        ensure!(outcome.status == Some(200) && outcome.body.contains("served_by"), "{outcome:?}");
        Ok(())
    }

    /// Sends requests over keep-alive connections, without retries, until `stop` is set.
    pub(crate) fn run_load(&self, node: &Cluster, pod: &Value, stop: &AtomicBool) -> anyhow::Result<LoadOutcome> {
        let to = format!("tcp:{}:443", pod_ip(pod)?);
        let url = format!("https://{HOST}{PATH}");
        let mut total = LoadOutcome::default();
        while !stop.load(Ordering::Relaxed) {
            let handover = SecretPipe::new(&self.client_identity)?;
            let mut load = node.command(self.bins.join("nova-lab"));
            load.args([
                "load",
                "--mode",
                "keep-alive",
                "--clients",
                "2",
                "--seconds",
                ROUND_SECS,
                "--to",
                &to,
                "--url",
                &url,
            ]);

            let output = run(self.with_identity(&mut load, &handover))?;
            total.merge(serde_json::from_slice(&output.stdout)?);
        }

        Ok(total)
    }

    fn with_identity<'a>(&self, command: &'a mut Command, handover: &SecretPipe) -> &'a mut Command {
        let identity_fd = handover.fd().to_string();
        command.args(["--identity-fd", &identity_fd, "--roots"]).arg(self.dir.path().join("roots.pem"))
    }
}

/// Returns the pod's IP address from its status.
fn pod_ip(pod: &Value) -> anyhow::Result<&str> {
    pod["status"]["podIP"].as_str().context("pod has no IP address")
}

fn endpoints(pod: &str, ip: &str) -> String {
    format!(
        "endpoints:\n  - workload_id: app\n    tenant: t\n    pod_uid: {pod}\n    generation: 1\n    workload_ip: {ip}\n    \
         backend: {{ uds: {{ file: {SOCKET} }} }}\n    ports:\n      \
         - {{ name: https, port: 443, mode: mtls, protocol: http }}\n    state: ready\n"
    )
}
