//! Admission rejections: a reason code for metrics and a message shown by `kubectl apply`.

use nova_proto::uds::{MAX_FILE_NAME_LEN, UdsRejectReason};

/// The reason an object is rejected. This is a closed set because it is a metric label.
#[derive(Debug, Clone, Copy, PartialEq, Eq)]
pub enum RejectReason {
    /// No node would accept the socket request.
    Socket(UdsRejectReason),
    /// An environment variable in a strict namespace holds a secret.
    SecretValue,
    /// The pod has no `fsGroup`, so the app could not use the volume.
    NoFsGroup,
    /// The volume has options that the driver does not support.
    VolumeOptions,
    /// A container mounts a sub-path of the volume, which cannot hold the socket.
    SubPath,
    /// The policy does not target a service in its namespace.
    BadTarget,
    /// A Policy, SyscallProfile or Credential does not parse.
    Malformed,
    /// An agent's Event is not about a pod of its node.
    ForeignPod,
}

impl RejectReason {
    /// Returns every reason, so that counters can start at zero.
    pub fn all() -> impl Iterator<Item = Self> {
        let local = [
            Self::SecretValue,
            Self::NoFsGroup,
            Self::VolumeOptions,
            Self::SubPath,
            Self::BadTarget,
            Self::Malformed,
            Self::ForeignPod,
        ];
        UdsRejectReason::ALL.into_iter().map(Self::Socket).chain(local)
    }

    /// Returns the metric label value.
    pub fn as_str(self) -> &'static str {
        match self {
            Self::Socket(reason) => reason.as_str(),
            Self::SecretValue => "secret_value",
            Self::NoFsGroup => "no_fs_group",
            Self::VolumeOptions => "volume_options",
            Self::SubPath => "sub_path",
            Self::BadTarget => "bad_target",
            Self::Malformed => "malformed",
            Self::ForeignPod => "foreign_pod",
        }
    }
}

/// The reason an object is rejected, with a remedy.
#[derive(Debug, Clone, PartialEq, Eq, thiserror::Error)]
#[error("{message}")]
pub struct ValidationError {
    /// Reason code for metrics.
    pub reason: RejectReason,
    /// Message for the object's author.
    pub message: String,
}

impl ValidationError {
    /// Creates a rejection with the given message.
    pub fn new(reason: RejectReason, message: impl Into<String>) -> Self {
        Self { reason, message: message.into() }
    }

    /// Describes an invalid socket `request` found in `key`. `driver` is the CSI driver name to suggest.
    pub(crate) fn for_request(key: &str, request: &str, reason: UdsRejectReason, driver: &str) -> Self {
        let (volume, file) = request.split_once('/').unwrap_or((request, ""));
        let remedy = format!("declare it as csi: {{driver: {driver}}}, and set spec.securityContext.fsGroup");
        let problem = match reason {
            UdsRejectReason::BadRequest => "expected <volume>/<file>, such as uds/app.sock".to_owned(),
            UdsRejectReason::BadFile => {
                format!("{file:?} is not a valid socket name; use a name such as app.sock, without the mesh. prefix")
            }
            UdsRejectReason::PathTooLong => {
                format!(
                    "the file name has {} bytes, but the limit is {MAX_FILE_NAME_LEN}; choose a shorter one",
                    file.len()
                )
            }
            UdsRejectReason::VolumeNotDeclared => format!(
                "the pod has no volume {volume:?}; use the volume's name instead of its mount path, or {remedy}"
            ),
            UdsRejectReason::NotCsi => {
                format!(
                    "volume {volume:?} is of another type, such as emptyDir, in which a symlink could point \
                     anywhere; {remedy}"
                )
            }
            other => format!("rejected: {other}"),
        };
        Self::new(RejectReason::Socket(reason), format!("{key} is {request:?}: {problem}"))
    }
}
