//! The folder that a pod has for its sockets: a small file system of its own.
//!
//! What an app puts into it is the app's, also a link in the place of its socket. So the file system is mounted with `nosymfollow`, and
//! the kernel refuses to follow any link in it. The flag must be given to mount(2) itself: what is set later holds in one mount
//! namespace only, and who calls the app is in another one.

use std::ffi::CString;
use std::fs::Permissions;
use std::os::fd::{AsFd, BorrowedFd};
use std::os::unix::fs::{PermissionsExt, chown};
use std::path::{Path, PathBuf};
use std::{fs, io};

use nova_daemon::socket_in;
use nova_proto::ids::PodUid;
use rustix::io::Errno;
use rustix::mount::MountFlags;
use thiserror::Error;

use crate::mounts::{self, Mount, MountTable};

/// What the mount table shows as the source.
const MOUNT_SOURCE: &str = "nova-uds";
/// No link is followed, no device opened, no program run and nobody's rights taken.
const MOUNT_FLAGS: MountFlags =
    MountFlags::NOSYMFOLLOW.union(MountFlags::NODEV).union(MountFlags::NOSUID).union(MountFlags::NOEXEC);
/// The same in the mount table.
const FLAG_NAMES: [&str; 4] = ["nosymfollow", "nodev", "nosuid", "noexec"];
/// For root and the pod's group, which all files in it get.
const MODE_OPTION: &str = "mode=2770";

/// Makes the pods' folders.
#[derive(Debug, Clone)]
pub struct VolumeProvisioner {
    /// The folder of these folders.
    pub root: PathBuf,
    /// How many bytes a pod can fill. 0 would be no limit.
    pub size: u64,
    /// How many files a pod can have, the folder itself counted. 0 would be no limit.
    pub inodes: u64,
}

/// Why a pod has no folder.
#[derive(Debug, Error)]
pub enum ProvisionError {
    /// The system refused.
    #[error("cannot {operation} {path}", path = path.display())]
    Io {
        /// What was to be done.
        operation: &'static str,
        /// With what.
        path: PathBuf,
        /// Why not.
        #[source]
        source: io::Error,
    },
    /// The kernel does not know what it is to mount.
    #[error("the kernel refuses a file system without links at {path}; that needs Linux 5.10 or newer", path = .0.display())]
    UnsupportedKernel(PathBuf),
    /// Links would be followed.
    #[error("this folder is not one that the carrier has mounted: links in it could lead anywhere; make the pod anew")]
    Unsafe,
    /// It is there, but not as it is wanted now.
    #[error("{path} is mounted already, and not as this pod needs it; delete the pod, so that it is made anew", path = .0.display())]
    Occupied(PathBuf),
}

impl VolumeProvisioner {
    /// Where the folder of `pod` is. Nothing but its uid has a say in that.
    #[must_use]
    pub fn dir(&self, pod: &PodUid) -> PathBuf {
        self.root.join(pod.as_str())
    }

    /// Lets nobody but root and this group into the folder of the folders. A user of the node may have the group of a pod by chance, and could
    /// else speak in the place of its app.
    pub(crate) fn restrict_root(&self, group: Option<u32>) -> Result<(), ProvisionError> {
        fs::create_dir_all(&self.root).map_err(io_error("make", &self.root))?;
        chown(&self.root, None, group).map_err(io_error("give to the group of the supervisors", &self.root))?;
        fs::set_permissions(&self.root, Permissions::from_mode(0o750)).map_err(io_error("close", &self.root))
    }

    /// Makes the folder of `pod` for the group `gid`. One that is there as it should be stays, with all that is in it.
    ///
    /// # Errors
    /// When there is no folder in which no link is followed. None of another kind is left then.
    pub fn provision(&self, pod: &PodUid, gid: u32) -> Result<PathBuf, ProvisionError> {
        let dir = self.dir(pod);
        fs::create_dir_all(&dir).map_err(io_error("make", &dir))?;
        let table = MountTable::read().map_err(io_error("read what is mounted at", &dir))?;
        match table.at(&dir) {
            // The table says what is mounted, and not whether it can be seen.
            Some(mount) if is_reusable(mount, gid) => verify_path(&dir)?,
            // An earlier release or somebody's hand left it, and nobody uses it.
            Some(mount) if mount.fs_type == "tmpfs" && table.other_mounts(mount).next().is_none() => {
                mounts::unmount(&dir).map_err(io_error("unmount", &dir))?;
                self.mount(&dir, gid)?;
            }
            Some(_) => return Err(ProvisionError::Occupied(dir)),
            None => self.mount(&dir, gid)?,
        }
        Ok(dir)
    }

    /// Checks that no link is followed in this folder. Whoever opens a socket in it should, each time: it costs one system call.
    ///
    /// # Errors
    /// When it is no file system of the carrier's kind.
    pub fn verify(dir: BorrowedFd<'_>) -> Result<(), ProvisionError> {
        if socket_in::is_csi_volume(dir) { Ok(()) } else { Err(ProvisionError::Unsafe) }
    }

    /// Takes the folder of `pod` away, with all that is in it. It may have gone already.
    ///
    /// # Errors
    /// When it is still there.
    pub fn remove(&self, pod: &PodUid) -> Result<(), ProvisionError> {
        let dir = self.dir(pod);
        mounts::unmount(&dir).map_err(io_error("unmount", &dir))?;
        mounts::remove_dir(&dir).map_err(io_error("remove", &dir))
    }

    fn mount(&self, dir: &Path, gid: u32) -> Result<(), ProvisionError> {
        let options = format!("{MODE_OPTION},uid=0,gid={gid},size={},nr_inodes={}", self.size, self.inodes);
        let options = CString::new(options).map_err(|error| io_error("mount", dir)(error.into()))?;
        let mounted = rustix::mount::mount(MOUNT_SOURCE, dir, "tmpfs", MOUNT_FLAGS, options.as_c_str());
        let mounted = mounted.map_err(|error| match error {
            Errno::INVAL => ProvisionError::UnsupportedKernel(dir.to_owned()),
            other => io_error("mount", dir)(other.into()),
        });
        mounted.and_then(|()| verify_path(dir)).inspect_err(|_| {
            let _ = mounts::unmount(dir).and_then(|()| mounts::remove_dir(dir));
        })
    }
}

fn verify_path(dir: &Path) -> Result<(), ProvisionError> {
    let file = fs::File::open(dir).map_err(io_error("open", dir))?;
    VolumeProvisioner::verify(file.as_fd())
}

/// Whether the carrier has mounted this for the group `gid`. Size and number of files may be those of an earlier configuration.
fn is_reusable(mount: &Mount, gid: u32) -> bool {
    let flags: Vec<&str> = mount.flags.split(',').collect();
    let options: Vec<&str> = mount.options.split(',').collect();
    let value = |key: &str| options.iter().find_map(|option| option.strip_prefix(key));
    // The table leaves user and group out where they are root's.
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
        let dir = tempfile::tempdir().expect("a folder");
        let provisioner = VolumeProvisioner { root: dir.path().join("a/uds"), size: 1, inodes: 8 };
        let group = rustix::process::getegid().as_raw();
        for _ in 0..2 {
            provisioner.restrict_root(Some(group)).expect("closed");
            let meta = fs::metadata(&provisioner.root).expect("it is there");
            assert_eq!((meta.mode() & 0o7777, meta.gid()), (0o750, group));
        }
    }

    #[test]
    fn names_minimum_kernel_version() {
        assert!(ProvisionError::UnsupportedKernel("/a".into()).to_string().ends_with("needs Linux 5.10 or newer"));
    }
}
