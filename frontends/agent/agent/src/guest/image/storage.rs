//! The file systems of a container: disks for a microVM, directories on the host's kernel, and shares for both.
//!
//! The host never mounts or parses a disk that a guest has written to.

use std::collections::BTreeMap;
use std::fs;
use std::io::{self, Read};
use std::os::unix::fs::MetadataExt;
use std::path::{Path, PathBuf};
use std::process::{Command, Stdio};
use std::sync::{Arc, Mutex};

use nova_daemon::files;
use nova_images::store::{Image, ImageStore, Tool, ToolRunner};
use nova_launcher::{SHARED_FILE_NAME, STORAGE_DIR, Share, is_rootless};
use nova_model::MountSource as Requested;
use nova_proto::container::{Mount, MountSource, Storage, VOLUME_DATA_DIR};

use super::find_program;
use super::tools::JailedTools;
use crate::guest::{GuestError, io_error};
use crate::host::dirs;
use crate::lock;

/// The subdirectory of a container's directory that holds its writable layer.
pub(crate) const LAYER_DIR: &str = "layer";
/// Capacity of a disk. The file is sparse, and starts at less than 1 MiB.
const DISK_BYTES: u64 = 64 << 30;
/// The owner that a user namespace shows for files of unmapped users.
const OVERFLOW_ID: u32 = 65534;

/// A file system that a guest receives.
#[derive(Debug)]
pub(crate) struct Device {
    /// Serial number, virtio-fs tag or name in [`STORAGE_DIR`].
    pub(crate) name: String,
    pub(crate) source: DeviceSource,
}

#[derive(Debug)]
pub(crate) enum DeviceSource {
    Disk {
        path: PathBuf,
        read_only: bool,
    },
    Directory(PathBuf),
    Share {
        share: Share,
        owner: ShareOwner,
        /// UID as which a microVM sees that owner, so that an app that is not root can write.
        app_uid: Option<u32>,
    },
}

/// The owner on the host of the files that a microVM creates in a share.
#[derive(Debug, Clone, Copy, PartialEq, Eq)]
pub(crate) enum ShareOwner {
    /// The user of the host who works with the files.
    Host { uid: u32, gid: u32 },
    /// The guest's own IDs. Only guests use the files of a volume.
    Guests,
}

/// Creates and lists the file systems of one boot. All methods block.
pub(super) struct Devices {
    state_dir: PathBuf,
    uses_directories: bool,
    private: Vec<PathBuf>,
    protected: Vec<PathBuf>,
    user: Option<String>,
    image: Image,
    tools: JailedTools,
    list: Vec<Device>,
    volumes: BTreeMap<String, Storage>,
}

impl Devices {
    pub(super) fn new(
        dir: &Path,
        uses_directories: bool,
        private: &[PathBuf],
        protected: &[PathBuf],
        user: Option<&str>,
        image: Image,
        tools: JailedTools,
    ) -> Self {
        Self {
            state_dir: dir.to_owned(),
            uses_directories,
            private: private.to_vec(),
            protected: protected.to_vec(),
            user: user.map(str::to_owned),
            image,
            tools,
            list: Vec::new(),
            volumes: BTreeMap::new(),
        }
    }

    pub(super) fn into_list(self) -> Vec<Device> {
        self.list
    }

    pub(super) fn image(&mut self) -> Result<Storage, GuestError> {
        let source = if self.uses_directories {
            let store = ImageStore::new(&self.state_dir.join("images"));
            let unpacked = store.unpacked(&self.image, &self.tools);
            DeviceSource::Directory(unpacked.map_err(io_error("unpack", &self.image.root))?)
        } else {
            DeviceSource::Disk { path: self.image.root.clone(), read_only: true }
        };
        Ok(self.add("image".into(), source))
    }

    /// Returns the writable layer in the container's directory. It starts empty whenever the image changes.
    pub(super) fn writable(&mut self, container_dir: &Path) -> Result<Storage, GuestError> {
        let dir = container_dir.join(LAYER_DIR);
        let marker = dir.join(self.image.id.as_str());
        if !marker.exists() {
            remove_tree(&dir)?;
            dirs::create(&dir, 0o700, None, None).map_err(io_error("create", &dir))?;
            fs::write(&marker, "").map_err(io_error("create", &dir))?;
        }

        let source = self.create(&dir, "writable")?;
        Ok(self.add("writable".into(), source))
    }

    pub(super) fn mount(
        &mut self,
        mount: &nova_model::Mount,
        all: &[nova_model::Mount],
        workspace: &Path,
    ) -> Result<Mount, GuestError> {
        let source = match &mount.source {
            Requested::Host(path) => self.share(path, mount.read_only)?,
            Requested::Volume(name) => {
                let is_read_only = all.iter().all(|other| other.read_only || other.source != mount.source);
                MountSource::Volume(self.volume(name, is_read_only)?)
            }
            Requested::Tmpfs => MountSource::Tmpfs,
            Requested::Null => MountSource::Null,
            Requested::Workspace => MountSource::Workspace(self.workspace(workspace)?),
        };
        Ok(Mount { target: mount.target.clone(), source, read_only: mount.read_only, options: mount.options.clone() })
    }

    fn volume(&mut self, name: &str, is_read_only: bool) -> Result<Storage, GuestError> {
        if let Some(storage) = self.volumes.get(name) {
            return Ok(storage.clone());
        }

        let dir = self.state_dir.join("volumes");
        let path = dir.join(name);
        let source = if !self.uses_directories && path.exists() {
            let source = path.canonicalize().map_err(io_error("open the volume", &path))?;
            // The first guest must be able to copy the image's files.
            let read_only = is_read_only && source.join(VOLUME_DATA_DIR).symlink_metadata().is_ok();
            let share = Share { source, read_only, private: Vec::new(), protected: Vec::new() };
            DeviceSource::Share { share, owner: ShareOwner::Guests, app_uid: self.app_uid() }
        } else {
            self.create(&dir, name)?
        };

        let storage = self.add(format!("vol{}", self.list.len()), source);
        self.volumes.insert(name.to_owned(), storage.clone());
        Ok(storage)
    }

    /// Unlike a volume, a workspace is never a disk, so that the host can read it.
    fn workspace(&mut self, path: &Path) -> Result<Storage, GuestError> {
        let path = path.canonicalize().map_err(io_error("open the workspace", path))?;
        let source = if self.uses_directories {
            DeviceSource::Directory(path)
        } else {
            let share = Share { source: path, read_only: false, private: Vec::new(), protected: Vec::new() };
            DeviceSource::Share { share, owner: ShareOwner::Host { uid: 0, gid: 0 }, app_uid: self.app_uid() }
        };

        Ok(self.add(format!("share{}", self.list.len()), source))
    }

    fn share(&mut self, path: &Path, read_only: bool) -> Result<MountSource, GuestError> {
        let private = self.private.clone();
        let protected = self.protected.clone();
        let share = Share { source: path.to_owned(), read_only, private, protected };
        let reject = |cause: String| GuestError::Placement(format!("cannot share {}: {cause}", path.display()));

        let meta = share.open_source().and_then(|file| file.metadata()).map_err(|error| reject(error.to_string()))?;
        let forbidden = share.forbidden_ancestor().map_err(|error| reject(error.to_string()))?;
        if let Some(dir) = forbidden {
            return Err(reject(format!("{} is private to the node; share another path", dir.display())));
        }
        if !read_only && self.protected.iter().flat_map(fs::canonicalize).any(|dir| path.starts_with(dir)) {
            return Err(reject("it holds the node's programs; share it read-only".into()));
        }
        if !meta.is_dir() && !meta.is_file() {
            return Err(reject("only directories and regular files can be shared".into()));
        }

        let [uid, gid] = [meta.uid(), meta.gid()].map(|id| if id == OVERFLOW_ID && is_rootless() { 0 } else { id });
        let app_uid = if self.uses_directories { None } else { self.app_uid() };
        let source = DeviceSource::Share { share, owner: ShareOwner::Host { uid, gid }, app_uid };
        let storage = self.add(format!("share{}", self.list.len()), source);
        Ok(MountSource::Bind { storage, file: meta.is_file().then(|| SHARED_FILE_NAME.to_owned()) })
    }

    /// Returns the app's UID unless it is root. This only affects how files appear, and the guest resolves the user
    /// again.
    fn app_uid(&self) -> Option<u32> {
        let name = self.user.as_deref()?.split(':').next()?;
        let uid = match name.parse() {
            Ok(uid) => uid,
            Err(_) => {
                let passwd = read_passwd(&self.image.root, &self.tools)?;
                find_uid(&passwd, name)?
            }
        };
        if (1..u32::MAX).contains(&uid) { Some(uid) } else { None }
    }

    /// Returns the disk or directory `name` in `dir`, creating it if it is missing.
    fn create(&self, dir: &Path, name: &str) -> Result<DeviceSource, GuestError> {
        if self.uses_directories {
            let path = dir.join(name);
            if !path.exists() {
                dirs::create(&path, 0o755, None, None).map_err(io_error("create", &path))?;
            }
            return Ok(DeviceSource::Directory(path));
        }

        let path = disk_path(dir, name);
        if !path.exists() {
            create_disk(dir, &path)?;
        }
        Ok(DeviceSource::Disk { path, read_only: false })
    }

    fn add(&mut self, name: String, source: DeviceSource) -> Storage {
        let storage = match source {
            _ if self.uses_directories => Storage::Directory(Path::new(STORAGE_DIR).join(&name)),
            DeviceSource::Share { .. } => Storage::Share(name.clone()),
            _ => Storage::Disk(name.clone()),
        };
        self.list.push(Device { name, source });
        storage
    }
}

fn disk_path(dir: &Path, name: &str) -> PathBuf {
    dir.join(format!("{name}.ext4"))
}

/// Creates an empty journaled ext4 file system. It appears at `path` only once it is complete.
fn create_disk(dir: &Path, path: &Path) -> Result<(), GuestError> {
    let mut mkfs = Command::new(find_program("mkfs.ext4", None)?);
    // Backup superblocks and a zeroed journal would only make the file less sparse.
    mkfs.args(["-q", "-F", "-m0", "-O", "sparse_super2,^resize_inode", "-J", "size=64"]);
    mkfs.args(["-E", "lazy_journal_init=1,root_owner=0:0"]);

    let mut create = || {
        let file = tempfile::Builder::new().prefix(".new").tempfile_in(dir)?;
        file.as_file().set_len(DISK_BYTES)?;

        let output = mkfs.arg(file.path()).output()?;
        if !output.status.success() {
            return Err(io::Error::other(String::from_utf8_lossy(&output.stderr).trim()));
        }

        file.persist_noclobber(path)?;
        fs::File::open(dir)?.sync_all()
    };
    create().map_err(io_error("create the disk", path))
}

/// Reads the start of an image's `/etc/passwd`.
fn read_passwd(image: &Path, tools: &JailedTools) -> Option<Vec<u8>> {
    let args = &["-cat", image.to_str()?, "etc/passwd"];
    let tool = Tool { program: "unsquashfs", args, input: Some(image), output: None, extracts: false };
    let mut unsquashfs = tools.command(&tool).ok()?;
    let mut child = unsquashfs.stdin(Stdio::null()).stdout(Stdio::piped()).spawn().ok()?;

    let mut passwd = Vec::new();
    let was_read = match child.stdout.take() {
        Some(output) => output.take(1 << 20).read_to_end(&mut passwd).is_ok(),
        None => false,
    };

    let _ = child.kill();
    let _ = child.wait();
    if was_read { Some(passwd) } else { None }
}

/// Looks up a user in a passwd(5) file, whose comment fields may have any encoding.
fn find_uid(passwd: &[u8], name: &str) -> Option<u32> {
    let passwd = String::from_utf8_lossy(passwd);
    passwd.lines().find_map(|line| {
        let fields = line.strip_prefix(name)?.strip_prefix(':')?;
        let uid = fields.split(':').nth(1)?;
        uid.parse().ok()
    })
}

pub(super) fn remove_tree(dir: &Path) -> Result<(), GuestError> {
    files::remove_tree(dir).map_err(io_error("remove", dir))
}

/// Explains how to share the data of the volume `name`, which is a disk.
pub fn sharing_remedy(name: &str) -> String {
    format!(
        "to share its data, stop its workloads, copy it with `nova run --rm -v {name}:/from:ro -v \
         {name}-shared:/to:shared busybox cp -a /from/. /to`, and use {name}-shared"
    )
}

/// The pod that holds each volume disk. Its lock also decides whether a new volume becomes a disk or a directory.
#[derive(Debug, Clone)]
pub(super) struct VolumeClaims {
    dir: PathBuf,
    holders: Arc<Mutex<BTreeMap<String, String>>>,
}

/// A pod's exclusive use of its volume disks, which ends on drop.
#[derive(Debug)]
pub(crate) struct VolumeClaim {
    claims: VolumeClaims,
    holder: String,
}

impl VolumeClaims {
    pub(super) fn new(dir: PathBuf) -> Self {
        Self { dir, holders: Arc::default() }
    }

    /// See [`ImageHost::share_volume`](super::ImageHost::share_volume).
    pub(super) fn share(&self, name: &str) -> Result<bool, GuestError> {
        let holders = lock(&self.holders);
        if holders.contains_key(name) || disk_path(&self.dir, name).exists() {
            return Ok(false);
        }

        let path = self.dir.join(name);
        if !path.exists() {
            dirs::create(&path, 0o755, None, None).map_err(io_error("create", &path))?;
        }
        Ok(true)
    }

    /// Claims the volumes that are not directories.
    /// `holder` identifies the pod, and names it in errors.
    pub(super) fn claim(&self, holder: &str, mut names: Vec<&str>) -> Result<VolumeClaim, GuestError> {
        let mut holders = lock(&self.holders);
        names.retain(|name| !self.dir.join(name).exists());

        if let Some((name, holder)) = names.iter().find_map(|name| holders.get_key_value(*name)) {
            let message = format!("volume {name} is in use by {holder}, and a disk serves one VM at a time");
            return Err(GuestError::Program(format!("{message}: stop that workload; {}", sharing_remedy(name))));
        }
        holders.extend(names.into_iter().map(|name| (name.to_owned(), holder.to_owned())));
        Ok(VolumeClaim { claims: self.clone(), holder: holder.to_owned() })
    }
}

impl Drop for VolumeClaim {
    fn drop(&mut self) {
        lock(&self.claims.holders).retain(|_, holder| *holder != self.holder);
    }
}

#[cfg(test)]
mod tests {
    use super::*;

    #[test]
    fn finds_uid_in_latin1_passwd() {
        let passwd = b"apple:x:5:5:Jos\xe9:/:/bin/sh\napp:x:1000:1000::/:/bin/sh\n";
        assert_eq!(find_uid(passwd, "app"), Some(1000));
        assert_eq!(find_uid(passwd, "ap"), None);
    }

    #[test]
    fn directory_never_hides_disk() {
        let dir = tempfile::tempdir().unwrap();
        let claims = VolumeClaims::new(dir.path().to_owned());
        fs::write(disk_path(dir.path(), "old"), "").unwrap();
        assert!(claims.share("new").unwrap());

        let _first = claims.claim("a", vec!["new", "booting"]).unwrap();
        claims.claim("b", vec!["new"]).unwrap();
        for name in ["old", "booting"] {
            assert!(!claims.share(name).unwrap() && !dir.path().join(name).exists(), "{name}");
        }
    }

    #[test]
    fn volume_has_one_holder() {
        let dir = tempfile::tempdir().unwrap();
        let claims = VolumeClaims::new(dir.path().to_owned());
        let first = claims.claim("a", vec!["data", "data"]).unwrap();
        let error = claims.claim("b", vec!["logs", "data"]).unwrap_err().to_string();
        assert!(error.starts_with("volume data is in use by a,"), "{error}");
        drop((claims.claim("c", vec!["logs"]).unwrap(), first));
        claims.claim("b", vec!["logs", "data"]).unwrap();
    }
}
