//! The node: nova-agent with its guests, and the supervisor, started as an operator would.

use std::fs;
use std::net::SocketAddr;
use std::path::{Path, PathBuf};
use std::process::Command;
use std::time::{Duration, Instant};

use anyhow::{Context, bail};
use rcgen::{KeyPair, PKCS_ECDSA_P256_SHA256};
use serde_json::{Value, json};

use super::agent::Agent;
use super::files::{self, Workload};
use super::guest::{Guest, Way};
use super::identities::{Identities, Issuer};
use super::instance::{Home, Instance, WORKLOAD_CA};
use super::net::Network;
use super::pki::{Ca, Handover};
use super::spawn::{command, log_tail, run};
use super::spire::Spire;
use super::stage::{GuestKind, Stage};
use super::svids::SvidFiles;
use super::syscalls::Syscalls;
use super::world::{STRIPE_HOST, World};
use super::{wait_for, web};
use crate::programs::{client, talk};

/// The supervisor's user where there is more than one user.
const SUPERVISOR_UID: u32 = 64_000;
/// That of the syscall supervisor. It makes sockets in the pods' folders as well, so it is in the same group.
const SYSCALL_UID: u32 = 64_010;
/// Those of the VMMs, each pod's its own.
const VMM_USERS: &str = "64100-64199";
/// A guest under emulation on a busy machine takes its time.
const BOOT: Duration = Duration::from_secs(240);
/// The port that guests dial for the first instance; the second has the next one.
const HOST_PORT: usize = 15001;

/// A running node with its world.
pub struct Node {
    /// What the guests are.
    pub kind: GuestKind,
    /// The binaries.
    pub stage: Stage,
    /// Folder of the run.
    pub run: PathBuf,
    /// Who the outside is.
    pub world: World,
    /// Who issues the identities of the workloads.
    pub identities: Identities,
    /// The CA that a rule names.
    pub partner_ca: Ca,
    /// A CA that nobody knows.
    pub stranger_ca: Ca,
    /// The namespaces.
    pub net: Network,
    /// Who decides the apps' syscalls, where their workload has an image.
    pub syscalls: Syscalls,
    /// The instances of the supervisor, by slot.
    pub supervisors: Vec<Instance>,
    /// nova-agent.
    pub agent: Agent,
}

/// What differs between nodes.
pub struct Setup<'a> {
    /// What the guests are.
    pub kind: GuestKind,
    /// Who issues the identities of the workloads.
    pub issuer: Issuer,
    /// The program of each instance of the supervisor.
    pub programs: &'a [PathBuf],
    /// Whether guests outlive nova-agent.
    pub keeps_guests: bool,
}

/// Shows what is going on while it goes on.
pub fn step<T>(what: &str, action: impl FnOnce() -> anyhow::Result<T>) -> anyhow::Result<T> {
    let start = Instant::now();
    eprint!("{what} ...");
    let done = action().with_context(|| what.to_owned());
    eprintln!(" {} ({:.1} s)", if done.is_ok() { "done" } else { "FAILED" }, start.elapsed().as_secs_f64());
    done
}

impl Node {
    /// Starts everything and waits until every workload serves.
    ///
    /// # Errors
    /// When a part does not come up, with what it said.
    pub fn start(stage: &Stage, setup: &Setup<'_>, run_dir: &Path) -> anyhow::Result<Self> {
        Self::start_on(Network::make, stage, setup, run_dir)
    }

    /// As [`Node::start`], on the network that `make` makes; it is given the folder of the logs.
    ///
    /// # Errors
    /// As there.
    pub fn start_on(
        make: impl FnOnce(&Path) -> anyhow::Result<Network>,
        stage: &Stage,
        setup: &Setup<'_>,
        run_dir: &Path,
    ) -> anyhow::Result<Self> {
        let kind = setup.kind;
        let logs = run_dir.join("logs");
        fs::create_dir(&logs)?;
        let net = step("network: namespaces node, world and outside", || make(&logs))?;
        let (partner_ca, stranger_ca) = (
            Ca::new("lab partner CA", Some("spiffe://partner"))?,
            Ca::new("lab stranger CA", Some("spiffe://partner"))?,
        );
        let stripe_ca = Ca::new("lab stripe CA", None)?;
        let world = step("world: resolver, api.stripe.com stub, TCP server", || {
            World::start(&net, &stripe_ca.leaf(None, Some(STRIPE_HOST))?, run_dir, &logs)
        })?;
        let identities = match setup.issuer {
            Issuer::Dev => Identities::Dev(Box::new(Ca::new("lab dev CA", Some("spiffe://dev.invalid"))?)),
            Issuer::Files => Identities::Files(Box::new(SvidFiles::make(run_dir.join("svids"))?)),
            Issuer::Spire => step("SPIRE: server, agent, an entry for each workload", || {
                start_spire(stage, kind, &net, run_dir, &logs)
            })?,
        };
        let dir = run_dir.join("node");
        fs::create_dir(&dir)?;
        fs::write(dir.join("partner-ca.pem"), partner_ca.certificate())?;
        fs::write(dir.join("stripe-ca.pem"), stripe_ca.certificate())?;
        fs::write(dir.join("placements.yaml"), files::placements(kind, identities.trust_domain()))?;
        make_signing_key(&dir)?;
        step("policy: rules compiled, bundle signed", || publish(stage, &dir, files::RULES))?;
        let user = run_as(kind).map(|group| (SYSCALL_UID, group));
        let mut syscalls = Syscalls::prepare(&stage.bins, net.node, run_dir, &logs, user)?;
        let agent = start_novalet(stage, setup, &net, run_dir, &syscalls)?;
        files::write_credential(&dir, run_as(kind))?;
        let home = Home { net: net.node, run: run_dir.to_owned(), logs, run_as: run_as(kind) };
        let mut supervisors = Vec::new();
        for (slot, program) in setup.programs.iter().enumerate() {
            let mut instance = Instance::prepare(&home, slot)?;
            step("supervisor: started", || instance.start(program, &identities))?;
            supervisors.push(instance);
        }
        step("syscall supervisor: started", || syscalls.run(false))?;
        let run = run_dir.to_owned();
        let mut node = Self {
            kind,
            stage: stage.clone(),
            run,
            world,
            identities,
            partner_ca,
            stranger_ca,
            net,
            syscalls,
            supervisors,
            agent,
        };
        step(&format!("guests: three {} guests until their workloads serve", kind.name()), || {
            node.wait_until_serving()
        })?;
        Ok(node)
    }

    /// Waits until every workload serves.
    ///
    /// # Errors
    /// When one does not in time.
    pub fn wait_until_serving(&mut self) -> anyhow::Result<()> {
        self.wait_until_these_serve(&files::WORKLOADS)
    }

    /// Waits until each of `workloads` serves.
    ///
    /// # Errors
    /// When one does not in time.
    pub fn wait_until_these_serve(&mut self, workloads: &[Workload]) -> anyhow::Result<()> {
        wait_for("workloads serve", BOOT, || {
            self.check()?;
            for Workload { id, pod, .. } in workloads {
                let phase = self.phase(pod)?;
                if phase != "SERVING" {
                    bail!("{id} is {phase}");
                }
            }
            Ok(())
        })
        .inspect_err(|_| self.print_boot_logs(workloads))
    }

    /// Prints the logs that explain a failed boot. They are in a tmpfs that disappears with the run.
    fn print_boot_logs(&self, workloads: &[Workload]) {
        eprintln!("\n{}", self.last_words());
        for Workload { pod, .. } in workloads {
            let files = fs::read_dir(self.run.join("novalet/pods").join(pod)).into_iter().flatten().flatten();
            for log in files.map(|file| file.path()).filter(|path| path.extension().is_some_and(|it| it == "log")) {
                eprintln!("{}:\n{}", log.display(), log_tail(&log));
            }
        }
    }

    /// Fails when a process of the node has ended.
    ///
    /// # Errors
    /// With its last words.
    pub fn check(&mut self) -> anyhow::Result<()> {
        self.agent.check()?;
        self.syscalls.check()?;
        self.supervisors.iter_mut().try_for_each(Instance::check)
    }

    /// What the supervisor acknowledged last for a pod.
    ///
    /// # Errors
    /// When nova-agent does not answer.
    pub fn phase(&self, pod: &str) -> anyhow::Result<String> {
        let pod = self.pod(pod)?;
        let ack = &pod["acks"][0];
        Ok(ack["phase"].as_str().filter(|phase| !phase.is_empty()).unwrap_or("not acknowledged").to_owned())
    }

    /// What nova-agent says of a pod.
    ///
    /// # Errors
    /// When it does not answer or has no such pod.
    pub fn pod(&self, pod: &str) -> anyhow::Result<Value> {
        let mut status: Value = serde_json::from_str(&self.novalet(&["status", "--json"])?)?;
        let pods = status["pods"].as_array_mut().context("pods")?;
        let entry = pods.iter_mut().find(|entry| entry["pod_uid"] == pod).with_context(|| format!("no pod {pod}"))?;
        Ok(entry.take())
    }

    /// A guest, by its workload.
    #[must_use]
    pub fn guest(&self, workload: Workload) -> Guest {
        let uplink = match self.kind {
            GuestKind::Microvm => "vsock:2:15001",
            GuestKind::Process => "unix:/run/nova/link/host_15001",
        };
        let way = Way::Hybrid(self.run.join("pods").join(workload.pod).join("v.sock"));
        Guest { way, uplink: uplink.into() }
    }

    /// Boot token of a pod, as only nova-agent and the guest's root know it.
    ///
    /// # Errors
    /// When the pod has none.
    pub fn boot_token(&self, workload: Workload) -> anyhow::Result<[u8; 16]> {
        let file = self.run.join("novalet/pods").join(workload.pod).join("guest.json");
        let config: Value = match self.kind {
            GuestKind::Process => serde_json::from_slice(&fs::read(file)?)?,
            // A microVM has it in the last segment of its image.
            GuestKind::Microvm => in_image(&file.with_file_name("initrd.cpio"))?,
        };
        let token = hex::decode(config["boot_token"].as_str().context("boot_token")?)?;
        token.try_into().map_err(|_| anyhow::anyhow!("a boot token of another length"))
    }

    /// Compiles, signs and publishes rules; the supervisor picks the file up by itself.
    ///
    /// # Errors
    /// When the rules have mistakes.
    pub fn publish(&self, rules: &str) -> anyhow::Result<()> {
        publish(&self.stage, &self.run.join("node"), rules)
    }

    /// The audit log so far.
    ///
    /// # Errors
    /// When it cannot be read.
    pub fn audit(&self) -> anyhow::Result<Vec<Value>> {
        files::json_lines(&self.run.join("node/audit.jsonl"))
    }

    /// An operator's sub-command of the supervisor, with `--json`.
    ///
    /// # Errors
    /// When it fails.
    pub fn supervisor(&self, arguments: &[&str]) -> anyhow::Result<String> {
        let socket = self.run.join("node/admin.sock").display().to_string();
        let mut command = Command::new(self.stage.host("nova-supervisor"));
        command.args(arguments).args(["--socket", &socket]);
        Ok(String::from_utf8_lossy(&run(&mut command)?.stdout).into_owned())
    }

    /// An operator's sub-command of nova-agent.
    ///
    /// # Errors
    /// When it fails.
    pub fn novalet(&self, arguments: &[&str]) -> anyhow::Result<String> {
        let mut command = Command::new(self.stage.host("nova-agent"));
        command.args(arguments).arg("--run-dir").arg(self.run.join("novalet"));
        Ok(String::from_utf8_lossy(&run(&mut command)?.stdout).into_owned())
    }

    /// A raw mutual TLS call from outside; `identity` is handed over on a descriptor.
    ///
    /// # Errors
    /// When the client cannot be run.
    pub fn call_from_outside(
        &self,
        to: Workload,
        identity: Option<&str>,
        path: &str,
    ) -> anyhow::Result<client::Outcome> {
        let me = std::env::current_exe()?.display().to_string();
        let (address, sni) = (format!("{}:443", to.ip), to.host());
        let roots = self.run.join("node").join(WORKLOAD_CA).display().to_string();
        let mut argv: Vec<&str> =
            vec![&me, "client", "--connect", &address, "--sni", &sni, "--roots", &roots, "--get", path];
        let handover = identity.map(Handover::new).transpose()?;
        let number = handover.as_ref().map(|pipe| pipe.number().to_string());
        if let Some(number) = &number {
            argv.extend(["--identity-fd", number]);
        }
        let output = run(&mut command(self.net.outside, argv)?)?;
        Ok(serde_json::from_slice(&output.stdout)?)
    }

    /// A scripted conversation from outside.
    ///
    /// # Errors
    /// When it cannot be run.
    pub fn talk_from_outside(
        &self,
        to: SocketAddr,
        script: &[talk::Step],
        limit: Duration,
    ) -> anyhow::Result<talk::Outcome> {
        self.net.talk_from_outside(to, script, limit)
    }

    /// Process id of the first supervisor; 0 when it does not run.
    #[must_use]
    pub fn supervisor_pid(&self) -> u32 {
        self.supervisors.first().and_then(Instance::pid).unwrap_or_default()
    }

    /// What the supervisor said last, for the report of a failure.
    #[must_use]
    pub fn last_words(&self) -> String {
        let supervisors: Vec<_> = self.supervisors.iter().map(Instance::log_tail).collect();
        let (supervisors, syscalls) = (supervisors.join("\nsupervisor:\n"), self.syscalls.log_tail());
        format!("supervisor:\n{supervisors}\nsyscall supervisor:\n{syscalls}\nnova-agent:\n{}", self.agent.log_tail())
    }

    /// Copies all logs to `folder`.
    ///
    /// # Errors
    /// When a file cannot be copied.
    pub fn save(&self, folder: &Path) -> anyhow::Result<()> {
        fs::create_dir_all(folder)?;
        fs::copy(self.run.join("node/audit.jsonl"), folder.join("audit.jsonl"))?;
        fs::copy(self.syscalls.dir.join("syscalls.jsonl"), folder.join("syscalls.jsonl"))?;
        let pods = fs::read_dir(self.run.join("novalet/pods"))?.flatten().map(|entry| entry.path());
        for source in pods.chain([self.run.join("logs"), self.run.join("world")]) {
            let prefix = source.file_name().unwrap_or_default().to_string_lossy().into_owned();
            for entry in fs::read_dir(&source)?.flatten().filter(|entry| entry.path().is_file()) {
                let name = entry.file_name().to_string_lossy().into_owned();
                // Logs and records; not the images and keys beside them.
                if name.ends_with(".log") || !name.contains('.') {
                    fs::copy(entry.path(), folder.join(format!("{prefix}-{name}")))?;
                }
            }
        }
        Ok(())
    }

    /// Ends the node as an operator would: everything drained, nothing left.
    ///
    /// # Errors
    /// When a process had ended by itself, or something else ends it.
    pub fn stop(mut self) -> anyhow::Result<()> {
        self.agent.stop()?;
        self.syscalls.stop()?;
        self.supervisors.iter_mut().try_for_each(Instance::stop)
    }
}

/// The last segment of a pod's image is a cpio archive whose only file is its configuration.
fn in_image(image: &Path) -> anyhow::Result<Value> {
    let bytes = fs::read(image)?;
    let name = b"nova/guest.json\0";
    let at = bytes.windows(name.len()).rposition(|window| window == name).context("no guest.json in the image")?;
    let start = at + bytes[at..].iter().position(|byte| *byte == b'{').context("no JSON in the image")?;
    let mut values = serde_json::Deserializer::from_slice(&bytes[start..]).into_iter();
    Ok(values.next().context("no JSON in the image")??)
}

/// The key that signs bundles, and the file by which the node knows it.
fn make_signing_key(dir: &Path) -> anyhow::Result<()> {
    let key = KeyPair::generate_for(&PKCS_ECDSA_P256_SHA256)?;
    files::write_secret(&dir.join("signing.pem"), &key.serialize_pem())?;
    fs::write(dir.join("keys.json"), json!({"lab": ["ES256", key.public_key_pem()]}).to_string())?;
    Ok(())
}

fn publish(stage: &Stage, dir: &Path, rules: &str) -> anyhow::Result<()> {
    fs::write(dir.join("rules.yaml"), rules)?;
    let mut command = Command::new(stage.host("nova-policy"));
    command.current_dir(dir).args(["bundle", "build", "--rules", "rules.yaml", "--workloads", "placements.yaml"]);
    command.args(["--node", "node-1", "--key", "signing.pem", "--key-id", "lab", "-o", "bundle.tar.gz"]);
    run(&mut command)?;
    Ok(())
}

fn start_novalet(
    stage: &Stage,
    setup: &Setup<'_>,
    net: &Network,
    run_dir: &Path,
    syscalls: &Syscalls,
) -> anyhow::Result<Agent> {
    let kind = setup.kind;
    let control = run_dir.join("control");
    fs::create_dir(&control)?;
    let text = |path: PathBuf| path.display().to_string();
    let mut argv = vec![text(stage.host("nova-agent")), "run".into(), "--node".into(), "node-1".into()];
    for (option, path) in [
        ("--placements", run_dir.join("node/placements.yaml")),
        ("--control-socket", control.join("novalet.sock")),
        ("--guest-root", run_dir.join("pods")),
        ("--run-dir", run_dir.join("novalet")),
        ("--guest-bin-dir", stage.bins.clone()),
        ("--hide", run_dir.to_owned()),
        ("--syscalls", syscalls.config()),
    ] {
        argv.extend([option.into(), text(path)]);
    }
    // The lab reaches into the guests of its own apps over vsock, which no app under control may use.
    argv.extend(["--syscalls-optional".into(), "--guests".into(), kind.name().into()]);
    argv.extend(setup.keeps_guests.then(|| "--keep".to_owned()));
    let slots = 0..setup.programs.len();
    argv.extend(slots.flat_map(|slot| ["--host-port".to_owned(), (HOST_PORT + slot).to_string()]));
    if kind == GuestKind::Microvm {
        let uid = SUPERVISOR_UID.to_string();
        argv.extend(["--supervisor-uid".into(), uid.clone(), "--supervisor-gid".into(), uid]);
        argv.extend(["--vmm-users".into(), VMM_USERS.into()]);
        let tool = |path: &Option<PathBuf>| path.clone().context("no microVM tools; run this through `cargo xtask`");
        argv.extend(["--qemu".into(), text(tool(&stage.qemu)?), "--modules".into(), text(tool(&stage.modules)?)]);
        // VMMs run as unprivileged users, who cannot read the tool cache in root's home directory.
        for (name, path) in [("kernel", &stage.kernel), ("vhost-device-vsock", &stage.vhost_device_vsock)] {
            std::fs::copy(tool(path)?, run_dir.join(name))?;
            argv.extend([format!("--{name}"), text(run_dir.join(name))]);
        }
        // As images have them for the sockets of their programs.
        let folder = format!("{}=/run/of-image/file", run_dir.join("node/placements.yaml").display());
        let files = web::image_files()?.into_iter().chain([folder]);
        argv.extend(files.flat_map(|file| ["--extra-file".to_owned(), file]));
    }
    argv.extend(net.agent_options.iter().cloned());
    step("nova-agent: control socket, guests starting", || {
        Agent::start(argv, control.join("novalet.sock"), net.agent, run_dir.join("logs"))
    })
}

/// The supervisor's user, if it is not the lab's.
fn run_as(kind: GuestKind) -> Option<u32> {
    (kind == GuestKind::Microvm).then_some(SUPERVISOR_UID)
}

fn start_spire(
    stage: &Stage,
    kind: GuestKind,
    net: &Network,
    run_dir: &Path,
    logs: &Path,
) -> anyhow::Result<Identities> {
    let programs =
        stage.spire.as_deref().context("no SPIRE; run `cargo xtask test --ci` or `cargo xtask demo --spire`")?;
    Spire::start(programs, net.node, run_dir, logs, run_as(kind)).map(Identities::Spire)
}
