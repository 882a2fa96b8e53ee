//! What only the first process of a microVM does: file systems, kernel modules, host name, power off.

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

use super::config::GuestConfig;
use super::furnish::{ImageDirs, prepare_container_env};

/// What could not be set up.
#[derive(Debug, thiserror::Error)]
pub enum MachineError {
    /// A file system.
    #[error("cannot mount {target}: {source}")]
    Mount {
        /// Where.
        target: &'static str,
        /// Why.
        source: io::Error,
    },
    /// A kernel module.
    #[error(
        "cannot load the kernel module {path}: {source}; modules must fit the running kernel and come in dependency \
         order", path = .path.display()
    )]
    Module {
        /// The module's file.
        path: PathBuf,
        /// Why.
        source: io::Error,
    },
    /// The folder of the app's sockets.
    #[error("cannot make the socket folder {path}: {source}", path = .path.display())]
    SocketDir {
        /// The folder.
        path: PathBuf,
        /// Why.
        source: io::Error,
    },
    /// The host name.
    #[error("cannot set the host name: {0}")]
    HostName(#[source] io::Error),
}

/// Mounts, loads and names.
///
/// # Errors
/// Names the first thing that failed.
pub fn prepare(config: &GuestConfig) -> Result<(), MachineError> {
    let image_dirs = ImageDirs::scan(Path::new(RUN), config);
    for mount in MOUNTS {
        mount.apply().map_err(|source| MachineError::Mount { target: mount.target, source })?;
    }
    if let Err(error) = image_dirs.recreate().and_then(|()| prepare_container_env(config)) {
        // Many apps need none of it.
        eprintln!("nova-init: the app lacks something that it would have in a container: {error}");
    }
    for path in &config.modules {
        load_module(path).map_err(|source| MachineError::Module { path: path.clone(), source })?;
    }
    if config.has_sockets() {
        let path = &config.socket_dir;
        mount_socket_dir(path, config.socket_group())
            .map_err(|source| MachineError::SocketDir { path: path.clone(), source })?;
    }
    sethostname(&config.workload).map_err(|error| MachineError::HostName(error.into()))
}

/// Ends the machine.
///
/// # Errors
/// When this process may not: it takes root of the machine's first namespaces.
pub fn power_off() -> io::Result<Infallible> {
    nix::unistd::sync();
    Ok(reboot(RebootMode::RB_POWER_OFF)?)
}

struct Mount {
    fs_type: &'static str,
    target: &'static str,
    flags: MsFlags,
    options: &'static str,
}

const fn flags(list: &[MsFlags]) -> MsFlags {
    let (mut bits, mut index) = (0, 0);
    while index < list.len() {
        bits |= list[index].bits();
        index += 1;
    }
    MsFlags::from_bits_retain(bits)
}

const RESTRICTED: MsFlags = flags(&[MsFlags::MS_NOSUID, MsFlags::MS_NODEV, MsFlags::MS_NOEXEC]);
/// MS_NOSYMFOLLOW, which Linux has since 5.10.
const NO_SYMLINKS: MsFlags = MsFlags::from_bits_retain(256);
const NO_DEVICES: MsFlags = flags(&[MsFlags::MS_NOSUID, MsFlags::MS_NODEV]);

/// Where programs have their sockets and process ids.
const RUN: &str = "/run";

/// `hidepid` keeps the relay out of the app's sight.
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
            // The kernel or an earlier stage mounted it already.
            Ok(()) | Err(Errno::EBUSY) => Ok(()),
            Err(error) => Err(error.into()),
        }
    }
}

fn load_module(path: &Path) -> io::Result<()> {
    const NO_PARAMETERS: &CStr = c"";
    match finit_module(File::open(path)?, NO_PARAMETERS, ModuleInitFlags::empty()) {
        Ok(()) | Err(Errno::EEXIST) => Ok(()),
        Err(error) => Err(error.into()),
    }
}

/// The app makes its sockets here. They have the folder's group, which the relay is in: mode 0660 lets it in. A link that the app puts there
/// leads the relay nowhere, and what else it puts there fills no memory.
fn mount_socket_dir(path: &Path, group: Option<u32>) -> io::Result<()> {
    fs::create_dir_all(path)?;
    let options = format!("mode=2770,uid=0,gid={},size=1m,nr_inodes=64", group.unwrap_or(0));
    Ok(mount(Some("tmpfs"), path, Some("tmpfs"), RESTRICTED | NO_SYMLINKS, Some(options.as_str()))?)
}
