//! The namespaces, links and routes that connect a pod's address to the supervisors, without NAT.
//!
//! ```text
//! cluster network -- eth0 [outer namespace, one per pod] nova0 -- nova<ip> [the supervisors' namespace]
//! ```
//!
//! The outer namespace owns the address, so it responds to ARP, but forwards TCP, UDP and ICMP to the supervisors. Their
//! namespace sends every packet through the outer namespace of its source address, even to a pod on the same node, so
//! that kube-proxy and NetworkPolicy see it.

use std::fs::{self, File};
use std::io;
use std::net::Ipv4Addr;
use std::os::fd::AsRawFd;
use std::path::Path;

use futures_util::TryStreamExt;
use nix::errno::Errno;
use nix::mount::{MntFlags, MsFlags, mount, umount2};
use nix::sched::{CloneFlags, setns, unshare};
use nix::sys::statfs::{NSFS_MAGIC, statfs};
use rtnetlink::packet_route::IpProtocol;
use rtnetlink::packet_route::link::{InfoData, InfoVeth, LinkAttribute, LinkMessage};
use rtnetlink::packet_route::route::{RouteScope, RouteType};
use rtnetlink::packet_route::rule::{RuleAction, RuleAttribute};
use rtnetlink::{Handle, LinkMessageBuilder, LinkUnspec, LinkVeth, RouteMessageBuilder, RuleAddRequest};

/// Path of the network namespace that the supervisors run in.
pub const SUPERVISOR_NETNS: &str = "/run/netns/nova";

/// The outer namespace's end of the veth pair.
const OUTER_LINK: &str = "nova0";
/// Its index. The kernel takes up to a second to start a link whose peer happens to have the same index.
const OUTER_INDEX: u32 = 1 << 30;
/// Both ends have this address. Without ARP a link sends to its own address, so no neighbour entries are needed.
const MAC_ADDRESS: [u8; 6] = [2, 0, 0, 0, 0, 1];
/// Routing table of an outer namespace that leads to the supervisors.
const FORWARD_TABLE: u32 = 100;
/// `RT_TABLE_MAIN`.
const MAIN_TABLE: u32 = 254;
/// `RT_TABLE_LOCAL`.
const LOCAL_TABLE: u32 = 255;
/// New priority of the rule for the local table. The kernel puts it first, but our rules must precede it.
const LOCAL_PRIORITY: u32 = 100;

/// Creates [`SUPERVISOR_NETNS`] unless it exists. It has no address or route until a pod is attached.
///
/// # Errors
/// Fails without `CAP_SYS_ADMIN` and `CAP_NET_ADMIN`.
pub fn ensure_supervisor_netns() -> io::Result<()> {
    create(Path::new(SUPERVISOR_NETNS), async |netlink| {
        netlink.link().set(LinkUnspec::new_with_name("lo").up().build()).execute().await.map_err(os_error)?;

        // A new namespace inherits these from the host.
        sysctls(&[("ip_forward", "0"), ("conf/all/rp_filter", "0"), ("conf/default/rp_filter", "0")])?;
        sysctls(&[("conf/all/accept_local", "1"), ("ip_unprivileged_port_start", "0")])?;
        sysctls(&[("ping_group_range", "0 2147483647")])?;

        // Hands pending connections to the other supervisor when one stops listening. Needs Linux 5.14.
        ignore(sysctls(&[("tcp_migrate_req", "1")]), &[Errno::ENOENT])?;
        demote_local_table(&netlink).await
    })
}

/// Creates a network namespace at `path` unless it exists. It appears there only after `configure` has succeeded.
pub(super) fn create(path: &Path, configure: impl AsyncFnOnce(Handle) -> io::Result<()> + Send) -> io::Result<()> {
    let dir = path.parent().unwrap_or(path);
    fs::create_dir_all(dir)?;
    let lock = File::open(dir)?;
    lock.lock()?;

    if exists(path) {
        return Ok(());
    }

    with_netlink(
        || unshare(CloneFlags::CLONE_NEWNET),
        async |netlink| {
            configure(netlink).await?;
            File::create(path)?;
            Ok(mount(Some("/proc/thread-self/ns/net"), path, None::<&str>, MsFlags::MS_BIND, None::<&str>)?)
        },
    )
}

/// Returns whether a namespace is mounted at `path`.
pub(super) fn exists(path: &Path) -> bool {
    statfs(path).is_ok_and(|stat| stat.filesystem_type() == NSFS_MAGIC)
}

/// Removes the namespace at `path`, if there is one.
pub(super) fn remove(path: &Path) -> io::Result<()> {
    ignore(umount2(path, MntFlags::MNT_DETACH).map_err(Into::into), &[Errno::ENOENT, Errno::EINVAL])?;
    ignore(fs::remove_file(path), &[Errno::ENOENT])
}

/// Connects `ip`, which the cluster's CNI has assigned to `interface` in `outer`, to the supervisors.
pub(super) fn attach(outer: &Path, interface: &str, ip: Ipv4Addr) -> io::Result<()> {
    ensure_supervisor_netns()?;
    let supervisors = File::open(SUPERVISOR_NETNS)?;
    let name = format!("nova{:08x}", ip.to_bits());

    enter(outer, async |netlink| {
        let mtu = link_mtu(&netlink, interface).await?;
        sysctls(&[("ip_forward", "1"), ("conf/all/accept_local", "1"), ("conf/all/rp_filter", "0")])?;
        sysctls(&[("conf/default/rp_filter", "0"), (&format!("conf/{interface}/rp_filter"), "0")])?;

        add_veth_pair(&netlink, &name, &supervisors, mtu).await?;
        add_default_route(&netlink, OUTER_INDEX, FORWARD_TABLE).await?;
        add_outer_rules(&netlink, interface, ip).await?;
        demote_local_table(&netlink).await
    })?;

    enter(Path::new(SUPERVISOR_NETNS), async |netlink| configure_supervisor_link(&netlink, &name, ip).await)
}

async fn link_mtu(netlink: &Handle, name: &str) -> io::Result<u32> {
    let link = link(netlink, name).await?;
    for attribute in &link.attributes {
        if let LinkAttribute::Mtu(mtu) = attribute {
            return Ok(*mtu);
        }
    }
    Err(Errno::ENODATA.into())
}

/// Creates [`OUTER_LINK`] in the current namespace, with its peer in `peer_netns`.
async fn add_veth_pair(netlink: &Handle, peer_name: &str, peer_netns: &File, mtu: u32) -> io::Result<()> {
    let peer = LinkMessageBuilder::<LinkUnspec>::new()
        .name(peer_name)
        .address(MAC_ADDRESS.into())
        .mtu(mtu)
        .arp(false)
        .setns_by_fd(peer_netns.as_raw_fd())
        .build();
    let veth = LinkVeth::new(OUTER_LINK, peer_name)
        .set_info_data(InfoData::Veth(InfoVeth::Peer(peer)))
        .index(OUTER_INDEX)
        .address(MAC_ADDRESS.into())
        .mtu(mtu)
        .arp(false)
        .up()
        .build();

    netlink.link().add(veth).execute().await.map_err(os_error)
}

/// Adds the routing rules that forward the pod's traffic between `interface` and the supervisors.
async fn add_outer_rules(netlink: &Handle, interface: &str, ip: Ipv4Addr) -> io::Result<()> {
    let mut rules = Vec::new();
    for protocol in [IpProtocol::Tcp, IpProtocol::Udp, IpProtocol::Icmp] {
        let mut rule = lookup(netlink, 10, FORWARD_TABLE).destination_prefix(ip, 32);
        rule.message_mut().attributes.push(RuleAttribute::IpProtocol(protocol));
        rules.push(rule);
    }

    // The supervisors may send only from the pod's address, and the cluster cannot use the namespace as a router.
    rules.push(lookup(netlink, 20, MAIN_TABLE).input_interface(OUTER_LINK).source_prefix(ip, 32));
    rules.push(lookup(netlink, 30, 0).action(RuleAction::Blackhole).input_interface(OUTER_LINK));
    rules.push(lookup(netlink, LOCAL_PRIORITY + 1, 0).action(RuleAction::Blackhole).input_interface(interface));

    for rule in rules {
        rule.execute().await.map_err(os_error)?;
    }
    Ok(())
}

/// Brings up the supervisors' end of the veth pair, and routes `ip` through it.
async fn configure_supervisor_link(netlink: &Handle, name: &str, ip: Ipv4Addr) -> io::Result<()> {
    let index = link(netlink, name).await?.header.index;
    netlink.link().set(LinkUnspec::new_with_index(index).up().build()).execute().await.map_err(os_error)?;
    add_default_route(netlink, index, ip.to_bits()).await?;

    let local = RouteMessageBuilder::<Ipv4Addr>::new()
        .destination_prefix(ip, 32)
        .output_interface(index)
        .kind(RouteType::Local)
        .scope(RouteScope::Host)
        .table_id(LOCAL_TABLE)
        .build();
    netlink.route().add(local).execute().await.map_err(os_error)?;

    let added = source_rule(netlink, ip).execute().await.map_err(os_error);
    ignore(added, &[Errno::EEXIST])
}

/// Undoes [`attach`]. It does nothing when repeated, because by then `ip` may belong to another pod.
pub(super) fn detach(outer: &Path, ip: Ipv4Addr) -> io::Result<()> {
    let result = enter(outer, async |netlink| {
        let index = link(&netlink, OUTER_LINK).await?.header.index;
        let removed = enter(Path::new(SUPERVISOR_NETNS), async |netlink| {
            let rule = source_rule(&netlink, ip).message_mut().clone();
            netlink.rule().del(rule).execute().await.map_err(os_error)
        });
        ignore(removed, &[Errno::ENOENT])?;

        // This also removes the peer and its routes.
        netlink.link().del(index).execute().await.map_err(os_error)
    });
    ignore(result, &[Errno::ENODEV])
}

/// The rule that selects a pod's routing table, whose ID is the pod's address.
fn source_rule(netlink: &Handle, ip: Ipv4Addr) -> RuleAddRequest<Ipv4Addr> {
    lookup(netlink, 10, ip.to_bits()).input_interface("lo").source_prefix(ip, 32)
}

fn lookup(netlink: &Handle, priority: u32, table: u32) -> RuleAddRequest<Ipv4Addr> {
    netlink.rule().add().v4().priority(priority).table_id(table).action(RuleAction::ToTable)
}

async fn demote_local_table(netlink: &Handle) -> io::Result<()> {
    lookup(netlink, LOCAL_PRIORITY, LOCAL_TABLE).execute().await.map_err(os_error)?;

    let original = lookup(netlink, 0, LOCAL_TABLE).message_mut().clone();
    netlink.rule().del(original).execute().await.map_err(os_error)
}

async fn add_default_route(netlink: &Handle, index: u32, table: u32) -> io::Result<()> {
    let route = RouteMessageBuilder::<Ipv4Addr>::new().output_interface(index).scope(RouteScope::Link).table_id(table);
    netlink.route().add(route.build()).execute().await.map_err(os_error)
}

async fn link(netlink: &Handle, name: &str) -> io::Result<LinkMessage> {
    let link = netlink.link().get().match_name(name.to_owned()).execute().try_next().await.map_err(os_error)?;
    Ok(link.ok_or(Errno::ENODEV)?)
}

/// Sets keys under `net.ipv4` in the calling thread's namespace.
fn sysctls(settings: &[(&str, &str)]) -> io::Result<()> {
    for (key, value) in settings {
        fs::write(Path::new("/proc/sys/net/ipv4").join(key), value)?;
    }
    Ok(())
}

fn enter(path: &Path, run: impl AsyncFnOnce(Handle) -> io::Result<()> + Send) -> io::Result<()> {
    let namespace = File::open(path)?;
    with_netlink(|| setns(&namespace, CloneFlags::CLONE_NEWNET), run)
}

/// Calls `switch` and then `run` on a disposable thread, because the namespace is an attribute of the thread.
fn with_netlink(
    switch: impl FnOnce() -> nix::Result<()> + Send,
    run: impl AsyncFnOnce(Handle) -> io::Result<()> + Send,
) -> io::Result<()> {
    let thread = || {
        switch()?;
        let runtime = tokio::runtime::Builder::new_current_thread().enable_io().build()?;
        runtime.block_on(async {
            let (connection, netlink, _) = rtnetlink::new_connection()?;
            tokio::spawn(connection);
            run(netlink).await
        })
    };
    std::thread::scope(|scope| scope.spawn(thread).join()).unwrap_or_else(|panic| std::panic::resume_unwind(panic))
}

fn os_error(error: rtnetlink::Error) -> io::Error {
    match error {
        rtnetlink::Error::NetlinkError(message) => message.to_io(),
        other => io::Error::other(other),
    }
}

fn ignore(result: io::Result<()>, harmless: &[Errno]) -> io::Result<()> {
    match result {
        Err(error) if harmless.iter().any(|errno| error.raw_os_error() == Some(*errno as i32)) => Ok(()),
        result => result,
    }
}
