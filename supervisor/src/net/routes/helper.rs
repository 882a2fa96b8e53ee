//! The route helper, the only process that holds `CAP_NET_ADMIN`.
//!
//! It reads requests from the socket pair on its standard input. When that closes, it removes the routes it added and
//! exits.
//!
//! Two instances may serve the same endpoints. Each instance's helper adds its own route for an address, distinguished
//! by metric, so the address stays local until both have released it.

use std::collections::BTreeSet;
use std::fmt;
use std::fs::File;
use std::io::{self, Write};
use std::net::IpAddr;
use std::os::fd::AsFd;
use std::os::unix::net::UnixStream as StdUnixStream;
use std::path::Path;
use std::process::ExitCode;
use std::time::Duration;

use futures_util::TryStreamExt;
use ipnet::IpNet;
use nova_daemon::config::SandboxConfig;
use nova_daemon::process::privileges::{self, CapabilitySet};
use nova_daemon::sandbox::Sandbox;
use rtnetlink::packet_route::address::AddressAttribute;
use rtnetlink::packet_route::route::{
    RouteAddress, RouteAttribute, RouteMessage, RouteProtocol, RouteScope, RouteType,
};
use rtnetlink::{Handle, LinkUnspec, RouteMessageBuilder};
use tokio::io::{AsyncReadExt, AsyncWriteExt};
use tokio::net::UnixStream;
use tokio::signal::unix::{SignalKind, signal};
use tokio::time::{Instant, sleep};

use super::namespace::{NamespaceEvidence, ensure_forwarding_disabled};
use super::wire::{MESSAGE_LEN, NO_IP, Op, Reply, Request, Status};
use crate::net::listen::TCP_MIGRATE_REQ_PATH;
use crate::net::outbound;
use crate::net::run_dir::{open_lock, try_lock};

/// Interface index of `lo`, which is the same in every network namespace.
const LOOPBACK_IFINDEX: u32 = 1;
/// `RT_TABLE_LOCAL`.
const TABLE_LOCAL: u8 = 255;
/// Route protocol (`proto` in `ip route`) that tags this program's routes, so that a new helper can find those left by
/// a killed one.
const ROUTE_PROTOCOL: u8 = 0x4e;
/// All instance slots on a node.
const SLOTS: [u8; 2] = [0, 1];
/// Time allowed for the previous helper to remove its routes and release the slot.
const SLOT_LOCK_TIMEOUT: Duration = Duration::from_secs(3);

/// Runs the helper for instance `slot` until standard input closes.
///
/// The working directory must be the run directory.
pub fn run(slot: u8, subnets: Vec<IpNet>) -> ExitCode {
    // Inspecting PID 1 needs ptrace access, so do it before dropping privileges.
    let evidence = NamespaceEvidence::gather();

    // Likewise, root cannot enter the run directory once its capabilities are dropped.
    let locks =
        SLOTS.iter().map(|slot| open_lock(Path::new(&format!("routes-{slot}.lock")))).collect::<io::Result<_>>();
    let result = locks.and_then(|locks| {
        privileges::drop(CapabilitySet::NET_ADMIN, None).map_err(io::Error::other)?;
        serve(slot, subnets, evidence, locks)
    });

    match result {
        Ok(()) => ExitCode::SUCCESS,
        Err(error) => {
            log(format_args!("{error}"));
            ExitCode::FAILURE
        }
    }
}

fn serve(slot: u8, subnets: Vec<IpNet>, evidence: NamespaceEvidence, locks: Vec<File>) -> io::Result<()> {
    let channel = StdUnixStream::from(io::stdin().as_fd().try_clone_to_owned()?);
    channel.set_nonblocking(true)?;

    tokio::runtime::Builder::new_current_thread().enable_all().build()?.block_on(async {
        // Terminals and service managers signal the whole process group, but the routes must outlive the supervisor's
        // drain.
        let kinds = [SignalKind::interrupt(), SignalKind::terminate(), SignalKind::hangup(), SignalKind::quit()];
        let _ignored = kinds.into_iter().map(signal).collect::<io::Result<Vec<_>>>()?;
        let mut channel = UnixStream::from_std(channel)?;
        let (connection, netlink, _) = rtnetlink::new_connection()?;
        let _connection = tokio::spawn(connection);
        let mut routes = RouteManager { netlink, slot, subnets, added: BTreeSet::new(), locks };
        let status = routes.start(evidence).await;

        // Only the open sockets are needed from here on. The supervisor decides whether running as root or without
        // Landlock is acceptable.
        let config = SandboxConfig { allow_root: true, allow_no_landlock: true, read: Vec::new() };
        Sandbox::new(&config).enter().map_err(io::Error::other)?;
        let failed = status.status != Status::Ok;
        channel.write_all(&status.encode()).await?;

        if failed {
            return Ok(());
        }

        let result = handle_requests(&mut channel, &mut routes).await;
        routes.remove_all().await;
        result
    })
}

async fn handle_requests(channel: &mut UnixStream, routes: &mut RouteManager) -> io::Result<()> {
    let mut bytes = [0; MESSAGE_LEN];
    loop {
        match channel.read_exact(&mut bytes).await {
            Ok(_) => {}
            Err(error) if error.kind() == io::ErrorKind::UnexpectedEof => return Ok(()),
            Err(error) => return Err(error),
        }

        let reply = match Request::parse(&bytes) {
            Some(Request { op: Op::Add, ip }) => routes.add(ip).await,
            Some(Request { op: Op::Remove, ip }) => routes.remove(ip).await,
            Some(Request { op: Op::List, .. }) => {
                for ip in &routes.added {
                    channel.write_all(&Reply::new(Status::Item, *ip).encode()).await?;
                }
                Reply::new(Status::Ok, NO_IP)
            }
            None => Reply::new(Status::Malformed, NO_IP),
        };
        channel.write_all(&reply.encode()).await?;
    }
}

/// The routes owned by this helper.
struct RouteManager {
    netlink: Handle,
    slot: u8,
    subnets: Vec<IpNet>,
    added: BTreeSet<IpAddr>,
    /// One lock file per slot. The helper holds its own slot's lock for its lifetime to exclude duplicates.
    locks: Vec<File>,
}

impl RouteManager {
    /// Validates and prepares the network namespace.
    async fn start(&mut self, evidence: NamespaceEvidence) -> Reply {
        if !evidence.is_isolated() {
            return Reply::new(Status::InitialNamespace, NO_IP);
        }
        if ensure_forwarding_disabled().is_err() {
            return Reply::new(Status::Forwarding, NO_IP);
        }

        match self.host_address_in_subnet().await {
            Ok(Some(ip)) => return Reply::new(Status::SubnetInUse, ip),
            Ok(None) => {}
            Err(error) => return kernel_reply(NO_IP, &error),
        }

        match self.locks.get(usize::from(self.slot)) {
            Some(file) if acquire_slot_lock(file).await => {}
            _ => return Reply::new(Status::SlotInUse, NO_IP),
        }

        if let Err(error) = self.prepare().await {
            return kernel_reply(NO_IP, &error);
        }

        Reply::new(Status::Ok, NO_IP)
    }

    async fn host_address_in_subnet(&self) -> Result<Option<IpAddr>, rtnetlink::Error> {
        let mut addresses = self.netlink.address().get().execute();
        while let Some(message) = addresses.try_next().await? {
            let conflicting = message.attributes.iter().find_map(|attribute| match attribute {
                AddressAttribute::Address(ip) | AddressAttribute::Local(ip) if self.is_delegated(ip) => Some(*ip),
                _ => None,
            });
            if message.header.index != LOOPBACK_IFINDEX && conflicting.is_some() {
                return Ok(conflicting);
            }
        }

        Ok(None)
    }

    /// Brings `lo` up, enables connection migration and removes stale routes of this slot and of any unoccupied slot.
    async fn prepare(&self) -> Result<(), rtnetlink::Error> {
        self.netlink.link().set(LinkUnspec::new_with_index(LOOPBACK_IFINDEX).up().build()).execute().await?;
        if let Err(error) = std::fs::write(TCP_MIGRATE_REQ_PATH, "1") {
            log(format_args!("failed to set {TCP_MIGRATE_REQ_PATH} ({error}); a drain may reset connections"));
        }

        for (slot, lock) in SLOTS.into_iter().zip(&self.locks) {
            if !try_lock(lock).unwrap_or(false) {
                continue;
            }

            for ip in self.stale_routes(slot).await? {
                log(format_args!("removing stale route for {ip}, left by a killed helper"));
                self.netlink.route().del(route_message(slot, ip)).execute().await?;
            }

            if slot != self.slot {
                // Cannot fail on a file that was just locked.
                let _ = lock.unlock();
            }
        }

        Ok(())
    }

    fn is_delegated(&self, ip: &IpAddr) -> bool {
        self.subnets.iter().any(|subnet| subnet.contains(ip))
    }

    async fn stale_routes(&self, slot: u8) -> Result<Vec<IpAddr>, rtnetlink::Error> {
        let mut found = Vec::new();
        for subnet in &self.subnets {
            let query = match subnet {
                IpNet::V4(_) => RouteMessageBuilder::<std::net::Ipv4Addr>::new().build(),
                IpNet::V6(_) => RouteMessageBuilder::<std::net::Ipv6Addr>::new().build(),
            };

            let mut routes = self.netlink.route().get(query).execute();
            while let Some(route) = routes.try_next().await? {
                if is_added_by(slot, &route) {
                    found.extend(destination(&route).filter(|ip| subnet.contains(ip)));
                }
            }
        }

        Ok(found)
    }

    async fn add(&mut self, ip: IpAddr) -> Reply {
        if !self.is_delegated(&ip) || ip.is_unspecified() || ip.is_multicast() {
            return Reply::new(Status::OutsideSubnet, ip);
        }
        if self.added.contains(&ip) {
            return Reply::new(Status::Ok, ip);
        }

        match self.netlink.route().add(route_message(self.slot, ip)).execute().await {
            Ok(()) => {
                self.added.insert(ip);
                Reply::new(Status::Ok, ip)
            }
            // An equivalent route already exists. It is not recorded, so this helper never removes it.
            Err(error) if errno(&error) == nix::libc::EEXIST => Reply::new(Status::Ok, ip),
            Err(error) => kernel_reply(ip, &error),
        }
    }

    async fn remove(&mut self, ip: IpAddr) -> Reply {
        if !self.added.contains(&ip) {
            return Reply::new(Status::NotOwned, ip);
        }
        match self.netlink.route().del(route_message(self.slot, ip)).execute().await {
            Err(error) if errno(&error) != nix::libc::ESRCH => kernel_reply(ip, &error),
            // ESRCH: the route is already gone.
            Ok(()) | Err(_) => {
                self.added.remove(&ip);
                Reply::new(Status::Ok, ip)
            }
        }
    }

    async fn remove_all(&mut self) {
        for ip in std::mem::take(&mut self.added) {
            if let Err(error) = self.netlink.route().del(route_message(self.slot, ip)).execute().await {
                log(format_args!("failed to remove the route for {ip}: {error}"));
            }
        }
    }
}

/// `local <ip> dev lo table local proto 78 scope host metric <slot + 1>`.
fn route_message(slot: u8, ip: IpAddr) -> RouteMessage {
    let mut message = outbound::host_route(ip);
    message.header.table = TABLE_LOCAL;
    message.header.protocol = RouteProtocol::Other(ROUTE_PROTOCOL);
    message.header.scope = RouteScope::Host;
    message.header.kind = RouteType::Local;
    message.attributes.push(RouteAttribute::Oif(LOOPBACK_IFINDEX));
    message.attributes.push(RouteAttribute::Priority(metric(slot)));
    message
}

fn is_added_by(slot: u8, route: &RouteMessage) -> bool {
    route.header.protocol == RouteProtocol::Other(ROUTE_PROTOCOL)
        && route.header.table == TABLE_LOCAL
        && route.attributes.contains(&RouteAttribute::Priority(metric(slot)))
}

/// Returns the route metric for `slot`. Never 0, which acts as a wildcard when deleting a route.
fn metric(slot: u8) -> u32 {
    u32::from(slot) + 1
}

/// Locks `file`, returning `false` on timeout.
///
/// After a restart, the previous helper may still hold the lock while it removes its routes.
async fn acquire_slot_lock(file: &File) -> bool {
    let deadline = Instant::now() + SLOT_LOCK_TIMEOUT;
    loop {
        let is_locked = try_lock(file).unwrap_or(false);
        if is_locked || Instant::now() > deadline {
            return is_locked;
        }
        sleep(Duration::from_millis(10)).await;
    }
}

fn destination(route: &RouteMessage) -> Option<IpAddr> {
    route.attributes.iter().find_map(|attribute| match attribute {
        RouteAttribute::Destination(RouteAddress::Inet(ip)) => Some(IpAddr::V4(*ip)),
        RouteAttribute::Destination(RouteAddress::Inet6(ip)) => Some(IpAddr::V6(*ip)),
        _ => None,
    })
}

fn kernel_reply(ip: IpAddr, error: &rtnetlink::Error) -> Reply {
    Reply { status: Status::Kernel, errno: errno(error), ip }
}

/// Returns the errno of a netlink error response, or `EIO` for any other error.
fn errno(error: &rtnetlink::Error) -> i32 {
    match error {
        rtnetlink::Error::NetlinkError(message) => message.raw_code().saturating_abs(),
        _ => nix::libc::EIO,
    }
}

/// Logs to stderr. Write errors are ignored so that they cannot affect the routes.
fn log(message: fmt::Arguments<'_>) {
    let _ = writeln!(io::stderr(), "nova-supervisor route helper: {message}");
}
