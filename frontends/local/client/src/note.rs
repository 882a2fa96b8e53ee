//! Messages for the user that do not end an operation.

use std::error::Error;
use std::fmt;
use std::path::Path;

use nova_daemon::terminal::escape;
use nova_local::network::TRUST_VARIABLE;
use nova_local_api::Grant;

/// A warning or a remark. Each `name` is that of a workload.
#[derive(Clone, Copy)]
pub enum Note<'a> {
    /// A note from the node's API, or about one of Docker's settings.
    Remark(&'a str),
    /// A secret has added a grant for its host.
    ImpliedGrant { host: &'a str },
    /// A microVM will be emulated.
    Emulation,
    /// A share contains the file of another workload's secret.
    SecretInShare { name: &'a str, file: &'a Path },
    /// A container's writable share contains a socket.
    SocketInShare { name: &'a str, socket: &'a Path },
    /// A container writes to its shares as the host's root user.
    SetuidInShare { name: &'a str },
    /// A variable differs from the one with which the node was started.
    VariableChanged { variable: &'a str },
    /// A variable that the node reads at its start is invalid in this process.
    InvalidVariable(&'a dyn Error),
    /// A variable sends the app's calls to an external proxy.
    AppProxy { name: &'a str, variable: &'a str },
    /// A grant to every host has no effect behind the node's proxy.
    WildcardBehindProxy,
    /// A grant may lead to a proxy.
    GrantToProxy { name: &'a str, grant: &'a Grant },
}

impl fmt::Display for Note<'_> {
    fn fmt(&self, f: &mut fmt::Formatter<'_>) -> fmt::Result {
        match *self {
            Self::Remark(text) => f.write_str(text),
            Self::ImpliedGrant { host } => write!(f, "--secret allows every request to https://{host}"),
            Self::Emulation => f.write_str("warning: no KVM; emulation is slow and is not a security boundary"),
            Self::SecretInShare { name, file } => {
                write!(f, "warning: {name} can read the secret in {}; move it out of the share", file.display())
            }
            Self::SocketInShare { name, socket } => write!(
                f,
                "warning: {name} can connect to the socket {}, whatever its grants; make the share read-only, or use \
                 a microVM",
                escape(&socket.to_string_lossy())
            ),
            Self::SetuidInShare { name } => write!(
                f,
                "warning: {name} can leave setuid root programs in its shares; run nova as an ordinary user, or use a \
                 microVM"
            ),
            Self::VariableChanged { variable } => write!(
                f,
                "warning: {variable} has changed since the node started; to apply it, run `nova node stop`, which \
                 stops all workloads"
            ),
            Self::InvalidVariable(error) => write!(f, "warning: {error}"),
            Self::AppProxy { name, variable } => write!(
                f,
                "warning: remove {variable} from the environment of {name}: nova itself uses your HTTPS_PROXY for \
                 granted calls"
            ),
            Self::WildcardBehindProxy => write!(
                f,
                "warning: '*' allows nothing through the proxy, which could lead into your intranet; name the hosts, \
                 or accept that by starting the node with {TRUST_VARIABLE}=1"
            ),
            Self::GrantToProxy { name, grant } => {
                write!(f, "warning: if {grant} is a proxy, {name} can reach any host through it")
            }
        }
    }
}
