//! Files with certificates, keys and other secrets. Every file is opened once and judged by its descriptor, so that nothing can be swapped
//! between check and use. Paths are followed as they are: a Kubernetes secret's `..data` link may point elsewhere next time.

use std::fs::File;
use std::io::Read;
use std::os::unix::fs::MetadataExt;
use std::path::Path;

use nova_daemon::files::{self, FileError};
use zeroize::Zeroizing;

use super::IdentityError;

/// Far above any chain or bundle; keeps a wrong path (a log, a disk) from filling memory.
const MAX_FILE_SIZE: u64 = 1024 * 1024;

/// What a file holds.
#[derive(Clone, Copy, PartialEq, Eq)]
pub(super) enum FileAccess {
    /// Certificates.
    Public,
    /// A key: nobody but its owner, root or we ourselves, may have access to the file.
    Secret,
}

/// The whole of a file with a secret.
pub(crate) fn read_secret(path: &Path) -> Result<Zeroizing<Vec<u8>>, IdentityError> {
    read(path, FileAccess::Secret)
}

/// The whole file.
pub(super) fn read(path: &Path, access: FileAccess) -> Result<Zeroizing<Vec<u8>>, IdentityError> {
    let read_error = |source| IdentityError::Read { path: path.to_owned(), source };
    let file = files::open(path).map_err(|error| match error {
        FileError::Io(source) => read_error(source),
        _ => IdentityError::NotAFile { path: path.to_owned(), max: MAX_FILE_SIZE },
    })?;
    check_file(path, &file, access)?;
    // One allocation: a growing buffer would leave copies of a key behind.
    let mut text = Zeroizing::new(Vec::with_capacity(MAX_FILE_SIZE as usize + 1));
    file.take(MAX_FILE_SIZE + 1).read_to_end(&mut text).map_err(read_error)?;
    if text.len() as u64 > MAX_FILE_SIZE {
        return Err(IdentityError::NotAFile { path: path.to_owned(), max: MAX_FILE_SIZE });
    }
    Ok(text)
}

fn check_file(path: &Path, file: &File, access: FileAccess) -> Result<(), IdentityError> {
    let metadata = file.metadata().map_err(|source| IdentityError::Read { path: path.to_owned(), source })?;
    if metadata.len() > MAX_FILE_SIZE {
        return Err(IdentityError::NotAFile { path: path.to_owned(), max: MAX_FILE_SIZE });
    }
    let trusted_owner = metadata.uid() == 0 || metadata.uid() == nix::unistd::geteuid().as_raw();
    if access == FileAccess::Secret && (metadata.mode() & 0o077 != 0 || !trusted_owner) {
        let mode = metadata.mode() & 0o7777;
        return Err(IdentityError::KeyExposed { path: path.to_owned(), mode, uid: metadata.uid() });
    }
    Ok(())
}

/// The path, for messages.
pub(super) fn display_path(path: &Path) -> String {
    path.display().to_string()
}
