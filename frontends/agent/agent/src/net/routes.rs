//! Manages local routes for workload addresses when the supervisor has `routes = "external"`.
//!
//! A route exists from the time a supervisor holds the pod's SVID until the endpoint is removed. With
//! `routes = "managed"`, the supervisor's route helper does this instead.

use std::fs::File;
use std::io;
use std::net::IpAddr;
use std::path::PathBuf;

use nix::sched::{CloneFlags, setns};
use rtnetlink::packet_route::AddressFamily;
use rtnetlink::packet_route::route::{RouteAttribute, RouteMessage, RouteProtocol, RouteScope, RouteType};

use crate::net::flows::DedicatedNetwork;

/// `RT_TABLE_LOCAL`.
const TABLE_LOCAL: u8 = 255;
/// Index of `lo` in every network namespace.
const LOOPBACK_IFINDEX: u32 = 1;

/// Route management mode.
#[derive(Debug, Clone)]
pub enum Routes {
    /// The supervisor manages routes.
    Managed,
    /// The agent manages routes in the shared supervisor's network namespace (a file such as `/run/netns/node`, or the
    /// agent's own if `None`). A dedicated supervisor with its own network uses that namespace instead.
    External(Option<PathBuf>),
}

/// An error adding or removing a route.
#[derive(Debug, thiserror::Error)]
pub enum RouteError {
    /// Entering the namespace or opening the netlink socket failed.
    #[error("cannot enter the supervisor's network namespace: set --supervisor-netns")]
    Namespace(#[source] io::Error),
    #[error("kernel rejected the local route: the agent needs CAP_NET_ADMIN in that namespace, and lo must be up")]
    Kernel(#[source] rtnetlink::Error),
}

impl Routes {
    /// Adds `local <ip>/32 dev lo table local` in `network`, or in the shared supervisor's namespace. Returns whether a
    /// route was added. An existing route is left in place.
    ///
    /// # Errors
    /// Fails if the namespace cannot be entered or the kernel rejects the route.
    pub async fn add(&self, ip: IpAddr, network: Option<DedicatedNetwork>) -> Result<bool, RouteError> {
        self.change(ip, network, RouteOp::Add).await
    }

    /// Removes the route and returns whether it existed.
    pub async fn remove(&self, ip: IpAddr, network: Option<DedicatedNetwork>) -> Result<bool, RouteError> {
        self.change(ip, network, RouteOp::Remove).await
    }

    async fn change(&self, ip: IpAddr, network: Option<DedicatedNetwork>, op: RouteOp) -> Result<bool, RouteError> {
        let Self::External(shared) = self else { return Ok(false) };
        let namespace = network.map(DedicatedNetwork::namespace).or_else(|| shared.clone());
        tracing::debug!(%ip, ?op, ?namespace, "changing local route");

        let (result_tx, result) = tokio::sync::oneshot::channel();

        // `setns` affects the whole thread, so use a disposable one.
        std::thread::spawn(move || {
            let _ = result_tx.send(apply_in_namespace(namespace, ip, op));
        });
        result.await.unwrap_or_else(|_| Err(RouteError::Namespace(io::ErrorKind::BrokenPipe.into())))
    }
}

#[derive(Debug, Clone, Copy)]
enum RouteOp {
    Add,
    Remove,
}

fn apply_in_namespace(namespace: Option<PathBuf>, ip: IpAddr, op: RouteOp) -> Result<bool, RouteError> {
    if let Some(path) = namespace {
        let file = match File::open(path) {
            // The namespace is gone, and its routes with it.
            Err(error) if error.kind() == io::ErrorKind::NotFound && matches!(op, RouteOp::Remove) => {
                return Ok(false);
            }
            file => file.map_err(RouteError::Namespace)?,
        };
        setns(file, CloneFlags::CLONE_NEWNET).map_err(|error| RouteError::Namespace(error.into()))?;
    }

    let runtime = tokio::runtime::Builder::new_current_thread().enable_all().build().map_err(RouteError::Namespace)?;
    runtime.block_on(apply(ip, op))
}

async fn apply(ip: IpAddr, op: RouteOp) -> Result<bool, RouteError> {
    let (connection, netlink, _) = rtnetlink::new_connection().map_err(RouteError::Namespace)?;
    tokio::spawn(connection);

    let (result, noop_errno) = match op {
        RouteOp::Add => (netlink.route().add(route_message(ip)).execute().await, nix::errno::Errno::EEXIST),
        RouteOp::Remove => (netlink.route().del(route_message(ip)).execute().await, nix::errno::Errno::ESRCH),
    };

    match result {
        Ok(()) => Ok(true),
        Err(rtnetlink::Error::NetlinkError(message)) if message.raw_code() == -(noop_errno as i32) => Ok(false),
        Err(error) => Err(RouteError::Kernel(error)),
    }
}

fn route_message(ip: IpAddr) -> RouteMessage {
    let mut message = RouteMessage::default();
    message.header.table = TABLE_LOCAL;
    message.header.protocol = RouteProtocol::Static;
    message.header.scope = RouteScope::Host;
    message.header.kind = RouteType::Local;
    message.header.address_family = if ip.is_ipv4() { AddressFamily::Inet } else { AddressFamily::Inet6 };
    message.header.destination_prefix_length = if ip.is_ipv4() { 32 } else { 128 };
    message.attributes.push(RouteAttribute::Destination(ip.into()));
    message.attributes.push(RouteAttribute::Oif(LOOPBACK_IFINDEX));
    message
}
