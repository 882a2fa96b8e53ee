//! Provisions each pod's socket directory as a small, separate tmpfs.
//!
//! The app controls the directory's contents and could replace its socket with a symlink, so the file system is mounted
//! with `nosymfollow`. The flag must be passed to the initial mount(2): a remount only affects one mount namespace, and
//! the app's clients run in another.

use std::ffi::CString;
use std::fs::Permissions;
use std::os::fd::{AsFd, BorrowedFd};
use std::os::unix::fs::{PermissionsExt, chown};
use std::path::{Path, PathBuf};
use std::{fs, io};

use nova_daemon::mount_table::{Mount, MountTable};
use nova_daemon::net::pod_socket;
use nova_proto::ids::PodUid;
use rustix::io::Errno;
use rustix::mount::MountFlags;
use thiserror::Error;

use crate::mounts;

/// Mount source shown in the mount table.
const MOUNT_SOURCE: &str = "nova-uds";
/// Mount flags that disable symlinks, devices, setuid and execution.
const MOUNT_FLAGS: MountFlags =
    MountFlags::NOSYMFOLLOW.union(MountFlags::NODEV).union(MountFlags::NOSUID).union(MountFlags::NOEXEC);
/// [`MOUNT_FLAGS`] as they appear in the mount table.
const FLAG_NAMES: [&str; 4] = ["nosymfollow", "nodev", "nosuid", "noexec"];
/// Grants access to root and the pod's group. The setgid bit makes new files inherit that group.
const MODE_OPTION: &str = "mode=2770";

/// Creates and removes pod socket volumes.
#[derive(Debug, Clone)]
pub struct VolumeProvisioner {
    /// Parent of the per-pod directories.
    pub root: PathBuf,
    /// Size limit per volume in bytes. 0 means unlimited.
    pub size: u64,
    /// Inode limit per volume, including its root directory. 0 means unlimited.
    pub inodes: u64,
}

/// An error provisioning a volume.
#[derive(Debug, Error)]
pub enum ProvisionError {
    #[error("cannot {operation} {path}", path = path.display())]
    Io { operation: &'static str, path: PathBuf, source: io::Error },
    #[error("the kernel rejected a nosymfollow mount at {path}; the driver needs Linux 5.10 or newer", path = .0.display())]
    UnsupportedKernel(PathBuf),
    #[error("directory is not a volume of this driver, so symlinks in it could point anywhere; recreate the pod")]
    Unsafe,
    #[error("{path} is already mounted with different options; delete the pod so that it is recreated", path = .0.display())]
    Occupied(PathBuf),
}

impl VolumeProvisioner {
    /// Returns the directory of `pod`, which depends only on its UID.
    pub fn dir(&self, pod: &PodUid) -> PathBuf {
        self.root.join(pod.as_str())
    }

    /// Restricts the root directory to root and `group`. Otherwise a host user that happens to share a pod's GID could
    /// impersonate its app.
    pub(crate) fn restrict_root(&self, group: Option<u32>) -> Result<(), ProvisionError> {
        fs::create_dir_all(&self.root).map_err(io_error("create", &self.root))?;
        chown(&self.root, None, group).map_err(io_error("set the supervisor group on", &self.root))?;
        fs::set_permissions(&self.root, Permissions::from_mode(0o750))
            .map_err(io_error("restrict access to", &self.root))
    }

    /// Mounts the volume of `pod` for group `gid`. An existing matching volume is kept with its contents.
    ///
    /// # Errors
    /// Fails if a `nosymfollow` volume cannot be provided. No unsafe mount is left behind.
    pub fn provision(&self, pod: &PodUid, gid: u32) -> Result<PathBuf, ProvisionError> {
        let dir = self.dir(pod);
        fs::create_dir_all(&dir).map_err(io_error("create", &dir))?;

        let table = MountTable::read().map_err(io_error("read the mount table for", &dir))?;
        match table.at(&dir) {
            // The mount table does not show whether the mount is hidden by another.
            Some(mount) if is_reusable(mount, gid) => verify_path(&dir)?,
            // An unused leftover from an earlier release or a manual mount.
            Some(mount) if mount.fs_type == "tmpfs" && table.other_mounts(mount).next().is_none() => {
                mounts::unmount(&dir).map_err(io_error("unmount", &dir))?;
                self.mount(&dir, gid)?;
            }
            Some(_) => return Err(ProvisionError::Occupied(dir)),
            None => self.mount(&dir, gid)?,
        }

        Ok(dir)
    }

    /// Checks that `dir` is a `nosymfollow` volume of this driver. This costs one syscall and should precede every
    /// socket open.
    ///
    /// # Errors
    /// Returns [`ProvisionError::Unsafe`] if it is not.
    pub fn verify(dir: BorrowedFd<'_>) -> Result<(), ProvisionError> {
        if pod_socket::is_csi_volume(dir) { Ok(()) } else { Err(ProvisionError::Unsafe) }
    }

    /// Unmounts and removes the volume of `pod`. Succeeds if it is already gone.
    pub fn remove(&self, pod: &PodUid) -> Result<(), ProvisionError> {
        remove_volume(&self.dir(pod))
    }

    fn mount(&self, dir: &Path, gid: u32) -> Result<(), ProvisionError> {
        let options = format!("{MODE_OPTION},uid=0,gid={gid},size={},nr_inodes={}", self.size, self.inodes);
        let options = CString::new(options).map_err(|error| io_error("mount", dir)(error.into()))?;

        let result = match rustix::mount::mount(MOUNT_SOURCE, dir, "tmpfs", MOUNT_FLAGS, options.as_c_str()) {
            Ok(()) => verify_path(dir),
            Err(Errno::INVAL) => Err(ProvisionError::UnsupportedKernel(dir.to_owned())),
            Err(error) => Err(io_error("mount", dir)(error.into())),
        };
        if result.is_err() {
            let _ = remove_volume(dir);
        }
        result
    }
}

fn remove_volume(dir: &Path) -> Result<(), ProvisionError> {
    mounts::unmount(dir).map_err(io_error("unmount", dir))?;
    mounts::remove_dir(dir).map_err(io_error("remove", dir))
}

fn verify_path(dir: &Path) -> Result<(), ProvisionError> {
    let file = fs::File::open(dir).map_err(io_error("open", dir))?;
    VolumeProvisioner::verify(file.as_fd())
}

/// Returns whether this driver mounted `mount` for group `gid`. Size and inode limits may come from an earlier
/// configuration.
fn is_reusable(mount: &Mount, gid: u32) -> bool {
    let flags: Vec<&str> = mount.flags.split(',').collect();
    let options: Vec<&str> = mount.options.split(',').collect();
    let value = |key: &str| options.iter().find_map(|option| option.strip_prefix(key));

    // The mount table omits `uid` and `gid` when they are 0.
    mount.fs_type == "tmpfs"
        && FLAG_NAMES.iter().all(|flag| flags.contains(flag))
        && options.contains(&MODE_OPTION)
        && value("uid=").is_none()
        && value("gid=").unwrap_or("0") == gid.to_string()
}

pub(crate) fn io_error(operation: &'static str, path: &Path) -> impl FnOnce(io::Error) -> ProvisionError {
    move |source| ProvisionError::Io { operation, path: path.to_owned(), source }
}

#[cfg(test)]
mod tests {
    use std::os::unix::fs::MetadataExt;

    use super::*;

    fn mount(flags: &str, options: &str) -> Mount {
        Mount {
            device: "0:50".to_owned(),
            root: "/".into(),
            mount_point: "/run/aether/uds/a".into(),
            flags: flags.to_owned(),
            is_shared: false,
            fs_type: "tmpfs".to_owned(),
            options: options.to_owned(),
        }
    }

    #[test]
    fn reuses_only_matching_mounts() {
        let flags = "rw,nosuid,nodev,noexec,relatime,nosymfollow";
        assert!(is_reusable(&mount(flags, "rw,size=1024k,nr_inodes=64,mode=2770,gid=65532"), 65532));
        assert!(is_reusable(&mount(flags, "rw,size=2048k,nr_inodes=64,mode=2770"), 0));

        for (flags, options) in [
            (flags, "rw,mode=2770,gid=65533"),
            (flags, "rw,mode=2770"),
            (flags, "rw,mode=2777,gid=65532"),
            (flags, "rw,mode=2770,uid=1000,gid=65532"),
            ("rw,nosuid,nodev,noexec,relatime", "rw,mode=2770,gid=65532"),
            ("rw,nosymfollow", "rw,mode=2770,gid=65532"),
        ] {
            assert!(!is_reusable(&mount(flags, options), 65532), "{flags} {options}");
        }

        let other = Mount { fs_type: "ramfs".to_owned(), ..mount(flags, "rw,mode=2770,gid=65532") };
        assert!(!is_reusable(&other, 65532));
    }

    #[test]
    fn restricts_root_to_supervisor_group() {
        let dir = tempfile::tempdir().unwrap();
        let provisioner = VolumeProvisioner { root: dir.path().join("a/uds"), size: 1, inodes: 8 };
        let group = rustix::process::getegid().as_raw();
        for _ in 0..2 {
            provisioner.restrict_root(Some(group)).unwrap();
            let meta = fs::metadata(&provisioner.root).unwrap();
            assert_eq!((meta.mode() & 0o7777, meta.gid()), (0o750, group));
        }
    }

    #[test]
    fn names_minimum_kernel_version() {
        assert!(ProvisionError::UnsupportedKernel("/a".into()).to_string().ends_with("needs Linux 5.10 or newer"));
    }
}
