//! Locates the programs and the guest kernel that the local node needs.
//!
//! `cargo xtask install` puts everything that the distribution lacks beside the `nova` executable:
//!
//! ```text
//! PREFIX/bin/nova -> PREFIX/lib/nova/{nova,nova-agent,...,virtiofsd,vhost-device-vsock}
//!                    PREFIX/lib/nova/kernel/{boot/vmlinuz-VERSION,lib/modules/VERSION}
//! ```

pub mod apparmor;
pub mod file_limit;
pub mod file_system;
pub mod ports;
pub mod unit;

use std::ffi::{OsStr, OsString};
use std::os::unix::process::CommandExt;
use std::path::{Path, PathBuf};
use std::process::{Command, Stdio};
use std::{env, io};

use nix::unistd::geteuid;
use nova_agent::host::{find_in, newest_kernel};
use nova_launcher::unshare_user;

use self::apparmor::Restriction;

/// Overrides the guest kernel. Its modules must be in `../lib/modules/VERSION`.
pub const KERNEL_VARIABLE: &str = "NOVA_KERNEL";
/// Lists more directories of programs, as `PATH` would.
const PATH_VARIABLE: &str = "NOVA_PATH";
const SYSTEM_DIRS: [&str; 6] = ["/usr/local/sbin", "/usr/local/bin", "/usr/sbin", "/usr/bin", "/sbin", "/bin"];
/// The QEMU program for this host's architecture.
pub const QEMU: &str = if cfg!(target_arch = "aarch64") { "qemu-system-aarch64" } else { "qemu-system-x86_64" };

/// A guest kernel.
#[derive(Debug, Clone)]
pub struct Kernel {
    pub image: PathBuf,
    pub modules: PathBuf,
}

/// The prerequisites of microVMs, beyond those of containers.
#[derive(Debug, Clone)]
pub struct MicrovmTools {
    pub qemu: PathBuf,
    pub vhost_device_vsock: PathBuf,
    pub kernel: Kernel,
}

/// The host lacks a program or a feature that nova needs.
#[derive(Debug, thiserror::Error)]
pub enum HostError {
    #[error("failed to locate the nova executable: {cause}")]
    NoExecutable { cause: io::Error },
    #[error("nova's directory has a `:` in its path: move it: {cause}")]
    InvalidSearchPath { cause: env::JoinPathsError },
    #[error("{program} is not installed: run `nova doctor` for instructions")]
    MissingProgram { program: String },
    #[error("no guest kernel is installed: run `nova doctor` for instructions")]
    NoKernel,
    #[error(
        "{image} is not a kernel with modules: set {KERNEL_VARIABLE} to DIR/boot/vmlinuz-VERSION, where \
         DIR/lib/modules/VERSION exists"
    )]
    InvalidKernel { image: PathBuf },
    #[error("{cause}. To fix it: {remedy}")]
    Restricted { cause: &'static str, remedy: String },
    #[error("failed to create a user namespace: run `nova doctor` for instructions")]
    NoUserNamespace,
    #[error("{stderr}")]
    Unshare { stderr: String },
    #[error("failed to re-execute nova: {0}")]
    Reexecute(io::Error),
    #[error(transparent)]
    Io(#[from] io::Error),
}

impl MicrovmTools {
    /// Locates all of them, or fails with the first that is missing.
    pub fn find() -> Result<Self, HostError> {
        Ok(Self { qemu: require(QEMU)?, vhost_device_vsock: require("vhost-device-vsock")?, kernel: kernel()? })
    }
}

/// Returns the directory of the running executable.
pub fn install_dir() -> Result<PathBuf, HostError> {
    let exe = env::current_exe().map_err(|cause| HostError::NoExecutable { cause })?;
    Ok(exe.parent().unwrap_or(Path::new("/")).to_owned())
}

/// Returns the directories in which programs are searched. The caller's `PATH` is ignored, because it often has
/// entries that a guest can write through a share, such as `.venv/bin`.
fn search_path() -> Vec<PathBuf> {
    own_dirs().into_iter().chain(SYSTEM_DIRS.map(PathBuf::from)).collect()
}

/// Returns the [`search_path`] as a value of `PATH`.
pub(crate) fn joined_search_path() -> Result<OsString, HostError> {
    env::join_paths(search_path()).map_err(|cause| HostError::InvalidSearchPath { cause })
}

fn own_dirs() -> Vec<PathBuf> {
    let path = env::var_os(PATH_VARIABLE).unwrap_or_default();
    install_dir().into_iter().chain(env::split_paths(&path)).filter(|dir| dir.is_absolute()).collect()
}

/// Re-executes this program unless `PATH` is the `search_path`, which then also binds libraries and child processes.
pub fn restrict_path() -> Result<(), HostError> {
    let path = joined_search_path()?;
    if env::var_os("PATH").as_ref() == Some(&path) {
        return Ok(());
    }

    let exe = env::current_exe()?;
    let error = Command::new(exe).arg0("nova").args(env::args_os().skip(1)).env("PATH", path).exec();
    Err(HostError::Reexecute(error))
}

/// Returns the programs and the guest kernel that no guest may change, including the link `PREFIX/bin/nova`.
pub fn protected_paths() -> Result<Vec<PathBuf>, HostError> {
    let exe = env::current_exe()?;
    let mut paths = own_dirs();

    if let Some(prefix) = exe.ancestors().nth(3) {
        let link = prefix.join("bin/nova");
        if link.canonicalize().is_ok_and(|target| target == exe) {
            paths.push(link);
        }
    }
    if let Ok(kernel) = kernel() {
        paths.push(kernel.image.with_file_name(""));
        paths.push(kernel.modules);
    }

    Ok(paths)
}

/// Searches nova's own directory, `NOVA_PATH` and the system's directories, but not `PATH`.
pub fn find(program: &str) -> Option<PathBuf> {
    find_in(search_path(), program)
}

/// Like [`find`], and fails with a remedy.
pub fn require(program: &str) -> Result<PathBuf, HostError> {
    find(program).ok_or_else(|| HostError::MissingProgram { program: program.to_owned() })
}

/// Returns the kernel named by `NOVA_KERNEL`, the installed one, or the newest cloud kernel in `/boot`.
pub fn kernel() -> Result<Kernel, HostError> {
    let image = match env::var_os(KERNEL_VARIABLE).filter(|path| !path.is_empty()) {
        Some(path) => std::path::absolute(path)?,
        None => newest_kernel(&install_dir()?.join("kernel/boot"))
            .or_else(|| newest_kernel(Path::new("/boot")))
            .ok_or(HostError::NoKernel)?,
    };

    match modules_dir(&image) {
        Some(modules) if modules.is_dir() && image.is_file() => Ok(Kernel { image, modules }),
        _ => Err(HostError::InvalidKernel { image }),
    }
}

/// Maps `DIR/boot/vmlinuz-VERSION` to `DIR/lib/modules/VERSION`.
fn modules_dir(image: &Path) -> Option<PathBuf> {
    let version = image.file_name()?.to_str()?.strip_prefix("vmlinuz-")?;
    let root = image.ancestors().nth(2)?;
    Some(root.join("lib/modules").join(version))
}

/// Returns a command that runs `program` as root: the real one, or that of a new user namespace. The namespace
/// includes the user's subordinate IDs if there are any.
pub fn as_root(program: impl AsRef<OsStr>) -> Result<Command, HostError> {
    if geteuid().is_root() {
        return Ok(Command::new(program));
    }

    require_user_namespaces()?;

    let mut command = unshare(has_subordinate_ids())?;
    command.arg(program);
    Ok(command)
}

/// Fails with a remedy unless this user is root or can create a user namespace.
pub fn require_user_namespaces() -> Result<(), HostError> {
    if geteuid().is_root() || succeeds(unshare(false)?.arg("true")) {
        return Ok(());
    }

    match Restriction::find(&install_dir()?) {
        Some(Restriction { cause, remedy }) => Err(HostError::Restricted { cause, remedy }),
        None => Err(HostError::NoUserNamespace),
    }
}

/// Returns whether a user namespace can map IDs other than the user's own.
pub fn has_subordinate_ids() -> bool {
    geteuid().is_root() || check_subordinate_ids().is_ok()
}

/// Creates a user namespace with this user's subordinate IDs, or fails with the message of unshare(1).
pub fn check_subordinate_ids() -> Result<(), HostError> {
    let output = unshare(true)?.arg("true").stdin(Stdio::null()).output()?;
    if !output.status.success() {
        return Err(HostError::Unshare { stderr: String::from_utf8_lossy(&output.stderr).trim().to_owned() });
    }
    Ok(())
}

/// Returns whether the user namespace of this process has no IDs besides root's.
pub fn maps_only_root() -> bool {
    let map = std::fs::read_to_string("/proc/self/uid_map").unwrap_or_default();
    let fields: Vec<_> = map.split_whitespace().collect();
    matches!(fields[..], [_, _, "1"])
}

fn unshare(with_subordinate_ids: bool) -> Result<Command, HostError> {
    let mut command = unshare_user(&install_dir()?);
    if with_subordinate_ids {
        command.arg("--map-auto");
    }
    command.arg("--");

    Ok(command)
}

/// Runs a command without input or error output, and returns whether it exits with 0.
pub fn succeeds(command: &mut Command) -> bool {
    command.stdin(Stdio::null()).stderr(Stdio::null()).status().is_ok_and(|status| status.success())
}
