//! Completes and validates a workload, without changing anything on the host.

use std::os::unix::fs::FileTypeExt;
use std::path::{Path, PathBuf};
use std::str::Utf8Error;

use nova_local::compat::{self, CheckError, Refusal};
use nova_local::shares::{ShareError, SharedPaths};
use nova_local::volume;
use nova_local_api::{POD_UID_BYTES, WorkloadSpec};
use nova_proto::spec::Runtime;
use nova_registry::PullPolicy;

use crate::access::{AccessError, AccessRequest, SecretValues};
use crate::emulation;
use crate::node::LocalNode;
use crate::validate::{InvalidWorkloadError, validate};

/// Length from which a secret's value cannot occur in other text by chance.
const MIN_DISTINCT_SECRET_LEN: usize = 8;

/// A workload that has been validated, but not saved. Callers may adjust it before [`create`](crate::create()).
#[non_exhaustive]
pub struct Draft {
    /// The workload, with its mounts resolved and its grants and secrets added.
    pub workload: WorkloadSpec,
    /// The values of its secrets, in the same order.
    pub secrets: SecretValues,
    /// The paths that workloads can write, for opening a local image.
    pub shared: SharedPaths,
    /// The pull policy for its image.
    pub pull: PullPolicy,
}

/// Settings that do not make a valid workload.
#[derive(Debug, thiserror::Error)]
pub enum DraftError {
    #[error("{0}")]
    Random(getrandom::Error),
    #[error(
        "the environment or command contains the value of the secret {variable}: remove it, and let the app read the \
         placeholder from {variable}"
    )]
    SecretInSettings { variable: String },
    #[error("cannot share {path}: {}", Refusal::Socket)]
    Socket { path: String },
    #[error("{path} is not UTF-8: rename it")]
    PathNotUtf8 { path: PathBuf },
    #[error(transparent)]
    Refused(#[from] CheckError),
    #[error(transparent)]
    Share(#[from] ShareError),
    #[error(transparent)]
    Access(#[from] AccessError),
    #[error(transparent)]
    Invalid(#[from] InvalidWorkloadError),
    #[error(transparent)]
    SecretNotUtf8(#[from] Utf8Error),
}

impl Draft {
    /// Completes a workload from flags: names it, resolves its mounts and adds its rules.
    pub fn new(
        node: &LocalNode,
        mut workload: WorkloadSpec,
        access: &AccessRequest,
        shared: SharedPaths,
    ) -> Result<Self, DraftError> {
        workload.guest.restart.take_if(|policy| policy == "no");

        let mut id = [0; POD_UID_BYTES];
        getrandom::fill(&mut id).map_err(DraftError::Random)?;
        workload.pod_uid = hex::encode(id);
        if workload.name.is_empty() {
            workload.name = default_name(&workload.image_name, &workload.pod_uid);
        }

        compat::check(&workload)?;
        let mounts = std::mem::take(&mut workload.guest.mounts);
        for (index, mut mount) in mounts.into_iter().enumerate() {
            if let Some(path) = &mut mount.host_path {
                *path = to_utf8(&shared.resolve_mount(path)?)?;
                refuse_socket(path)?;
            }
            if mount.volume.as_deref() == Some("") {
                mount.volume = Some(volume::anonymous_name(&workload, index));
            }
            workload.guest.mounts.push(mount);
        }

        let secrets = access.configure(&mut workload, &shared, &|note| node.note(note))?;
        validate(&workload)?;

        let draft = Self { workload, secrets, shared, pull: PullPolicy::default() };
        draft.check_secrets()?;
        Ok(draft)
    }

    /// Applies `--allow-emulation`, or the variable that stands in for it.
    pub fn set_emulation(&mut self, has_flag: bool) {
        let is_allowed = has_flag || emulation::is_allowed_by_env();
        self.workload.guest.allow_emulation = is_allowed && self.workload.runtime() != Runtime::Container;
    }

    /// Fails if the app would receive the value of one of its secrets.
    fn check_secrets(&self) -> Result<(), DraftError> {
        let guest = &self.workload.guest;
        let health_test = guest.healthcheck.iter().flat_map(|check| &check.test);
        let words = guest.command.iter().chain(guest.entrypoint.iter().flatten()).chain(health_test);
        let texts: Vec<_> = words.chain(guest.env.iter().flat_map(<[_; 2]>::from)).chain(&guest.workdir).collect();

        for (secret, (_, value)) in self.workload.secrets.iter().zip(&self.secrets) {
            let value = str::from_utf8(value)?;
            if value.len() >= MIN_DISTINCT_SECRET_LEN && texts.iter().any(|text| text.contains(value)) {
                return Err(DraftError::SecretInSettings { variable: secret.variable.clone() });
            }
        }

        Ok(())
    }
}

/// Derives a name such as `redis-3fa2c1d0` from the image's. Fewer digits would collide among hundreds of runs.
fn default_name(image: &str, pod_uid: &str) -> String {
    let repository = image.split('@').next().unwrap_or(image).trim_end_matches('/').rsplit(['/']).next().unwrap_or("");
    let letters = repository.trim_start_matches("oci:").chars().take_while(char::is_ascii_alphanumeric).take(16);
    let base = letters.collect::<String>().to_ascii_lowercase();
    let base = if base.starts_with(|c: char| c.is_ascii_lowercase()) { &base } else { "app" };
    format!("{base}-{}", &pod_uid[..8])
}

fn refuse_socket(path: &str) -> Result<(), DraftError> {
    if std::fs::metadata(path).is_ok_and(|metadata| metadata.file_type().is_socket()) {
        return Err(DraftError::Socket { path: path.to_owned() });
    }
    Ok(())
}

fn to_utf8(path: &Path) -> Result<String, DraftError> {
    path.to_str().map(str::to_owned).ok_or_else(|| DraftError::PathNotUtf8 { path: path.to_owned() })
}

#[cfg(test)]
mod tests {
    use super::*;

    #[test]
    fn derives_valid_names_from_images() {
        for (image, base) in [
            ("redis:7", "redis"),
            ("localhost:5000/team/My_App@sha256:00", "my"),
            ("oci:./web/", "web"),
            ("oci:web:1", "web"),
            ("./2048.tar", "app"),
            ("oci:.", "app"),
        ] {
            assert_eq!(default_name(image, "0123456789ab"), format!("{base}-01234567"));
        }
    }
}
