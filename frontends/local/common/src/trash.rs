//! Deletion of the files that a guest has written, which can be slow or can fail.
//!
//! They are renamed first, which frees their name, and are deleted after all locks are released.

use std::fs::{self, File};
use std::io::ErrorKind;
use std::os::unix::fs::{MetadataExt, OpenOptionsExt};
use std::path::{Path, PathBuf};

use nix::fcntl::OFlag;

use crate::home::{Home, StateError, create_private_dir};
use crate::host;

const DIR: &str = "trash";

/// Moves a file or directory to the trash, if it exists, and returns its new path. Deletes it in place if that fails,
/// as on a full disk.
pub fn put(home: &Home, path: &Path) -> Result<Option<PathBuf>, StateError> {
    match rename_into(&home.join(DIR), path) {
        Ok(trashed) => Ok(Some(trashed)),
        Err(_) => remove_tree(path).map(|()| None),
    }
}

/// Deletes entries of the trash, except those that another thread or process is deleting.
///
/// # Errors
/// Returns the first failure, after trying every entry.
pub fn delete(entries: impl IntoIterator<Item = PathBuf>) -> Result<(), StateError> {
    let mut result = Ok(());
    for entry in entries {
        // An entry may be a FIFO or a symlink.
        let claim =
            File::options().read(true).custom_flags((OFlag::O_NONBLOCK | OFlag::O_NOFOLLOW).bits()).open(&entry);
        if !claim.as_ref().is_ok_and(|file| file.try_lock().is_err()) {
            result = result.and(remove_tree(&entry));
        }
    }

    result
}

/// Deletes the entries that interrupted or failed deletions have left.
pub fn empty(home: &Home) -> Result<(), StateError> {
    let entries = fs::read_dir(home.join(DIR)).into_iter().flatten().flatten();
    delete(entries.map(|entry| entry.path()))
}

/// Deletes a file or directory if it exists, including contents that belong to the user's subordinate IDs.
pub fn remove_tree(path: &Path) -> Result<(), StateError> {
    match nova_daemon::files::remove_tree(path) {
        Err(error) if error.kind() == ErrorKind::PermissionDenied => {
            let status = host::as_root("rm")?.args(["-rf", "--one-file-system", "--"]).arg(path).status()?;
            if !status.success() {
                return Err(StateError::File { action: "remove", path: path.to_owned(), cause: error });
            }
            Ok(())
        }
        removed => removed.map_err(StateError::file("remove", path)),
    }
}

fn rename_into(trash: &Path, path: &Path) -> Result<PathBuf, StateError> {
    let trashed = trash.join(path.symlink_metadata()?.ino().to_string());
    create_private_dir(trash)?;
    fs::rename(path, &trashed)?;
    Ok(trashed)
}
