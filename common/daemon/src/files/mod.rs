//! Bounded reads of files written by other processes, and atomic writes.
//!
//! A file is opened once and checked through its descriptor, which avoids a time-of-check race. Pipes, devices and
//! directories are rejected immediately, since reading one could block forever or exhaust memory.

use std::fs::{File, FileType, OpenOptions};
use std::io::{self, Read};
use std::os::unix::fs::{FileTypeExt, OpenOptionsExt};
use std::path::Path;

use nix::errno::Errno;
use nix::fcntl::OFlag;
use nix::unistd::{AccessFlags, eaccess};
use thiserror::Error;

pub use self::remove::remove_tree;
#[cfg(feature = "replace")]
pub use self::replace::{Durability, FileMode, ReplaceOptions, replace};

mod remove;
#[cfg(feature = "replace")]
mod replace;

/// An error reading a file. The message omits the path, which the caller should add.
#[derive(Debug, Error)]
pub enum FileError {
    /// A system call failed.
    #[error(transparent)]
    Io(#[from] io::Error),
    /// The path is not a regular file. Holds a description of its type.
    #[error("it is {0}, not a regular file")]
    NotRegular(&'static str),
    /// The file exceeds the given size limit, in bytes.
    #[error("it is larger than {0} bytes")]
    TooLarge(u64),
}

/// For callers that can only return I/O errors.
impl From<FileError> for io::Error {
    fn from(error: FileError) -> Self {
        match error {
            FileError::Io(error) => error,
            other => Self::new(io::ErrorKind::InvalidInput, other.to_string()),
        }
    }
}

/// Opens a regular file for reading, following symlinks.
///
/// # Errors
/// Returns [`FileError::NotRegular`] for any other file type, or [`FileError::Io`].
pub fn open(path: &Path) -> Result<File, FileError> {
    // Without `O_NONBLOCK`, opening a FIFO that has no writer would block this thread.
    let flags = OFlag::O_NONBLOCK | OFlag::O_NOCTTY;
    let file = OpenOptions::new().read(true).custom_flags(flags.bits()).open(path)?;
    let kind = file.metadata()?.file_type();
    if kind.is_file() { Ok(file) } else { Err(FileError::NotRegular(describe_type(kind))) }
}

/// Reads an entire regular file of at most `max_bytes`.
pub fn read(path: &Path, max_bytes: u64) -> Result<Vec<u8>, FileError> {
    read_bounded(open(path)?, max_bytes)
}

/// Reads `source` to the end, or fails with [`FileError::TooLarge`] if it holds more than `max_bytes`.
pub fn read_bounded(source: impl Read, max_bytes: u64) -> Result<Vec<u8>, FileError> {
    let mut content = Vec::new();
    let size = source.take(max_bytes.saturating_add(1)).read_to_end(&mut content)?;
    if size as u64 > max_bytes { Err(FileError::TooLarge(max_bytes)) } else { Ok(content) }
}

/// Turns the error for a file that does not exist into `None`.
pub fn unless_missing<T>(result: io::Result<T>) -> io::Result<Option<T>> {
    match result {
        Err(error) if error.kind() == io::ErrorKind::NotFound => Ok(None),
        result => result.map(Some),
    }
}

/// Checks with `eaccess` that the process can currently write to a file, or create files in a directory.
pub fn check_writable(path: &Path) -> io::Result<()> {
    let search = if path.is_dir() { AccessFlags::X_OK } else { AccessFlags::empty() };
    eaccess(path, AccessFlags::W_OK | search).map_err(io::Error::from)
}

/// Returns the directory that contains `path`, which is `.` for a bare file name.
pub fn parent_dir(path: &Path) -> &Path {
    path.parent().filter(|parent| !parent.as_os_str().is_empty()).unwrap_or(Path::new("."))
}

/// Suggests a fix for `error`, falling back to `permission_remedy` if the errno has no more specific one.
pub fn remedy(error: &io::Error, permission_remedy: &'static str) -> &'static str {
    match error.raw_os_error().map(Errno::from_raw) {
        Some(Errno::EMFILE) => "out of file descriptors: raise the open file limit",
        Some(Errno::ENFILE) => "the system is out of file descriptors: raise fs.file-max",
        Some(Errno::ENOSPC | Errno::EDQUOT) => "free up space on its file system",
        Some(Errno::EROFS) => "mount its file system read-write",
        Some(Errno::EIO) => "its disk is failing: check the kernel log",
        _ => permission_remedy,
    }
}

/// Describes a file type for use in messages, such as `a pipe`.
pub fn describe_type(kind: FileType) -> &'static str {
    match () {
        () if kind.is_file() => "a regular file",
        () if kind.is_dir() => "a directory",
        () if kind.is_fifo() => "a pipe",
        () if kind.is_socket() => "a socket",
        () if kind.is_block_device() => "a block device",
        () if kind.is_char_device() => "a device",
        () => "an unknown file type",
    }
}

#[cfg(test)]
mod tests {
    use super::*;

    #[test]
    fn reads_only_regular_files_within_limit() {
        let dir = tempfile::tempdir().unwrap();
        let pipe = dir.path().join("pipe");
        let file = dir.path().join("file");
        let link = dir.path().join("link");
        nix::unistd::mkfifo(&pipe, nix::sys::stat::Mode::S_IRWXU).unwrap();
        std::fs::write(&file, "12345").unwrap();
        std::os::unix::fs::symlink(&file, &link).unwrap();

        for (path, expected) in [
            (pipe.as_path(), "it is a pipe, not a regular file"),
            (dir.path(), "it is a directory, not a regular file"),
            (Path::new("/dev/zero"), "it is a device, not a regular file"),
        ] {
            assert_eq!(read(path, 10).unwrap_err().to_string(), expected);
        }

        assert_eq!(read(&link, 5).unwrap(), b"12345");
        assert!(matches!(read(&file, 4), Err(FileError::TooLarge(4))));
    }
}
