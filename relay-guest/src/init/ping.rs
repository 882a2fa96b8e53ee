//! Routes the app's ICMP to a TUN device that the relay reads. TCP and UDP to addresses outside the guest remain
//! unroutable.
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

use rtnetlink::packet_route::IpProtocol;
use rtnetlink::packet_route::rule::{RuleAction, RuleAttribute, RulePortRange};
use rtnetlink::{Handle, LinkUnspec, RouteMessageBuilder};

use super::net::{NetError, netlink_error, with_netlink, write_sysctl};
use crate::relay::ping::DEVICE;
use crate::sys;

const TUN: &str = "/dev/net/tun";
/// Range of groups allowed to open unprivileged ICMP sockets.
const PING_GROUPS: &str = "/proc/sys/net/ipv4/ping_group_range";
/// Routing table for ICMP.
const TABLE: u32 = 100;
/// Rule priority between the `local` and `main` tables, so that the kernel still handles pings to local addresses.
const PRIORITY: u32 = 100;
/// Port that iputils `ping` connects to in order to find its source address.
const SOURCE_PROBE_PORT: u16 = 1025;

/// Creates the TUN device and routing rules, and allows `group` to open ICMP sockets. IPv6 must already be disabled.
pub async fn prepare(source_ip: Ipv4Addr, relay_uid: Option<u32>, group: u32) -> Result<OwnedFd, NetError> {
    let tun = create_tun(relay_uid).map_err(NetError::Tun)?;
    with_netlink(async |handle| add_routes(handle, source_ip).await).await?;
    write_sysctl(PING_GROUPS, &format!("{group} {group}"))?;
    Ok(tun)
}

fn create_tun(owner: Option<u32>) -> io::Result<OwnedFd> {
    let file = OwnedFd::from(fs::OpenOptions::new().read(true).write(true).open(TUN)?);
    sys::attach_tun(&file, DEVICE, owner)?;
    Ok(file)
}

async fn add_routes(handle: &Handle, source_ip: Ipv4Addr) -> Result<(), NetError> {
    let index = nix::net::if_::if_nametoindex(DEVICE).map_err(|error| NetError::Tun(error.into()))?;
    let up = LinkUnspec::new_with_index(index).up().build();
    handle.link().set(up).execute().await.map_err(netlink_error("bring tun0 up"))?;
    let default = RouteMessageBuilder::<Ipv4Addr>::new().output_interface(index).table_id(TABLE).pref_source(source_ip);
    let default = default.scope(rtnetlink::packet_route::route::RouteScope::Link).build();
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
