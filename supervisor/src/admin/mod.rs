//! The admin API, which reports the node's state and explains its decisions. All requests are read-only.
//!
//! [`nova_proto::admin::supervisor`] defines the requests and responses. `nova_daemon` provides the socket.

mod dependencies;
mod handlers;
mod replay;
mod socket;
mod view;

use std::io;
use std::path::PathBuf;
use std::sync::{Arc, Weak};

use nova_daemon::admin::{self, AdminSocket};
use nova_daemon::component::ComponentRegistry;
use nova_identity::IdentitySource;

use crate::audit::AuditSink;
use crate::conn::ConnectionRegistry;
use crate::credentials::Credentials;
use crate::endpoint::table::EndpointTable;
use crate::net::apps::AppSockets;
use crate::policy::active::PolicyCell;
use crate::policy::bundles::BundleFeed;
use crate::proxy::accept::Workers;

/// Serves admin requests on `socket` until `stop` resolves.
pub async fn serve(socket: &AdminSocket, state: AdminState, stop: impl Future<Output = ()>) -> io::Result<()> {
    admin::serve(socket, move |request| handlers::handle(&state, request), stop).await
}

/// The shared state that admin handlers read.
pub struct AdminState {
    pub node: String,
    pub instance: String,
    pub endpoints: Arc<EndpointTable>,
    pub policy: Arc<PolicyCell>,
    /// The bundle source, which also retains earlier revisions.
    pub feed: Arc<BundleFeed>,
    /// The audit log that `replay` searches.
    pub audit_file: PathBuf,
    pub audit: Weak<AuditSink>,
    pub workers: Workers,
    pub connections: Arc<ConnectionRegistry>,
    /// The sockets of apps that run on the node.
    pub sockets: Arc<AppSockets>,
    pub credentials: Arc<Credentials>,
    pub identity: Arc<dyn IdentitySource>,
    /// The configured value of `[identity] source`.
    pub identity_source: &'static str,
    /// The supervisor's components, which report readiness, warnings and metrics.
    pub components: Arc<ComponentRegistry>,
}
