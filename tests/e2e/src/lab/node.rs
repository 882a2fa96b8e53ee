//! The lab node: the node agent, its guests and the supervisors, started as an operator would start them.

use std::fs;
use std::path::{Path, PathBuf};
use std::process::Command;
use std::time::{Duration, Instant};

use anyhow::{Context, bail, ensure};
use nova_programs::client;
use nova_testkit::pki::Ca;
use nova_testkit::programs::log_tail;
use nova_testkit::spire::SpireOptions;
use serde_json::Value;

use super::agent::NodeAgent;
use super::artifacts::{Artifacts, GuestKind};
use super::deployment::Deployment;
use super::external::{ExternalServers, STRIPE_HOST};
use super::files::{self, Workload};
use super::guest::{Guest, GuestLink};
use super::identities::{Identities, Issuer, SvidFiles};
use super::instance::{InstanceEnv, SupervisorInstance, WORKLOAD_CA};
use super::net::Network;
use super::spawn::{run_client, stdout};
use super::syscalls::SyscallSupervisor;
use super::wait_for;

/// The supervisor's UID when the lab runs as real root.
const SUPERVISOR_UID: u32 = 64_000;
/// The syscall supervisor's UID. It shares the supervisor's group because both create sockets in pod directories.
const SYSCALL_UID: u32 = 64_010;
/// UID range for VMMs, one per pod.
const VMM_UID_RANGE: &str = "64100-64199";
/// Boot timeout, sized for emulated guests on a busy machine.
const BOOT_TIMEOUT: Duration = Duration::from_secs(240);
/// Each poll starts a process, which takes CPU time from the guests.
const BOOT_POLL_INTERVAL: Duration = Duration::from_millis(200);
/// The vsock port of the supervisor in slot 0. Slot 1 uses the next port.
const HOST_PORT: usize = 15001;

/// A running node and its external services.
pub struct LabNode {
    /// The kind of guest that workloads run in.
    pub kind: GuestKind,
    /// Locations of the binaries and images.
    pub artifacts: Artifacts,
    /// The run directory.
    pub run_dir: PathBuf,
    /// The DNS server and upstreams.
    pub external: ExternalServers,
    /// The source of workload SVIDs.
    pub identities: Identities,
    /// An external CA that the rules trust.
    pub partner_ca: Ca,
    /// A CA that no rule trusts.
    pub untrusted_ca: Ca,
    /// The network namespaces.
    pub net: Network,
    /// The syscall supervisor, which serves workloads that have an image.
    pub syscalls: SyscallSupervisor,
    /// The supervisor instances, indexed by slot.
    pub supervisors: Vec<SupervisorInstance>,
    /// The node agent process.
    pub agent: NodeAgent,
    /// The workloads that started with the node.
    workloads: &'static [Workload],
}

/// Options for starting a node.
pub struct NodeOptions<'a> {
    /// The kind of guest to run workloads in.
    pub kind: GuestKind,
    /// The workloads and rules.
    pub deployment: Deployment,
    /// The source of workload SVIDs.
    pub issuer: Issuer,
    /// The supervisor binary for each slot.
    pub programs: &'a [PathBuf],
    /// Whether guests outlive the node agent.
    pub keep_guests: bool,
}

/// Runs `action` and prints its progress, result and duration to stderr.
pub fn step<T>(description: &str, action: impl FnOnce() -> anyhow::Result<T>) -> anyhow::Result<T> {
    let start = Instant::now();
    eprint!("{description} ...");
    let result = action().with_context(|| description.to_owned());
    eprintln!(" {} ({:.1} s)", if result.is_ok() { "done" } else { "FAILED" }, start.elapsed().as_secs_f64());
    result
}

impl LabNode {
    /// Starts all components and waits until every workload is serving.
    pub fn start(artifacts: &Artifacts, options: &NodeOptions<'_>, run_dir: &Path) -> anyhow::Result<Self> {
        Self::start_on(Network::create, artifacts, options, run_dir)
    }

    /// Like [`Self::start`], on the network returned by `create_network`, which receives the log directory.
    pub fn start_on(
        create_network: impl FnOnce(&Path) -> anyhow::Result<Network>,
        artifacts: &Artifacts,
        options: &NodeOptions<'_>,
        run_dir: &Path,
    ) -> anyhow::Result<Self> {
        let kind = options.kind;
        let deployment = &options.deployment;
        let log_dir = run_dir.join("logs");
        fs::create_dir(&log_dir)?;
        let net = step("network: creating the node, world and outside namespaces", || create_network(&log_dir))?;
        let partner_ca = Ca::permanent("lab partner CA", Some("partner"));
        let untrusted_ca = Ca::permanent("lab untrusted CA", Some("partner"));
        let stripe_ca = Ca::permanent("lab stripe CA", None);
        let external = step("world: starting DNS and the external servers", || {
            let identity = stripe_ca.issue_pem(None, Some(STRIPE_HOST)).combined();
            ExternalServers::start(&net, deployment.registered, &identity, run_dir, &log_dir)
        })?;

        let identities = match options.issuer {
            Issuer::Dev => Identities::dev(),
            Issuer::Files => Identities::Files(Box::new(SvidFiles::create(deployment.workloads, run_dir)?)),
            Issuer::Spire => step("SPIRE: starting the server and agent, registering workloads", || {
                start_spire(artifacts, options, &net, run_dir, &log_dir)
            })?,
        };

        let dir = run_dir.join("node");
        fs::create_dir(&dir)?;
        fs::write(dir.join("partner-ca.pem"), partner_ca.pem())?;
        fs::write(dir.join("stripe-ca.pem"), stripe_ca.pem())?;
        let placements = files::with_trust_domain(&deployment.endpoints, identities.trust_domain());
        fs::write(dir.join("placements.yaml"), placements)?;
        files::write_signing_key(&dir)?;
        step("policy: compiling rules and signing the bundle", || build_bundle(artifacts, &dir, deployment.rules))?;
        let user = run_as(kind).map(|group| (SYSCALL_UID, group));
        let mut syscalls =
            SyscallSupervisor::prepare(&artifacts.bins, net.node, run_dir, &log_dir, user, deployment.record_syscalls)?;
        let agent = start_node_agent(artifacts, options, &net, run_dir, &syscalls)?;
        files::write_credential(&dir, run_as(kind))?;

        let instance_env = InstanceEnv {
            net: net.node,
            run_dir: run_dir.to_owned(),
            log_dir,
            run_as: run_as(kind),
            serves_metrics: net.serves_metrics,
            audit_bytes_per_hour: deployment.audit_bytes_per_hour,
        };
        let mut supervisors = Vec::new();
        for (slot, program) in options.programs.iter().enumerate() {
            let mut instance = SupervisorInstance::prepare(&instance_env, slot)?;
            step("supervisor: starting", || instance.start(program, &identities))?;
            supervisors.push(instance);
        }

        step("syscall supervisor: starting", || syscalls.start(deployment.record_syscalls))?;
        let mut node = Self {
            kind,
            artifacts: artifacts.clone(),
            run_dir: run_dir.to_owned(),
            external,
            identities,
            partner_ca,
            untrusted_ca,
            net,
            syscalls,
            supervisors,
            agent,
            workloads: deployment.workloads,
        };

        step(&format!("guests: waiting for the {} guests to serve", kind.name()), || node.wait_for_first_boot())?;
        Ok(node)
    }

    /// Unlike [`Self::wait_until_serving`], gives up as soon as a pod has failed.
    fn wait_for_first_boot(&mut self) -> anyhow::Result<()> {
        for Workload { pod, .. } in self.workloads {
            let status = wait_for("the guests have booted", BOOT_TIMEOUT, || self.boot_result(pod));
            let status = status.inspect_err(|_| self.print_boot_logs(self.workloads))?;

            if status["phase"] == "failed" {
                self.print_boot_logs(self.workloads);
                bail!("{pod} has failed: {}", status["reason"]);
            }
        }

        self.wait_until_serving()
    }

    /// Returns the status of a pod that is running or has failed.
    fn boot_result(&mut self, pod: &str) -> anyhow::Result<Value> {
        self.check_alive()?;

        let status = self.pod(pod)?;
        if status["phase"] != "running" && status["phase"] != "failed" {
            std::thread::sleep(BOOT_POLL_INTERVAL);
            bail!("{pod} is {}", status["phase"]);
        }
        Ok(status)
    }

    /// Waits until the deployment's workloads are serving.
    pub fn wait_until_serving(&mut self) -> anyhow::Result<()> {
        self.wait_for_workloads(self.workloads)
    }

    /// Waits until each of `workloads` is serving.
    pub fn wait_for_workloads(&mut self, workloads: &[Workload]) -> anyhow::Result<()> {
        wait_for("workloads are serving", BOOT_TIMEOUT, || {
            self.check_alive()?;
            for Workload { id, pod, .. } in workloads {
                let phase = self.phase(pod)?;
                if phase != "SERVING" {
                    std::thread::sleep(BOOT_POLL_INTERVAL);
                    bail!("{id} is {phase}");
                }
            }

            Ok(())
        })
        .inspect_err(|_| self.print_boot_logs(workloads))
    }

    /// Prints the logs that explain a failed boot. They are in a tmpfs that disappears with the run.
    fn print_boot_logs(&self, workloads: &[Workload]) {
        eprintln!("\n{}", self.log_tails());
        for Workload { pod, .. } in workloads {
            let files = fs::read_dir(self.run_dir.join("novalet/pods").join(pod)).into_iter().flatten().flatten();
            for log in files.map(|file| file.path()).filter(|path| path.extension() == Some("log".as_ref())) {
                eprintln!("{}:\n{}", log.display(), log_tail(&log));
            }
        }
    }

    /// Fails with the tail of its log if any node process has exited.
    pub fn check_alive(&mut self) -> anyhow::Result<()> {
        self.agent.check_alive()?;
        self.syscalls.check_alive()?;
        self.supervisors.iter_mut().try_for_each(SupervisorInstance::check_alive)
    }

    /// Returns the phase that the supervisor last acknowledged for a pod.
    pub fn phase(&self, pod: &str) -> anyhow::Result<String> {
        let pod = self.pod(pod)?;
        let ack = &pod["acks"][0];
        Ok(ack["phase"].as_str().filter(|phase| !phase.is_empty()).unwrap_or("not acknowledged").to_owned())
    }

    /// Returns a pod's entry in the node agent's status.
    pub fn pod(&self, pod: &str) -> anyhow::Result<Value> {
        let mut status: Value = serde_json::from_str(&self.agent_cli(&["status", "--json"])?)?;
        let pods = status["pods"].as_array_mut().context("pods")?;
        let entry = pods.iter_mut().find(|entry| entry["pod_uid"] == pod).with_context(|| format!("no pod {pod}"))?;
        Ok(entry.take())
    }

    /// Returns a handle to a workload's guest.
    pub fn guest(&self, workload: Workload) -> Guest {
        let uplink = match self.kind {
            GuestKind::Microvm => "vsock:2:15001",
            GuestKind::Process => "unix:/run/nova/link/host_15001",
        };
        Guest::new(GuestLink::Hybrid(self.guest_socket(workload)), uplink)
    }

    /// Returns the path of a workload's hybrid vsock socket.
    pub fn guest_socket(&self, workload: Workload) -> PathBuf {
        self.run_dir.join("pods").join(workload.pod).join("v.sock")
    }

    /// Reads a pod's boot token, which is normally known only to the node agent and the guest's root user.
    pub fn boot_token(&self, workload: Workload) -> anyhow::Result<[u8; 16]> {
        let file = self.run_dir.join("novalet/pods").join(workload.pod).join("guest.json");
        let config: Value = match self.kind {
            GuestKind::Process => serde_json::from_slice(&fs::read(file)?)?,
            // A microVM receives it in the last segment of its initramfs.
            GuestKind::Microvm => read_guest_config(&file.with_file_name("initrd.cpio"))?,
        };

        let token = hex::decode(config["boot_token"].as_str().context("boot_token")?)?;
        token.try_into().map_err(|_| anyhow::anyhow!("boot token has the wrong length"))
    }

    /// Compiles, signs and publishes `rules`. The supervisor reloads the bundle on its own.
    pub fn publish_rules(&self, rules: &str) -> anyhow::Result<()> {
        build_bundle(&self.artifacts, &self.run_dir.join("node"), rules)
    }

    /// Returns the audit records written so far.
    pub fn audit_records(&self) -> anyhow::Result<Vec<Value>> {
        files::read_json_lines(&self.run_dir.join("node/audit.jsonl"))
    }

    /// Runs a `nova-supervisor` admin command against slot 0 and returns its stdout.
    pub fn supervisor_cli(&self, arguments: &[&str]) -> anyhow::Result<String> {
        let socket = self.run_dir.join("node/admin.sock").display().to_string();
        let mut command = Command::new(self.artifacts.binary("nova-supervisor"));
        stdout(command.args(arguments).args(["--socket", &socket]))
    }

    /// Runs a node agent admin command and returns its stdout.
    pub fn agent_cli(&self, arguments: &[&str]) -> anyhow::Result<String> {
        let mut command = Command::new(self.artifacts.binary("nova-agent"));
        stdout(command.args(arguments).arg("--run-dir").arg(self.run_dir.join("novalet")))
    }

    /// Sends a GET request over TLS from outside the node. The client certificate and key in `identity` are passed
    /// through a pipe.
    pub fn get_from_outside(
        &self,
        to: Workload,
        identity: Option<&str>,
        path: &str,
    ) -> anyhow::Result<client::ClientOutcome> {
        let address = format!("{}:443", to.ip);
        let sni = to.host();
        let roots = self.run_dir.join("node").join(WORKLOAD_CA).display().to_string();
        let args = ["client", "--connect", &address, "--sni", &sni, "--roots", &roots, "--get", path];
        run_client(self.net.outside, &args, identity)
    }

    /// Returns the PID of the supervisor in slot 0, or 0 if it is not running.
    pub fn supervisor_pid(&self) -> u32 {
        self.supervisors.first().and_then(SupervisorInstance::pid).unwrap_or_default()
    }

    /// Returns the last log lines of all node processes, for a failure report.
    pub fn log_tails(&self) -> String {
        let supervisors: Vec<_> = self.supervisors.iter().map(SupervisorInstance::log_tail).collect();
        let supervisors = supervisors.join("\nsupervisor:\n");
        let syscalls = self.syscalls.log_tail();
        format!("supervisor:\n{supervisors}\nsyscall supervisor:\n{syscalls}\nnode agent:\n{}", self.agent.log_tail())
    }

    /// Copies all logs to `dir`.
    pub fn save_logs(&self, dir: &Path) -> anyhow::Result<()> {
        fs::create_dir_all(dir)?;
        fs::copy(self.run_dir.join("node/audit.jsonl"), dir.join("audit.jsonl"))?;
        fs::copy(self.syscalls.dir.join("syscalls.jsonl"), dir.join("syscalls.jsonl"))?;

        let pods = fs::read_dir(self.run_dir.join("novalet/pods"))?.flatten().map(|entry| entry.path());
        for source in pods.chain([self.run_dir.join("logs"), self.run_dir.join("world")]) {
            let prefix = source.file_name().unwrap_or_default().to_string_lossy().into_owned();
            for entry in fs::read_dir(&source)?.flatten().filter(|entry| entry.path().is_file()) {
                let name = entry.file_name().to_string_lossy().into_owned();
                // Copy logs and records, but not images or keys.
                if name.ends_with(".log") || !name.contains('.') {
                    fs::copy(entry.path(), dir.join(format!("{prefix}-{name}")))?;
                }
            }
        }

        Ok(())
    }

    /// Drains and stops the node as an operator would.
    ///
    /// # Errors
    /// Fails if a process had already exited or does not stop cleanly.
    pub fn stop(mut self) -> anyhow::Result<()> {
        self.agent.stop()?;
        self.syscalls.stop()?;
        self.supervisors.iter_mut().try_for_each(SupervisorInstance::stop)
    }
}

/// Extracts the guest configuration from an initramfs, whose last segment is a cpio archive holding only that file.
fn read_guest_config(image: &Path) -> anyhow::Result<Value> {
    let bytes = fs::read(image)?;
    let name = b"nova/guest.json\0";
    let offset = bytes.windows(name.len()).rposition(|window| window == name).context("no guest.json in the image")?;
    let start = offset + bytes[offset..].iter().position(|byte| *byte == b'{').context("no JSON in the image")?;
    let mut values = serde_json::Deserializer::from_slice(&bytes[start..]).into_iter();
    Ok(values.next().context("no JSON in the image")??)
}

fn build_bundle(artifacts: &Artifacts, dir: &Path, rules: &str) -> anyhow::Result<()> {
    fs::write(dir.join("rules.yaml"), rules)?;
    files::build_bundle(&artifacts.bins, dir, "placements.yaml")
}

fn start_node_agent(
    artifacts: &Artifacts,
    options: &NodeOptions<'_>,
    net: &Network,
    run_dir: &Path,
    syscalls: &SyscallSupervisor,
) -> anyhow::Result<NodeAgent> {
    let kind = options.kind;
    let control = run_dir.join("control");
    fs::create_dir(&control)?;

    let path_string = |path: PathBuf| path.display().to_string();
    let mut argv = vec![path_string(artifacts.binary("nova-agent")), "run".into(), "--node".into(), "node-1".into()];
    for (option, path) in [
        ("--placements", run_dir.join("node/placements.yaml")),
        ("--control-socket", control.join("novalet.sock")),
        ("--guest-root", run_dir.join("pods")),
        ("--run-dir", run_dir.join("novalet")),
        ("--guest-bin-dir", artifacts.bins.clone()),
        ("--hide", run_dir.to_owned()),
        ("--syscalls", syscalls.config_path()),
    ] {
        argv.extend([option.into(), path_string(path)]);
    }

    // The lab reaches its own guest apps over vsock, which syscall supervision would deny.
    argv.extend(["--syscalls-optional".into(), "--guests".into(), kind.name().into()]);
    argv.extend(options.keep_guests.then(|| "--keep".to_owned()));
    let slots = 0..options.programs.len();
    argv.extend(slots.flat_map(|slot| ["--host-port".to_owned(), (HOST_PORT + slot).to_string()]));

    if let Some(uid) = run_as(kind) {
        let uid = uid.to_string();
        argv.extend(["--supervisor-uid".into(), uid.clone(), "--supervisor-gid".into(), uid]);
        argv.extend(["--vmm-users".into(), VMM_UID_RANGE.into()]);
    }

    if kind == GuestKind::Microvm {
        let tool = |path: &Option<PathBuf>| path.clone().context("no microVM tools; run this through `cargo xtask`");
        // The machine may lack KVM. The agent logs each guest that it emulates.
        argv.extend(["--accel".into(), "auto".into()]);
        argv.extend(["--qemu".into(), path_string(tool(&artifacts.qemu)?)]);
        argv.extend(["--modules".into(), path_string(tool(&artifacts.modules)?)]);
        argv.extend(["--kernel".into(), path_string(tool(&artifacts.kernel)?)]);
        argv.extend(["--vhost-device-vsock".into(), path_string(tool(&artifacts.vhost_device_vsock)?)]);

        // Images often ship directories under `/run` for their programs' sockets.
        let extra_file = format!("{}=/run/from-image/file", run_dir.join("node/placements.yaml").display());
        let files = options.deployment.image_files.iter().cloned().chain([extra_file]);
        argv.extend(files.flat_map(|file| ["--extra-file".to_owned(), file]));
    }

    argv.extend(net.agent_options.iter().cloned());
    step("node agent: starting", || {
        NodeAgent::start(argv, control.join("novalet.sock"), net.agent, run_dir.join("logs"))
    })
}

/// Returns the supervisor's UID, or `None` if it runs as the lab's user.
fn run_as(kind: GuestKind) -> Option<u32> {
    (kind == GuestKind::Microvm && !super::isolate::is_rootless()).then_some(SUPERVISOR_UID)
}

fn start_spire(
    artifacts: &Artifacts,
    options: &NodeOptions<'_>,
    net: &Network,
    run_dir: &Path,
    log_dir: &Path,
) -> anyhow::Result<Identities> {
    ensure!(artifacts.spire.is_some(), "no SPIRE; run this through `cargo xtask`");

    let spire = SpireOptions {
        parent_dir: Some(run_dir.to_owned()),
        log_dir: Some(log_dir.to_owned()),
        netns_pid: Some(net.node.0),
        supervisor_id: run_as(options.kind),
    };
    Ok(Identities::start_spire(options.deployment.registered, spire))
}
