//! Initializes a volume from the image on first use.
//!
//! The files are in a subdirectory, which hides ext4's `lost+found`. It is renamed into place once it is complete and
//! durable, so an interrupted copy is repeated at the next start.
//!
//! Locks do not leave a microVM, so each guest makes its own copy, and the first rename wins.

use std::collections::{BTreeSet, HashMap};
use std::ffi::OsString;
use std::fs::{self, File, Metadata};
use std::io;
use std::os::unix::fs::{MetadataExt, lchown, symlink};
use std::path::{Path, PathBuf};

use nova_linux::files::proc_fd_path;
use nova_linux::root_dir::RootDir;
use nova_proto::container::VOLUME_DATA_DIR;
use rustix::fs::{
    AtFlags, CWD, RenameFlags, Timespec, Timestamps, XattrFlags, lgetxattr, lsetxattr, renameat_with, syncfs, utimensat,
};
use rustix::io::Errno;
use rustix::rand::{GetRandomFlags, getrandom};

use super::user::User;

/// The extended attribute that holds a file's capabilities.
const CAPABILITY_XATTR: &str = "security.capability";
/// The start of the name of an incomplete copy.
const PARTIAL_PREFIX: &str = "data.partial";
/// A file that exists once an image has given the volume files or an owner.
const FILLED_MARKER: &str = "filled";

/// Opens the image's directory at `target`, if it has one.
pub(super) fn find_template(image: &RootDir, target: &Path) -> io::Result<Option<File>> {
    match image.open(target) {
        Ok(source) if source.metadata()?.is_dir() => Ok(Some(source)),
        Err(error) if error.kind() != io::ErrorKind::NotFound => Err(error),
        _ => Ok(None),
    }
}

/// Creates the data directory of the volume at `storage` from `template`, which must not change meanwhile.
///
/// As under Docker, a volume that is still blank is filled by a later image, so the order of starts does not matter.
pub(super) fn prepare(storage: &Path, template: Option<&File>) -> io::Result<()> {
    let data = storage.join(VOLUME_DATA_DIR);
    let marker = storage.join(FILLED_MARKER);
    // The trailing dot follows the link in `/proc`.
    let template = template.map(|dir| proc_fd_path(dir).join("."));
    let has_contents = template.as_deref().map(is_blank).transpose()? == Some(false);

    // Saves process guests a redundant copy.
    let dir = File::open(storage)?;
    dir.lock()?;

    if data.try_exists()? && (!has_contents || marker.try_exists()? || !is_blank(&data)?) {
        return Ok(());
    }

    let has_published = match fill(storage, template.as_deref()) {
        // Another guest has finished first, and has deleted this one's copy.
        Err(_) if marker.try_exists()? && data.try_exists()? => false,
        Err(error) if error.kind() == io::ErrorKind::ReadOnlyFilesystem && data.try_exists()? => return Ok(()),
        result => result?,
    };

    if has_published && has_contents {
        File::create(marker)?;
        remove_partial_copies(storage)?;
    }
    dir.sync_all()
}

/// Returns whether a directory is empty and belongs to root.
fn is_blank(dir: &Path) -> io::Result<bool> {
    Ok(dir.metadata()?.uid() == 0 && fs::read_dir(dir)?.next().is_none())
}

/// Copies `template` to the data directory. Returns `false` if another guest has filled that first.
fn fill(storage: &Path, template: Option<&Path>) -> io::Result<bool> {
    let mut suffix = [0; 8];
    getrandom(&mut suffix, GetRandomFlags::INSECURE)?;
    let partial = storage.join(format!("{PARTIAL_PREFIX}.{:x}", u64::from_ne_bytes(suffix)));

    let result = copy_and_publish(template, &partial, &storage.join(VOLUME_DATA_DIR));
    let _ = fs::remove_dir_all(partial);
    result
}

fn copy_and_publish(template: Option<&Path>, partial: &Path, data: &Path) -> io::Result<bool> {
    match template {
        Some(template) => copy(template, partial, &mut HashMap::new())?,
        None => fs::create_dir(partial)?,
    }

    // `syncfs` can be slow on the host's file system, and an empty directory does not need it.
    let names = list(partial)?;
    if !names.is_empty() {
        syncfs(File::open(partial)?)?;
    }

    if rename_unless_taken(partial, data)? {
        return Ok(true);
    }
    if is_blank(partial)? || !is_blank(data)? {
        return Ok(false);
    }

    // Other guests may have mounted the blank directory, so it must stay. The first name decides a race.
    let metadata = partial.metadata()?;
    for name in names {
        if !rename_unless_taken(&partial.join(&name), &data.join(&name))? {
            return Ok(false);
        }
    }
    copy_attributes(partial, data, &metadata).map(|()| true)
}

/// Returns whether `from` was renamed.
fn rename_unless_taken(from: &Path, to: &Path) -> io::Result<bool> {
    match renameat_with(CWD, from, CWD, to, RenameFlags::NOREPLACE) {
        Ok(()) => Ok(true),
        Err(Errno::EXIST) => Ok(false),
        // ZFS before 2.2 lacks the flag.
        Err(Errno::INVAL) if to.symlink_metadata().is_err() => fs::rename(from, to).map(|()| true),
        Err(error) => Err(error.into()),
    }
}

fn remove_partial_copies(storage: &Path) -> io::Result<()> {
    for name in list(storage)?.iter().filter(|name| name.to_string_lossy().starts_with(PARTIAL_PREFIX)) {
        // Fails if its guest is still writing to it. That guest then deletes it.
        let _ = fs::remove_dir_all(storage.join(name));
    }
    Ok(())
}

fn list(dir: &Path) -> io::Result<BTreeSet<OsString>> {
    fs::read_dir(dir)?.map(|entry| Ok(entry?.file_name())).collect()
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
        for name in list(from)? {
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
        match lsetxattr(to, CAPABILITY_XATTR, &capabilities[..length], XattrFlags::empty()) {
            // A share has no extended attributes.
            Err(Errno::OPNOTSUPP) => {}
            result => result?,
        }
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
        let prepare = || {
            prepare(volume.path(), Some(&File::open(&source).unwrap())).unwrap();
            volume.path().join(VOLUME_DATA_DIR)
        };

        let data = prepare();
        assert_eq!(fs::metadata(&data).unwrap().mode() & 0o7777, 0o1770);
        assert_eq!(fs::read_link(data.join("link")).unwrap(), Path::new("/etc"));
        assert_eq!(fs::read(data.join("same")).unwrap(), b"image");
        assert!(!data.join("stale").exists() && !volume.path().join(PARTIAL_PREFIX).exists());
        fs::write(data.join("file"), "changed").unwrap();
        assert_eq!(fs::read(prepare().join("same")).unwrap(), b"changed");
    }
}
