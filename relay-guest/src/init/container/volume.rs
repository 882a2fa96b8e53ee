//! Initializes a volume from the image on first use.
//!
//! The files are in a subdirectory, which hides ext4's `lost+found`. It is renamed into place once it is complete and
//! durable, so an interrupted copy is repeated at the next start.

use std::collections::HashMap;
use std::fs::{self, File, Metadata};
use std::io;
use std::os::unix::fs::{MetadataExt, lchown, symlink};
use std::path::{Path, PathBuf};

use rustix::fs::{AtFlags, CWD, Timespec, Timestamps, XattrFlags, lgetxattr, lsetxattr, syncfs, utimensat};

use super::user::User;
use crate::files::proc_fd_path;
use crate::init::root_dir::RootDir;

/// The extended attribute that holds a file's capabilities.
const CAPABILITY_XATTR: &str = "security.capability";

/// Returns the data directory of the volume at `storage`, creating it from `target` in `image` if it is missing.
/// `image` must not change meanwhile.
pub(super) fn prepare(storage: &Path, image: &RootDir, target: &Path) -> io::Result<PathBuf> {
    let data = storage.join("data");
    let partial = storage.join("data.partial");

    // Process guests can share a volume.
    let dir = File::open(storage)?;
    dir.lock()?;

    if data.try_exists()? {
        return Ok(data);
    }
    if partial.try_exists()? {
        fs::remove_dir_all(&partial)?;
    }

    match image.open(target) {
        // The trailing dot follows the link in `/proc`.
        Ok(source) if source.metadata()?.is_dir() => {
            copy(&proc_fd_path(&source).join("."), &partial, &mut HashMap::new())?
        }
        Err(error) if error.kind() != io::ErrorKind::NotFound => return Err(error),
        _ => fs::create_dir(&partial)?,
    }

    // `syncfs` can be slow on the host's file system, and an empty directory does not need it.
    if fs::read_dir(&partial)?.next().is_some() {
        syncfs(&dir)?;
    }

    fs::rename(&partial, &data)?;
    dir.sync_all().map(|()| data)
}

/// Makes `user` the owner of a tree that belongs to root, and that no process is using. A directory comes after its
/// contents, so an interrupted change is resumed at the next start.
pub(super) fn give_to(path: &Path, user: &User) -> io::Result<()> {
    let metadata = fs::symlink_metadata(path)?;
    if user.uid == 0 || metadata.uid() != 0 {
        return Ok(());
    }

    if metadata.is_dir() {
        for entry in fs::read_dir(path)? {
            give_to(&entry?.path(), user)?;
        }
    }
    lchown(path, Some(user.uid), Some(user.gid))
}

/// Copies a tree without following symlinks. Skips devices, FIFOs and sockets. `links` holds the first copy of each
/// file that has hard links.
fn copy(from: &Path, to: &Path, links: &mut HashMap<(u64, u64), PathBuf>) -> io::Result<()> {
    let metadata = fs::symlink_metadata(from)?;
    let inode = (metadata.dev(), metadata.ino());
    if metadata.is_dir() {
        fs::create_dir(to)?;
        let names: io::Result<Vec<_>> = fs::read_dir(from)?.map(|entry| Ok(entry?.file_name())).collect();
        for name in names? {
            copy(&from.join(&name), &to.join(&name), links)?;
        }
    } else if metadata.is_symlink() {
        symlink(fs::read_link(from)?, to)?;
    } else if let Some(first) = links.get(&inode) {
        return fs::hard_link(first, to);
    } else if metadata.is_file() {
        fs::copy(from, to)?;
        if metadata.nlink() > 1 {
            links.insert(inode, to.to_owned());
        }
    } else {
        return Ok(());
    }

    copy_attributes(from, to, &metadata)
}

fn copy_attributes(from: &Path, to: &Path, metadata: &Metadata) -> io::Result<()> {
    // Must come first, because it clears the setuid bit and the capabilities.
    lchown(to, Some(metadata.uid()), Some(metadata.gid()))?;
    if !metadata.is_symlink() {
        fs::set_permissions(to, metadata.permissions())?;
    }

    let mut capabilities = [0; 64];
    if let Ok(length) = lgetxattr(from, CAPABILITY_XATTR, &mut capabilities) {
        lsetxattr(to, CAPABILITY_XATTR, &capabilities[..length], XattrFlags::empty())?;
    }

    let modified = Timespec { tv_sec: metadata.mtime(), tv_nsec: metadata.mtime_nsec() };
    let times = Timestamps { last_access: modified, last_modification: modified };
    Ok(utimensat(CWD, to, &times, AtFlags::SYMLINK_NOFOLLOW)?)
}

#[cfg(test)]
mod tests {
    use std::os::unix::fs::PermissionsExt;

    use super::*;

    #[test]
    fn copies_once_and_repeats_interrupted_copy() {
        let image = tempfile::tempdir().unwrap();
        let volume = tempfile::tempdir().unwrap();
        let source = image.path().join("db");
        fs::create_dir(&source).unwrap();
        fs::write(source.join("file"), "image").unwrap();
        fs::hard_link(source.join("file"), source.join("same")).unwrap();
        symlink("/etc", source.join("link")).unwrap();
        fs::set_permissions(&source, fs::Permissions::from_mode(0o1770)).unwrap();
        fs::create_dir_all(volume.path().join("data.partial/stale")).unwrap();
        let prepare = || prepare(volume.path(), &RootDir::new(image.path()).unwrap(), Path::new("/db")).unwrap();

        let data = prepare();
        assert_eq!(fs::metadata(&data).unwrap().mode() & 0o7777, 0o1770);
        assert_eq!(fs::read_link(data.join("link")).unwrap(), Path::new("/etc"));
        assert_eq!(fs::read(data.join("same")).unwrap(), b"image");
        assert!(!data.join("stale").exists());
        fs::write(data.join("file"), "changed").unwrap();
        assert_eq!(fs::read(prepare().join("same")).unwrap(), b"changed");
    }
}
