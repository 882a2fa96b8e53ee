//! Managed routes in network namespaces that the test makes itself: it runs itself again under `unshare`.

use std::net::{IpAddr, SocketAddr, TcpListener, TcpStream, UdpSocket};
use std::time::Duration;

use nix::sys::signal::Signal;
use nova_supervisor::net::routes::{RouteError, RouteHelper, Routes, verify_local};
use nova_testkit::unshared::{enter_netns, enter_userns, run};
use nova_testkit::wait_until;

const SUBNET: &str = "10.64.3.0/24";

thread_local! {
    static RUN_DIR: tempfile::TempDir = tempfile::tempdir().expect("a directory");
}

/// The helper as the supervisor starts it, but from the real program: the test binary has no sub-commands.
fn spawn_helper(subnets: &str) -> Result<RouteHelper, RouteError> {
    spawn_helper_in_slot(0, subnets)
}

/// Starts another one where a busy machine kept the first from saying in time whether it can start.
fn spawn_helper_in_slot(slot: u8, subnets: &str) -> Result<RouteHelper, RouteError> {
    let subnets: Vec<_> = subnets.split(' ').map(|subnet| subnet.parse().expect("a subnet")).collect();
    let spawn =
        || RUN_DIR.with(|dir| RouteHelper::spawn_program(&nova_testkit::supervisor_binary(), dir.path(), slot, &subnets));
    let mut helper = spawn();
    wait_until("the helper says whether it can start", || {
        let timed_out = matches!(helper, Err(RouteError::HelperTimeout));
        if timed_out {
            helper = spawn();
        }
        !timed_out
    });
    helper
}

fn signal(helper: &RouteHelper, signal: Signal) {
    let pid = nix::unistd::Pid::from_raw(i32::try_from(helper.pid()).expect("a pid"));
    nix::sys::signal::kill(pid, signal).expect("alive");
}

fn kill(helper: &RouteHelper) {
    signal(helper, Signal::SIGKILL);
    wait_until("the helper is gone", || matches!(helper.list(), Err(RouteError::HelperExited)));
    // Its slot is free only when all of its sockets are closed.
    wait_until("the helper has ended", || proc_status(helper).contains("\nState:\tZ"));
}

fn proc_status(helper: &RouteHelper) -> String {
    std::fs::read_to_string(format!("/proc/{}/status", helper.pid())).expect("readable")
}

fn ip(text: &str) -> IpAddr {
    text.parse().expect("an address")
}

/// The table `local` as `ip` shows it.
fn local_routes() -> String {
    let v4 = run("ip", &["route", "show", "table", "local"]);
    let v6 = run("ip", &["-6", "route", "show", "table", "local"]);
    format!("{}{}", String::from_utf8_lossy(&v4.stdout), String::from_utf8_lossy(&v6.stdout))
}

#[test]
#[ignore = "host-net: needs user namespaces and the initial network namespace"]
fn rejects_initial_network_namespace() {
    std::fs::metadata("/proc/sys/net/core/netdev_budget").expect("this test needs the initial network namespace");
    assert!(matches!(spawn_helper(SUBNET), Err(RouteError::InitialNamespace)));
    // A user namespace of its own changes nothing as long as the network is the machine's.
    enter_userns(&rejects_initial_network_namespace);
}

#[test]
#[ignore = "userns: needs user namespaces"]
fn rejects_namespace_with_ip_forwarding() {
    if enter_netns(&rejects_namespace_with_ip_forwarding) {
        std::fs::write("/proc/sys/net/ipv4/ip_forward", "1").expect("root of the namespace");
        assert!(matches!(spawn_helper(SUBNET), Err(RouteError::Forwarding)));
    }
}

#[test]
#[ignore = "userns: needs user namespaces"]
fn rejects_subnet_containing_host_address() {
    if enter_netns(&rejects_subnet_containing_host_address) {
        let output = run("ip", &["link", "add", "out0", "type", "veth", "peer", "name", "out1"]);
        assert!(output.status.success(), "failed to create a veth pair: {output:?}");
        assert!(run("ip", &["addr", "add", "10.64.3.1/24", "dev", "out0"]).status.success());
        let error = spawn_helper(SUBNET).err();
        assert!(matches!(error, Some(RouteError::SubnetInUse(address)) if address == ip("10.64.3.1")), "{error:?}");
        spawn_helper("10.65.0.0/24").expect("a subnet of its own");
    }
}

#[test]
#[ignore = "userns: needs user namespaces"]
fn rejects_address_outside_subnet() {
    if enter_netns(&rejects_address_outside_subnet) {
        let helper = spawn_helper(SUBNET).expect("starts");
        for other in ["10.64.4.1", "127.0.0.5", "8.8.8.8", "fd00::1"] {
            assert!(matches!(helper.add(ip(other)), Err(RouteError::OutsideSubnet(_))), "{other}");
        }
        assert!(matches!(helper.remove(ip("10.64.3.9")), Err(RouteError::NotOwned(_))));
        assert!(!local_routes().contains("8.8.8.8"));
    }
}

#[test]
#[ignore = "userns: needs user namespaces"]
fn helper_keeps_only_cap_net_admin() {
    if enter_netns(&helper_keeps_only_cap_net_admin) {
        let helper = spawn_helper(SUBNET).expect("starts");
        let status = proc_status(&helper);
        let field = |name: &str| {
            let line = status.lines().find_map(|line| line.strip_prefix(name)).expect("a field");
            line.trim().to_owned()
        };
        let net_admin = format!("{:016x}", 1 << 12);
        assert_eq!(field("CapEff:"), net_admin);
        assert_eq!(field("CapPrm:"), net_admin);
        assert_eq!(field("CapBnd:"), net_admin);
        assert_eq!((field("CapInh:"), field("CapAmb:")), ("0".repeat(16), "0".repeat(16)));
        assert_eq!((field("NoNewPrivs:"), field("Threads:")), ("1".to_owned(), "1".to_owned()));
    }
}

#[test]
#[ignore = "userns: needs user namespaces"]
fn makes_added_address_local() {
    if enter_netns(&makes_added_address_local) {
        let (a, b) = (ip("10.64.3.11"), ip("10.64.3.12"));
        let helper = spawn_helper(SUBNET).expect("starts");
        assert!(verify_local(a).is_err());
        helper.add(a).expect("in the subnet");
        helper.add(a).expect("twice is fine");
        helper.add(b).expect("in the subnet");
        verify_local(a).expect("local now");
        let listener = TcpListener::bind(SocketAddr::new(b, 8443)).expect("bound without IP_FREEBIND");
        let socket = socket2::Socket::new(socket2::Domain::IPV4, socket2::Type::STREAM, None).expect("a socket");
        socket.bind(&SocketAddr::new(a, 0).into()).expect("bound");
        socket.connect_timeout(&SocketAddr::new(b, 8443).into(), Duration::from_secs(20)).expect("same node");
        let (_, peer) = listener.accept().expect("a connection");
        assert_eq!(peer.ip(), a, "the listener sees the calling workload");
        let mut listed = helper.list().expect("alive");
        listed.sort();
        assert_eq!(listed, [a, b]);
        helper.remove(a).expect("ours");
        assert!(UdpSocket::bind(SocketAddr::new(a, 0)).is_err(), "the kernel answers for it no more");
        assert!(TcpStream::connect_timeout(&SocketAddr::new(a, 8443), Duration::from_secs(1)).is_err());
        let migrate = std::fs::read_to_string("/proc/sys/net/ipv4/tcp_migrate_req").unwrap_or_default();
        assert_eq!(migrate.trim(), "1", "a drain hands queued connections on");
    }
}

#[test]
#[ignore = "userns: needs user namespaces"]
fn supports_ipv6_addresses() {
    if enter_netns(&supports_ipv6_addresses) {
        let a = ip("fd00:64::11");
        let helper = spawn_helper("fd00:64::/64").expect("starts");
        helper.add(a).expect("in the subnet");
        verify_local(a).expect("local now");
        helper.remove(a).expect("ours");
        assert!(verify_local(a).is_err());
    }
}

#[test]
#[ignore = "userns: needs user namespaces"]
fn supports_dual_stack_subnets() {
    if enter_netns(&supports_dual_stack_subnets) {
        let helper = spawn_helper("10.64.3.0/24 fd00:64::/64").expect("starts");
        let both = [ip("10.64.3.11"), ip("fd00:64::11")];
        for address in both {
            helper.add(address).expect("in a subnet");
            verify_local(address).expect("local now");
        }
        for other in ["10.64.4.11", "fd00:65::11"] {
            assert!(matches!(helper.add(ip(other)), Err(RouteError::OutsideSubnet(_))), "{other}");
        }
        // One that is killed leaves both, and the next one takes both away.
        kill(&helper);
        let next = spawn_helper("fd00:64::/64 10.64.3.0/24").expect("starts");
        assert!(both.iter().all(|address| verify_local(*address).is_err()), "{}", local_routes());
        for address in both {
            next.add(address).expect("in a subnet");
            next.remove(address).expect("ours");
            assert!(verify_local(address).is_err(), "{address}");
        }
    }
}

#[test]
#[ignore = "userns: needs user namespaces"]
fn removes_routes_when_channel_closes() {
    if enter_netns(&removes_routes_when_channel_closes) {
        let helper = spawn_helper(SUBNET).expect("starts");
        helper.add(ip("10.64.3.11")).expect("in the subnet");
        assert!(local_routes().contains("10.64.3.11"));
        // A terminal's Ctrl-C reaches the helper too; it must outlive the supervisor's drain.
        signal(&helper, Signal::SIGINT);
        helper.add(ip("10.64.3.12")).expect("still there");
        drop(helper);
        // Whoever drops it waits for its end, but not for long.
        wait_until("the routes are gone", || !local_routes().contains("10.64.3.1"));
    }
}

#[test]
#[ignore = "userns: needs user namespaces"]
fn resynchronizes_after_helper_timeout() {
    if enter_netns(&resynchronizes_after_helper_timeout) {
        let (a, b) = (ip("10.64.3.11"), ip("10.64.3.12"));
        let helper = spawn_helper(SUBNET).expect("starts");
        helper.add(a).expect("in the subnet");
        signal(&helper, Signal::SIGSTOP);
        wait_until("it stands still", || proc_status(&helper).contains("\nState:\tT"));
        assert!(matches!(helper.add(b), Err(RouteError::HelperTimeout)));
        assert!(matches!(helper.remove(b), Err(RouteError::HelperTimeout)));
        signal(&helper, Signal::SIGCONT);
        wait_until("it answers the question that is asked", || helper.list().is_ok_and(|listed| listed == [a]));
        verify_local(a).expect("local all the time");
        assert!(verify_local(b).is_err(), "{}", local_routes());
        helper.add(b).expect("in the subnet");
        verify_local(b).expect("local now");
    }
}

#[test]
#[ignore = "userns: needs user namespaces"]
fn removes_stale_routes_but_not_foreign() {
    if enter_netns(&removes_stale_routes_but_not_foreign) {
        let helper = spawn_helper(SUBNET).expect("starts");
        helper.add(ip("10.64.3.11")).expect("in the subnet");
        let foreign = run("ip", &["route", "add", "local", "10.64.3.99/32", "dev", "lo", "table", "local"]);
        assert!(foreign.status.success(), "{}", String::from_utf8_lossy(&foreign.stderr));
        kill(&helper);
        assert!(local_routes().contains("10.64.3.11"));
        let next = spawn_helper(SUBNET).expect("starts");
        assert!(!local_routes().contains("10.64.3.11"), "left by the first helper");
        next.add(ip("10.64.3.99")).expect("local already");
        drop(next);
        assert!(local_routes().contains("10.64.3.99"), "somebody else's");
    }
}

#[test]
#[ignore = "userns: needs user namespaces"]
fn keeps_route_until_last_instance_releases() {
    if enter_netns(&keeps_route_until_last_instance_releases) {
        let subnets = "10.64.3.0/24 fd00:64::/64";
        for address in ["10.64.3.11", "fd00:64::11"].map(ip) {
            let first = spawn_helper_in_slot(0, subnets).expect("starts");
            first.add(address).expect("in the subnet");
            let second = spawn_helper_in_slot(1, subnets).expect("starts");
            verify_local(address).expect("the second took nothing for left over");
            second.add(address).expect("in the subnet");
            first.remove(address).expect("ours");
            verify_local(address).expect("the second needs it");
            first.add(address).expect("in the subnet");
            kill(&second);
            let second = spawn_helper_in_slot(1, subnets).expect("starts again");
            verify_local(address).expect("the first needs it");
            second.add(address).expect("in the subnet");
            drop(first);
            verify_local(address).expect("the second needs it");
            drop(second);
            wait_until("nobody needs it", || verify_local(address).is_err());
        }
    }
}

#[test]
#[ignore = "userns: needs user namespaces"]
fn removes_stale_routes_of_other_slot() {
    if enter_netns(&removes_stale_routes_of_other_slot) {
        let address = ip("10.64.3.11");
        let both = [0, 1].map(|slot| spawn_helper_in_slot(slot, SUBNET).expect("starts"));
        for helper in &both {
            helper.add(address).expect("in the subnet");
            kill(helper);
        }
        let _first = spawn_helper_in_slot(0, SUBNET).expect("starts");
        assert!(verify_local(address).is_err(), "{}", local_routes());
    }
}

#[test]
#[ignore = "userns: needs user namespaces"]
fn rejects_slot_in_use() {
    if enter_netns(&rejects_slot_in_use) {
        let first = spawn_helper(SUBNET).expect("starts");
        first.add(ip("10.64.3.11")).expect("in the subnet");
        assert!(matches!(spawn_helper(SUBNET), Err(RouteError::SlotInUse)));
        verify_local(ip("10.64.3.11")).expect("the first goes on");
        drop(first);
        spawn_helper(SUBNET).expect("free again");
    }
}

#[test]
#[ignore = "userns: needs user namespaces"]
fn only_verifies_external_routes() {
    if enter_netns(&only_verifies_external_routes) {
        assert!(run("ip", &["link", "set", "lo", "up"]).status.success());
        let a = ip("10.64.3.11");
        assert!(matches!(Routes::External.ensure(a), Err(RouteError::Missing(_))));
        // Nor are they there because any address can be bound, or because a route says that nobody has them.
        std::fs::write("/proc/sys/net/ipv4/ip_nonlocal_bind", "1").expect("root of the namespace");
        assert!(matches!(Routes::External.ensure(a), Err(RouteError::Missing(_))));
        assert!(run("ip", &["route", "add", "blackhole", SUBNET]).status.success());
        assert!(matches!(Routes::External.ensure(a), Err(RouteError::Missing(_))));
        assert!(run("ip", &["route", "add", "local", "10.64.3.11/32", "dev", "lo", "table", "local"]).status.success());
        Routes::External.ensure(a).expect("novalet added it");
        Routes::External.release(a).expect("nothing to do");
        assert!(local_routes().contains("10.64.3.11"));
    }
}
