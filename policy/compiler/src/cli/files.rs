//! File input and output for the command line, where `-` means stdin or stdout.

use std::fs::OpenOptions;
use std::io::{ErrorKind, Write};
use std::os::unix::fs::{FileTypeExt, OpenOptionsExt};
use std::path::{Path, PathBuf};

use anyhow::Context;
use nix::errno::Errno;
use nix::fcntl::{FcntlArg, OFlag, fcntl};
use nova_bundle::VerifyKeys;
use nova_daemon::files::{self, FileError, FileMode, ReplaceOptions};

/// Maximum size of an input file, in bytes.
const MAX_FILE_SIZE: u64 = 64 * 1024 * 1024;

/// Reads a regular file, or stdin if `path` is `-`.
pub(super) fn read(path: &Path) -> anyhow::Result<Vec<u8>> {
    let content = if is_stdio(path) {
        files::read_bounded(std::io::stdin(), MAX_FILE_SIZE)
    } else {
        files::read(path, MAX_FILE_SIZE)
    };

    let hint = match &content {
        Err(FileError::NotRegular("a pipe" | "a device")) => "; use - to read standard input",
        _ => "",
    };
    content.with_context(|| format!("cannot read {}{hint}", path.display()))
}

/// Like [`read`], but requires UTF-8.
pub(super) fn read_text(path: &Path) -> anyhow::Result<String> {
    String::from_utf8(read(path)?).with_context(|| format!("{} is not UTF-8", path.display()))
}

/// Reads a file of verification keys.
pub(super) fn read_keys(path: &Path) -> anyhow::Result<VerifyKeys> {
    Ok(VerifyKeys::from_json(&read_text(path)?)?)
}

pub(super) fn is_stdio(path: &Path) -> bool {
    path == Path::new("-")
}

/// Writes to stdout if `path` is `-`, streams to a pipe or device, and otherwise replaces the file atomically.
pub(super) fn write(path: &Path, content: &[u8]) -> anyhow::Result<()> {
    if is_stdio(path) {
        let mut out = std::io::stdout().lock();
        return out.write_all(content).and_then(|()| out.flush()).context("cannot write to standard output");
    }
    match classify_output(path)? {
        OutputTarget::File(path) => replace_atomically(&path, content, 0o644),
        OutputTarget::Stream => write_stream(path, content),
    }
}

/// Like [`write`], but with mode 0600. Only regular files are accepted, since a stream cannot restrict its readers.
pub(super) fn write_secret(path: &Path, content: &[u8]) -> anyhow::Result<()> {
    let display_path = path.display();
    anyhow::ensure!(!is_stdio(path), "refusing to write a private key to standard output: specify a file");

    match classify_output(path)? {
        OutputTarget::File(path) => replace_atomically(&path, content, 0o600),
        OutputTarget::Stream => {
            anyhow::bail!("{display_path} is not a regular file, so it cannot protect a private key")
        }
    }
}

/// The kind of destination that an output path refers to.
enum OutputTarget {
    /// A regular file or a new path. Symlinks are resolved so that their target is replaced, not the link.
    File(PathBuf),
    /// A pipe or character device. Replacing it would break processes that have it open.
    Stream,
}

fn classify_output(path: &Path) -> anyhow::Result<OutputTarget> {
    let display_path = path.display();
    let kind = match path.metadata() {
        Ok(meta) => meta.file_type(),
        Err(error) if error.kind() == ErrorKind::NotFound => {
            anyhow::ensure!(
                path.symlink_metadata().is_err(),
                "{display_path} is a dangling symlink: create its target, or remove the link"
            );
            return Ok(OutputTarget::File(path.to_owned()));
        }
        Err(error) => return Err(error).with_context(|| format!("cannot write {display_path}")),
    };

    if kind.is_file() {
        return Ok(OutputTarget::File(path.canonicalize().with_context(|| format!("cannot write {display_path}"))?));
    }
    if kind.is_fifo() || kind.is_char_device() {
        return Ok(OutputTarget::Stream);
    }

    anyhow::bail!("{display_path} is {}: specify a file, or - for standard output", files::describe_type(kind))
}

fn write_stream(path: &Path, content: &[u8]) -> anyhow::Result<()> {
    let display_path = path.display();

    // The pipe may never get a reader, so the open must not block.
    let flags = OFlag::O_NONBLOCK | OFlag::O_NOCTTY;
    let mut stream = match OpenOptions::new().write(true).custom_flags(flags.bits()).open(path) {
        Err(error) if error.raw_os_error() == Some(Errno::ENXIO as i32) => {
            anyhow::bail!("pipe {display_path} has no reader: start the reader first, or specify a file")
        }
        opened => opened.with_context(|| format!("cannot write {display_path}"))?,
    };

    fcntl(&stream, FcntlArg::F_SETFL(OFlag::empty())).with_context(|| format!("cannot write {display_path}"))?;
    stream.write_all(content).with_context(|| format!("cannot write {display_path}"))
}

/// Replaces a file atomically, so that watchers never see a partial write.
fn replace_atomically(path: &Path, content: &[u8], mode: u32) -> anyhow::Result<()> {
    let display_path = path.display();
    let name = path.file_name().with_context(|| format!("{display_path} is not a file name"))?;
    let mut temporary = std::ffi::OsString::from(".");
    temporary.push(name);
    temporary.push(format!(".{}.tmp", std::process::id()));

    let temporary = path.with_file_name(temporary);
    let options = ReplaceOptions { mode: FileMode::Masked(mode), temp_path: Some(&temporary), ..Default::default() };
    files::replace(path, content, options).with_context(|| format!("cannot write {display_path}"))
}
