//! Managed routes. Each test re-executes itself under `unshare` to get its own network namespace.

use std::net::{IpAddr, SocketAddr, TcpListener, TcpStream, UdpSocket};
use std::time::Duration;

use nix::sys::signal::Signal;
use nova_supervisor::net::routes::{RouteError, RouteHelper, Routes, verify_local};
use nova_testkit::namespaces::{self, enter_netns, enter_userns, run};
use nova_testkit::{supervisor_binary, wait_for, wait_until};

const SUBNET: &str = "10.64.3.0/24";

thread_local! {
    static RUN_DIR: tempfile::TempDir = tempfile::tempdir().unwrap();
}

/// Spawns the route helper from the supervisor binary, since the test binary has no subcommands.
fn spawn_helper(subnets: &str) -> Result<RouteHelper, RouteError> {
    spawn_helper_in_slot(0, subnets)
}

/// Spawns the helper for `slot`, retrying if startup times out on a busy machine.
fn spawn_helper_in_slot(slot: u8, subnets: &str) -> Result<RouteHelper, RouteError> {
    let subnets: Vec<_> = subnets.split(' ').map(|subnet| subnet.parse().unwrap()).collect();
    let spawn = || RUN_DIR.with(|dir| RouteHelper::spawn_program(&supervisor_binary(), dir.path(), slot, &subnets));
    wait_for("the helper reports its startup result", || {
        Some(spawn()).filter(|helper| !matches!(helper, Err(RouteError::HelperTimeout)))
    })
}

fn signal(helper: &RouteHelper, signal: Signal) {
    let pid = nix::unistd::Pid::from_raw(i32::try_from(helper.pid()).unwrap());
    nix::sys::signal::kill(pid, signal).unwrap();
}

fn kill(helper: &RouteHelper) {
    signal(helper, Signal::SIGKILL);
    wait_until("the helper's channel is closed", || matches!(helper.list(), Err(RouteError::HelperExited)));
    // The slot is free only once all of the helper's sockets are closed.
    wait_until("the helper has exited", || proc_status(helper).contains("\nState:\tZ"));
}

fn proc_status(helper: &RouteHelper) -> String {
    std::fs::read_to_string(format!("/proc/{}/status", helper.pid())).unwrap()
}

fn ip(text: &str) -> IpAddr {
    text.parse().unwrap()
}

/// Returns the IPv4 and IPv6 `local` routing tables as printed by `ip`.
fn local_routes() -> String {
    let v4 = run("ip", &["route", "show", "table", "local"]);
    let v6 = run("ip", &["-6", "route", "show", "table", "local"]);
    format!("{}{}", String::from_utf8_lossy(&v4.stdout), String::from_utf8_lossy(&v6.stdout))
}

#[test]
#[ignore = "needs user namespaces and host network"]
fn rejects_initial_network_namespace() {
    std::fs::metadata("/proc/sys/net/core/netdev_budget").expect("this test requires the initial network namespace");
    assert!(matches!(spawn_helper(SUBNET), Err(RouteError::InitialNamespace)));
    // Entering a new user namespace does not help while the network namespace is still the host's.
    enter_userns(&rejects_initial_network_namespace);
}

#[test]
#[ignore = "needs user namespaces"]
fn rejects_namespace_with_ip_forwarding() {
    if enter_netns(&rejects_namespace_with_ip_forwarding) {
        std::fs::write("/proc/sys/net/ipv4/ip_forward", "1").expect("root of the namespace");
        assert!(matches!(spawn_helper(SUBNET), Err(RouteError::Forwarding)));
    }
}

#[test]
#[ignore = "needs user namespaces"]
fn rejects_subnet_containing_host_address() {
    if enter_netns(&rejects_subnet_containing_host_address) {
        namespaces::ip("link add out0 type veth peer name out1");
        namespaces::ip("addr add 10.64.3.1/24 dev out0");
        let error = spawn_helper(SUBNET).err();
        assert!(matches!(error, Some(RouteError::SubnetInUse(address)) if address == ip("10.64.3.1")), "{error:?}");
        spawn_helper("10.65.0.0/24").unwrap();
    }
}

#[test]
#[ignore = "needs user namespaces"]
fn rejects_address_outside_subnet() {
    if enter_netns(&rejects_address_outside_subnet) {
        let helper = spawn_helper(SUBNET).unwrap();
        for other in ["10.64.4.1", "127.0.0.5", "8.8.8.8", "fd00::1"] {
            assert!(matches!(helper.add(ip(other)), Err(RouteError::OutsideSubnet(_))), "{other}");
        }
        assert!(matches!(helper.remove(ip("10.64.3.9")), Err(RouteError::NotOwned(_))));
        assert!(!local_routes().contains("8.8.8.8"));
    }
}

#[test]
#[ignore = "needs user namespaces"]
fn helper_keeps_only_cap_net_admin() {
    if enter_netns(&helper_keeps_only_cap_net_admin) {
        let helper = spawn_helper(SUBNET).unwrap();
        let status = proc_status(&helper);
        let field = |name: &str| status.lines().find_map(|line| line.strip_prefix(name)).unwrap().trim().to_owned();
        let net_admin = format!("{:016x}", 1 << 12);
        assert_eq!(field("CapEff:"), net_admin);
        assert_eq!(field("CapPrm:"), net_admin);
        assert_eq!(field("CapBnd:"), net_admin);
        assert_eq!((field("CapInh:"), field("CapAmb:")), ("0".repeat(16), "0".repeat(16)));
        assert_eq!((field("NoNewPrivs:"), field("Threads:")), ("1".to_owned(), "1".to_owned()));
    }
}

#[test]
#[ignore = "needs user namespaces"]
fn makes_added_address_local() {
    if enter_netns(&makes_added_address_local) {
        let a = ip("10.64.3.11");
        let b = ip("10.64.3.12");
        let helper = spawn_helper(SUBNET).unwrap();
        assert!(verify_local(a).is_err());

        helper.add(a).unwrap();
        helper.add(a).expect("adding a route is idempotent");
        helper.add(b).unwrap();
        verify_local(a).unwrap();
        let listener = TcpListener::bind(SocketAddr::new(b, 8443)).unwrap();
        let socket = socket2::Socket::new(socket2::Domain::IPV4, socket2::Type::STREAM, None).unwrap();
        socket.bind(&SocketAddr::new(a, 0).into()).unwrap();
        socket.connect_timeout(&SocketAddr::new(b, 8443).into(), Duration::from_secs(20)).unwrap();
        let (_, peer) = listener.accept().unwrap();
        assert_eq!(peer.ip(), a, "the peer address must be the calling workload's");

        let mut listed = helper.list().unwrap();
        listed.sort();
        assert_eq!(listed, [a, b]);

        helper.remove(a).unwrap();
        assert!(UdpSocket::bind(SocketAddr::new(a, 0)).is_err(), "the address must no longer be local");
        assert!(TcpStream::connect_timeout(&SocketAddr::new(a, 8443), Duration::from_secs(1)).is_err());

        let migrate = std::fs::read_to_string("/proc/sys/net/ipv4/tcp_migrate_req").unwrap_or_default();
        assert_eq!(migrate.trim(), "1", "draining needs tcp_migrate_req to hand over queued connections");
    }
}

#[test]
#[ignore = "needs user namespaces"]
fn supports_ipv6_addresses() {
    if enter_netns(&supports_ipv6_addresses) {
        let a = ip("fd00:64::11");
        let helper = spawn_helper("fd00:64::/64").unwrap();
        helper.add(a).unwrap();
        verify_local(a).unwrap();
        helper.remove(a).unwrap();
        assert!(verify_local(a).is_err());
    }
}

#[test]
#[ignore = "needs user namespaces"]
fn supports_dual_stack_subnets() {
    if enter_netns(&supports_dual_stack_subnets) {
        let helper = spawn_helper("10.64.3.0/24 fd00:64::/64").unwrap();
        let both = [ip("10.64.3.11"), ip("fd00:64::11")];
        for address in both {
            helper.add(address).unwrap();
            verify_local(address).unwrap();
        }

        for other in ["10.64.4.11", "fd00:65::11"] {
            assert!(matches!(helper.add(ip(other)), Err(RouteError::OutsideSubnet(_))), "{other}");
        }

        // A killed helper leaves both routes behind, and the next one removes them.
        kill(&helper);
        let next = spawn_helper("fd00:64::/64 10.64.3.0/24").unwrap();
        assert!(both.iter().all(|address| verify_local(*address).is_err()), "{}", local_routes());

        for address in both {
            next.add(address).unwrap();
            next.remove(address).unwrap();
            assert!(verify_local(address).is_err(), "{address}");
        }
    }
}

#[test]
#[ignore = "needs user namespaces"]
fn removes_routes_when_channel_closes() {
    if enter_netns(&removes_routes_when_channel_closes) {
        let helper = spawn_helper(SUBNET).unwrap();
        helper.add(ip("10.64.3.11")).unwrap();
        assert!(local_routes().contains("10.64.3.11"));

        // A terminal's Ctrl-C reaches the helper too; it must outlive the supervisor's drain.
        signal(&helper, Signal::SIGINT);
        helper.add(ip("10.64.3.12")).unwrap();
        drop(helper);

        // Dropping the handle waits only briefly for the helper to exit, so poll.
        wait_until("the routes are removed", || !local_routes().contains("10.64.3.1"));
    }
}

#[test]
#[ignore = "needs user namespaces"]
fn resynchronizes_after_helper_timeout() {
    if enter_netns(&resynchronizes_after_helper_timeout) {
        let a = ip("10.64.3.11");
        let b = ip("10.64.3.12");
        let helper = spawn_helper(SUBNET).unwrap();
        helper.add(a).unwrap();
        signal(&helper, Signal::SIGSTOP);
        wait_until("the helper is stopped", || proc_status(&helper).contains("\nState:\tT"));
        assert!(matches!(helper.add(b), Err(RouteError::HelperTimeout)));
        assert!(matches!(helper.remove(b), Err(RouteError::HelperTimeout)));

        signal(&helper, Signal::SIGCONT);
        wait_until("responses match their requests again", || helper.list().is_ok_and(|listed| listed == [a]));
        verify_local(a).unwrap();
        assert!(verify_local(b).is_err(), "{}", local_routes());

        helper.add(b).unwrap();
        verify_local(b).unwrap();
    }
}

#[test]
#[ignore = "needs user namespaces"]
fn removes_stale_routes_but_not_foreign() {
    if enter_netns(&removes_stale_routes_but_not_foreign) {
        let helper = spawn_helper(SUBNET).unwrap();
        helper.add(ip("10.64.3.11")).unwrap();
        namespaces::ip("route add local 10.64.3.99/32 dev lo table local");
        kill(&helper);
        assert!(local_routes().contains("10.64.3.11"));

        let next = spawn_helper(SUBNET).unwrap();
        assert!(!local_routes().contains("10.64.3.11"), "the stale route must be removed");

        next.add(ip("10.64.3.99")).unwrap();
        drop(next);
        assert!(local_routes().contains("10.64.3.99"), "the foreign route must be kept");
    }
}

#[test]
#[ignore = "needs user namespaces"]
fn keeps_route_until_last_instance_releases() {
    if enter_netns(&keeps_route_until_last_instance_releases) {
        let subnets = "10.64.3.0/24 fd00:64::/64";
        for address in ["10.64.3.11", "fd00:64::11"].map(ip) {
            let first = spawn_helper_in_slot(0, subnets).unwrap();
            first.add(address).unwrap();
            let second = spawn_helper_in_slot(1, subnets).unwrap();
            verify_local(address).expect("the second instance must not treat the route as stale");
            second.add(address).unwrap();
            first.remove(address).unwrap();
            verify_local(address).expect("the second needs it");
            first.add(address).unwrap();
            kill(&second);
            let second = spawn_helper_in_slot(1, subnets).unwrap();
            verify_local(address).expect("the first needs it");
            second.add(address).unwrap();
            drop(first);
            verify_local(address).expect("the second needs it");
            drop(second);
            wait_until("the route is removed", || verify_local(address).is_err());
        }
    }
}

#[test]
#[ignore = "needs user namespaces"]
fn removes_stale_routes_of_other_slot() {
    if enter_netns(&removes_stale_routes_of_other_slot) {
        let address = ip("10.64.3.11");
        let both = [0, 1].map(|slot| spawn_helper_in_slot(slot, SUBNET).unwrap());
        for helper in &both {
            helper.add(address).unwrap();
            kill(helper);
        }

        let _first = spawn_helper_in_slot(0, SUBNET).unwrap();
        assert!(verify_local(address).is_err(), "{}", local_routes());
    }
}

#[test]
#[ignore = "needs user namespaces"]
fn rejects_slot_in_use() {
    if enter_netns(&rejects_slot_in_use) {
        let first = spawn_helper(SUBNET).unwrap();
        first.add(ip("10.64.3.11")).unwrap();
        assert!(matches!(spawn_helper(SUBNET), Err(RouteError::SlotInUse)));
        verify_local(ip("10.64.3.11")).unwrap();
        drop(first);
        spawn_helper(SUBNET).unwrap();
    }
}

#[test]
#[ignore = "needs user namespaces"]
fn only_verifies_external_routes() {
    if enter_netns(&only_verifies_external_routes) {
        namespaces::ip("link set lo up");
        let a = ip("10.64.3.11");
        assert!(matches!(Routes::External.ensure(a), Err(RouteError::Missing(_))));

        // Neither `ip_nonlocal_bind` nor a blackhole route counts as a local route.
        std::fs::write("/proc/sys/net/ipv4/ip_nonlocal_bind", "1").expect("root of the namespace");
        assert!(matches!(Routes::External.ensure(a), Err(RouteError::Missing(_))));
        assert!(run("ip", &["route", "add", "blackhole", SUBNET]).status.success());
        assert!(matches!(Routes::External.ensure(a), Err(RouteError::Missing(_))));

        namespaces::ip("route add local 10.64.3.11/32 dev lo table local");
        Routes::External.ensure(a).unwrap();
        Routes::External.release(a).unwrap();
        assert!(local_routes().contains("10.64.3.11"));
    }
}
