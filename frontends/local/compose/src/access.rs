//! The access that a project can ask for.

use std::collections::BTreeSet;
use std::fmt;
use std::net::SocketAddr;
use std::path::PathBuf;

use nova_local::grant::join;
use serde::{Deserialize, Serialize};

/// The number of a network's members that the prompt names.
const MAX_LISTED_PEERS: usize = 8;

/// Something that a service gets from outside its guest. Paths are real, and values of variables are never included.
#[derive(Debug, Clone, PartialEq, Eq, PartialOrd, Ord, Serialize, Deserialize)]
#[serde(rename_all = "snake_case")]
pub(crate) enum Access {
    /// A repository or a local path. The image may be private, and its pull uses the user's logins.
    Image(String),
    /// The context of its build.
    Build(PathBuf),
    /// Access for its build only.
    DuringBuild(Box<Self>),
    Network {
        name: String,
        may_call: bool,
        /// Only for display. Each later member needs its own approval.
        peers: BTreeSet<String>,
    },
    /// A grant in the syntax of `--allow`.
    Call(String),
    /// A grant to a workload outside the project.
    CallOtherWorkload(String),
    Listen(SocketAddr),
    Volume {
        name: String,
        is_external: bool,
        is_writable: bool,
    },
    /// The anonymous volumes of another service.
    VolumesFrom {
        service: String,
        is_writable: bool,
    },
    HostKernel,
    Variable(String),
    /// A [description](nova_local_client::secret::describe) of a secret.
    Secret(String),
    Read(PathBuf),
    Mount {
        path: PathBuf,
        is_writable: bool,
    },
}

/// Access for one service.
#[derive(Debug, Clone, PartialEq, Eq, PartialOrd, Ord, Serialize, Deserialize)]
pub(crate) struct ServiceAccess {
    /// The service's key, or `None` for all services.
    pub(crate) service: Option<String>,
    pub(crate) access: Access,
}

pub(crate) type AccessSet = BTreeSet<ServiceAccess>;

impl ServiceAccess {
    /// Returns whether this allows at least as much as `other`.
    pub(crate) fn covers(&self, other: &Self) -> bool {
        self.service == other.service && self.access.covers(&other.access)
    }
}

impl Access {
    fn covers(&self, other: &Self) -> bool {
        match (self, other) {
            (Self::Mount { path, is_writable }, Self::Mount { path: inner, is_writable: writes }) => {
                inner.starts_with(path) && is_writable >= writes
            }
            (Self::Network { name, may_call, .. }, Self::Network { name: other, may_call: calls, .. }) => {
                name == other && may_call >= calls
            }
            _ => self == other,
        }
    }
}

impl fmt::Display for Access {
    fn fmt(&self, f: &mut fmt::Formatter<'_>) -> fmt::Result {
        let verb = |is_writable: bool| if is_writable { "read and write" } else { "read" };
        match self {
            Self::Image(source) => write!(f, "run the image {source}"),
            Self::Build(context) => write!(f, "build its image from the files in {}", context.display()),
            Self::DuringBuild(access) => write!(f, "during the build, {access}"),
            Self::Network { name, may_call, peers } => {
                let action = if *may_call { "call and accept calls from" } else { "accept calls from" };
                write!(f, "{action} {}", join(peers.iter().take(MAX_LISTED_PEERS), ", "))?;
                if peers.len() > MAX_LISTED_PEERS {
                    write!(f, " and {} more", peers.len() - MAX_LISTED_PEERS)?;
                }
                write!(f, " (network {name})")
            }
            Self::VolumesFrom { service, is_writable } => write!(f, "{} the volumes of {service}", verb(*is_writable)),
            Self::Call(grant) => write!(f, "call {grant}"),
            Self::CallOtherWorkload(grant) => write!(f, "call {grant}, a workload outside this project"),
            Self::Listen(address) if address.ip().is_loopback() => write!(f, "listen on {address}"),
            Self::Listen(address) => write!(f, "listen on {address}, which other machines can reach"),
            Self::Volume { name, is_external, is_writable } => {
                let kind = if *is_external { "external volume" } else { "volume" };
                write!(f, "{} the {kind} {name}", verb(*is_writable))
            }
            Self::HostKernel => f.write_str("run as a container on the host's kernel, without a microVM"),
            Self::Variable(name) => write!(f, "read your variable {name}"),
            Self::Secret(description) => write!(f, "send {description}"),
            Self::Read(path) => write!(f, "read the variables in {}", path.display()),
            Self::Mount { path, is_writable } => write!(f, "{} {}", verb(*is_writable), path.display()),
        }
    }
}
