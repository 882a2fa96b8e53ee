//! The key by which a profile is looked up.

use nova_proto::ids::{ImageDigest, TenantId, WorkloadId, WorkloadKey};
use serde::{Deserialize, Serialize};

/// The app that a profile applies to, as identified in audit records.
#[derive(Debug, Clone, PartialEq, Eq, Serialize, Deserialize)]
pub struct AppIdentity {
    /// The tenant that owns the workload.
    pub tenant: TenantId,
    /// The workload's ID.
    pub workload: WorkloadId,
    /// The image digest. If the endpoints file omits it, no profile matches.
    #[serde(default, skip_serializing_if = "Option::is_none")]
    pub image: Option<ImageDigest>,
}

impl AppIdentity {
    /// Returns the same workload with `image`, if that is set.
    pub fn with_image(&self, image: Option<ImageDigest>) -> Self {
        Self {
            tenant: self.tenant.clone(),
            workload: self.workload.clone(),
            image: image.or_else(|| self.image.clone()),
        }
    }

    /// Returns the tenant and the name of the workload.
    pub fn key(&self) -> WorkloadKey {
        WorkloadKey { tenant: self.tenant.clone(), name: self.workload.clone() }
    }
}
