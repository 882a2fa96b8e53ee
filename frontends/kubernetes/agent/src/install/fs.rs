//! File operations that treat absence as a state, not an error, and name the path when they fail.

use std::fs::{self, File};
use std::io::{self, ErrorKind, Write};
use std::path::{Path, PathBuf};

use anyhow::Context;

/// Reads a text file, if it exists.
pub(super) fn read(path: &Path) -> anyhow::Result<Option<String>> {
    if_exists(fs::read_to_string(path)).with_context(|| format!("failed to read {}", path.display()))
}

/// Lists a directory in name order. A missing one is empty.
pub(super) fn list(dir: &Path) -> anyhow::Result<Vec<PathBuf>> {
    let entries = if_exists(fs::read_dir(dir)).with_context(|| format!("failed to list {}", dir.display()))?;
    let mut paths: Vec<_> = entries.into_iter().flatten().flatten().map(|entry| entry.path()).collect();
    paths.sort();
    Ok(paths)
}

/// Replaces a text file atomically, or removes it for `None`. Keeps its mode, and any symlink that leads to it.
pub(super) fn write(path: &Path, text: Option<&str>) -> anyhow::Result<()> {
    let Some(text) = text else { return remove(path) };
    if read(path)?.as_deref() == Some(text) {
        return Ok(());
    }

    replace(&fs::canonicalize(path).unwrap_or_else(|_| path.to_owned()), |temporary| {
        let mut file = File::create(temporary)?;
        if let Some(metadata) = if_exists(fs::metadata(path))? {
            file.set_permissions(metadata.permissions())?;
        }
        file.write_all(text.as_bytes())?;
        file.sync_all()
    })
}

/// Lets `create` make a file, link or directory under a temporary name, and renames that to `path`.
pub(super) fn replace(path: &Path, create: impl FnOnce(&Path) -> io::Result<()>) -> anyhow::Result<()> {
    let temporary = path.with_file_name(".nova.tmp");
    remove(&temporary)?;
    let parent = path.parent().map_or(Ok(()), fs::create_dir_all);
    let result = parent.and_then(|()| create(&temporary)).and_then(|()| fs::rename(&temporary, path));
    result.with_context(|| format!("failed to write {}", path.display()))
}

/// Removes a file, link or directory tree, if it exists.
pub(super) fn remove(path: &Path) -> anyhow::Result<()> {
    let result = match fs::symlink_metadata(path) {
        Ok(metadata) if metadata.is_dir() => fs::remove_dir_all(path),
        Ok(_) => fs::remove_file(path),
        Err(error) => Err(error),
    };
    if_exists(result).map(drop).with_context(|| format!("failed to remove {}", path.display()))
}

pub(super) fn remove_if_empty(dir: &Path) -> anyhow::Result<()> {
    if list(dir)?.is_empty() { remove(dir) } else { Ok(()) }
}

fn if_exists<T>(result: io::Result<T>) -> io::Result<Option<T>> {
    match result {
        Ok(value) => Ok(Some(value)),
        Err(error) if error.kind() == ErrorKind::NotFound => Ok(None),
        Err(error) => Err(error),
    }
}
