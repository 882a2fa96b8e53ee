//! The values of secrets, and the files that they are read from. No error quotes a value.

use std::fs::File;
use std::io::{self, Read};
use std::path::{Path, PathBuf};

use nova_local_api::{Secret, WatchedFile, WorkloadSpec};
use zeroize::Zeroizing;

use crate::home::{Home, StateError};
use crate::rules::plan;
use crate::shares::{self, SharedPaths};

/// The supervisor's limit, in bytes.
const MAX_VALUE_LEN: usize = 16 * 1024;
/// Leaves room for a line break, and for one byte that shows the value to be too long.
const MAX_READ_LEN: usize = MAX_VALUE_LEN + 3;
/// The variable in which `git -c` passes on settings. With `GIT_CONFIG_COUNT`, Git would fail under agents that remove
/// every variable with `KEY` in its name.
const GIT_CONFIG_VARIABLE: &str = "GIT_CONFIG_PARAMETERS";

/// The value of a secret.
pub type SecretValue = Zeroizing<Vec<u8>>;

/// A secret has no valid value, or its file is unsafe.
#[derive(Debug, thiserror::Error)]
pub enum SecretError {
    #[error("the value is empty")]
    Empty,
    #[error(
        "the value must be one line of at most {MAX_VALUE_LEN} printable ASCII characters, since it is sent in a header"
    )]
    InvalidValue,
    #[error("a share has a secret of {owner}: {cause}")]
    ExposesOther { owner: String, cause: Box<SecretError> },
    #[error("{path} now leads to {real}, through a symlink in a checkout: restore it, or create the workload again")]
    Redirected { path: PathBuf, real: PathBuf },
    #[error("failed to open {path}: {cause}")]
    Open { path: PathBuf, cause: io::Error },
    #[error(
        "{workload} could read and replace the secret in {path} through the writable share {share}: move the file \
         out of it"
    )]
    Shared { workload: String, path: PathBuf, share: PathBuf },
    #[error(transparent)]
    State(#[from] StateError),
    #[error(transparent)]
    Io(#[from] io::Error),
}

/// Reads a value, without its final line break.
///
/// # Errors
/// Fails unless it is one non-empty line of at most 16 KiB of printable ASCII.
pub fn read_value(source: impl Read) -> Result<SecretValue, SecretError> {
    let mut value = Zeroizing::new(Vec::with_capacity(MAX_READ_LEN));
    io::copy(&mut source.take(MAX_READ_LEN as u64), &mut *value)?;

    for terminator in [b'\n', b'\r'] {
        value.pop_if(|last| *last == terminator);
    }

    if value.is_empty() {
        return Err(SecretError::Empty);
    }
    if value.len() > MAX_VALUE_LEN || !value.iter().all(|byte| (b' '..=b'~').contains(byte)) {
        return Err(SecretError::InvalidValue);
    }
    Ok(value)
}

/// Returns the text that the app gets instead of the value.
pub fn placeholder(secret: &Secret) -> String {
    format!("{}{}", nova_model::PLACEHOLDER, secret.placeholder_name())
}

/// Makes Git answer a host's request for a password with the placeholder of that host's first secret.
pub fn configure_git(workload: &mut WorkloadSpec) {
    let mut settings = Vec::new();
    for secret in workload.secrets.iter().filter(|secret| secret.headers.contains("authorization")) {
        let helper = format!("!f() {{ test $1 != get || echo password={}; }}; f", placeholder(secret));
        for host in &secret.hosts {
            for port in plan::https_ports(&workload.grants, host) {
                settings.push(format!("'credential.https://{host}:{port}.username=x-access-token'"));
                settings.push(format!("'credential.https://{host}:{port}.helper={helper}'"));
            }
        }
    }

    if !settings.is_empty() {
        settings.extend(workload.guest.env.remove(GIT_CONFIG_VARIABLE));
        workload.guest.env.insert(GIT_CONFIG_VARIABLE.to_owned(), settings.join(" "));
    }
}

/// Checks that `workload` cannot write to the file of any secret, and that `others` cannot write to its own.
pub fn check_files(workload: &WorkloadSpec, others: &[&WorkloadSpec]) -> Result<(), SecretError> {
    for path in files(workload) {
        check_not_shared(path, &[workload])?;
        check_not_shared(path, others)?;
    }

    for other in others {
        for path in files(other) {
            check_not_shared(path, &[workload])
                .map_err(|cause| SecretError::ExposesOther { owner: other.name.clone(), cause: Box::new(cause) })?;
        }
    }
    Ok(())
}

/// Opens the current file of one of `owner`'s secrets, after the same checks as at its creation.
///
/// `first_read` is its real path at that time.
pub fn reopen(
    home: &Home,
    file: &WatchedFile,
    first_read: Option<&Path>,
    owner: &WorkloadSpec,
    all: &[impl AsRef<WorkloadSpec>],
) -> Result<File, SecretError> {
    let shared = SharedPaths::load(home)?.with_work_dir(&file.work_dir).with_mounts(&owner.guest.mounts);
    let real = shared.resolve(&file.path)?;
    check_not_shared(&real, all)?;

    // A `git pull` can point a symlink at the project's `.env`.
    if first_read != Some(&real) && shared.has_untrusted_link(&file.path)? {
        return Err(SecretError::Redirected { path: file.path.clone(), real });
    }

    shares::open_regular(&real).map_err(|cause| SecretError::Open { path: real, cause })
}

/// Returns the real paths from which the workload's secrets were first read.
pub fn files(workload: &WorkloadSpec) -> impl Iterator<Item = &Path> {
    workload.secrets.iter().filter_map(|secret| secret.file.as_deref())
}

/// A workload that can replace a secret can have requests sent with an attacker's key.
fn check_not_shared(real: &Path, workloads: &[impl AsRef<WorkloadSpec>]) -> Result<(), SecretError> {
    for workload in workloads.iter().map(AsRef::as_ref) {
        if let Some(share) = workload.writable_shares().find(|share| real.starts_with(share)) {
            return Err(SecretError::Shared {
                workload: workload.name.clone(),
                path: real.to_owned(),
                share: share.to_owned(),
            });
        }
    }
    Ok(())
}
