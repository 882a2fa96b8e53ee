//! Deletion of the files that a guest has written, which can be slow or can fail.
//!
//! They are renamed first, which frees their name, and are deleted after the state lock is released.

use std::fs::{self, File};
use std::os::unix::fs::MetadataExt;
use std::path::Path;

use crate::home::{Home, create_private_dir};
use crate::{node, output};

const DIR: &str = "trash";

/// Moves a file or directory to the trash, if it exists. Deletes it in place if that fails, as on a full disk.
pub(crate) fn put(home: &Home, path: &Path) -> anyhow::Result<()> {
    rename_into(&home.join(DIR), path).or_else(|_| node::remove_tree(path))
}

/// Deletes the entries that no other command is deleting. A failure is a warning, and the next call retries.
pub(crate) fn empty(home: &Home) {
    for entry in fs::read_dir(home.join(DIR)).into_iter().flatten().flatten() {
        let claim = File::open(entry.path());
        if claim.as_ref().is_ok_and(|file| file.try_lock().is_err()) {
            continue;
        }

        if let Err(error) = node::remove_tree(&entry.path()) {
            output::note(&format!("nova: warning: {error:#}; delete it to free its space"));
        }
    }
}

fn rename_into(trash: &Path, path: &Path) -> anyhow::Result<()> {
    let unique_name = path.symlink_metadata()?.ino().to_string();
    create_private_dir(trash)?;
    Ok(fs::rename(path, trash.join(unique_name))?)
}
