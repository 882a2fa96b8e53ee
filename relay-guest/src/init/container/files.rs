//! `nova-init files`: serves one [`FileRequest`] on its standard streams.
//!
//! It is a separate process, so that it can enter the container's root and be killed with its session. The container
//! cannot see it, and its root has no `/proc` whose links could lead out.

use std::fs::File;
use std::io::{self, BufWriter, ErrorKind, Write};
use std::os::fd::AsFd;
use std::os::unix::fs::{MetadataExt, chroot};
use std::path::{Path, PathBuf};

use nix::sched::{CloneFlags, unshare};
use nix::sys::stat::{Mode, umask};
use nova_archive::{Destination, Owner, Source};
use nova_linux::root_dir::RootDir;
use nova_proto::container::{FileRequest, FileStat};
use rustix::mount::MountAttrFlags;
use rustix::thread::{CapabilitySet, CapabilitySets, set_capabilities};
use serde::{Deserialize, Serialize};

use super::rootfs::ROOT;
use super::user::User;
use crate::sys::set_mount_attributes;

/// The default capacity of a pipe, in bytes.
const BUFFER_SIZE: usize = 64 * 1024;

/// A request, with the settings of the container that affect it.
#[derive(Serialize, Deserialize)]
pub(super) struct FileJob {
    pub(super) request: FileRequest,
    /// The user of the main process.
    pub(super) user: Option<String>,
    pub(super) is_read_only: bool,
}

/// Performs the JSON-encoded job that `nova-init` has passed to this process.
pub fn serve_files(job: &str) -> io::Result<()> {
    let job: FileJob = serde_json::from_str(job)?;
    let user = User::find(job.user.as_deref(), &RootDir::new(Path::new(ROOT))?);
    enter_root(job.is_read_only)?;

    // `Stdout` would flush at each newline.
    let mut output = BufWriter::with_capacity(BUFFER_SIZE, File::from(io::stdout().as_fd().try_clone_to_owned()?));
    match job.request {
        FileRequest::Stat { path, follow } => {
            let found = match stat(&path, follow) {
                Err(error) if error.kind() == ErrorKind::NotFound => None,
                result => Some(result?),
            };
            serde_json::to_writer(&mut output, &found)?;
            output.flush()
        }
        FileRequest::Read { path, follow, name } => {
            nova_archive::pack(&Source { path: &resolve(&path, follow)?, name: &name, excluded: None }, output)
        }
        FileRequest::Write { dir, keep_owners: true } => write(&dir, None),
        FileRequest::Write { dir, keep_owners: false } => {
            let User { uid, gid, .. } = user.map_err(io::Error::other)?;
            write(&dir, Some(Owner { uid, gid }))
        }
    }
}

fn enter_root(is_read_only: bool) -> io::Result<()> {
    if is_read_only {
        unshare(CloneFlags::CLONE_NEWNS)?;
        set_mount_attributes(File::open(ROOT)?.as_fd(), MountAttrFlags::MOUNT_ATTR_RDONLY, false)?;
    }

    chroot(ROOT)?;
    std::env::set_current_dir("/")?;
    umask(Mode::empty());

    let kept = CapabilitySet::CHOWN | CapabilitySet::DAC_OVERRIDE | CapabilitySet::FOWNER | CapabilitySet::FSETID;
    let sets = CapabilitySets { effective: kept, permitted: kept, inheritable: CapabilitySet::empty() };
    Ok(set_capabilities(None, sets)?)
}

fn stat(path: &Path, follow: bool) -> io::Result<FileStat> {
    let path = resolve(path, follow)?;
    let metadata = path.symlink_metadata()?;
    Ok(FileStat { path, mode: metadata.mode() })
}

fn write(dir: &Path, owner: Option<Owner>) -> io::Result<()> {
    let mut input = io::stdin().lock();
    let skipped =
        nova_archive::extract(&mut input, Path::new("/"), &dir.canonicalize()?, Destination::Guest { owner })?;

    // The sender may still be writing padding.
    io::copy(&mut input, &mut io::sink())?;
    match skipped.first {
        Some(path) => Err(io::Error::other(format!("devices and FIFOs, such as {path:?}, were left out"))),
        None => Ok(()),
    }
}

fn resolve(path: &Path, follow: bool) -> io::Result<PathBuf> {
    let path = Path::new("/").join(path);
    match path.parent().zip(path.file_name()) {
        Some((parent, name)) if !follow => Ok(parent.canonicalize()?.join(name)),
        _ => path.canonicalize(),
    }
}
