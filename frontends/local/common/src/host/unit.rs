//! The node's systemd unit, which separates it from the terminal that started it and delegates cgroups to it.
//!
//! ```text
//! nova-<hash of NOVA_HOME>.scope/node          the daemon, the supervisors and the microVMs
//!                               /containers    one cgroup for each container
//! ```
//!
//! The unit is a transient scope. Unlike a service, it keeps the groups and namespaces of the caller, and it has no
//! main process: it lasts while any process is in it, and the successor of a killed daemon joins it.

use std::fs::{self, File};
use std::io::{self, Seek};
use std::os::unix::ffi::OsStrExt;
use std::os::unix::net::UnixStream;
use std::path::{Path, PathBuf};
use std::process::{Command, Stdio};
use std::time::{Duration, Instant};
use std::{env, thread};

use nix::sys::socket::{getsockopt, sockopt};
use nix::unistd::{User, geteuid};
use nova_linux::cgroup;
use rustix::event::{PollFd, PollFlags, Timespec, poll};
use rustix::io::retry_on_intr;
use sha2::{Digest, Sha256};

use crate::host::{self, HostError};

/// Mount points of the cgroup v2 hierarchy. In systemd's hybrid layout, the second one has no controllers.
const HIERARCHIES: [&str; 2] = ["/sys/fs/cgroup", "/sys/fs/cgroup/unified"];
const NODE: &str = "node";
const CONTAINERS: &str = "containers";
/// Time allowed for the manager to run the job that starts the unit.
const START_TIMEOUT: Duration = Duration::from_secs(10);
const POLL_INTERVAL: Duration = Duration::from_millis(5);
/// The kernel drops a pending notification when it removes a cgroup.
const REMOVAL_CHECK_INTERVAL: Timespec = Timespec { tv_sec: 20, tv_nsec: 0 };

/// The system's service manager for root, or else the user's.
#[derive(Debug)]
pub struct Manager {
    /// The socket of its D-Bus bus.
    bus: PathBuf,
    outlives_logout: bool,
}

/// A failure to move the daemon into its unit.
#[derive(Debug, thiserror::Error)]
pub(crate) enum UnitError {
    #[error("systemd did not start {unit}: see its journal")]
    NotStarted { unit: String },
    #[error("failed to run busctl: {cause}")]
    Busctl { cause: io::Error },
    #[error("busctl: {stderr}")]
    Refused { stderr: String },
    #[error("failed to keep the login session open: {cause}")]
    HoldSession { cause: io::Error },
    #[error("failed to create cgroups in {cgroup}: {cause}")]
    Divide { cgroup: PathBuf, cause: io::Error },
    #[error(transparent)]
    Host(#[from] HostError),
    #[error(transparent)]
    Io(#[from] io::Error),
}

impl Manager {
    /// Returns the manager that can give this user's node a unit, if there is one.
    pub fn find() -> Option<Self> {
        hierarchy()?;

        let uid = geteuid();
        let bus = if uid.is_root() { "/run/dbus/system_bus_socket".to_owned() } else { format!("/run/user/{uid}/bus") };
        if !is_own_bus(Path::new(&bus)) {
            return None;
        }

        // A caller without a login, such as a system service, must not come to depend on an unrelated one.
        let outlives_logout = uid.is_root() || is_lingering();
        if !outlives_logout && env::var_os("XDG_RUNTIME_DIR").is_none() {
            return None;
        }

        Some(Self { bus: bus.into(), outlives_logout })
    }

    /// Returns whether the manager keeps running without a login session.
    pub fn outlives_logout(&self) -> bool {
        self.outlives_logout
    }

    /// Moves the process `pid` to the unit of the state directory `home`, and returns the unit's cgroup.
    pub(crate) fn adopt(&self, home: &Path, pid: u32) -> Result<PathBuf, UnitError> {
        // The unit exists after a crash of the daemon, and may end between these calls.
        if self.start_unit(home, pid).is_err() && self.join_unit(home, pid).is_err() {
            self.start_unit(home, pid)?;
        }

        let deadline = Instant::now() + START_TIMEOUT;
        loop {
            if let Some(cgroup) = cgroup_of_member(home, pid) {
                return Ok(cgroup);
            }

            if Instant::now() >= deadline {
                return Err(UnitError::NotStarted { unit: name(home) });
            }

            thread::sleep(POLL_INTERVAL);
        }
    }

    fn start_unit(&self, home: &Path, pid: u32) -> Result<(), UnitError> {
        let description = format!("nova node in {}", home.display());
        let pid = pid.to_string();
        let unlimited = u64::MAX.to_string();
        let properties: [&[&str]; _] = [
            &["Description", "s", &description],
            &["PIDs", "au", "1", &pid],
            // This also implies `OOMPolicy=continue`, so one container's OOM kill does not stop the unit.
            &["Delegate", "b", "true"],
            // Each container has its own limit.
            &["TasksMax", "t", &unlimited],
            &["CollectMode", "s", "inactive-or-failed"],
        ];

        let mut call = self.method("StartTransientUnit", "ssa(sv)a(sa(sv))")?;
        call.arg(name(home)).arg("fail");
        call.arg(properties.len().to_string()).args(properties.concat());
        // No auxiliary units.
        run(call.arg("0"))
    }

    fn join_unit(&self, home: &Path, pid: u32) -> Result<(), UnitError> {
        let mut call = self.method("AttachProcessesToUnit", "ssau")?;
        call.arg(name(home)).arg(format!("/{NODE}")).arg("1").arg(pid.to_string());
        run(&mut call)
    }

    /// Returns a call of a method in org.freedesktop.systemd1(5), without its arguments.
    fn method(&self, name: &str, signature: &str) -> Result<Command, UnitError> {
        let mut command = Command::new(host::require("busctl")?);
        command.env_clear().stdin(Stdio::null()).arg(format!("--address=unix:path={}", self.bus.display()));
        command.args(["--allow-interactive-authorization=no", "--auto-start=no", "call"]);
        command.args(["org.freedesktop.systemd1", "/org/freedesktop/systemd1", "org.freedesktop.systemd1.Manager"]);
        command.args([name, signature]);
        Ok(command)
    }
}

/// Returns the name of the unit of the canonical state directory `home`.
pub fn name(home: &Path) -> String {
    let digest = Sha256::digest(home.as_os_str().as_bytes());
    format!("nova-{}.scope", hex::encode(&digest[..6]))
}

/// Returns the parent of the containers' cgroups, if the daemon `pid` is in the node's unit.
pub fn container_cgroup(home: &Path, pid: u32) -> Option<PathBuf> {
    cgroup_of_member(home, pid).map(|unit| unit.join(CONTAINERS))
}

/// Returns the cgroup of the unit of `home`, if the process `pid` is in it.
pub fn cgroup_of_member(home: &Path, pid: u32) -> Option<PathBuf> {
    let name = name(home);
    cgroup_of(pid)?.ancestors().find(|dir| dir.ends_with(&name)).map(Path::to_owned)
}

/// Returns the controllers that containers lack in the unit with the cgroup `unit`.
pub fn missing_controllers(unit: &Path) -> Vec<&'static str> {
    let available = cgroup::controllers(&unit.join(CONTAINERS)).unwrap_or_default();
    cgroup::CONTROLLERS.into_iter().filter(|name| !available.contains(name)).collect()
}

/// Creates the children of the cgroup `unit`, and moves the daemon `pid` to its own.
pub(crate) fn divide(unit: &Path, pid: u32) -> io::Result<()> {
    fs::create_dir_all(unit.join(NODE))?;
    fs::create_dir_all(unit.join(CONTAINERS))?;
    fs::write(unit.join(NODE).join("cgroup.procs"), pid.to_string())?;
    cgroup::enable_controllers(unit)
}

/// Blocks until the cgroup `unit` has no processes, or has been removed.
pub fn wait_until_empty(unit: &Path) -> io::Result<()> {
    let mut events = File::open(unit.join("cgroup.events"))?;
    while io::read_to_string(&events).is_ok_and(|text| text.contains("populated 1")) {
        events.rewind()?;
        retry_on_intr(|| poll(&mut [PollFd::new(&events, PollFlags::PRI)], Some(&REMOVAL_CHECK_INTERVAL)))?;
    }
    Ok(())
}

/// Returns whether this process is in the scope of a logind session, as under SSH.
pub(crate) fn is_in_login_session() -> bool {
    let cgroup = cgroup_of(std::process::id()).unwrap_or_default();
    cgroup.file_name().is_some_and(|name| name.as_bytes().starts_with(b"session-"))
}

/// Returns whether this user serves the socket `bus`, from this PID namespace. A manager outside it has the PID 0
/// here, and would take the daemon's PID for that of an unrelated process.
fn is_own_bus(bus: &Path) -> bool {
    let Ok(stream) = UnixStream::connect(bus) else { return false };
    let Ok(peer) = getsockopt(&stream, sockopt::PeerCredentials) else { return false };
    Path::new("/run/systemd/system").exists() && peer.pid() != 0 && peer.uid() == geteuid().as_raw()
}

fn is_lingering() -> bool {
    let Ok(Some(user)) = User::from_uid(geteuid()) else { return false };
    Path::new("/var/lib/systemd/linger").join(user.name).exists()
}

fn hierarchy() -> Option<&'static Path> {
    HIERARCHIES.into_iter().map(Path::new).find(|dir| dir.join("cgroup.controllers").exists())
}

fn cgroup_of(pid: u32) -> Option<PathBuf> {
    let text = fs::read_to_string(format!("/proc/{pid}/cgroup")).ok()?;
    let path = text.lines().find_map(|line| line.strip_prefix("0::/"))?;
    Some(hierarchy()?.join(path))
}

fn run(busctl: &mut Command) -> Result<(), UnitError> {
    let output = busctl.output().map_err(|cause| UnitError::Busctl { cause })?;
    if !output.status.success() {
        return Err(UnitError::Refused { stderr: String::from_utf8_lossy(&output.stderr).trim().to_owned() });
    }
    Ok(())
}
