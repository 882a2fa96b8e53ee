//! Creates the TUN device that the relay reads. With capture, it is the default route. Otherwise only ICMP is routed to
//! it, and TCP and UDP to addresses outside the guest remain unroutable:
//!
//! ```text
//! ip tuntap add tun0 mode tun user <relay> && ip link set tun0 up
//! ip rule add ipproto icmp lookup 100 && ip route add default dev tun0 src <workload ip> table 100
//! ip rule add ipproto udp dport 1025 lookup 100
//! ```
//!
//! The last rule is for iputils `ping`, which finds its source address by connecting a UDP socket to port 1025 without
//! sending anything. The relay drops any packets that are sent there.

use std::net::Ipv4Addr;
use std::os::fd::OwnedFd;
use std::{fs, io};

use nix::unistd::getegid;
use nova_proto::guest::GuestConfig;
use rtnetlink::packet_route::IpProtocol;
use rtnetlink::packet_route::link::LinkAttribute;
use rtnetlink::packet_route::route::RouteScope;
use rtnetlink::packet_route::rule::{RuleAction, RuleAttribute, RulePortRange};
use rtnetlink::{Handle, LinkUnspec, RouteMessageBuilder};

use super::net::{NetError, netlink_error, with_netlink, write_sysctl};
use crate::relay::router::QUEUE_LEN;
use crate::sys;

const TUN: &str = "/dev/net/tun";
/// Range of groups allowed to open unprivileged ICMP sockets.
const PING_GROUPS: &str = "/proc/sys/net/ipv4/ping_group_range";
/// The largest group ID that `ping_group_range` accepts.
const MAX_PING_GROUP: u32 = i32::MAX.unsigned_abs();
const GID_MAP: &str = "/proc/self/gid_map";
/// MTU with capture. No datagram is fragmented, and TCP needs few segments.
const CAPTURE_MTU: u32 = 65_535;
/// Routing table for ICMP.
const TABLE: u32 = 100;
/// Rule priority between the `local` and `main` tables, so that the kernel still handles pings to local addresses.
const PRIORITY: u32 = 100;
/// Port that iputils `ping` connects to in order to find its source address.
const SOURCE_PROBE_PORT: u16 = 1025;

/// Creates the TUN device and its routes if the guest needs them, and allows the app to open ICMP sockets. IPv6 must
/// already be disabled for new interfaces.
pub(super) async fn prepare(config: &GuestConfig) -> Result<Option<OwnedFd>, NetError> {
    if !config.icmp && !config.relay.capture {
        return Ok(None);
    }

    // The start scripts of Kubernetes apps look for the pod's address on eth0.
    let name = if config.is_service() { "eth0" } else { "tun0" };
    let tun = create_tun(name, config.relay_uid).map_err(NetError::Tun)?;
    let index = nix::net::if_::if_nametoindex(name).map_err(|error| NetError::Tun(error.into()))?;

    // The app's GID equals its UID. Without `app_uid`, it inherits ours.
    let group = config.app_uid.unwrap_or_else(|| getegid().as_raw());
    let (first_group, last_group) = if config.relay.capture {
        with_netlink(async |handle| route_everything(handle, index, config.workload_ip).await).await?;
        mapped_groups(&fs::read_to_string(GID_MAP).unwrap_or_default())
    } else {
        with_netlink(async |handle| route_icmp(handle, index, config.workload_ip).await).await?;
        (group, group)
    };

    write_sysctl(PING_GROUPS, &format!("{first_group} {last_group}"))?;
    Ok(Some(tun))
}

/// Returns the lowest and highest group in a `gid_map`. The kernel rejects a range whose ends are not mapped.
fn mapped_groups(gid_map: &str) -> (u32, u32) {
    let ranges = gid_map.lines().filter_map(|line| {
        let mut fields = line.split_whitespace().map(|field| field.parse::<u32>().ok());
        let first = fields.next()??;
        let count = fields.nth(1)??;
        Some((first, first.saturating_add(count.saturating_sub(1)).min(MAX_PING_GROUP)))
    });
    // A kernel without user namespaces has no map.
    ranges.reduce(|a, b| (a.0.min(b.0), a.1.max(b.1))).unwrap_or((0, MAX_PING_GROUP))
}

fn create_tun(name: &str, owner: Option<u32>) -> io::Result<OwnedFd> {
    let file = OwnedFd::from(fs::OpenOptions::new().read(true).write(true).open(TUN)?);
    sys::attach_tun(&file, name, owner)?;
    Ok(file)
}

async fn route_everything(handle: &Handle, index: u32, source_ip: Ipv4Addr) -> Result<(), NetError> {
    let mut up = LinkUnspec::new_with_index(index).mtu(CAPTURE_MTU).up().build();
    up.attributes.push(LinkAttribute::TxQueueLen(QUEUE_LEN));
    handle.link().set(up).execute().await.map_err(netlink_error("bring the TUN device up"))?;

    // Apps skip loopback interfaces when they look for their own address.
    let add = handle.address().add(index, source_ip.into(), 32);
    add.execute().await.map_err(netlink_error(&format!("add {source_ip}/32 to the TUN device")))?;
    let default = default_route(index, source_ip).build();
    handle.route().add(default).execute().await.map_err(netlink_error("add the default route"))
}

fn default_route(index: u32, source_ip: Ipv4Addr) -> RouteMessageBuilder<Ipv4Addr> {
    RouteMessageBuilder::<Ipv4Addr>::new().output_interface(index).pref_source(source_ip).scope(RouteScope::Link)
}

async fn route_icmp(handle: &Handle, index: u32, source_ip: Ipv4Addr) -> Result<(), NetError> {
    let up = LinkUnspec::new_with_index(index).up().build();
    handle.link().set(up).execute().await.map_err(netlink_error("bring the TUN device up"))?;
    let default = default_route(index, source_ip).table_id(TABLE).build();
    handle.route().add(default).execute().await.map_err(netlink_error("add the ICMP route"))?;
    let icmp = vec![RuleAttribute::IpProtocol(IpProtocol::Icmp)];

    let range = RulePortRange { start: SOURCE_PROBE_PORT, end: SOURCE_PROBE_PORT };
    let probe = vec![RuleAttribute::IpProtocol(IpProtocol::Udp), RuleAttribute::DestinationPortRange(range)];
    for selector in [icmp, probe] {
        let mut rule = handle.rule().add().v4().table_id(TABLE).priority(PRIORITY).action(RuleAction::ToTable);
        rule.message_mut().attributes.extend(selector);
        let operation = "add the ICMP routing rule (requires Linux 4.17 or later in the guest)";
        rule.execute().await.map_err(netlink_error(operation))?;
    }

    Ok(())
}

#[cfg(test)]
mod tests {
    use super::*;

    #[test]
    fn allows_ping_for_mapped_groups() {
        assert_eq!(mapped_groups("         0          0 4294967295\n"), (0, MAX_PING_GROUP));
        assert_eq!(mapped_groups("0 1000 1\n"), (0, 0));
        assert_eq!(mapped_groups("1 100000 65536\n0 1000 1\n"), (0, 65_536));
        assert_eq!(mapped_groups(""), (0, MAX_PING_GROUP));
    }
}
