//! Guests: starting and stopping what a placed pod runs in.

mod accel;
pub mod config;
mod gate;
mod kata;
mod microvm;
mod process;

use std::path::{Path, PathBuf};
use std::time::Duration;
use std::{fs, io};

use nova_kata::shim::GuestLocation;

pub use accel::Accel;
pub use kata::{KataGuests, KataOptions};
pub use microvm::{Microvm, MicrovmOptions, VsockBackend};
pub use process::ProcessGuests;

use nova_images::ImageError;

use crate::children::{ChildRegistry, ManagedProcess, PodRecord, ProcessRecord};
use crate::folders;
use crate::launch::Launch;
use crate::placement::Placement;
use config::{GuestConfig, LinkPorts};
use gate::SocketGate;
use kata::Sandbox;

/// How long the muxer may take to make the hybrid socket.
const MUXER_TIMEOUT: Duration = Duration::from_secs(20);

/// Time between asking a process of a guest to end and killing it, when an agent before us has started it.
const ADOPTED_GRACE_PERIOD: Duration = Duration::from_secs(3);

/// Why a guest does not start.
#[derive(Debug, thiserror::Error)]
pub enum GuestError {
    /// The pod's part of the image.
    #[error(transparent)]
    Image(#[from] ImageError),
    /// A program died or did not do its part in time.
    #[error("{0}")]
    Program(String),
    /// The placement asks for what this kind of guest cannot do.
    #[error("{0}")]
    Placement(String),
    /// The system refused.
    #[error("cannot {operation} {path}: {source}")]
    Io {
        /// What was tried.
        operation: &'static str,
        /// Where.
        path: PathBuf,
        /// Why.
        source: io::Error,
    },
}

/// The folders of one pod.
#[derive(Debug, Clone)]
pub struct PodDirs {
    /// `<guest root>/<pod_uid>`: shared with the supervisor, holds the hybrid socket.
    pub shared: PathBuf,
    /// `<run dir>/pods/<pod_uid>`: ours alone, holds logs, the pod's image segment, `guest.json`.
    pub private: PathBuf,
    /// Group of the shared folder.
    pub gid: Option<u32>,
}

impl PodDirs {
    /// Makes both folders, empty of what a former boot left. The supervisor's own sockets in the shared one stay. A VMM with a user of
    /// its own makes its sockets in the shared one, too, and in one below ours.
    ///
    /// # Errors
    /// When the system refuses.
    pub fn create(&self, socket_file: &str, vmm_user: Option<u32>) -> Result<(), GuestError> {
        folders::create(&self.shared, 0o2770, vmm_user, self.gid).map_err(io_error("make", &self.shared))?;
        // Its user may pass, and open what was given to it.
        let mode = if vmm_user.is_some() { 0o711 } else { 0o700 };
        folders::create(&self.private, mode, None, None).map_err(io_error("make", &self.private))?;
        let vmm_dir = self.vmm_dir();
        folders::create(&vmm_dir, 0o700, vmm_user, vmm_user).map_err(io_error("make", &vmm_dir))?;
        let _ = fs::remove_file(self.shared.join(socket_file));
        Ok(())
    }

    /// What the parts of the VMM share with nobody.
    #[must_use]
    pub fn vmm_dir(&self) -> PathBuf {
        self.private.join("vmm")
    }

    /// The log of a microVM's serial console.
    fn console_log(&self) -> PathBuf {
        self.private.join("serial.log")
    }

    /// Removes both folders, apart from the logs when `keep_logs`. What holds the boot token goes in any case.
    pub fn remove(&self, keep_logs: bool) {
        let _ = fs::remove_dir_all(&self.shared);
        if !keep_logs {
            let _ = fs::remove_dir_all(&self.private);
            return;
        }
        for entry in fs::read_dir(&self.private).into_iter().flatten().flatten() {
            let path = entry.path();
            if path.is_dir() {
                let _ = fs::remove_dir_all(&path);
            } else if path.extension().is_none_or(|extension| extension != "log") {
                let _ = fs::remove_file(&path);
            }
        }
    }
}

/// The kinds of guests.
#[derive(Debug)]
pub enum GuestRuntime {
    /// Nobody is started: `guest.json` is written and somebody else plays the guest.
    None,
    /// A process tree in namespaces of its own behind the emulated muxer.
    Process(ProcessGuests),
    /// QEMU.
    Microvm(Box<Microvm>),
    /// Machines of Kata Containers, which the container runtime starts.
    Kata(KataGuests),
}

/// One boot of one pod.
#[derive(Debug)]
pub struct BootSpec<'a> {
    /// The pod.
    pub placement: &'a Placement,
    /// Fresh for this boot.
    pub token: [u8; 16],
    /// Ports of the guest channel.
    pub ports: &'a LinkPorts,
    /// Its folders, made.
    pub dirs: &'a PodDirs,
    /// User of its VMM; none: ours.
    pub vmm_user: Option<u32>,
    /// Its CID, if [`Guests::need_cid`].
    pub cid: Option<u32>,
    /// Where its processes are written down.
    pub children: &'a ChildRegistry,
    /// The sandbox that the container runtime has started for it.
    pub sandbox: Option<&'a str>,
}

impl BootSpec<'_> {
    /// Starts one of the guest's processes.
    fn launch(&self, name: &str, self_exe: &Path, launch: Launch, log: &str) -> Result<ManagedProcess, GuestError> {
        let (pods, pod_uid) = (&self.children.pods, self.placement.pod_uid());
        let launch = if self.children.outlive_agent { launch.detached() } else { launch };
        let persist = |process: ProcessRecord| pods.update(pod_uid, |pod| pod.processes.push(process));
        let log = self.dirs.private.join(log);
        ManagedProcess::start(name, self_exe, &launch, &log, &self.children.markers, persist).map_err(io_error("start", self_exe))
    }
}

/// A running guest. Dropping it kills it.
#[derive(Debug, Default)]
pub struct Guest {
    /// The guest first, what serves it after it: the order in which they stop.
    children: Vec<ManagedProcess>,
    /// Its machine, if somebody else has started that.
    sandbox: Option<Sandbox>,
}

impl GuestRuntime {
    /// Starts the guest of `boot`. A microVM's hybrid socket appears once it has booted. Containers are started elsewhere.
    ///
    /// # Errors
    /// When a program, a file or a right is missing; nothing is left running then.
    pub async fn start(&self, boot: &BootSpec<'_>) -> Result<Guest, GuestError> {
        if boot.placement.is_container() {
            return Self::start_external(boot);
        }
        match self {
            Self::None => Self::start_external(boot),
            Self::Process(process) => process.start(boot).await,
            Self::Microvm(microvm) => microvm.start(boot).await,
            Self::Kata(kata) => kata.start(boot).await,
        }
    }

    /// Somebody else runs the pod, and finds in `guest.json` what a relay in it needs.
    fn start_external(boot: &BootSpec<'_>) -> Result<Guest, GuestError> {
        process::write_config(boot, &ProcessGuests::guest_env("/nova/link")).map(|()| Guest::default())
    }

    /// Takes over what still runs of a guest that an agent before us has noted, and says what does not.
    pub async fn adopt(&self, record: &PodRecord) -> (Guest, Option<String>) {
        let sandbox = record.boot.as_ref().and_then(|boot| boot.sandbox.as_deref());
        let (Self::Kata(kata), Some(sandbox)) = (self, sandbox) else { return Guest::adopt(&record.processes) };
        match kata.adopt(sandbox).await {
            Ok(guest) => (guest, None),
            Err(error) => (Guest::default(), Some(error)),
        }
    }

    /// Resumes waiting for an adopted microVM to boot, if the previous agent had not yet published its socket.
    pub(crate) fn resume_boot(&self, guest: &mut Guest, dirs: &PodDirs, socket_file: &str) {
        if matches!(self, Self::Microvm(_)) && !self.needs_cid() {
            guest.children.extend(SocketGate::new(dirs, socket_file).open_when_ready());
        }
    }

    /// Whether a pod starts only when somebody has said which sandbox it has.
    #[must_use]
    pub fn needs_sandbox(&self) -> bool {
        matches!(self, Self::Kata(_))
    }

    /// Whether everything is still there that a guest is started with.
    ///
    /// # Errors
    /// What is missing.
    pub fn check(&self) -> Result<(), String> {
        let needed = match self {
            Self::None | Self::Kata(_) => Vec::new(),
            Self::Process(process) => process.required_files(),
            Self::Microvm(microvm) => microvm.required_files(),
        };
        match needed.iter().find(|path| !path.exists()) {
            None => Ok(()),
            Some(path) => Err(format!("no guest can start: {} is missing; install it again", path.display())),
        }
    }

    /// Whether each boot gets a CID from this agent, by which supervisors know the guest.
    #[must_use]
    pub fn needs_cid(&self) -> bool {
        matches!(self, Self::Microvm(microvm) if *microvm.vsock() == VsockBackend::Kernel)
    }

    /// Name for people and programs.
    #[must_use]
    pub fn name(&self) -> &'static str {
        match self {
            Self::None => "none",
            Self::Process(_) => "process",
            Self::Microvm(_) if self.needs_cid() => "microvm on vhost-vsock",
            Self::Microvm(_) => "microvm",
            Self::Kata(_) => "kata",
        }
    }
}

impl Guest {
    /// Takes over what still runs of a guest that an agent before us has started, and says what does not.
    fn adopt(processes: &[ProcessRecord]) -> (Self, Option<String>) {
        let (mut children, mut missing) = (Vec::new(), None);
        // What serves the guest was started before it, and stops after it.
        for process in processes.iter().rev() {
            match ManagedProcess::adopt(process, ADOPTED_GRACE_PERIOD) {
                Some(managed) => children.push(managed),
                None => missing = Some(format!("its {} has ended, see {}", process.name, process.log.display())),
            }
        }
        (Self { children, sandbox: None }, missing)
    }

    /// Gives a machine that somebody else has started its configuration; supervisors must know the machine by then. Other guests have
    /// theirs.
    ///
    /// # Errors
    /// Why nothing may run in it.
    pub async fn configure(&mut self) -> Result<(), GuestError> {
        match &mut self.sandbox {
            Some(sandbox) => sandbox.configure().await,
            None => Ok(()),
        }
    }

    /// The sandbox that it is in, if somebody else has started that.
    #[must_use]
    pub fn sandbox(&self) -> Option<&str> {
        self.sandbox.as_ref().map(|sandbox| sandbox.id.as_str())
    }

    /// The CID of its machine, if somebody else has started that behind one. Other guests have theirs from [`Boot::cid`].
    #[must_use]
    pub fn cid(&self) -> Option<u32> {
        match self.sandbox.as_ref()?.address {
            GuestLocation::Vsock { cid } => Some(cid),
            GuestLocation::Hybrid { .. } => None,
        }
    }

    /// Waits until one of its processes ends. Never, if it has none.
    pub async fn wait_for_exit(&self) -> String {
        if self.children.is_empty() {
            return std::future::pending().await;
        }
        let waits = self.children.iter().map(|child| Box::pin(child.wait()));
        futures_util::future::select_all(waits).await.0
    }

    /// Stops and reaps all of it, the guest first.
    pub async fn stop(mut self) {
        for child in &mut self.children {
            child.stop().await;
        }
    }

    /// Names and process ids.
    #[must_use]
    pub fn pids(&self) -> Vec<(&str, u32)> {
        let processes = self.children.iter().filter(|child| child.pid() != 0);
        processes.map(|child| (child.name(), child.pid())).collect()
    }
}

/// Waits until `path` exists, or `child` has ended, or time is up.
async fn wait_for_socket(path: &Path, child: &ManagedProcess) -> Result<(), GuestError> {
    let deadline = tokio::time::Instant::now() + MUXER_TIMEOUT;
    while !path.exists() {
        if let Some(message) = child.exit_message() {
            return Err(GuestError::Program(message));
        }
        if tokio::time::Instant::now() > deadline {
            return Err(GuestError::Program(format!("{} did not make {} in time", child.name(), path.display())));
        }
        tokio::time::sleep(Duration::from_millis(10)).await;
    }
    Ok(())
}

/// `guest.json` of a boot as bytes.
fn config_bytes(boot: &BootSpec<'_>, env: config::GuestEnvironment) -> Result<Vec<u8>, GuestError> {
    let config = GuestConfig::new(boot.placement, &boot.token, boot.ports, env);
    serde_json::to_vec_pretty(&config).map_err(|error| GuestError::Program(error.to_string()))
}

fn io_error(operation: &'static str, path: &Path) -> impl FnOnce(io::Error) -> GuestError {
    let path = path.to_path_buf();
    move |source| GuestError::Io { operation, path, source }
}
