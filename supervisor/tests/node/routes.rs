//! Managed routes in network namespaces that the test makes itself: it runs itself again under `unshare`.

use std::net::{IpAddr, SocketAddr, TcpListener, TcpStream, UdpSocket};
use std::time::Duration;

use nix::sys::signal::Signal;
use nova_supervisor::net::routes::{RouteError, RouteHelper, Routes, check};
use nova_testkit::unshared::{inside, inside_user_namespace, run};
use nova_testkit::until;

const SUBNET: &str = "10.64.3.0/24";

thread_local! {
    static RUN_DIR: tempfile::TempDir = tempfile::tempdir().expect("a directory");
}

/// The helper as the supervisor starts it, but from the real program: the test binary has no sub-commands.
fn spawn_helper(subnets: &str) -> Result<RouteHelper, RouteError> {
    spawn_helper_of(0, subnets)
}

/// Starts another one where a busy machine kept the first from saying in time whether it can start.
fn spawn_helper_of(slot: u8, subnets: &str) -> Result<RouteHelper, RouteError> {
    let subnets: Vec<_> = subnets.split(' ').map(|subnet| subnet.parse().expect("a subnet")).collect();
    let spawn =
        || RUN_DIR.with(|dir| RouteHelper::spawn_program(&nova_testkit::supervisor(), dir.path(), slot, &subnets));
    let mut helper = spawn();
    until("the helper says whether it can start", || {
        let is_late = matches!(helper, Err(RouteError::NoAnswer));
        if is_late {
            helper = spawn();
        }
        !is_late
    });
    helper
}

fn signal(helper: &RouteHelper, signal: Signal) {
    let pid = nix::unistd::Pid::from_raw(i32::try_from(helper.pid()).expect("a pid"));
    nix::sys::signal::kill(pid, signal).expect("alive");
}

fn kill(helper: &RouteHelper) {
    signal(helper, Signal::SIGKILL);
    until("the helper is gone", || matches!(helper.list(), Err(RouteError::HelperGone)));
    // Its slot is free only when all of its sockets are closed.
    until("the helper has ended", || status(helper).contains("\nState:\tZ"));
}

fn status(helper: &RouteHelper) -> String {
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
fn the_machines_own_namespace_is_refused() {
    std::fs::metadata("/proc/sys/net/core/netdev_budget").expect("this test needs the initial network namespace");
    assert!(matches!(spawn_helper(SUBNET), Err(RouteError::InitialNamespace)));
    // A user namespace of its own changes nothing as long as the network is the machine's.
    inside_user_namespace(&the_machines_own_namespace_is_refused);
}

#[test]
#[ignore = "userns: needs user namespaces"]
fn a_namespace_that_forwards_is_refused() {
    if inside(&a_namespace_that_forwards_is_refused) {
        std::fs::write("/proc/sys/net/ipv4/ip_forward", "1").expect("root of the namespace");
        assert!(matches!(spawn_helper(SUBNET), Err(RouteError::Forwarding)));
    }
}

#[test]
#[ignore = "userns: needs user namespaces"]
fn a_subnet_that_holds_an_address_of_the_machine_is_refused() {
    if inside(&a_subnet_that_holds_an_address_of_the_machine_is_refused) {
        let made = run("ip", &["link", "add", "out0", "type", "veth", "peer", "name", "out1"]);
        assert!(made.status.success(), "failed to create a veth pair: {made:?}");
        assert!(run("ip", &["addr", "add", "10.64.3.1/24", "dev", "out0"]).status.success());
        let refused = spawn_helper(SUBNET).err();
        assert!(matches!(refused, Some(RouteError::SubnetInUse(held)) if held == ip("10.64.3.1")), "{refused:?}");
        spawn_helper("10.65.0.0/24").expect("a subnet of its own");
    }
}

#[test]
#[ignore = "userns: needs user namespaces"]
fn an_address_outside_the_subnet_is_refused() {
    if inside(&an_address_outside_the_subnet_is_refused) {
        let helper = spawn_helper(SUBNET).expect("starts");
        for other in ["10.64.4.1", "127.0.0.5", "8.8.8.8", "fd00::1"] {
            assert!(matches!(helper.add(ip(other)), Err(RouteError::OutsideSubnet(_))), "{other}");
        }
        assert!(matches!(helper.remove(ip("10.64.3.9")), Err(RouteError::NotOurs(_))));
        assert!(!local_routes().contains("8.8.8.8"));
    }
}

#[test]
#[ignore = "userns: needs user namespaces"]
fn the_helper_holds_one_capability_and_cannot_get_more() {
    if inside(&the_helper_holds_one_capability_and_cannot_get_more) {
        let helper = spawn_helper(SUBNET).expect("starts");
        let status = status(&helper);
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
fn an_added_address_can_be_bound_listened_on_and_dialled_from() {
    if inside(&an_added_address_can_be_bound_listened_on_and_dialled_from) {
        let (a, b) = (ip("10.64.3.11"), ip("10.64.3.12"));
        let helper = spawn_helper(SUBNET).expect("starts");
        assert!(check(a).is_err());
        helper.add(a).expect("in the subnet");
        helper.add(a).expect("twice is fine");
        helper.add(b).expect("in the subnet");
        check(a).expect("local now");
        let listener = TcpListener::bind(SocketAddr::new(b, 8443)).expect("bound without IP_FREEBIND");
        let from = socket2::Socket::new(socket2::Domain::IPV4, socket2::Type::STREAM, None).expect("a socket");
        from.bind(&SocketAddr::new(a, 0).into()).expect("bound");
        from.connect_timeout(&SocketAddr::new(b, 8443).into(), Duration::from_secs(20)).expect("same node");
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
fn ipv6_addresses_work_the_same() {
    if inside(&ipv6_addresses_work_the_same) {
        let a = ip("fd00:64::11");
        let helper = spawn_helper("fd00:64::/64").expect("starts");
        helper.add(a).expect("in the subnet");
        check(a).expect("local now");
        helper.remove(a).expect("ours");
        assert!(check(a).is_err());
    }
}

#[test]
#[ignore = "userns: needs user namespaces"]
fn a_workload_of_both_families_has_a_route_in_each_subnet_and_none_outside_of_them() {
    if inside(&a_workload_of_both_families_has_a_route_in_each_subnet_and_none_outside_of_them) {
        let helper = spawn_helper("10.64.3.0/24 fd00:64::/64").expect("starts");
        let both = [ip("10.64.3.11"), ip("fd00:64::11")];
        for one in both {
            helper.add(one).expect("in a subnet");
            check(one).expect("local now");
        }
        for other in ["10.64.4.11", "fd00:65::11"] {
            assert!(matches!(helper.add(ip(other)), Err(RouteError::OutsideSubnet(_))), "{other}");
        }
        // One that is killed leaves both, and the next one takes both away.
        kill(&helper);
        let next = spawn_helper("fd00:64::/64 10.64.3.0/24").expect("starts");
        assert!(both.iter().all(|one| check(*one).is_err()), "{}", local_routes());
        for one in both {
            next.add(one).expect("in a subnet");
            next.remove(one).expect("ours");
            assert!(check(one).is_err(), "{one}");
        }
    }
}

#[test]
#[ignore = "userns: needs user namespaces"]
fn the_routes_go_with_the_helper_and_the_helper_with_its_channel() {
    if inside(&the_routes_go_with_the_helper_and_the_helper_with_its_channel) {
        let helper = spawn_helper(SUBNET).expect("starts");
        helper.add(ip("10.64.3.11")).expect("in the subnet");
        assert!(local_routes().contains("10.64.3.11"));
        // A terminal's Ctrl-C reaches the helper too; it must outlive the supervisor's drain.
        signal(&helper, Signal::SIGINT);
        helper.add(ip("10.64.3.12")).expect("still there");
        drop(helper);
        // Whoever drops it waits for its end, but not for long.
        until("the routes are gone", || !local_routes().contains("10.64.3.1"));
    }
}

#[test]
#[ignore = "userns: needs user namespaces"]
fn a_helper_that_answers_late_keeps_every_route_but_the_one_that_was_given_up() {
    if inside(&a_helper_that_answers_late_keeps_every_route_but_the_one_that_was_given_up) {
        let (a, b) = (ip("10.64.3.11"), ip("10.64.3.12"));
        let helper = spawn_helper(SUBNET).expect("starts");
        helper.add(a).expect("in the subnet");
        signal(&helper, Signal::SIGSTOP);
        until("it stands still", || status(&helper).contains("\nState:\tT"));
        assert!(matches!(helper.add(b), Err(RouteError::NoAnswer)));
        assert!(matches!(helper.remove(b), Err(RouteError::NoAnswer)));
        signal(&helper, Signal::SIGCONT);
        until("it answers the question that is asked", || helper.list().is_ok_and(|listed| listed == [a]));
        check(a).expect("local all the time");
        assert!(check(b).is_err(), "{}", local_routes());
        helper.add(b).expect("in the subnet");
        check(b).expect("local now");
    }
}

#[test]
#[ignore = "userns: needs user namespaces"]
fn what_a_killed_helper_left_is_removed_by_the_next_and_a_foreign_route_is_not() {
    if inside(&what_a_killed_helper_left_is_removed_by_the_next_and_a_foreign_route_is_not) {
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
fn an_address_stays_local_until_the_last_instance_lets_go() {
    if inside(&an_address_stays_local_until_the_last_instance_lets_go) {
        let subnets = "10.64.3.0/24 fd00:64::/64";
        for address in ["10.64.3.11", "fd00:64::11"].map(ip) {
            let first = spawn_helper_of(0, subnets).expect("starts");
            first.add(address).expect("in the subnet");
            let second = spawn_helper_of(1, subnets).expect("starts");
            check(address).expect("the second took nothing for left over");
            second.add(address).expect("in the subnet");
            first.remove(address).expect("ours");
            check(address).expect("the second needs it");
            first.add(address).expect("in the subnet");
            kill(&second);
            let second = spawn_helper_of(1, subnets).expect("starts again");
            check(address).expect("the first needs it");
            second.add(address).expect("in the subnet");
            drop(first);
            check(address).expect("the second needs it");
            drop(second);
            until("nobody needs it", || check(address).is_err());
        }
    }
}

#[test]
#[ignore = "userns: needs user namespaces"]
fn what_a_killed_instance_left_goes_also_when_only_the_other_one_starts_again() {
    if inside(&what_a_killed_instance_left_goes_also_when_only_the_other_one_starts_again) {
        let address = ip("10.64.3.11");
        let both = [0, 1].map(|slot| spawn_helper_of(slot, SUBNET).expect("starts"));
        for helper in &both {
            helper.add(address).expect("in the subnet");
            kill(helper);
        }
        let _first = spawn_helper_of(0, SUBNET).expect("starts");
        assert!(check(address).is_err(), "{}", local_routes());
    }
}

#[test]
#[ignore = "userns: needs user namespaces"]
fn two_instances_cannot_have_the_same_slot() {
    if inside(&two_instances_cannot_have_the_same_slot) {
        let first = spawn_helper(SUBNET).expect("starts");
        first.add(ip("10.64.3.11")).expect("in the subnet");
        assert!(matches!(spawn_helper(SUBNET), Err(RouteError::SlotInUse)));
        check(ip("10.64.3.11")).expect("the first goes on");
        drop(first);
        spawn_helper(SUBNET).expect("free again");
    }
}

#[test]
#[ignore = "userns: needs user namespaces"]
fn external_routes_are_checked_and_never_changed() {
    if inside(&external_routes_are_checked_and_never_changed) {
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
