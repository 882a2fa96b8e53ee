//! Starts and stops the guests that pods run in.
//!
//! [`GuestDrivers`] resolves each placement to one `GuestKind`, and only this module branches on it.

mod accel;
mod boot_queue;
mod boot_socket;
mod capacity;
pub(crate) mod config;
mod direct_link;
mod drivers;
mod image;
pub(crate) mod kata;
mod kind;
mod kvm;
mod microvm;
mod outcome;
mod platform;
mod process;
mod sandbox;
mod serial;
pub(crate) mod service;
mod sys;
mod trust;
mod virtiofs;
mod vm_config;
mod vm_options;

use std::io::Write;
use std::os::unix::fs::{OpenOptionsExt, lchown, symlink};
use std::path::{Path, PathBuf};
use std::time::Duration;
use std::{fs, io};

use nova_images::ImageError;
use nova_kata::shim::{GuestLocation, ShimError};
use nova_launcher::{Jail, Launch, Role};

use crate::children::{ChildRegistry, ManagedProcess, ProcessRecord};
use crate::console::{self, GuestAddress, MonitorConfig, TimeLimit};
use crate::host::dirs;
use crate::host::path_watch::PathWatch;
use crate::placement::Placement;
pub use crate::placement::{Sandbox, SandboxKind};
pub(crate) use accel::AccelSelector;
pub use accel::{Accel, AccelPolicy};
pub use capacity::CappedLinkError;
use config::LinkPorts;
pub(crate) use drivers::DriverOptions;
pub use drivers::{GuestDrivers, GuestMode};
pub(crate) use image::VolumeClaim;
pub use image::{
    Container, ImageHost, ImageOptions, JailedTools, UnenforceableLimitError, resource_limits, sharing_remedy,
    workspace_tree,
};
pub use kata::KataOptions;
pub(crate) use kind::GuestKind;
pub use kvm::{KvmError, check_kvm};
pub use outcome::Outcome;
pub(crate) use process::{ProcessGuests, relay_uid};
pub(crate) use serial::{is_relay_ready, wait_for_relay};
use service::ServiceGuest;
use trust::TrustMirror;
pub use trust::{EXPORT_DIR, SANDBOX_TRUST_DIR};
pub use vm_config::{VmConfig, VmSize};
pub use vm_options::{VmOptions, VsockKind};

/// Timeout for a process to create its socket.
const SOCKET_TIMEOUT: Duration = Duration::from_secs(20);

/// Grace period between `SIGTERM` and `SIGKILL` for an adopted guest process.
const ADOPTED_GRACE_PERIOD: Duration = Duration::from_secs(3);

/// Name of the process that holds a container's console.
const MONITOR: &str = "monitor";
const QEMU: &str = "qemu";
const SERIAL_LOG: &str = "serial.log";
/// Time allowed for the monitor to record an exit that it has already been sent.
const MONITOR_EXIT_TIMEOUT: Duration = Duration::from_millis(500);
/// Time allowed for a dying VMM to be reaped after its helpers have noticed.
const CAUSE_TIMEOUT: Duration = Duration::from_millis(200);

/// An error preparing the node's guest drivers.
#[derive(Debug, thiserror::Error)]
pub enum DriverError {
    #[error("{0} is missing: build the guest programs, or set --guest-bin-dir")]
    MissingGuestProgram(PathBuf),
    #[error("{0} must be a JSON object of settings; see --kata-settings")]
    KataSettings(PathBuf, #[source] io::Error),
    #[error("only x86-64 has the q35 machine: use --machine microvm")]
    UnsupportedMachine,
    #[error("failed to locate the agent executable")]
    CurrentExe(#[source] io::Error),
    #[error("no guest kernel is installed: reinstall nova, or pass --kernel")]
    NoKernel,
    #[error("failed to determine the version of {0}: set --modules")]
    KernelVersion(PathBuf),
    #[error(
        "vhost-device-vsock not found: run `cargo install vhost-device-vsock --version 0.3.0 --locked`, \
         or set --vhost-device-vsock"
    )]
    NoVsockDevice,
    #[error(transparent)]
    Microvm(#[from] GuestError),
}

/// An error starting a guest.
#[derive(Debug, thiserror::Error)]
pub enum GuestError {
    /// The pod's image segment could not be built.
    #[error(transparent)]
    Image(#[from] ImageError),
    /// A helper process exited or timed out.
    #[error("{0}")]
    Program(String),
    /// The placement requires a feature that this kind of guest lacks.
    #[error("{0}")]
    Placement(String),
    #[error("{0}: remove the limit, use a microVM, or start the agent with --container-cgroup")]
    Limit(UnenforceableLimitError),
    #[error(transparent)]
    CappedLink(#[from] CappedLinkError),
    #[error("KVM does not work: {0}; fix: {remedy}", remedy = .0.remedy())]
    Kvm(KvmError),
    #[error("cannot start guests: {0} is missing; install it")]
    MissingFile(PathBuf),
    /// A process of a guest exited before it could be adopted.
    #[error("its {} has exited, see {}", .0.name, .0.log.display())]
    Exited(ProcessRecord),
    /// The Kata sandbox could not be located.
    #[error(transparent)]
    Sandbox(#[from] ShimError),
    #[error("cannot {operation} {path}: {source}")]
    Io { operation: &'static str, path: PathBuf, source: io::Error },
}

/// The directories of one pod.
#[derive(Debug, Clone)]
pub struct PodDirs {
    /// `<guest root>/<pod_uid>`, shared with the supervisor. Holds the sockets of the link.
    pub shared: PathBuf,
    /// `<run dir>/pods/<pod_uid>`, private to the agent. Holds logs, the image segment and `guest.json`.
    pub private: PathBuf,
    /// Group of the shared directory.
    pub gid: Option<u32>,
    /// A symlink to the shared directory, if that is in the guest root of a jailed dedicated supervisor.
    pub alias: Option<PathBuf>,
}

impl PodDirs {
    /// Creates the directories and removes the previous boot's sockets, leaving the supervisor's in place.
    ///
    /// `vmm_user` owns the shared directory and the `vmm` subdirectory, where the VMM creates its sockets.
    pub(crate) fn create(
        &self,
        kind: GuestKind<'_>,
        socket_file: &str,
        vmm_user: Option<u32>,
    ) -> Result<(), GuestError> {
        // A supervisor may have moved another pod's alias here.
        let _ = fs::remove_file(&self.shared);
        dirs::create(&self.shared, 0o2770, vmm_user, self.gid).map_err(io_error("create", &self.shared))?;
        if let Some(alias) = &self.alias {
            let _ = nova_daemon::files::remove_tree(alias);
            symlink(&self.shared, alias).map_err(io_error("create", alias))?;
        }

        dirs::create(&self.private, 0o700, None, None).map_err(io_error("create", &self.private))?;
        let vmm_dir = self.vmm_dir();
        dirs::create(&vmm_dir, 0o700, vmm_user, vmm_user).map_err(io_error("create", &vmm_dir))?;

        let _ = fs::remove_file(self.shared.join(socket_file));
        if kind.has_direct_link() {
            direct_link::create_dirs(&self.shared)
                .map_err(io_error("create the socket directories in", &self.shared))?;
        }
        Ok(())
    }

    /// Returns the directory private to the VMM's processes.
    pub fn vmm_dir(&self) -> PathBuf {
        self.private.join("vmm")
    }

    /// Returns the path of a microVM's serial console log.
    fn console_log(&self) -> PathBuf {
        self.private.join(SERIAL_LOG)
    }

    /// Returns the path of a process guest's output.
    fn guest_log(&self) -> PathBuf {
        self.private.join("guest.log")
    }

    /// Removes both directories, except for logs if `keep_logs` is set. Files that contain the boot token are always
    /// removed.
    pub fn remove(&self, keep_logs: bool) {
        let _ = nova_daemon::files::remove_tree(&self.shared);
        if let Some(alias) = &self.alias {
            let _ = fs::remove_file(alias);
        }

        if !keep_logs {
            let _ = nova_daemon::files::remove_tree(&self.private);
            return;
        }

        let Ok(entries) = fs::read_dir(&self.private) else { return };
        for entry in entries.flatten() {
            let path = entry.path();
            if path.is_dir() {
                let _ = nova_daemon::files::remove_tree(&path);
            } else if path.extension().is_none_or(|extension| extension != "log") {
                let _ = fs::remove_file(&path);
            }
        }
    }
}

/// The parameters of one boot of a pod.
#[derive(Debug)]
pub(crate) struct BootSpec<'a> {
    pub kind: GuestKind<'a>,
    pub placement: &'a Placement,
    /// Boot token, newly generated for this boot.
    pub token: [u8; 16],
    pub ports: &'a LinkPorts,
    /// The pod's directories, already created.
    pub dirs: &'a PodDirs,
    /// UID of the guest's jailed processes, or `None` to use the agent's.
    pub vmm_user: Option<u32>,
    /// The guest's CID, if the runtime needs one.
    pub cid: Option<u32>,
    /// Registry in which the guest's processes are recorded.
    pub children: &'a ChildRegistry,
    /// ID of the sandbox started by the container runtime.
    pub sandbox: Option<&'a str>,
    /// The container to run, if the pod has an image.
    pub container: Option<&'a Container>,
}

impl BootSpec<'_> {
    /// Starts the guest, leaving nothing running on failure.
    ///
    /// A microVM's hybrid socket appears once it has booted.
    pub(crate) async fn start(&self) -> Result<Guest, GuestError> {
        let pod = self.placement.pod_uid();
        tracing::debug!(pod, kind = self.kind.name(), user = self.vmm_user, cid = self.cid, "starting guest");
        self.kind.start(self).await
    }

    fn require_sandbox(&self) -> Result<&str, GuestError> {
        let message = "pod has no sandbox: run `nova-agent sandbox` once the sandbox is running";
        self.sandbox.ok_or_else(|| GuestError::Program(message.to_owned()))
    }

    fn require_command(&self) -> Result<(), GuestError> {
        if self.placement.guest.command.is_empty() && self.container.is_none() {
            let message = "guest.command is empty: specify the program to run in the guest";
            return Err(GuestError::Placement(message.into()));
        }
        Ok(())
    }

    /// Starts the container's monitor, if there is a container. It must start after the helpers and before the guest,
    /// which gives adopted processes their shutdown order.
    fn launch_monitor(&self, self_exe: &Path) -> Result<Option<ManagedProcess>, GuestError> {
        let Some(Container { config, dir, wait_for_attach, .. }) = self.container else { return Ok(None) };

        let guest = match self.cid {
            Some(cid) => GuestAddress::Vsock(cid),
            None if self.kind.has_direct_link() => GuestAddress::Direct(self.dirs.shared.clone()),
            None => GuestAddress::Hybrid {
                guest_root: self.dirs.shared.parent().unwrap_or(&self.dirs.shared).to_owned(),
                pod_uid: self.placement.pod_uid().to_owned(),
                file: self.placement.socket_file.clone(),
            },
        };
        let monitor = MonitorConfig {
            guest,
            console_token: config.console_token,
            dir: dir.clone(),
            wait_for_attach: *wait_for_attach,
            has_clock: matches!(self.kind, GuestKind::Microvm(_)),
            tty: config.process.tty,
            stdin: config.process.stdin,
            time_limit: config.options.timeout_s.map(|seconds| TimeLimit {
                duration: Duration::from_secs(seconds),
                stop_signal: config.stop_signal,
                stop_timeout: config.options.stop_timeout(),
            }),
        };

        let path = self.dirs.private.join("monitor.json");
        let json = to_json(&monitor)?;
        write_private(&path, &json)?;
        lchown(&path, self.vmm_user, self.vmm_user).map_err(io_error("change the owner of", &path))?;
        chown_files(dir, self.vmm_user).map_err(io_error("change the owner of", dir))?;

        let role = if self.cid.is_some() { Role::VsockMonitor } else { Role::Monitor };
        let mut jail = Jail::new(role, self.vmm_user);
        jail.read(&path);
        jail.read(&self.dirs.shared);
        jail.write(dir);
        jail.hide(dir.join(image::LAYER_DIR));

        let command = vec![self_exe.display().to_string(), console::SUBCOMMAND.into(), path.display().to_string()];
        self.launch(MONITOR, self_exe, Launch::with_private_network(command).in_jail(jail), "monitor.log").map(Some)
    }

    /// Starts a task that wakes the container's monitor once it can reach the guest, which reports on `log`.
    fn wake_monitor_when_ready(&self, log: &Path) -> Option<ManagedProcess> {
        let dir = self.container?.dir.clone();
        let socket = self.dirs.shared.join(&self.placement.socket_file);
        let is_hybrid = self.cid.is_none() && !self.kind.has_direct_link();
        let console_log = log.to_owned();

        let wake = async move {
            let _ = wait_for_relay(&console_log).await;
            if is_hybrid {
                wait_for_file(&socket).await;
            }

            // A monitor that does not listen yet reaches the guest at its first attempt.
            let _ = console::connect(&dir).await;
            std::future::pending().await
        };

        Some(ManagedProcess::with_monitor("monitor waker", 0, log, |stop| async move {
            tokio::select! {
                never = wake => never,
                _ = stop => "stopped".to_owned(),
            }
        }))
    }

    /// Starts one of the guest's processes, with an empty log.
    fn launch(&self, name: &str, self_exe: &Path, launch: Launch, log: &str) -> Result<ManagedProcess, GuestError> {
        let pods = &self.children.pods;
        let pod_uid = self.placement.pod_uid();
        let is_files_only = self.container.is_some_and(|container| container.config.is_files_only);
        let launch = if self.children.outlive_agent && !is_files_only { launch.detached() } else { launch };
        let persist = |process: ProcessRecord| pods.update(pod_uid, |pod| pod.processes.push(process));
        let log = self.dirs.private.join(log);

        // A failure is explained from the log, so it must cover only this boot.
        let _ = fs::rename(&log, log.with_extension("previous.log"));
        ManagedProcess::start(name, self_exe, &launch, &log, &self.children.markers, persist)
            .map_err(io_error("start", self_exe))
    }
}

/// A running guest. Dropping it kills it.
#[derive(Debug, Default)]
pub struct Guest {
    /// Processes in shutdown order: the guest first, then the monitor of its container, then its helpers.
    children: Vec<ManagedProcess>,
    /// `nova-init` in a sandbox of the container runtime.
    sandbox: Option<ServiceGuest>,
}

impl Guest {
    /// Adopts the surviving processes of a guest. The second value describes a process that has exited, if any.
    fn adopt(processes: &[ProcessRecord]) -> (Self, Option<GuestError>) {
        let mut children = Vec::new();
        let mut missing = None;

        // Helpers were started before the guest and must stop after it.
        for process in processes.iter().rev() {
            match ManagedProcess::adopt(process, ADOPTED_GRACE_PERIOD) {
                Some(managed) => children.push(managed),
                None => missing = Some(GuestError::Exited(process.clone())),
            }
        }

        (Self { children, sandbox: None }, missing)
    }

    /// Pushes the configuration to a sandbox's guest, which supervisors must already know about. Does nothing
    /// for other guests.
    ///
    /// On error, nothing may be run in the sandbox.
    pub(crate) async fn configure(&mut self) -> Result<(), GuestError> {
        let Some(sandbox) = &mut self.sandbox else { return Ok(()) };
        sandbox.configure().await?;

        self.mirror_trust();
        Ok(())
    }

    /// Gives the VM of a Kubernetes pod the mirror that [`Self::mirror_trust`] starts.
    fn add_trust_mirror(&mut self, dirs: &PodDirs) {
        if let Some(sandbox) = &mut self.sandbox {
            sandbox.trust = Some(TrustMirror::new(sandbox.address.clone(), dirs));
        }
    }

    /// Starts copying the interception CAs to the host, if this is the VM of a Kubernetes pod.
    fn mirror_trust(&mut self) {
        if let Some(sandbox) = &mut self.sandbox
            && let Some(mirror) = sandbox.trust.take()
        {
            self.children.push(mirror.spawn());
        }
    }

    /// Returns the sandbox ID of an externally started VM.
    pub fn sandbox(&self) -> Option<&str> {
        self.sandbox.as_ref().map(|sandbox| sandbox.id.as_str())
    }

    /// Returns the CID of an externally started VM on kernel vsock. Other guests get theirs from the agent.
    pub fn cid(&self) -> Option<u32> {
        match self.sandbox.as_ref()?.address {
            GuestLocation::Vsock { cid } => Some(cid),
            GuestLocation::Hybrid { .. } | GuestLocation::Direct { .. } => None,
        }
    }

    /// Waits for any of the guest's processes to exit and describes the exit. Never resolves if there are none.
    pub(crate) async fn wait_for_exit(&self) -> String {
        if self.children.is_empty() {
            return std::future::pending().await;
        }

        let waits = self.children.iter().map(|child| Box::pin(child.wait()));
        futures_util::future::select_all(waits).await.0
    }

    /// Describes the exit that ended the guest. Helpers and the monitor exit when the VM does, and not the other way
    /// round, so the VM's exit takes precedence and the monitor's comes last.
    pub(crate) async fn describe_exit(&self) -> String {
        let has_finished = self.children.iter().any(|child| child.name() == MONITOR && child.has_succeeded());
        if !has_finished && let Some(first) = self.children.first() {
            let _ = tokio::time::timeout(CAUSE_TIMEOUT, first.wait()).await;
        }

        // With `-no-reboot`, this is how QEMU ends after a triple fault, too.
        if let Some(first) = self.children.first()
            && first.name() == QEMU
            && first.has_succeeded()
        {
            let console = first.log().with_file_name(SERIAL_LOG);
            return format!("the VM crashed or powered off, perhaps for lack of memory, see {}", console.display());
        }

        let exited = self.children.iter().filter(|child| child.exit_message().is_some());
        exited.min_by_key(|child| child.name() == MONITOR).and_then(explain_exit).unwrap_or_default()
    }

    /// Stops a container's guest and then its monitor, which may still have the exit code to record. The helpers stay,
    /// and deliver what the guest has sent.
    pub(crate) async fn stop_container(&mut self) {
        let Some(monitor) = self.children.iter().position(|child| child.name() == MONITOR) else { return };
        for child in self.children.iter_mut().take(monitor + 1) {
            if child.name() == MONITOR {
                let _ = tokio::time::timeout(MONITOR_EXIT_TIMEOUT, child.wait()).await;
            }
            child.stop().await;
        }
    }

    /// Stops and reaps all processes, the guest first.
    pub async fn stop(&mut self) {
        self.stop_container().await;
        for child in &mut self.children {
            child.stop().await;
        }
    }

    /// Lists the name and PID of each process for the event log.
    pub(crate) fn describe_pids(&self) -> String {
        self.pids().iter().map(|(name, pid)| format!("{name} {pid}")).collect::<Vec<_>>().join(", ")
    }

    /// Returns the name and PID of each process.
    pub fn pids(&self) -> Vec<(&str, u32)> {
        let processes = self.children.iter().filter(|child| child.pid() != 0);
        processes.map(|child| (child.name(), child.pid())).collect()
    }
}

/// Waits for `path` to exist, failing if `child` exits or the timeout expires.
async fn wait_for_socket(path: &Path, child: &ManagedProcess) -> Result<(), GuestError> {
    let message = tokio::select! {
        biased;
        () = wait_for_file(path) => return Ok(()),
        exit = child.wait() => explain_exit(child).unwrap_or(exit),
        () = tokio::time::sleep(SOCKET_TIMEOUT) => {
            format!("timed out waiting for {} to create {}", child.name(), path.display())
        }
    };
    Err(GuestError::Program(message))
}

async fn wait_for_file(path: &Path) {
    let mut watch = PathWatch::new(path.parent().unwrap_or(path));
    while !path.exists() {
        watch.changed().await;
    }
}

/// Describes the exit of a process, with the last line of its log. Returns `None` while it is running.
fn explain_exit(child: &ManagedProcess) -> Option<String> {
    let message = child.exit_message()?;
    match outcome::last_line(child.log()) {
        Some(line) => Some(format!("{message}: {line}")),
        None => Some(message),
    }
}

/// Serializes the `guest.json` for `boot`.
fn config_bytes(boot: &BootSpec<'_>, env: config::GuestEnvironment) -> Result<Vec<u8>, GuestError> {
    let config = config::build(boot, &env)?;
    to_json(&config)
}

fn to_json(value: &impl serde::Serialize) -> Result<Vec<u8>, GuestError> {
    serde_json::to_vec_pretty(value).map_err(|error| GuestError::Program(error.to_string()))
}

/// Writes a file with mode 0600.
fn write_private(path: &Path, bytes: &[u8]) -> Result<(), GuestError> {
    let _ = fs::remove_file(path);
    let mut file =
        fs::OpenOptions::new().write(true).create_new(true).mode(0o600).open(path).map_err(io_error("write", path))?;
    file.write_all(bytes).map_err(io_error("write", path))
}

/// Gives `dir` and its files, but not its subdirectories, to `user`.
fn chown_files(dir: &Path, user: Option<u32>) -> io::Result<()> {
    for entry in fs::read_dir(dir)? {
        let entry = entry?;
        if entry.file_type()?.is_file() {
            lchown(entry.path(), user, user)?;
        }
    }
    lchown(dir, user, user)
}

/// Runs blocking work without stalling the other pods.
async fn off_thread<T: Send + 'static>(
    work: impl FnOnce() -> Result<T, GuestError> + Send + 'static,
) -> Result<T, GuestError> {
    tokio::task::spawn_blocking(work).await.map_err(|error| GuestError::Program(error.to_string()))?
}

fn io_error(operation: &'static str, path: &Path) -> impl FnOnce(io::Error) -> GuestError {
    let path = path.to_path_buf();
    move |source| GuestError::Io { operation, path, source }
}
