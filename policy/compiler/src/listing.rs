//! Lists the input files of a directory.

use std::io;
use std::path::{Path, PathBuf};

/// Lists the `*.yaml` and `*.yml` files of a directory. Any other path is returned as it is.
///
/// # Errors
/// Fails if the directory cannot be read, or with `remedy` if it has no such file.
pub(crate) fn yaml_files(path: &Path, remedy: &str) -> io::Result<Vec<PathBuf>> {
    if !path.metadata()?.is_dir() {
        return Ok(vec![path.to_owned()]);
    }

    let files = files_with_extension(path, &["yaml", "yml"])?;
    if files.is_empty() { Err(io::Error::other(format!("it has no *.yaml file; {remedy}"))) } else { Ok(files) }
}

/// Lists the files of `dir` that have one of `extensions` and are not hidden, in the order of their names.
pub(crate) fn files_with_extension(dir: &Path, extensions: &[&str]) -> io::Result<Vec<PathBuf>> {
    let mut names = Vec::new();
    for entry in std::fs::read_dir(dir)? {
        let Ok(name) = entry?.file_name().into_string() else { continue };
        let has_extension = name.rsplit_once('.').is_some_and(|(_, extension)| extensions.contains(&extension));
        if has_extension && !name.starts_with('.') {
            names.push(name);
        }
    }

    names.sort_unstable();
    Ok(names.into_iter().map(|name| dir.join(name)).collect())
}
