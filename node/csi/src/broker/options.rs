//! Command-line options of the broker.

use std::path::PathBuf;

use clap::Args;

use super::client_ids::RESERVED_ID;

/// Options for the socket broker.
#[derive(Debug, Clone, Args)]
pub struct BrokerOptions {
    /// Run the broker for unprivileged supervisors on this Unix socket
    #[arg(long, value_name = "PATH", requires = "supervisor_uid")]
    pub broker_socket: Option<PathBuf>,
    /// UID allowed to use the broker (may be repeated)
    #[arg(long, value_name = "UID", requires = "broker_socket")]
    pub supervisor_uid: Vec<u32>,
    /// Group allowed to connect to the broker [default: root only]
    #[arg(long, value_name = "GID", requires = "broker_socket")]
    pub supervisor_gid: Option<u32>,
    /// Peer UID that apps see for all clients; must be unused
    #[arg(long, value_name = "UID", requires = "broker_socket", default_value_t = RESERVED_ID)]
    pub client_uid: u32,
    /// Peer GID that apps see for all clients; must be unused
    #[arg(long, value_name = "GID", requires = "broker_socket", default_value_t = RESERVED_ID)]
    pub client_gid: u32,
}
