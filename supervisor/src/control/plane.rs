//! The control service's dependencies on the rest of the supervisor, as traits so that tests can substitute fakes.

use std::io;
use std::net::IpAddr;
use std::os::fd::OwnedFd;
use std::sync::Arc;
use std::time::Duration;

use futures_util::future::BoxFuture;
use nova_identity::IdentitySource;
use nova_model::Port;
use tokio::sync::watch;

use crate::credentials::Credentials;
use crate::endpoint::table::EndpointTable;
use crate::endpoint::{Endpoint, EndpointSpec};
use crate::net::addressing::Addressing;
use crate::net::apps::AppSockets;
use crate::net::guest::HealthError;
use crate::net::pair::InstancePair;
use crate::net::routes::{RouteError, Routes};
use crate::policy::active::PolicyCell;

/// Shared services used by every endpoint task.
#[derive(Clone)]
pub struct Services {
    pub plane: Arc<dyn DataPlane>,
    pub identity: Arc<dyn IdentitySource>,
    /// Secrets injected into outbound requests.
    pub credentials: Arc<Credentials>,
    pub routes: Arc<dyn RouteManager>,
    pub policy: Arc<dyn PolicyView>,
    /// Unix sockets of apps that run directly on the node.
    pub sockets: Arc<AppSockets>,
    pub addressing: Addressing,
    /// The table in which the data plane looks up endpoints.
    pub table: Arc<EndpointTable>,
    /// Coordination with the node's other supervisor instance.
    pub pair: InstancePair,
    pub timing: Timing,
}

/// Operations on sockets and data-plane threads.
pub trait DataPlane: Send + Sync + 'static {
    /// Binds one socket per thread for `port`, with `IP_FREEBIND`, without listening.
    fn bind(&self, endpoint: &Arc<Endpoint>, port: &Port) -> io::Result<Vec<OwnedFd>>;

    /// Listens on the sockets from [`DataPlane::bind`] and hands them to the data-plane threads. The threads close them
    /// at stage `Draining`, or when the port is handed over or closed.
    fn listen(&self, endpoint: &Arc<Endpoint>, port: &Port, sockets: Vec<OwnedFd>) -> io::Result<()>;

    /// Stops listening until the next [`DataPlane::listen`], so that the other instance receives new clients. Open
    /// connections continue, except that HTTP connections are shut down gracefully.
    fn hand_over_port(&self, endpoint: &Arc<Endpoint>, port: &Port);

    /// Applies `new` to a listening port with the same number. The listeners stay open, so that no client is refused or
    /// reset. Connections accepted under `old` drain as in [`DataPlane::close_port`].
    ///
    /// Returns false, and changes nothing, if the listeners cannot serve `new`.
    fn update_port(&self, endpoint: &Arc<Endpoint>, old: &Port, new: &Port) -> bool;

    /// Stops listening on a port that an update removed. Its connections drain like those of an endpoint: in-flight
    /// requests may finish until the endpoint's drain timeout.
    fn close_port(&self, endpoint: &Arc<Endpoint>, port: &Port);

    /// Aborts the connections of any removed port that `port` replaces with a different mode or protocol.
    fn supersede(&self, endpoint: &Arc<Endpoint>, port: &Port);

    /// Opens the acceptor for the guest's connections. Dropping the returned value closes it and frees the socket path.
    ///
    /// The acceptor must accept during `EgressOnly`, `Serving` and `Draining`, since open proxy connections may make
    /// further requests. It must call `presence_lost` when the presence connection ends. While a lost guest is awaited,
    /// it accepts only presence connections and calls `presence_restored`. For an app on the node, the other instance
    /// may accept instead.
    fn accept_guest(&self, endpoint: &Arc<Endpoint>) -> io::Result<Box<dyn Send>>;

    /// Runs one health check of `port` through the relay. The caller applies the timeout.
    fn check_health(&self, endpoint: &Arc<Endpoint>, port: &Port) -> BoxFuture<'static, Result<(), HealthError>>;

    /// Returns whether the guest's relay has connected, or accepts a connection. The caller applies the timeout.
    fn is_connected(&self, endpoint: &Arc<Endpoint>) -> BoxFuture<'static, bool>;

    /// Returns whether the guest's VMM has exited, or `false` if unknown. The caller applies the timeout.
    fn is_gone(&self, endpoint: &Arc<Endpoint>) -> BoxFuture<'static, bool>;
}

/// Manages the local routes for workload addresses.
pub trait RouteManager: Send + Sync + 'static {
    /// Makes `ip` local, or verifies that it is, and fails if it is not local afterwards. May block briefly.
    fn ensure(&self, ip: IpAddr) -> Result<(), RouteError>;

    /// Undoes `ensure`. May block briefly.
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

/// The control service's view of the active policy bundle.
pub trait PolicyView: Send + Sync + 'static {
    /// Returns whether there is an active bundle with data for the endpoint's workload.
    fn has_workload(&self, spec: &EndpointSpec) -> bool;

    /// Returns whether this instance can authorize requests, as opposed to denying all of them.
    fn can_authorize(&self) -> bool;

    /// Returns whether the other instance has the address table, and this one does not yet.
    fn lags_peer(&self) -> bool;

    /// Returns the revision of the active bundle, or an empty string if there is none.
    fn revision(&self) -> String;

    /// Returns a receiver that is notified when a bundle is activated, or `can_authorize` or `lags_peer` changes.
    fn watch(&self) -> watch::Receiver<u64>;

    /// Makes open connections check their permits again.
    fn reauthorize(&self);
}

impl PolicyView for PolicyCell {
    fn has_workload(&self, spec: &EndpointSpec) -> bool {
        self.load().is_some_and(|policy| policy.has_workload(&spec.workload.key().to_string()))
    }

    fn can_authorize(&self) -> bool {
        Self::can_decide(self)
    }

    fn lags_peer(&self) -> bool {
        Self::lags_peer(self)
    }

    fn reauthorize(&self) {
        Self::reauthorize(self);
    }

    fn revision(&self) -> String {
        self.load().map(|policy| policy.revision().to_owned()).unwrap_or_default()
    }

    fn watch(&self) -> watch::Receiver<u64> {
        Self::watch(self)
    }
}

/// Timeouts and intervals of the control service. Production uses the defaults.
#[derive(Debug, Clone, Copy)]
pub struct Timing {
    /// Initial retry delay, and initial health check interval.
    pub min_retry_delay: Duration,
    pub max_retry_delay: Duration,
    /// Time after which a missing SVID is reported as `svid_timeout`.
    pub svid_timeout: Duration,
    /// Minimum interval between an endpoint's statuses with the same phase.
    pub status_interval: Duration,
    /// How long to wait for aborted connections to close.
    pub abort_timeout: Duration,
    /// Initial delay before reconnecting to the node agent.
    pub min_reconnect_delay: Duration,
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
