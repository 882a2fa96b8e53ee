//! A supervisor on the Kubernetes node, as a user that is not root, and who calls the apps behind it.

use std::fs;
use std::os::unix::fs::chown;
use std::path::PathBuf;
use std::process::Command;
use std::sync::atomic::{AtomicBool, Ordering};

use anyhow::{Context, ensure};
use nova_e2e::kubernetes::{Node, PATIENCE};
use nova_e2e::lab::files::publish;
use nova_e2e::lab::pki::{Ca, Handover};
use nova_e2e::lab::spawn::run;
use nova_e2e::lab::stage::Stage;
use nova_e2e::lab::wait_for;
use nova_e2e::programs::client;
use nova_e2e::programs::load::Outcome;
use serde_json::Value;
use tempfile::TempDir;

/// Its user and group, which the broker of the node must know.
pub(crate) const USER: u32 = 990;
/// The socket of every app.
pub(crate) const SOCKET: &str = "app.sock";
/// What callers ask for, and whom.
const PATH: &str = "/v1/orders/1";
const HOST: &str = "app.t.nova";
/// Seconds after which callers start anew, until they are told to stop.
const ROUND: &str = "3";

const RULES: &str = r#"external_cas:
  - { name: callers, pem_file: callers.pem }
rules:
  - id: callers-to-app
    tenant: t
    from: { external_ca: callers, uri: "spiffe://callers/*" }
    to: { workload: app, port: https }
    http: { methods: [GET], paths: ["/v1/**"] }
"#;

/// Its files, which outlive a reboot of the node.
pub(crate) struct Supervisor {
    dir: TempDir,
    bins: PathBuf,
    broker: String,
    /// Certificate and key of the CA of the workloads.
    identity: String,
    /// Chain and key of who calls.
    caller: String,
}

impl Supervisor {
    /// Writes its files. It reaches apps through this broker.
    pub(crate) fn new(stage: &Stage, broker: &str) -> anyhow::Result<Self> {
        let dir = tempfile::Builder::new().prefix("nova-uds-").tempdir()?;
        let (ca, callers) =
            (Ca::new("lab CA", Some("spiffe://dev.invalid"))?, Ca::new("callers CA", Some("spiffe://callers"))?);
        let caller = callers.leaf(Some("spiffe://callers/lab"), None)?;
        let path = dir.path();
        fs::write(path.join("roots.pem"), ca.certificate())?;
        fs::write(path.join("callers.pem"), callers.certificate())?;
        fs::write(path.join("rules.yaml"), RULES)?;
        // Rules are about workloads, whichever pod runs them.
        fs::write(path.join("endpoints.yaml"), endpoints("pod-of-later", "10.64.3.1"))?;
        publish(&stage.bins, path)?;
        chown(path, Some(USER), Some(USER))?;
        Ok(Self { dir, bins: stage.bins.clone(), broker: broker.to_owned(), identity: ca.identity(), caller })
    }

    /// Starts it on the node, where it sees what is mounted there and can mount nothing for others.
    pub(crate) fn start(&self, node: &Node) -> anyhow::Result<()> {
        let handover = Handover::new(&self.identity)?;
        let dir = self.dir.path();
        let text = configuration(&dir.display().to_string(), &self.broker, handover.number());
        fs::write(dir.join("supervisor.toml"), text)?;
        let program = [self.bins.join("nova-supervisor"), "run".into(), "--config".into(), dir.join("supervisor.toml")];
        let namespace = ["unshare", "--mount", "--propagation", "slave"].map(PathBuf::from);
        node.start_program("supervisor", namespace.into_iter().chain(program))
    }

    /// Tells it where the app is, and waits until callers are answered.
    pub(crate) fn serve(&self, node: &Node, pod: &Value) -> anyhow::Result<()> {
        let uid = pod["metadata"]["uid"].as_str().context("the uid of the pod")?;
        fs::write(self.dir.path().join("endpoints.yaml"), endpoints(uid, address(pod)?))?;
        let answered = wait_for("a caller is answered", PATIENCE, || self.call(node, pod));
        answered.with_context(|| {
            let log = fs::read_to_string(node.path("/var/log/supervisor")).unwrap_or_default();
            let lines: Vec<&str> = log.lines().collect();
            format!("the supervisor said:\n{}", lines[lines.len().saturating_sub(25)..].join("\n"))
        })
    }

    fn call(&self, node: &Node, pod: &Value) -> anyhow::Result<()> {
        let handover = Handover::new(&self.caller)?;
        let mut client = node.command(self.bins.join("nova-lab"));
        client.args(["client", "--connect", &format!("{}:443", address(pod)?), "--sni", HOST, "--get", PATH]);
        let outcome: client::Outcome = serde_json::from_slice(&run(self.identified(&mut client, &handover))?.stdout)?;
        ensure!(outcome.status == Some(200) && outcome.body.contains("served_by"), "{outcome:?}");
        Ok(())
    }

    /// Calls on kept connections, and tries nothing twice, until it is over.
    pub(crate) fn keep_calling(&self, node: &Node, pod: &Value, is_over: &AtomicBool) -> anyhow::Result<Outcome> {
        let (to, url) = (format!("tcp:{}:443", address(pod)?), format!("https://{HOST}{PATH}"));
        let mut all = Outcome::default();
        while !is_over.load(Ordering::Relaxed) {
            let handover = Handover::new(&self.caller)?;
            let mut load = node.command(self.bins.join("nova-lab"));
            load.args(["load", "--way", "kept", "--callers", "2", "--seconds", ROUND, "--to", &to, "--url", &url]);
            let output = run(self.identified(&mut load, &handover))?;
            all.take(serde_json::from_slice(&output.stdout)?);
        }
        Ok(all)
    }

    fn identified<'a>(&self, caller: &'a mut Command, handover: &Handover) -> &'a mut Command {
        let number = handover.number().to_string();
        caller.args(["--identity-fd", &number, "--roots"]).arg(self.dir.path().join("roots.pem"))
    }
}

/// The address of a pod, as the API shows it.
fn address(pod: &Value) -> anyhow::Result<&str> {
    pod["status"]["podIP"].as_str().context("the address of the pod")
}

fn endpoints(pod: &str, ip: &str) -> String {
    format!(
        "endpoints:\n  - workload_id: app\n    tenant: t\n    pod_uid: {pod}\n    generation: 1\n    workload_ip: {ip}\n    \
         backend: {{ uds: {{ file: {SOCKET} }} }}\n    ports:\n      \
         - {{ name: https, port: 443, mode: mtls, protocol: http }}\n    state: ready\n"
    )
}

/// One thread, so that callers who come later find the connections to the app that others have opened.
fn configuration(dir: &str, broker: &str, ca_fd: i32) -> String {
    format!(
        "[node]\nid = \"node-1\"\nmode = \"dev\"\nworkers = 1\nuid = {USER}\ngid = {USER}\n\n\
         [endpoints]\nfile = \"{dir}/endpoints.yaml\"\n\n\
         [sockets]\nbroker = \"{broker}\"\n\n\
         [policy]\nbundle = \"{dir}/bundle.tar.gz\"\nkeys = \"{dir}/keys.json\"\nstore = \"{dir}/store\"\n\n\
         [identity]\nsource = \"dev\"\nca_fd = {ca_fd}\n\n\
         [guests]\nroot = \"{dir}/guests\"\n\n\
         [routes]\nmode = \"managed\"\nsubnet = \"10.64.3.0/26\"\n\n\
         [audit]\nfile = \"{dir}/audit.jsonl\"\n\n\
         [admin]\nsocket = \"{dir}/admin.sock\"\n"
    )
}
