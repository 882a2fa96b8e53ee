//! Mount setup for process guests and muxers. All mounts are made in a private mount namespace and disappear with it.

use std::fs;
use std::os::fd::{AsFd, OwnedFd};
use std::os::unix::fs::PermissionsExt;
use std::path::{Path, PathBuf};

use anyhow::Context;
use nix::mount::{MsFlags, mount};
use nix::sys::stat::{Mode, umask};
use nix::sys::statvfs::{FsFlags, statvfs};
use nova_proto::link::{GUEST_SOCKET_DIR, HOST_SOCKET_DIR};
use rustix::fs::{CWD, OFlags, openat};
use serde::{Deserialize, Serialize};

use super::overlay::Overlays;
use super::share::{self, Share};

const NONE: Option<&str> = None;
/// `MS_NOSYMFOLLOW`, available since Linux 5.10.
const MS_NOSYMFOLLOW: MsFlags = MsFlags::from_bits_retain(256);

/// Directory of a container's file systems in a process guest.
pub const STORAGE_DIR: &str = "/run/nova/storage";

/// The file system layout of a process guest.
#[derive(Debug, Clone, Serialize, Deserialize)]
pub struct Mounts {
    /// Empty directory in which the guest's `/run` is staged.
    pub stage: PathBuf,
    /// `guest.json`, copied to `/run/nova/guest.json`.
    pub config: PathBuf,
    /// Mounted read-only at `/run/nova/bin`.
    pub programs: PathBuf,
    /// Mounted at `/run/nova/link`.
    pub link: LinkMount,
    /// Group of the app's sockets. Defaults to the agent's group.
    #[serde(default)]
    pub sockets_gid: Option<u32>,
    /// Paths to cover with empty directories.
    pub hide: Vec<PathBuf>,
    /// Set if the guest runs an image.
    #[serde(default)]
    pub container: Option<ContainerMounts>,
}

/// The sockets between a guest and the host.
#[derive(Debug, Clone, Serialize, Deserialize)]
#[serde(rename_all = "snake_case")]
pub enum LinkMount {
    /// A directory that the guest shares only with its muxer.
    Muxer(PathBuf),
    /// The pod's directory. The guest gets the subdirectory of its own sockets, and that of the supervisors' read-only.
    Direct(PathBuf),
}

/// The additional mounts of a process guest that runs an image.
#[derive(Debug, Clone, Default, Serialize, Deserialize)]
pub struct ContainerMounts {
    /// Mounted at `/run/nova/crun`.
    pub crun: PathBuf,
    /// Directories of the agent, by their names in [`STORAGE_DIR`].
    pub directories: Vec<(String, PathBuf)>,
    /// Shares, by their names in [`STORAGE_DIR`].
    pub shares: Vec<(String, Share)>,
}

/// Stops mount propagation in both directions. The caller must be in its own mount namespace.
pub(super) fn make_private() -> anyhow::Result<()> {
    mount(NONE, "/", NONE, MsFlags::MS_REC | MsFlags::MS_PRIVATE, NONE).context("cannot make mounts private")
}

/// Lets only the host's mount changes propagate. Its unmounts must arrive here, or those file systems would stay busy.
pub(super) fn make_slave() -> anyhow::Result<()> {
    mount(NONE, "/", NONE, MsFlags::MS_REC | MsFlags::MS_SLAVE, NONE).context("cannot set mount propagation to slave")
}

/// Covers `/run` with a tmpfs that holds only `link` and `dirs`, by their names in `/run/nova`. The caller must be in
/// its own mount namespace.
pub(super) fn replace_run(stage: &Path, link: &LinkMount, dirs: &[(String, PathBuf)]) -> anyhow::Result<()> {
    make_slave()?;
    fs::create_dir_all(stage).context("cannot create the staging directory")?;
    tmpfs(stage, "mode=0755")?;

    let nova = stage.join("nova");
    fs::create_dir(&nova)?;
    set_mode(&nova, 0o755)?;
    link.apply(&nova)?;
    for (name, dir) in dirs {
        bind_dir(dir, &nova.join(name))?;
    }

    bind(stage, Path::new("/run"))
}

/// Remounts `dir` with `nosymfollow`. The caller must be in its own mount namespace.
pub(super) fn remount_nosymfollow(dir: &Path) -> anyhow::Result<()> {
    make_slave()?;
    bind(dir, dir)?;
    let flags = MsFlags::MS_BIND | MsFlags::MS_REMOUNT | MS_NOSYMFOLLOW | locked_flags(dir)?;
    mount(NONE, dir, NONE, flags, NONE).with_context(|| format!("cannot remount {} with nosymfollow", dir.display()))
}

/// Mounts the procfs of the caller's PID namespace.
pub(super) fn mount_procfs() {
    // The kernel rejects a new procfs if parts of /proc are masked, as in a container. The old one will do.
    let _ = mount(Some("proc"), "/proc", Some("proc"), MsFlags::MS_NOSUID | MsFlags::MS_NODEV, NONE);
}

impl Mounts {
    /// Sets up the guest's mounts. `/run` is staged elsewhere first, because its sources may be under `/run` or `/tmp`.
    pub(super) fn apply(&self) -> anyhow::Result<Overlays> {
        make_slave()?;
        fs::create_dir_all(&self.stage).context("cannot create the staging directory")?;
        tmpfs(&self.stage, "mode=0755")?;

        let nova = self.stage.join("nova");
        let hosts = nova.join("hosts");
        fs::create_dir(&nova)?;
        fs::write(&hosts, "")?;
        set_mode(&nova, 0o755)?;
        set_mode(&hosts, 0o644)?;
        fs::copy(&self.config, nova.join("guest.json")).context("cannot copy guest.json")?;
        self.mount_socket_dir(&nova.join("sockets"))?;

        let programs = nova.join("bin");
        bind_dir(&self.programs, &programs)?;
        remount_read_only(&programs)?;

        self.link.apply(&nova)?;
        let overlays = match &self.container {
            Some(container) => container.apply(&nova)?,
            None => Overlays::default(),
        };

        bind(&hosts, Path::new("/etc/hosts"))?;
        bind(&self.stage, Path::new("/run"))?;

        for dir in self.hide.iter().filter(|dir| dir.exists()) {
            tmpfs(dir, "mode=0755,size=4k")?;
        }
        tmpfs(Path::new("/tmp"), "mode=1777")?;

        std::env::set_current_dir("/").context("cannot change directory to /")?;
        Ok(overlays)
    }

    /// Mounts the directory for the app's ingress sockets. As in a microVM, the relay has group access and cannot
    /// follow symlinks.
    fn mount_socket_dir(&self, target: &Path) -> anyhow::Result<()> {
        fs::create_dir(target)?;
        let flags = MsFlags::MS_NOSUID | MsFlags::MS_NODEV | MsFlags::MS_NOEXEC | MS_NOSYMFOLLOW;
        let options = format!("mode=2770,uid=0,gid={},size=1m,nr_inodes=64", self.sockets_gid.unwrap_or(0));
        mount(Some("tmpfs"), target, Some("tmpfs"), flags, Some(options.as_str()))
            .context("cannot mount the socket directory")
    }
}

impl LinkMount {
    /// Adds `link` to `nova`, the staged `/run/nova`.
    fn apply(&self, nova: &Path) -> anyhow::Result<()> {
        let link = nova.join("link");
        match self {
            Self::Muxer(dir) => bind_dir(dir, &link),
            Self::Direct(dir) => {
                mount_direct_link(dir, &link).with_context(|| format!("cannot mount the sockets in {}", dir.display()))
            }
        }
    }
}

/// Supervisors can write to `pod_dir`, so neither the launcher nor the guest follows a symlink there.
fn mount_direct_link(pod_dir: &Path, link: &Path) -> anyhow::Result<()> {
    let pod_dir = open_real_dir(CWD, pod_dir)?;
    fs::create_dir(link)?;
    set_mode(link, 0o755)?;

    mount_sockets(&pod_dir, link, HOST_SOCKET_DIR, MsFlags::MS_RDONLY)?;
    mount_sockets(&pod_dir, link, GUEST_SOCKET_DIR, MsFlags::empty())
}

fn mount_sockets(pod_dir: &OwnedFd, link: &Path, name: &str, access: MsFlags) -> anyhow::Result<()> {
    let source = open_real_dir(pod_dir, Path::new(name))?;
    let tree = share::clone_tree(source, Path::new(""))?;

    let target = link.join(name);
    fs::create_dir(&target)?;
    share::attach(&tree, &target)?;

    let restrictions = access | MS_NOSYMFOLLOW | MsFlags::MS_NOSUID | MsFlags::MS_NODEV | MsFlags::MS_NOEXEC;
    let flags = MsFlags::MS_BIND | MsFlags::MS_REMOUNT | restrictions | locked_flags(&target)?;
    Ok(mount(NONE, &target, NONE, flags, NONE)?)
}

fn open_real_dir(parent: impl AsFd, path: &Path) -> rustix::io::Result<OwnedFd> {
    let flags = OFlags::PATH | OFlags::DIRECTORY | OFlags::NOFOLLOW | OFlags::CLOEXEC;
    openat(parent, path, flags, rustix::fs::Mode::empty())
}

impl ContainerMounts {
    /// Adds the mounts to `nova`, the staged `/run/nova`, and drops the agent's umask.
    fn apply(&self, nova: &Path) -> anyhow::Result<Overlays> {
        umask(Mode::from_bits_truncate(0o022));

        let shares: Vec<&Share> = self.shares.iter().map(|(_, share)| share).collect();
        let views = share::open_views(&shares)?;

        // From a writable mount, crun would execute a copy of itself, which has no path for AppArmor to match.
        let crun = nova.join("crun");
        fs::write(&crun, "")?;
        bind(&self.crun, &crun)?;
        remount_read_only(&crun)?;

        let storage = nova.join("storage");
        fs::create_dir(&storage)?;
        set_mode(&storage, 0o700)?;

        for (name, dir) in &self.directories {
            bind_dir(dir, &storage.join(name))?;
        }

        let empty = storage.join("empty");
        fs::create_dir(&empty)?;

        let mut overlays = Overlays::default();
        for ((name, share), view) in self.shares.iter().zip(&views) {
            let target = storage.join(name);
            fs::create_dir(&target)?;
            share::mount_view(view, &target)?;

            if share.read_only {
                overlays.cover_share(&target, &empty).with_context(|| {
                    format!("cannot share {} read-only through overlayfs; use a microVM", share.source.display())
                })?;
            }
        }

        Ok(overlays)
    }
}

fn set_mode(path: &Path, mode: u32) -> std::io::Result<()> {
    fs::set_permissions(path, fs::Permissions::from_mode(mode))
}

fn tmpfs(target: &Path, options: &str) -> anyhow::Result<()> {
    let flags = MsFlags::MS_NOSUID | MsFlags::MS_NODEV;
    mount(Some("tmpfs"), target, Some("tmpfs"), flags, Some(options))
        .with_context(|| format!("cannot mount tmpfs on {}", target.display()))
}

fn bind_dir(from: &Path, to: &Path) -> anyhow::Result<()> {
    fs::create_dir(to).with_context(|| format!("cannot create {}", to.display()))?;
    bind(from, to)
}

fn bind(from: &Path, to: &Path) -> anyhow::Result<()> {
    mount(Some(from), to, NONE, MsFlags::MS_BIND | MsFlags::MS_REC, NONE)
        .with_context(|| format!("cannot bind-mount {} on {}", from.display(), to.display()))
}

fn remount_read_only(path: &Path) -> anyhow::Result<()> {
    let flags = MsFlags::MS_BIND | MsFlags::MS_REMOUNT | MsFlags::MS_RDONLY | locked_flags(path)?;
    mount(NONE, path, NONE, flags, NONE).with_context(|| format!("cannot make {} read-only", path.display()))
}

/// Returns the mount's locked flags, which a remount in a user namespace must preserve.
fn locked_flags(path: &Path) -> anyhow::Result<MsFlags> {
    let current = statvfs(path).context("cannot read mount flags")?.flags();
    let flags = [
        (FsFlags::ST_NOSUID, MsFlags::MS_NOSUID),
        (FsFlags::ST_NODEV, MsFlags::MS_NODEV),
        (FsFlags::ST_NOEXEC, MsFlags::MS_NOEXEC),
        (FsFlags::ST_NOATIME, MsFlags::MS_NOATIME),
        (FsFlags::ST_NODIRATIME, MsFlags::MS_NODIRATIME),
        (FsFlags::ST_RELATIME, MsFlags::MS_RELATIME),
    ];
    Ok(flags.into_iter().filter(|(fs_flag, _)| current.contains(*fs_flag)).map(|(_, flag)| flag).collect())
}
