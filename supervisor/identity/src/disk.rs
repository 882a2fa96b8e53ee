//! Reads certificates, keys and other secrets from disk.
//!
//! Each file is opened once and checked through its descriptor, which avoids TOCTOU races. Paths are resolved on every
//! read, since a Kubernetes secret's `..data` symlink may change.

use std::fs::File;
use std::io::Read;
use std::os::unix::fs::MetadataExt;
use std::path::Path;

use nova_daemon::file_watch::{FileVersions, versions_in};
use nova_daemon::files::{self, FileError};
use nova_model::is_plain_name;
use zeroize::Zeroizing;

use crate::IdentityError;

/// Far larger than any chain or bundle. Keeps a wrong path, such as a log or a disk, from exhausting memory.
const MAX_FILE_SIZE: u64 = 1024 * 1024;

/// The permissions required of a file.
#[derive(Clone, Copy, PartialEq, Eq)]
pub(crate) enum FileAccess {
    /// No restrictions, as for certificates.
    Public,
    /// Owned by root or the current user, and inaccessible to group and others.
    Secret,
}

/// Reads a file that contains a secret, checking its permissions.
pub fn read_secret(path: &Path) -> Result<Zeroizing<Vec<u8>>, IdentityError> {
    read(path, FileAccess::Secret)
}

/// Reads a whole file into a buffer that is zeroized on drop.
pub(crate) fn read(path: &Path, access: FileAccess) -> Result<Zeroizing<Vec<u8>>, IdentityError> {
    let read_error = |source| IdentityError::Read { path: path.to_owned(), source };
    let file = files::open(path).map_err(|error| match error {
        FileError::Io(source) => read_error(source),
        _ => IdentityError::NotAFile { path: path.to_owned(), max: MAX_FILE_SIZE },
    })?;

    let len = check_file(path, &file, access)?;
    // Allocate once, because reallocation would leave copies of a key in memory. Files in procfs report no length.
    let max_len = if len == 0 { MAX_FILE_SIZE } else { len };
    let mut text = Zeroizing::new(Vec::with_capacity(max_len as usize + 1));
    file.take(max_len + 1).read_to_end(&mut text).map_err(read_error)?;

    if text.len() as u64 > max_len {
        return Err(read_error(std::io::Error::other("the file grew while it was read")));
    }

    Ok(text)
}

/// Checks the size and permissions of a file, and returns its length.
fn check_file(path: &Path, file: &File, access: FileAccess) -> Result<u64, IdentityError> {
    let metadata = file.metadata().map_err(|source| IdentityError::Read { path: path.to_owned(), source })?;
    if metadata.len() > MAX_FILE_SIZE {
        return Err(IdentityError::NotAFile { path: path.to_owned(), max: MAX_FILE_SIZE });
    }

    let trusted_owner = metadata.uid() == 0 || metadata.uid() == nix::unistd::geteuid().as_raw();
    if access == FileAccess::Secret && (metadata.mode() & 0o077 != 0 || !trusted_owner) {
        let mode = metadata.mode() & 0o7777;
        return Err(IdentityError::KeyExposed { path: path.to_owned(), mode, uid: metadata.uid() });
    }

    Ok(metadata.len())
}

pub(crate) fn display_path(path: &Path) -> String {
    path.display().to_string()
}

/// Returns the fingerprints of the entries of `dir`, and of those of its subdirectories that are named like a tenant.
pub fn versions_with_tenants(dir: &Path) -> FileVersions {
    let mut versions = versions_in(dir);
    let is_tenant = |path: &Path| path.file_name().and_then(|name| name.to_str()).is_some_and(is_plain_name);
    let nested = versions.iter().filter(|(path, _)| is_tenant(path)).flat_map(|(path, _)| versions_in(path));
    versions.extend(nested.collect::<Vec<_>>());
    versions
}
