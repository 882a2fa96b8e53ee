//! Reads the guest configuration.

mod validate;

use std::fs::File;
use std::io::{self, Read};
use std::os::unix::fs::MetadataExt;
use std::path::{Path, PathBuf};

use nix::unistd::geteuid;
use nova_proto::guest::GuestConfig;

use crate::config::ConfigError;
pub(crate) use validate::{are_nested, validate};

/// Maximum size of the configuration, in bytes. A container's arguments and environment can take several MiB.
const MAX_CONFIG_SIZE: u64 = 16 << 20;

/// An error loading the guest configuration.
#[derive(Debug, thiserror::Error)]
pub enum GuestConfigError {
    #[error("cannot read {path}: {source}", path = .path.display())]
    Io { path: PathBuf, source: io::Error },
    /// Other users could read the boot token.
    #[error(
        "{path} holds the boot token and must be accessible only to uid {expected_uid}, but has owner \
         {owner} and mode {mode:04o}: run chown {expected_uid} and chmod 0600 on it", path = .path.display()
    )]
    Exposed { path: PathBuf, expected_uid: u32, owner: u32, mode: u32 },
    #[error("{path} is not a guest configuration: {source}", path = .path.display())]
    Json { path: PathBuf, source: serde_json::Error },
    #[error(transparent)]
    Invalid(#[from] ConfigError),
}

/// Reads and validates the configuration at `path`, or on stdin if `path` is `-`.
///
/// # Errors
/// Fails if the file is unreadable, invalid or accessible to other users.
pub fn load(path: &Path) -> Result<GuestConfig, GuestConfigError> {
    let io_error = |source| GuestConfigError::Io { path: path.to_owned(), source };
    let source: Box<dyn Read> =
        if path == Path::new("-") { Box::new(io::stdin()) } else { Box::new(open_private(path)?) };
    let mut text = Vec::new();
    source.take(MAX_CONFIG_SIZE).read_to_end(&mut text).map_err(io_error)?;
    parse(&text, path)
}

/// Parses and validates a configuration. `origin` is used in error messages.
pub fn parse(text: &[u8], origin: &Path) -> Result<GuestConfig, GuestConfigError> {
    let mut config: GuestConfig =
        serde_json::from_slice(text).map_err(|source| GuestConfigError::Json { path: origin.to_owned(), source })?;
    validate(&config)?;

    if config.relay_program.as_os_str().is_empty() {
        config.relay_program = find_program("nova-relay");
    }
    if config.shim_program.as_os_str().is_empty() {
        config.shim_program = find_program("nova-shim");
    }

    Ok(config)
}

/// Returns the UID that the syscall forwarder runs as.
pub(crate) fn forwarder_uid(config: &GuestConfig) -> u32 {
    config.relay_uid.unwrap_or_else(|| geteuid().as_raw())
}

/// Looks beside `nova-init`, and then in `/nova`, where an initramfs has its programs.
fn find_program(name: &str) -> PathBuf {
    match std::env::current_exe().map(|init| init.with_file_name(name)) {
        Ok(sibling) if sibling.exists() => sibling,
        _ => Path::new("/nova").join(name),
    }
}

/// Opens a file that only its owner can access. Checks the open descriptor to avoid a TOCTOU race.
fn open_private(path: &Path) -> Result<File, GuestConfigError> {
    let io_error = |source| GuestConfigError::Io { path: path.to_owned(), source };
    let file = File::open(path).map_err(io_error)?;
    let metadata = file.metadata().map_err(io_error)?;
    let expected_uid = geteuid().as_raw();

    let owner = metadata.uid();
    let mode = metadata.mode() & 0o7777;
    if owner != expected_uid || mode & 0o077 != 0 {
        return Err(GuestConfigError::Exposed { path: path.to_owned(), expected_uid, owner, mode });
    }

    Ok(file)
}

#[cfg(test)]
pub(crate) mod tests;
