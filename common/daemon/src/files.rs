//! Files that somebody else writes: opened once, judged by the descriptor, never read beyond a bound.
//!
//! A pipe, a device or a folder at the path is an error at once: whoever read it would wait for ever, or fill memory.

use std::fs::{File, FileType, OpenOptions};
use std::io::{self, Read};
use std::os::unix::fs::{FileTypeExt, OpenOptionsExt};
use std::path::Path;

use nix::errno::Errno;
use nix::fcntl::OFlag;
use nix::unistd::{AccessFlags, eaccess};
use thiserror::Error;

/// Why a file is not read. Its path is for the caller to name.
#[derive(Debug, Error)]
pub enum FileError {
    /// The kernel says no.
    #[error(transparent)]
    Io(#[from] io::Error),
    /// The path leads to something else than a regular file.
    #[error("it is {0}, not a regular file")]
    NotRegular(&'static str),
    /// It has more than this many bytes.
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

/// Opens a regular file to read. Links are followed.
///
/// # Errors
/// [`FileError::NotRegular`] for anything else at the path, or what the kernel says.
pub fn open(path: &Path) -> Result<File, FileError> {
    // Without O_NONBLOCK a pipe that nobody writes would hold this thread.
    let flags = OFlag::O_NONBLOCK | OFlag::O_NOCTTY;
    let file = OpenOptions::new().read(true).custom_flags(flags.bits()).open(path)?;
    let kind = file.metadata()?.file_type();
    if kind.is_file() { Ok(file) } else { Err(FileError::NotRegular(describe_type(kind))) }
}

/// The whole of a regular file of at most `most` bytes.
///
/// # Errors
/// As [`open`], and [`FileError::TooLarge`].
pub fn read(path: &Path, max_bytes: u64) -> Result<Vec<u8>, FileError> {
    read_bounded(open(path)?, max_bytes)
}

/// The whole of what `source` has, at most `most` bytes.
///
/// # Errors
/// [`FileError::TooLarge`], or why it cannot be read.
pub fn read_bounded(source: impl Read, max_bytes: u64) -> Result<Vec<u8>, FileError> {
    let mut content = Vec::new();
    let size = source.take(max_bytes.saturating_add(1)).read_to_end(&mut content)?;
    if size as u64 > max_bytes { Err(FileError::TooLarge(max_bytes)) } else { Ok(content) }
}

/// Whether this process could write to a file, or make files in a folder, with the rights that it has now. Changes nothing.
///
/// # Errors
/// What the kernel says.
pub fn check_writable(path: &Path) -> io::Result<()> {
    let search = if path.is_dir() { AccessFlags::X_OK } else { AccessFlags::empty() };
    eaccess(path, AccessFlags::W_OK | search).map_err(io::Error::from)
}

/// What to do about a file that cannot be used: `permit` where nothing but permissions is known to be missing.
#[must_use]
pub fn remedy(error: &io::Error, permission_remedy: &'static str) -> &'static str {
    match error.raw_os_error().map(Errno::from_raw) {
        Some(Errno::EMFILE) => "all descriptors are in use: raise the limit of open files",
        Some(Errno::ENFILE) => "all descriptors of the machine are in use: raise fs.file-max",
        Some(Errno::ENOSPC | Errno::EDQUOT) => "make room on its file system",
        Some(Errno::EROFS) => "mount its file system for writing",
        Some(Errno::EIO) => "its disk fails: look at the kernel's log",
        _ => permission_remedy,
    }
}

/// What a type of file is called in messages.
#[must_use]
pub fn describe_type(kind: FileType) -> &'static str {
    match () {
        () if kind.is_file() => "a regular file",
        () if kind.is_dir() => "a folder",
        () if kind.is_fifo() => "a pipe",
        () if kind.is_socket() => "a socket",
        () if kind.is_block_device() => "a block device",
        () if kind.is_char_device() => "a device",
        () => "something else",
    }
}

#[cfg(test)]
mod tests {
    use super::*;

    #[test]
    fn reads_only_regular_files_within_limit() {
        let dir = tempfile::tempdir().expect("a folder");
        let (pipe, file, link) = (dir.path().join("pipe"), dir.path().join("file"), dir.path().join("link"));
        nix::unistd::mkfifo(&pipe, nix::sys::stat::Mode::S_IRWXU).expect("a pipe");
        std::fs::write(&file, "12345").expect("written");
        std::os::unix::fs::symlink(&file, &link).expect("a link");
        for (path, expected) in [
            (pipe.as_path(), "it is a pipe, not a regular file"),
            (dir.path(), "it is a folder, not a regular file"),
            (Path::new("/dev/zero"), "it is a device, not a regular file"),
        ] {
            assert_eq!(read(path, 10).expect_err("refused").to_string(), expected);
        }
        assert_eq!(read(&link, 5).expect("small enough"), b"12345");
        assert!(matches!(read(&file, 4), Err(FileError::TooLarge(4))));
    }
}
