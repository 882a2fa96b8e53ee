//! The operator's socket: what the node knows, and why it decided as it did.
//!
//! What can be asked is [`protocol`]; `answers`, `replay` and `socket` (that of an app) produce the answers. The operator's socket itself
//! is [`nova_daemon::admin`]. Nothing here changes what the node does.

mod answers;
pub mod protocol;
mod replay;
mod socket;
mod view;

use std::io;
use std::path::PathBuf;
use std::sync::Arc;

use nova_daemon::admin;
use nova_daemon::admin::AdminSocket;
use nova_daemon::part::ComponentRegistry;

use crate::conn::ConnectionRegistry;
use crate::credentials::Credentials;
use crate::endpoint::table::EndpointTable;
use crate::identity::IdentitySource;
use crate::net::apps::AppSockets;
use crate::policy::active::PolicyCell;
use crate::policy::bundles::BundleFeed;

/// Answers on `socket` until `stop` resolves.
///
/// # Errors
/// When the socket cannot be used on this runtime.
pub async fn serve(socket: &AdminSocket, state: AdminState, stop: impl Future<Output = ()>) -> io::Result<()> {
    admin::serve(socket, move |request| answers::handle(&state, request), stop).await
}

/// What the answers are made from.
pub struct AdminState {
    /// The node's id.
    pub node: String,
    /// The name of this instance.
    pub instance: String,
    /// Endpoints.
    pub endpoints: Arc<EndpointTable>,
    /// The active policy.
    pub policy: Arc<PolicyCell>,
    /// Where the policy comes from, and its earlier revisions.
    pub feed: Arc<BundleFeed>,
    /// The audit log that `replay` searches.
    pub audit_file: PathBuf,
    /// Live connections.
    pub connections: Arc<ConnectionRegistry>,
    /// The sockets of apps that run on the node.
    pub sockets: Arc<AppSockets>,
    /// The credentials of the node.
    pub credentials: Arc<Credentials>,
    /// Where SVIDs come from, and what `[identity] source` calls it.
    pub identity: Arc<dyn IdentitySource>,
    /// See `identity`.
    pub identity_source: &'static str,
    /// Features of this supervisor that some egress rules need, such as `via`.
    pub capabilities: Vec<Arc<str>>,
    /// The parts of the supervisor: whether they are ready, their warnings and metrics.
    pub components: Arc<ComponentRegistry>,
}
