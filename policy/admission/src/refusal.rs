//! Why an object is refused: a word for metrics, and a text that its author reads at `kubectl apply`.

use std::fmt;

use nova_proto::uds::{self, MAX_FILE_NAME_LEN};

/// Why an object is refused. Label of a metric, so the set is closed.
#[derive(Debug, Clone, Copy, PartialEq, Eq)]
pub enum RejectReason {
    /// No node would deliver to this socket.
    Socket(uds::UdsRejectReason),
    /// The volume would belong to no group, so the app could not use it.
    NoFsGroup,
    /// The volume has options that the driver does not know.
    VolumeOptions,
    /// A container mounts a part of the volume, which is no place for a socket.
    SubPath,
    /// The policy is for something else than a service of its namespace.
    BadTarget,
}

impl RejectReason {
    /// All of them: each is counted from zero.
    pub fn all() -> impl Iterator<Item = Self> {
        let local = [Self::NoFsGroup, Self::VolumeOptions, Self::SubPath, Self::BadTarget];
        uds::UdsRejectReason::ALL.into_iter().map(Self::Socket).chain(local)
    }

    /// The reason as a word.
    #[must_use]
    pub fn as_str(self) -> &'static str {
        match self {
            Self::Socket(reason) => reason.as_str(),
            Self::NoFsGroup => "no_fs_group",
            Self::VolumeOptions => "volume_options",
            Self::SubPath => "sub_path",
            Self::BadTarget => "bad_target",
        }
    }
}

/// Why an object is refused, and what to write instead.
#[derive(Debug, Clone, PartialEq, Eq)]
pub struct Rejection {
    /// For metrics.
    pub reason: RejectReason,
    /// For the author of the object.
    pub message: String,
}

impl Rejection {
    /// A refusal with this text.
    pub fn new(reason: RejectReason, message: impl Into<String>) -> Self {
        Self { reason, message: message.into() }
    }

    /// What is wrong with `request`, the value of `key`, on a node whose driver is called `driver`.
    #[must_use]
    pub fn for_request(key: &str, request: &str, reason: uds::UdsRejectReason, driver: &str) -> Self {
        let (volume, file) = request.split_once('/').unwrap_or((request, ""));
        let remedy = format!("declare it as csi: {{driver: {driver}}}, and set spec.securityContext.fsGroup");
        let problem = match reason {
            uds::UdsRejectReason::BadRequest => "write <volume>/<file>, such as uds/app.sock".to_owned(),
            uds::UdsRejectReason::BadFile => format!(
                "{file:?} cannot be the socket of an app; write a name such as app.sock, without mesh. in front"
            ),
            uds::UdsRejectReason::PathTooLong => {
                format!("the file's name has {} bytes, and may have {MAX_FILE_NAME_LEN}; choose a shorter one", file.len())
            }
            uds::UdsRejectReason::VolumeNotDeclared => format!("the pod has no volume {volume:?}; {remedy}"),
            uds::UdsRejectReason::NotCsi => {
                format!(
                    "volume {volume:?} is of another kind, such as emptyDir, where a link could lead anywhere; {remedy}"
                )
            }
            other => format!("not possible: {other}"),
        };
        Self::new(RejectReason::Socket(reason), format!("{key} is {request:?}: {problem}"))
    }
}

impl fmt::Display for Rejection {
    fn fmt(&self, f: &mut fmt::Formatter<'_>) -> fmt::Result {
        f.write_str(&self.message)
    }
}

impl std::error::Error for Rejection {}
