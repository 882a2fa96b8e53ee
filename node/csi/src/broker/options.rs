//! The broker's part of the command line.

use std::path::PathBuf;

use clap::Args;

use super::client_ids::RESERVED_ID;

/// Whom to open sockets for.
#[derive(Debug, Clone, Args)]
pub struct BrokerOptions {
    /// Open sockets of pods for supervisors that are not root, and let them ask on this Unix socket
    #[arg(long, value_name = "PATH", requires = "supervisor_uid")]
    pub broker_socket: Option<PathBuf>,
    /// User of the node's supervisors; more than one if given again
    #[arg(long, value_name = "UID", requires = "broker_socket")]
    pub supervisor_uid: Vec<u32>,
    /// Group of the node's supervisors, which may connect; none: only root may
    #[arg(long, value_name = "GID", requires = "broker_socket")]
    pub supervisor_gid: Option<u32>,
    /// User that apps see as the peer of every client; no account may have it
    #[arg(long, value_name = "UID", requires = "broker_socket", default_value_t = RESERVED_ID)]
    pub client_uid: u32,
    /// Group that apps see as the peer of every client; no account may be in it
    #[arg(long, value_name = "GID", requires = "broker_socket", default_value_t = RESERVED_ID)]
    pub client_gid: u32,
}
