//! What the control service needs from the rest of the program. `app` implements it with the real parts, tests with fakes.

use std::io;
use std::net::IpAddr;
use std::os::fd::OwnedFd;
use std::sync::Arc;
use std::time::Duration;

use futures_util::future::BoxFuture;
use nova_model::Port;
use tokio::sync::watch;

use crate::credentials::Credentials;
use crate::endpoint::table::EndpointTable;
use crate::endpoint::{Endpoint, EndpointSpec};
use crate::identity::IdentitySource;
use crate::net::apps::AppSockets;
use crate::net::guest::HealthFailure;
use crate::net::pair::InstancePair;
use crate::net::routes::{RouteError, Routes};
use crate::policy::active::PolicyCell;

/// Everything an endpoint's life needs.
#[derive(Clone)]
pub struct Services {
    /// Sockets and data-plane threads.
    pub plane: Arc<dyn DataPlane>,
    /// Where SVIDs come from.
    pub identity: Arc<dyn IdentitySource>,
    /// What is put into the calls of apps.
    pub credentials: Arc<Credentials>,
    /// Who makes addresses local.
    pub routes: Arc<dyn RouteManager>,
    /// The active bundle.
    pub policy: Arc<dyn PolicyView>,
    /// The sockets of apps that run on the node.
    pub sockets: Arc<AppSockets>,
    /// What the data plane looks endpoints up in.
    pub table: Arc<EndpointTable>,
    /// This instance, as the other one of the node sees it.
    pub pair: InstancePair,
    /// Time spans.
    pub timing: Timing,
}

/// Sockets and data-plane threads.
pub trait DataPlane: Send + Sync + 'static {
    /// Binds the sockets of a port (one per thread, with `IP_FREEBIND`), without listening.
    ///
    /// # Errors
    /// When the port cannot be bound.
    fn bind(&self, endpoint: &Arc<Endpoint>, port: &Port) -> io::Result<Vec<OwnedFd>>;

    /// Listens on what [`DataPlane::bind`] returned and hands the sockets to the threads, which close them at stage
    /// `Draining`, or when the port is left or closed.
    ///
    /// # Errors
    /// When the kernel refuses.
    fn listen(&self, endpoint: &Arc<Endpoint>, port: &Port, sockets: Vec<OwnedFd>) -> io::Result<()>;

    /// Stops listening on a port until [`DataPlane::listen`] is called again, because the other instance serves its callers. Open
    /// connections go on, and those that carry one request after the other end in good order.
    fn hand_over_port(&self, endpoint: &Arc<Endpoint>, port: &Port);

    /// Stops listening on a port that an update took away. Its open connections drain as those of an endpoint do: what is asked
    /// for finishes, and after the endpoint's drain timeout they are cut.
    fn close_port(&self, endpoint: &Arc<Endpoint>, port: &Port);

    /// Cuts the open connections of removed ports whose place `port` takes with another mode or protocol.
    fn supersede(&self, endpoint: &Arc<Endpoint>, port: &Port);

    /// Opens the acceptor of the guest's connections. It lives until the returned value is dropped; then the socket
    /// path is free. It must accept while the stage is `EgressOnly`, `Serving` or `Draining` (open proxy connections
    /// may make further requests), and call [`super::Control::presence_lost`] when the presence connection ends. While
    /// a lost guest is awaited, it accepts presence connections alone, and calls [`super::Control::presence_back`].
    /// For an app on the node, the other instance may accept in its place.
    ///
    /// # Errors
    /// When the socket cannot be opened.
    fn accept_guest(&self, endpoint: &Arc<Endpoint>) -> io::Result<Box<dyn Send>>;

    /// One health check of one port through the relay. The caller bounds it in time.
    fn check_health(&self, endpoint: &Arc<Endpoint>, port: &Port) -> BoxFuture<'static, Result<(), HealthFailure>>;

    /// Whether the guest's VMM does not run any more. False if that cannot be told. The caller bounds it in time.
    fn is_gone(&self, endpoint: &Arc<Endpoint>) -> BoxFuture<'static, bool>;
}

/// Who makes workload addresses local.
pub trait RouteManager: Send + Sync + 'static {
    /// Makes the address local, or checks that it is. May block for a moment.
    ///
    /// # Errors
    /// When it is not local afterwards.
    fn ensure(&self, ip: IpAddr) -> Result<(), RouteError>;

    /// Undoes [`RouteOwner::ensure`]. May block for a moment.
    ///
    /// # Errors
    /// When the route stays.
    fn release(&self, ip: IpAddr) -> Result<(), RouteError>;
}

impl RouteManager for Routes {
    fn ensure(&self, ip: IpAddr) -> Result<(), RouteError> {
        Self::ensure(self, ip)
    }

    fn release(&self, ip: IpAddr) -> Result<(), RouteError> {
        Self::release(self, ip)
    }
}

/// What the control service must know of the active bundle.
pub trait PolicyView: Send + Sync + 'static {
    /// Whether the active bundle has data for the endpoint's workload. False without a bundle.
    fn has_workload(&self, spec: &EndpointSpec) -> bool;

    /// Whether this instance decides calls, and does not refuse every one.
    fn can_authorize(&self) -> bool;

    /// Revision of the active bundle; empty without one.
    fn revision(&self) -> String;

    /// Changes whenever a bundle is activated, or this instance decides again or no more.
    fn watch(&self) -> watch::Receiver<u64>;
}

impl PolicyView for PolicyCell {
    fn has_workload(&self, spec: &EndpointSpec) -> bool {
        self.load().is_some_and(|policy| policy.has_workload(spec.workload.id.as_str()))
    }

    fn can_authorize(&self) -> bool {
        Self::can_decide(self)
    }

    fn revision(&self) -> String {
        self.load().map(|policy| policy.revision().to_owned()).unwrap_or_default()
    }

    fn watch(&self) -> watch::Receiver<u64> {
        Self::watch(self)
    }
}

/// Time spans of the control service; the defaults are what operators get.
#[derive(Debug, Clone, Copy)]
pub struct Timing {
    /// First retry of what failed, and first interval of health checks.
    pub min_retry_delay: Duration,
    /// Longest retry.
    pub max_retry_delay: Duration,
    /// Until a missing SVID is reported as `svid_timeout`.
    pub svid_timeout: Duration,
    /// Between statuses of one phase for one endpoint.
    pub status_interval: Duration,
    /// How long connections may take to end after they were cut.
    pub abort_timeout: Duration,
    /// First delay before novalet is called again.
    pub min_reconnect_delay: Duration,
    /// Longest delay before novalet is called again.
    pub max_reconnect_delay: Duration,
}

impl Default for Timing {
    fn default() -> Self {
        Self {
            min_retry_delay: Duration::from_millis(250),
            max_retry_delay: Duration::from_secs(5),
            svid_timeout: Duration::from_secs(30),
            status_interval: Duration::from_millis(200),
            abort_timeout: Duration::from_secs(2),
            min_reconnect_delay: Duration::from_millis(100),
            max_reconnect_delay: Duration::from_secs(5),
        }
    }
}
