//! A supervisor instance: its files and its process, run as a service manager would run it.

use std::fs;
use std::os::unix::fs::{PermissionsExt, chown};
use std::path::{Path, PathBuf};
use std::time::Duration;

use nova_testkit::SupervisorConfig;
use nova_testkit::programs::SecretPipe;

use super::identities::Identities;
use super::net::{DNS_IP, MANAGEMENT_IP, METRICS_PORT, SUBNET};
use super::spawn::{LabProcess, NetNs};

const STARTUP_TIMEOUT: Duration = Duration::from_secs(60);
/// Shutdown timeout. The lab's workloads have a 30 s drain timeout.
const STOP_TIMEOUT: Duration = Duration::from_secs(60);
/// File name of the trust bundle with which external clients verify the workloads.
pub const WORKLOAD_CA: &str = "workload-ca.pem";

/// One of the node's supervisor instances, of which there are at most two.
pub struct SupervisorInstance {
    /// Directory of the instance's configuration, bundle store, audit log and admin socket.
    pub dir: PathBuf,
    slot: usize,
    env: InstanceEnv,
    process: Option<LabProcess>,
}

/// Settings shared by all instances of a node.
#[derive(Clone)]
pub struct InstanceEnv {
    /// The node's network namespace.
    pub net: NetNs,
    /// The run directory.
    pub run_dir: PathBuf,
    /// Directory for process logs.
    pub log_dir: PathBuf,
    /// UID to drop privileges to.
    pub run_as: Option<u32>,
    /// Whether to serve metrics to the whole lab.
    pub serves_metrics: bool,
    /// The setting `audit.bytes_per_hour`, unless it is the default.
    pub audit_bytes_per_hour: Option<i64>,
}

impl SupervisorInstance {
    /// Creates the directory for the instance in `slot`. Slot 0 uses the node's shared directory.
    pub fn prepare(env: &InstanceEnv, slot: usize) -> anyhow::Result<Self> {
        let dir = env.run_dir.join(if slot == 0 { "node" } else { "node-b" });
        fs::create_dir_all(&dir)?;
        if let Some(uid) = env.run_as {
            chown(&dir, Some(uid), Some(uid))?;
            fs::set_permissions(&dir, fs::Permissions::from_mode(0o750))?;
        }
        Ok(Self { dir, slot, env: env.clone(), process: None })
    }

    /// Returns the path of the configuration file.
    pub fn config_path(&self) -> PathBuf {
        self.dir.join("supervisor.toml")
    }

    /// Returns the path of the admin socket.
    pub fn admin_socket(&self) -> PathBuf {
        self.dir.join("admin.sock")
    }

    /// Runs `program` as this instance and waits until its admin socket accepts connections.
    pub fn start(&mut self, program: &Path, identities: &Identities) -> anyhow::Result<()> {
        let InstanceEnv { net, run_dir, log_dir, .. } = &self.env;
        let roots = run_dir.join("node").join(WORKLOAD_CA);

        // The descriptor must stay open until the supervisor has started.
        let ca_pipe;
        let config = match identities {
            Identities::Dev(ca) => {
                ca_pipe = SecretPipe::new(&ca.identity_pem())?;
                self.base_config().set("identity.ca_fd", ca_pipe.fd()).set("identity.bundle_out", &roots)
            }
            Identities::Files(svids) => {
                fs::copy(svids.dir().join("bundle.pem"), &roots)?;
                self.base_config().svid_files(svids.dir(), identities.trust_domain())
            }
            Identities::Spire(spire) => {
                fs::write(&roots, spire.bundle())?;
                self.base_config().merge_section("identity", &spire.identity_config())
            }
        };
        fs::write(self.config_path(), config.to_string())?;

        let name = if self.slot == 0 { "supervisor" } else { "supervisor-b" };
        let argv = [program.to_owned(), "run".into(), "--config".into(), self.config_path()];
        let mut process = LabProcess::start(name, *net, log_dir, argv)?;
        process.wait_for_socket(&self.admin_socket(), STARTUP_TIMEOUT)?;
        self.process = Some(process);
        Ok(())
    }

    /// Drains and stops the instance with [`LabProcess::stop`], if it is running.
    pub fn stop(&mut self) -> anyhow::Result<()> {
        self.process.take().map_or(Ok(()), |process| process.stop(STOP_TIMEOUT))
    }

    /// Kills the instance without draining, if it is running.
    pub fn kill(&mut self) {
        drop(self.process.take());
    }

    /// Fails with the tail of the instance's log if it has exited unexpectedly.
    pub fn check_alive(&mut self) -> anyhow::Result<()> {
        self.process.as_mut().map_or(Ok(()), LabProcess::check_alive)
    }

    /// Returns the PID, or `None` if the instance is not running.
    pub fn pid(&self) -> Option<u32> {
        self.process.as_ref().map(LabProcess::pid)
    }

    /// Returns the last lines of the instance's log.
    pub fn log_tail(&self) -> String {
        self.process.as_ref().map(LabProcess::log_tail).unwrap_or_default()
    }

    /// Returns the settings that do not depend on the source of SVIDs. Paths are absolute, because the file is also the
    /// template for dedicated supervisors.
    fn base_config(&self) -> SupervisorConfig {
        let run_dir = &self.env.run_dir;
        let mut config = SupervisorConfig::in_dir(&self.dir)
            .set("node.slot", self.slot)
            .set("node.workers", 2)
            .control_socket(run_dir.join("control/novalet.sock"))
            .policy_dir(run_dir.join("node"))
            .set("guests.root", run_dir.join("pods"))
            .set("credentials.dir", run_dir.join("node/credentials"))
            .managed_routes(SUBNET)
            .set("resolver.servers", [format!("{DNS_IP}:53")])
            .set("resolver.bind", MANAGEMENT_IP);

        if self.env.serves_metrics {
            let listen = format!("{MANAGEMENT_IP}:{METRICS_PORT}");
            config = config.set("metrics.listen", listen).set("metrics.allow_from", ["10.64.0.0/16"]);
        }

        if let Some(budget) = self.env.audit_bytes_per_hour {
            config = config.set("audit.bytes_per_hour", budget);
        }

        match self.env.run_as {
            Some(id) => config.run_as(id),
            None => config,
        }
    }
}
