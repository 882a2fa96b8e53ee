//! Guest network setup: loopback only. Any other live interface would bypass the supervisor, so the guest refuses to
//! start if one exists.

use std::net::Ipv4Addr;
use std::path::Path;
use std::{fs, io};

use futures_util::TryStreamExt;
use nova_proto::guest::GuestConfig;
use rtnetlink::packet_route::link::{LinkAttribute, LinkFlags, LinkLayerType, LinkMessage};
use rtnetlink::packet_route::route::{RouteScope, RouteType};
use rtnetlink::{Handle, LinkUnspec, RouteMessageBuilder, new_connection};

use crate::relay::config::{CALLER_IP, RelayConfig};

/// Sysctls that disable IPv6 on all interfaces, and only on future ones.
const DISABLE_IPV6: &str = "/proc/sys/net/ipv6/conf/all/disable_ipv6";
const DISABLE_FUTURE_IPV6: &str = "/proc/sys/net/ipv6/conf/default/disable_ipv6";
const UNPRIVILEGED_PORT_START: &str = "/proc/sys/net/ipv4/ip_unprivileged_port_start";
const TCP_TW_REUSE: &str = "/proc/sys/net/ipv4/tcp_tw_reuse";
/// `RT_TABLE_LOCAL`
const LOCAL_TABLE: u32 = 255;

/// An error setting up the guest network.
#[derive(Debug, thiserror::Error)]
pub enum NetError {
    #[error("failed to open netlink socket: {0}")]
    Open(#[source] io::Error),
    #[error("failed to {operation}: {source}; nova-init needs its own network namespace (unshare -Urn, or a microVM)")]
    Netlink { operation: String, source: rtnetlink::Error },
    #[error(
        "network interface {0} would bypass the supervisor: remove it (a microVM must have no NIC, and a \
         process guest needs its own network namespace)"
    )]
    OtherInterface(String),
    #[error("the guest has no loopback interface")]
    NoLoopback,
    #[error(
        "failed to create the TUN device for ping and capture: {0}; enable TUN in the guest kernel (CONFIG_TUN, or \
         the tun module in `modules`) and allow access to /dev/net/tun, or set capture and icmp to false"
    )]
    Tun(#[source] io::Error),
    #[error("cannot write {path}: {source}")]
    Sysctl { path: &'static str, source: io::Error },
}

/// Brings up `lo` with the workload address, disables IPv6 and lets unprivileged processes bind the declared ports.
///
/// With capture, `lo` keeps `::1` and any port may be bound, as under Docker.
pub async fn prepare(config: &GuestConfig) -> Result<(), NetError> {
    with_netlink(async |handle| configure_loopback(handle, config.workload_ip).await).await?;

    // The sysctls do not exist on a kernel without IPv6.
    if Path::new(DISABLE_IPV6).exists() {
        write_sysctl(if config.relay.capture { DISABLE_FUTURE_IPV6 } else { DISABLE_IPV6 }, "1")?;
    }

    // By default only loopback addresses reuse ports in TIME_WAIT, which would cap the relay at 470 connections per
    // second.
    write_sysctl(TCP_TW_REUSE, "1")?;
    let lowest_port = if config.relay.capture { Some(0) } else { RelayConfig::new(config).lowest_privileged_port() };
    if let Some(port) = lowest_port {
        write_sysctl(UNPRIVILEGED_PORT_START, &port.to_string())?;
    }

    Ok(())
}

async fn configure_loopback(handle: &Handle, workload_ip: Ipv4Addr) -> Result<(), NetError> {
    let links: Vec<LinkMessage> =
        handle.link().get().execute().try_collect().await.map_err(netlink_error("list interfaces"))?;
    if let Some(other) = links.iter().find(|link| is_external(link)) {
        return Err(NetError::OtherInterface(link_name(other)));
    }

    let lo = links.iter().find(|link| is_loopback(link)).ok_or(NetError::NoLoopback)?.header.index;
    let up = LinkUnspec::new_with_index(lo).up().build();
    handle.link().set(up).execute().await.map_err(netlink_error("bring lo up"))?;
    let add = handle.address().add(lo, workload_ip.into(), 32).replace();
    add.execute().await.map_err(netlink_error(&format!("add {workload_ip}/32 to lo")))?;

    // Use a local route instead of an address so that apps do not treat it as their own, as PostgreSQL's `samehost`
    // would.
    let route = RouteMessageBuilder::<Ipv4Addr>::new().destination_prefix(CALLER_IP, 32).output_interface(lo);
    let route = route.table_id(LOCAL_TABLE).kind(RouteType::Local).scope(RouteScope::Host).build();
    let add = handle.route().add(route).replace();
    add.execute().await.map_err(netlink_error(&format!("add a local route for {CALLER_IP}")))
}

/// Returns whether traffic could leave the guest through `link`. Built-in tunnel devices that are down are harmless
/// without `CAP_NET_ADMIN`.
fn is_external(link: &LinkMessage) -> bool {
    let live = link.header.flags.contains(LinkFlags::Up) || link.header.link_layer_type == LinkLayerType::Ether;
    live && !is_loopback(link)
}

fn is_loopback(link: &LinkMessage) -> bool {
    link.header.flags.contains(LinkFlags::Loopback)
}

fn link_name(link: &LinkMessage) -> String {
    let name = link.attributes.iter().find_map(|attribute| match attribute {
        LinkAttribute::IfName(name) => Some(name.clone()),
        _ => None,
    });
    name.unwrap_or_else(|| format!("with index {}", link.header.index))
}

/// Runs `configure` with a netlink connection that is closed afterwards.
pub(super) async fn with_netlink(configure: impl AsyncFnOnce(&Handle) -> Result<(), NetError>) -> Result<(), NetError> {
    let (connection, handle, _) = new_connection().map_err(NetError::Open)?;
    let connection = tokio::spawn(connection);
    let result = configure(&handle).await;
    connection.abort();
    result
}

pub(super) fn write_sysctl(path: &'static str, value: &str) -> Result<(), NetError> {
    fs::write(path, value).map_err(|source| NetError::Sysctl { path, source })
}

pub(super) fn netlink_error(operation: &str) -> impl FnOnce(rtnetlink::Error) -> NetError {
    let operation = operation.to_owned();
    move |source| NetError::Netlink { operation, source }
}
