//! The endpoints file, in which a node agent lists its guests for the syscall supervisor.
//!
//! It is the subset of `endpoints.yaml` that identifies a guest and selects its profile. The daemon reads it with
//! [`nova_model::parse`].

use std::collections::BTreeSet;
use std::net::IpAddr;

use nova_model::{Backend, Endpoint, Guest};
use nova_proto::ids::{BootToken, ImageDigest, PodUid, TenantId, WorkloadId};
use serde::{Serialize, Serializer};

/// The contents of the endpoints file. They include boot tokens, so only the daemon may read the file.
#[derive(Serialize)]
pub struct EndpointsFile<'a> {
    /// One entry for each supervised pod.
    pub endpoints: Vec<&'a EndpointEntry>,
}

impl EndpointsFile<'_> {
    /// Returns the text of the file as JSON, which is valid YAML.
    pub fn to_json(&self) -> String {
        format!("{:#}\n", serde_json::json!(self))
    }
}

/// One boot of a pod's guest.
#[derive(Serialize)]
pub struct EndpointEntry {
    workload_id: WorkloadId,
    tenant: TenantId,
    pod_uid: PodUid,
    generation: u64,
    workload_ip: IpAddr,
    #[serde(serialize_with = "serialize_token")]
    boot_token: BootToken,
    backend: BackendEntry,
    #[serde(skip_serializing_if = "Option::is_none")]
    image_digest: Option<ImageDigest>,
    #[serde(skip_serializing_if = "std::ops::Not::not")]
    container_profiles: bool,
    /// The images whose containers the daemon records while they have no profile.
    #[serde(skip_serializing_if = "BTreeSet::is_empty")]
    pub recorded_images: BTreeSet<ImageDigest>,
    #[serde(skip_serializing_if = "Option::is_none")]
    guest: Option<GuestEntry>,
}

impl EndpointEntry {
    /// Describes a boot of `endpoint`. If that has no image, each of its containers selects a profile by its own.
    pub fn new(endpoint: &Endpoint<()>, generation: u64, guest: Guest) -> Self {
        Self {
            workload_id: endpoint.workload.id.clone(),
            tenant: endpoint.workload.tenant.clone(),
            pod_uid: endpoint.pod_uid.clone(),
            generation,
            workload_ip: endpoint.ip,
            boot_token: guest.boot_token,
            backend: guest.backend.into(),
            image_digest: endpoint.image_digest.clone(),
            container_profiles: endpoint.image_digest.is_none(),
            recorded_images: BTreeSet::new(),
            guest: None,
        }
    }

    /// Asks the daemon to record the pod's syscalls instead of checking them against a profile.
    #[must_use]
    pub fn with_recording(self) -> Self {
        let guest = GuestEntry { image: self.image_digest.clone(), record_syscalls: true };
        Self { guest: Some(guest), ..self }
    }

    /// Returns the token that the guest received at this boot.
    pub fn boot_token(&self) -> BootToken {
        self.boot_token
    }
}

#[derive(Serialize)]
struct GuestEntry {
    image: Option<ImageDigest>,
    record_syscalls: bool,
}

#[derive(Serialize)]
#[serde(rename_all = "snake_case")]
enum BackendEntry {
    VsockCid(u32),
    Hybrid {
        file: String,
        half_close: bool,
        #[serde(skip_serializing_if = "Option::is_none")]
        vmm_uid: Option<u32>,
    },
    Direct {
        relay_uid: u32,
    },
    Uds {
        file: String,
    },
}

impl From<Backend> for BackendEntry {
    fn from(backend: Backend) -> Self {
        match backend {
            Backend::Vsock { cid } => Self::VsockCid(cid),
            Backend::Hybrid { file, vmm_uid, half_close } => Self::Hybrid { file, half_close, vmm_uid },
            Backend::Direct { relay_uid } => Self::Direct { relay_uid },
            Backend::Uds { file } => Self::Uds { file: file.as_str().to_owned() },
        }
    }
}

fn serialize_token<S: Serializer>(token: &BootToken, serializer: S) -> Result<S::Ok, S::Error> {
    serializer.serialize_str(&hex::encode(token.0))
}

#[cfg(test)]
mod tests {
    use nova_model::Placement;

    use super::*;

    const TOKEN: BootToken = BootToken([7; 16]);

    fn parse(text: &str) -> Placement {
        nova_model::parse("endpoints.yaml", text).unwrap().endpoints.remove(0)
    }

    fn endpoint() -> Endpoint<()> {
        parse("endpoints: [{workload_id: a, tenant: t, pod_uid: pod-a, workload_ip: 10.64.3.21}]").endpoint
    }

    fn round_trip(entry: &EndpointEntry) -> Placement {
        parse(&EndpointsFile { endpoints: vec![entry] }.to_json())
    }

    #[test]
    fn reader_accepts_each_transport() {
        for backend in [
            Backend::Vsock { cid: 42 },
            Backend::Direct { relay_uid: 7 },
            Backend::Hybrid { file: "v.sock".to_owned(), vmm_uid: Some(7), half_close: true },
            Backend::Hybrid { file: "v.sock".to_owned(), vmm_uid: None, half_close: false },
        ] {
            let guest = Guest { backend: backend.clone(), boot_token: TOKEN };
            let placement = round_trip(&EndpointEntry::new(&endpoint(), 3, guest));

            assert_eq!(placement.endpoint, Endpoint { generation: 3, ..endpoint() });
            assert_eq!(placement.backend, Some(backend));
            assert_eq!(placement.boot_token, Some(TOKEN));
            assert!(placement.spec.container_profiles);
        }
    }

    #[test]
    fn reader_accepts_recorded_pod() {
        let image = ImageDigest::new(format!("sha256:{:064}", 1)).unwrap();
        let endpoint = Endpoint { image_digest: Some(image), ..endpoint() };
        let guest = Guest { backend: Backend::Vsock { cid: 42 }, boot_token: TOKEN };
        let placement = round_trip(&EndpointEntry::new(&endpoint, 1, guest).with_recording());

        assert_eq!(placement.endpoint.image_digest, endpoint.image_digest);
        assert!(!placement.spec.container_profiles);
        assert!(placement.spec.guest.unwrap().record_syscalls);
    }
}
