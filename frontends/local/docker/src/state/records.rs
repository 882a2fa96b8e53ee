//! The attributes of Docker's objects that the node has no use for.

use std::collections::HashMap;
use std::sync::Arc;

use bollard_stubs::models::{ContainerConfig, EndpointSettings, HostConfig};
use nova_local_api::{POD_UID_BYTES, Workload, WorkloadStatus};
use nova_proto::ids::ImageDigest;
use serde::{Deserialize, Serialize};

use crate::error::{ApiError, Result};

/// Leaves room for the server's prefix in the name of a volume.
const MAX_NAME_LEN: usize = 168;

/// A container as its client described it.
#[derive(Clone, Serialize, Deserialize)]
pub(crate) struct ContainerRecord {
    /// 64 hexadecimal digits. Docker's short form of it is the pod UID.
    pub(crate) id: String,
    pub(crate) name: String,
    pub(crate) image: ImageDigest,
    /// Includes the image's defaults.
    pub(crate) config: ContainerConfig,
    pub(crate) host: HostConfig,
    pub(crate) networks: HashMap<String, EndpointSettings>,
}

/// A container with its current status.
pub(crate) struct Container {
    pub(crate) record: Arc<ContainerRecord>,
    pub(crate) workload: Workload,
    pub(crate) status: WorkloadStatus,
}

/// A set of containers that may call each other.
#[derive(Default, Serialize, Deserialize)]
pub(crate) struct NetworkRecord {
    pub(crate) id: String,
    pub(crate) name: String,
    pub(crate) labels: HashMap<String, String>,
    /// Unix milliseconds.
    pub(crate) created_at: u64,
    pub(crate) is_internal: bool,
}

/// A volume. The node creates its storage on first use.
#[derive(Default, Serialize, Deserialize)]
pub(crate) struct VolumeRecord {
    pub(crate) name: String,
    /// Its name on the node.
    pub(crate) storage_name: String,
    pub(crate) labels: HashMap<String, String>,
    /// Unix milliseconds.
    pub(crate) created_at: u64,
}

impl ContainerRecord {
    pub(crate) fn pod_uid(&self) -> &str {
        self.id.get(..2 * POD_UID_BYTES).unwrap_or_default()
    }

    pub(crate) fn labels(&self) -> HashMap<String, String> {
        self.config.labels.clone().unwrap_or_default()
    }
}

impl Container {
    pub(crate) fn pod_uid(&self) -> String {
        self.workload.pod_uid.clone()
    }

    pub(crate) fn check_running(&self) -> Result<()> {
        if !self.status.state.is_active() {
            return Err(ApiError::conflict(format!("container {} is not running", self.record.id)));
        }
        Ok(())
    }
}

/// Checks the name of a container, network or volume by Docker's rules, which also make it a plain file name.
pub(crate) fn check_name(name: &str) -> Result<()> {
    let is_valid = name.len() <= MAX_NAME_LEN
        && name.starts_with(|first: char| first.is_ascii_alphanumeric())
        && name.bytes().all(|byte| byte.is_ascii_alphanumeric() || b"_.-".contains(&byte));
    if !is_valid {
        let remedy = format!("use [a-zA-Z0-9][a-zA-Z0-9_.-]*, and at most {MAX_NAME_LEN} characters");
        return Err(ApiError::invalid(format!("invalid name {name:?}: {remedy}")));
    }
    Ok(())
}

/// Returns 64 hexadecimal digits. The short form, which is a container's default host name, is never a number.
pub(crate) fn random_id() -> Result<String> {
    let mut bytes = [0; 32];
    loop {
        getrandom::fill(&mut bytes).map_err(ApiError::internal)?;

        let id = hex::encode(bytes);
        if id.bytes().take(2 * POD_UID_BYTES).any(|digit| digit.is_ascii_alphabetic()) {
            return Ok(id);
        }
    }
}

#[cfg(test)]
mod tests {
    use nova_model::host::Host;

    use super::*;

    #[test]
    fn short_id_is_host_name() {
        // About one in 280 random IDs starts with twelve decimal digits.
        for _ in 0..10_000 {
            let id = random_id().unwrap();
            assert!(Host::parse(&id[..2 * POD_UID_BYTES]).is_ok(), "{id}");
        }
    }
}
