//! Duties of PID 1 in a microVM: mounts, kernel modules, hostname and power-off.

use std::convert::Infallible;
use std::ffi::CStr;
use std::fs::{self, File};
use std::io;
use std::path::{Path, PathBuf};

use nix::errno::Errno;
use nix::kmod::{ModuleInitFlags, finit_module};
use nix::mount::{MsFlags, mount};
use nix::sys::reboot::{RebootMode, reboot};
use nix::unistd::sethostname;
use nova_proto::guest::GuestConfig;

use super::container_env::{ImageDirs, prepare_container_env};

/// An error setting up the VM.
#[derive(Debug, thiserror::Error)]
pub enum MachineError {
    #[error("cannot mount {target}: {source}")]
    Mount { target: &'static str, source: io::Error },
    #[error(
        "cannot load the kernel module {path}: {source}; modules must match the running kernel and be listed \
         in dependency order", path = .path.display()
    )]
    Module { path: PathBuf, source: io::Error },
    #[error("failed to create socket directory {path}: {source}", path = .path.display())]
    SocketDir { path: PathBuf, source: io::Error },
    #[error("cannot set the host name: {0}")]
    HostName(#[source] io::Error),
}

/// Mounts the filesystems, loads the kernel modules and sets the hostname.
pub(crate) fn prepare(config: &GuestConfig) -> Result<(), MachineError> {
    if config.container.is_some() {
        leave_initramfs().map_err(|source| MachineError::Mount { target: "/", source })?;
    }

    let image_dirs = ImageDirs::scan(Path::new(RUN), config);
    for mount in MOUNTS {
        mount.apply().map_err(|source| MachineError::Mount { target: mount.target, source })?;
    }

    if let Err(error) = image_dirs.recreate().and_then(|()| prepare_container_env(config)) {
        // Not fatal, since many apps do not need it.
        eprintln!("nova-init: failed to set up the container environment: {error}");
    }

    for path in &config.modules {
        load_module(path).map_err(|source| MachineError::Module { path: path.clone(), source })?;
    }

    if config.has_sockets() {
        let path = &config.relay.socket_dir;
        mount_socket_dir(path, config.socket_group())
            .map_err(|source| MachineError::SocketDir { path: path.clone(), source })?;
    }

    sethostname(&config.workload).map_err(|error| MachineError::HostName(error.into()))
}

/// Syncs the filesystems and powers off the machine. Fails unless the process is root in the initial namespaces.
pub(crate) fn power_off() -> io::Result<Infallible> {
    nix::unistd::sync();
    Ok(reboot(RebootMode::RB_POWER_OFF)?)
}

struct Mount {
    fs_type: &'static str,
    target: &'static str,
    flags: MsFlags,
    options: &'static str,
}

pub(super) const RESTRICTED: MsFlags = NO_DEVICES.union(MsFlags::MS_NOEXEC);
/// `MS_NOSYMFOLLOW`, available since Linux 5.10.
const NO_SYMLINKS: MsFlags = MsFlags::from_bits_retain(256);
const NO_DEVICES: MsFlags = MsFlags::MS_NOSUID.union(MsFlags::MS_NODEV);

/// Directory for sockets and PID files.
const RUN: &str = "/run";

/// Filesystems mounted at boot. `hidepid` hides the relay from the app.
const MOUNTS: &[Mount] = &[
    Mount { fs_type: "proc", target: "/proc", flags: RESTRICTED, options: "hidepid=2" },
    Mount { fs_type: "sysfs", target: "/sys", flags: RESTRICTED, options: "" },
    Mount { fs_type: "devtmpfs", target: "/dev", flags: MsFlags::MS_NOSUID, options: "mode=0755" },
    Mount { fs_type: "devpts", target: "/dev/pts", flags: RESTRICTED, options: "mode=0620,ptmxmode=0666" },
    Mount { fs_type: "tmpfs", target: "/dev/shm", flags: RESTRICTED, options: "mode=1777" },
    Mount { fs_type: "tmpfs", target: "/tmp", flags: NO_DEVICES, options: "mode=1777" },
    Mount { fs_type: "tmpfs", target: RUN, flags: NO_DEVICES, options: "mode=0755" },
];

impl Mount {
    fn apply(&self) -> io::Result<()> {
        fs::create_dir_all(self.target)?;
        match mount(Some(self.fs_type), self.target, Some(self.fs_type), self.flags, Some(self.options)) {
            // `EBUSY`: already mounted by the kernel or an earlier boot stage.
            Ok(()) | Err(Errno::EBUSY) => Ok(()),
            Err(error) => Err(error.into()),
        }
    }
}

/// Makes a bind mount of the initramfs the root, because `pivot_root(2)` fails if the root is the initramfs itself.
fn leave_initramfs() -> io::Result<()> {
    const NONE: Option<&str> = None;
    const NEW_ROOT: &str = "/.root";
    fs::create_dir_all(NEW_ROOT)?;
    mount(Some("/"), NEW_ROOT, NONE, MsFlags::MS_BIND | MsFlags::MS_REC, NONE)?;
    std::env::set_current_dir(NEW_ROOT)?;
    mount(Some("."), "/", NONE, MsFlags::MS_MOVE, NONE)?;
    std::os::unix::fs::chroot(".")
}

fn load_module(path: &Path) -> io::Result<()> {
    const NO_PARAMETERS: &CStr = c"";
    match finit_module(File::open(path)?, NO_PARAMETERS, ModuleInitFlags::empty()) {
        Ok(()) | Err(Errno::EEXIST) => Ok(()),
        Err(error) => Err(error.into()),
    }
}

/// Mounts a tmpfs for the app's sockets.
///
/// The setgid bit gives them a group that the relay is in, so mode 0660 is enough. `nosymfollow` keeps the app from
/// redirecting the relay, and the size limits keep it from exhausting memory.
pub(super) fn mount_socket_dir(path: &Path, group: Option<u32>) -> io::Result<()> {
    fs::create_dir_all(path)?;
    let options = format!("mode=2770,uid=0,gid={},size=1m,nr_inodes=64", group.unwrap_or(0));
    Ok(mount(Some("tmpfs"), path, Some("tmpfs"), RESTRICTED | NO_SYMLINKS, Some(options.as_str()))?)
}
