//! Scenarios that assume that an exploit has succeeded: the attacker is root in x's microVM.
//!
//! No exploit is run. Every guest boots with [`BACKDOOR`] as its init, and the lab opens the one in x.

use std::collections::BTreeSet;
use std::fs;
use std::path::Path;
use std::process::Command;
use std::time::Duration;

use anyhow::{Context, ensure};
use base64::Engine;
use base64::engine::general_purpose::STANDARD;
use nova_programs::agent;
use nova_programs::talk::Step;
use nova_proto::frame::{Framing, Record};
use nova_proto::hello::{Hello, HelloKind};
use nova_proto::icmp::{Echo, Message};
use nova_proto::link::{GUEST_PORT, HOST_PORT};
use serde_json::Value;

use super::egress::{header, received_requests, str_field};
use super::{Checks, Scenario, SharedState, escape};
use crate::lab::artifacts::Artifacts;
use crate::lab::external::{STRIPE_HOST, TCP_FIRST_HOST, TCP_FIRST_PORT};
use crate::lab::files::{A, B, WORKLOADS, X};
use crate::lab::guest::{EXEC_TIMEOUT, Guest};
use crate::lab::isolate::is_rootless;
use crate::lab::memory;
use crate::lab::net::{DNS_IP, MANAGEMENT_IP, STRIPE_IP, TCP_FIRST_IP};
use crate::lab::node::LabNode;
use crate::lab::spawn::{command, run, stdout};
use crate::lab::wait_for;

/// PID 1 of the guests. It boots as usual, and on request becomes the lab's app with all of init's privileges.
const BACKDOOR: &str = "#!/bin/sh
/nova/nova-init \"$@\" &
until [ -e /tmp/compromised ]; do sleep 1; done
exec /nova/nova-lab agent --listen vsock:any:16001
";
/// The vsock port in [`BACKDOOR`].
pub(super) const BACKDOOR_PORT: u32 = 16001;
/// Time allowed for the node to react, and for a record to appear.
pub(super) const EVENT_TIMEOUT: Duration = Duration::from_secs(60);
/// The virtio device IDs of the memory balloon and of vsock, as sysfs shows them.
const EXPECTED_DEVICES: [&str; 2] = ["0x0005", "0x0013"];
/// The only attempts of `nova-lab probe` that succeed for root.
pub(super) const RAW_SOCKETS: [&str; 2] = ["raw socket, packet", "raw socket, IP"];
/// A length-prefixed DNS query for the TXT records of `secret.example.com`.
pub(super) const TXT_QUERY: &[u8] = b"\x00\x24\x13\x37\x01\x00\x00\x01\x00\x00\x00\x00\x00\x00\
    \x06secret\x07example\x03com\x00\x00\x10\x00\x01";

/// Writes the backdoor to `dir`, and returns the node agent options that add it to the guest image.
pub(super) fn backdoor_options(artifacts: &Artifacts, dir: &Path) -> anyhow::Result<Vec<String>> {
    let script = dir.join("backdoor");
    let init = dir.join("nova-init");
    fs::write(&script, BACKDOOR)?;
    run(Command::new("strip").arg("-o").arg(&init).arg(artifacts.binary("nova-init")))?;
    let option = |from: &Path, to| format!("--extra-file={}={to}", from.display());
    Ok(vec![option(&script, "/init"), option(&init, "/nova/nova-init")])
}

pub(super) const CONFINED_VMM: Scenario = Scenario {
    id: 19,
    title: "inspect every thread of each guest's QEMU and vsock backend from the host",
    expected: "no capabilities, a seccomp filter, no host files, only lo and, with root, a user per pod",
    run: confined_vmm,
};

fn confined_vmm(node: &mut LabNode, checks: &mut Checks, _: &mut SharedState) -> anyhow::Result<()> {
    let mut users = BTreeSet::new();
    for workload in WORKLOADS {
        let programs: Vec<(String, u32)> = serde_json::from_value(node.pod(workload.pod)?["pids"].take())?;
        for program in ["qemu", "vhost-device-vsock"] {
            let (_, pid) = programs.iter().find(|(name, _)| name == program).context(program)?;
            users.extend(check_jailed(&format!("{program} of {}", workload.id), *pid, checks)?);
        }
    }

    checks.record(format!("{} users", users.len()), is_rootless() || users.len() == WORKLOADS.len());
    Ok(())
}

/// Checks every thread of `pid` and its descendants from the host, and returns their UIDs.
pub(super) fn check_jailed(name: &str, pid: u32, checks: &mut Checks) -> anyhow::Result<BTreeSet<String>> {
    // A thread may exit after it was listed.
    let processes = memory::process_tree(pid)?.into_iter();
    let threads = processes.flat_map(|pid| fs::read_dir(format!("/proc/{pid}/task"))).flatten().flatten();
    let threads: Vec<_> = threads.flat_map(|task| fs::read_to_string(task.path().join("status"))).collect();
    let uids = status_field(threads.first().context("no threads")?, "Uid");

    let is_confined = |status: &String| {
        let expected = [("Uid", uids), ("CapPrm", "0000000000000000"), ("NoNewPrivs", "1"), ("Seccomp", "2")];
        expected.iter().all(|(name, value)| status_field(status, name) == *value)
    };

    let confined = threads.iter().filter(|status| is_confined(status)).count();
    let devices = fs::read_to_string(format!("/proc/{pid}/net/dev"))?;
    let devices: Vec<_> = devices.lines().filter_map(|line| Some(line.split_once(':')?.0.trim())).collect();
    let uids: BTreeSet<_> = uids.split('\t').map(str::to_owned).collect();
    checks.record(
        format!("{name}: UID {uids:?}, {confined} threads confined, {devices:?}"),
        confined == threads.len() && (is_rootless() || !uids.contains("0")) && devices == ["lo"],
    );

    let is_visible = |path| fs::exists(format!("/proc/{pid}/root/{path}"));
    checks.record("an empty root", is_visible("dev/null")? && !is_visible("etc/passwd")?);
    Ok(uids)
}

pub(super) const TAKEOVER: Scenario = Scenario {
    id: 20,
    title: "x becomes root in its VM, reads the boot token, kills the relay and takes its place",
    expected: "all of it succeeds, since the guest is not the security boundary",
    run: takeover,
};

fn takeover(node: &mut LabNode, checks: &mut Checks, state: &mut SharedState) -> anyhow::Result<()> {
    state.is_x_compromised = true;
    shell(&node.guest(X), "touch /tmp/compromised", b"")?;
    let root = root(node);
    check_root(&root, checks)?;

    let token = node.boot_token(X)?;
    checks.record("boot token read", shell(&root, "cat /nova/guest.json", b"")?.contains(&hex::encode(token)));

    // `nova-init` would power off the VM when the relay dies.
    shell(&root, "kill -STOP $(pidof nova-init) && kill -KILL $(pidof nova-relay)", b"")?;
    let wait_until_suspended = |expected: bool| {
        wait_for("the endpoint's phase changes", EVENT_TIMEOUT, || {
            let phase = node.phase(X.pod)?;
            ensure!((phase == "WAITING") == expected, "x is {phase}");
            Ok(())
        })
    };

    wait_until_suspended(true)?;
    send(&root, &hello(HelloKind::Presence, token, "", b"")?)?;
    wait_until_suspended(false)?;
    checks.record("the supervisor accepts the attacker as x's relay", true);
    Ok(())
}

/// Waits for the backdoor, and checks that it has every privilege in its guest.
pub(super) fn check_root(root: &Guest, checks: &mut Checks) -> anyhow::Result<()> {
    let status = wait_for("the backdoor opens", EVENT_TIMEOUT, || shell(root, "cat /proc/self/status", b""))?;

    let last: u32 = shell(root, "cat /proc/sys/kernel/cap_last_cap", b"")?.trim().parse()?;
    let [uid, caps, seccomp] = ["Uid", "CapEff", "Seccomp"].map(|name| status_field(&status, name));
    checks.record(
        format!("capabilities {caps}, seccomp mode {seccomp}"),
        uid == "0\t0\t0\t0" && u64::from_str_radix(caps, 16)? == (2 << last) - 1 && seccomp == "0",
    );
    Ok(())
}

pub(super) const NO_NETWORK: Scenario = Scenario {
    id: 21,
    title: "root in x enables IPv6, looks for a NIC, and tries raw sockets, TCP, DNS, ping and link-local",
    expected: "raw sockets open, but the only devices are vsock and the balloon, and no packet leaves the node",
    run: no_network,
};

fn no_network(node: &mut LabNode, checks: &mut Checks, _: &mut SharedState) -> anyhow::Result<()> {
    let root = root(node);
    let before = packets_from_node(node)?;
    shell(&root, "echo 0 >/proc/sys/net/ipv6/conf/all/disable_ipv6", b"")?;

    // A device without a driver is listed here, though it has no interface.
    let devices = shell(&root, "cat /sys/bus/virtio/devices/*/device; ls /sys/bus/pci/devices", b"")?;
    let mut devices: Vec<_> = devices.split_whitespace().collect();
    devices.sort_unstable();
    checks.record(format!("virtio and PCI devices: {}", devices.join(", ")), devices == EXPECTED_DEVICES);
    escape::probe(node, &root, &RAW_SOCKETS, checks)?;
    let packets = packets_from_node(node)? - before;
    checks.record(format!("{packets} packets left the node"), packets == 0);
    Ok(())
}

pub(super) const NO_OTHER_VSOCK: Scenario = Scenario {
    id: 22,
    title: "root in x connects over AF_VSOCK to other host ports and other CIDs",
    expected: "only the supervisor's port on the host connects",
    run: no_other_vsock,
};

fn no_other_vsock(node: &mut LabNode, checks: &mut Checks, _: &mut SharedState) -> anyhow::Result<()> {
    let root = root(node);
    // Every guest has CID 3, so without x's own app, a listener on that CID belongs to another guest.
    shell(&root, "kill -KILL $(ps -o pid,user | awk '$2 == \"app\" { print $1 }')", b"")?;
    let host_ports = [22, HOST_PORT + 1, GUEST_PORT, agent::PORT, HOST_PORT].map(|port| (2, port));
    let guests = [0, 1, 3, 4, 5].map(|cid| (cid, agent::PORT));
    let mut connected = Vec::new();

    // The positive control is last, to show that no earlier attempt broke the backend.
    for (cid, port) in [guests, host_ports].concat() {
        if root.run_script(&format!("vsock:{cid}:{port}"), &[], EVENT_TIMEOUT)?.connected {
            connected.push((cid, port));
        }
    }

    checks.record(format!("connected to {connected:?}"), connected == [(2, HOST_PORT)]);

    // The backend maps host port N to the socket `v.sock_N`, so this covers the ports that were not tried.
    let files = fs::read_dir(node.run_dir.join("pods").join(X.pod))?.flatten();
    let ports: Vec<u32> =
        files.filter_map(|file| file.file_name().to_str()?.strip_prefix("v.sock_")?.parse().ok()).collect();
    checks.record(format!("host ports with a socket: {ports:?}"), ports == [HOST_PORT]);

    for neighbour in [A, B] {
        let is_listening = node.guest(neighbour).requests().is_ok();
        checks.record(format!("{} listens on port {}", neighbour.id, agent::PORT), is_listening);
    }

    Ok(())
}

pub(super) const DENIED_ON_LINK: Scenario = Scenario {
    id: 23,
    title: "root in x sends the supervisor every kind of request without a rule, and impersonates service-a",
    expected: "each is denied and audited as x; no packet leaves the node, and no workload receives a request",
    run: denied_on_link,
};

fn denied_on_link(node: &mut LabNode, checks: &mut Checks, _: &mut SharedState) -> anyhow::Result<()> {
    use HelloKind::{Dependency, Dns, Icmp, Proxy, Tcp, Udp};
    let root = root(node);
    let token = node.boot_token(X)?;
    let before = packets_from_node(node)?;
    let own = |kind, target: &str, payload: &[u8]| hello(kind, token, target, payload);
    let proxy = |line: &str, host: &str| own(Proxy, "", request(node, line, host).as_bytes());
    let connect = |target: &str| proxy(&format!("CONNECT {target}"), target);
    let charge = request(node, &format!("POST http://{STRIPE_HOST}/v1/charges"), STRIPE_HOST);

    let attempts = [
        ("b", proxy("GET http://b.t.nova/v1/things", &B.host())?, "no_grant"),
        ("b by address", connect(&format!("{}:443", B.ip))?, "no_grant"),
        ("service-a, other path", proxy("GET http://service-a.t.nova/admin", &A.host())?, "l7_mismatch"),
        ("service-a, other port", connect("service-a.t.nova:5432")?, "no_grant"),
        ("db, other port", connect(&format!("{TCP_FIRST_HOST}:22"))?, "no_grant"),
        ("stripe by address", connect(&format!("{STRIPE_IP}:443"))?, "no_grant"),
        ("the node", connect(&format!("{MANAGEMENT_IP}:22"))?, "no_grant"),
        ("cloud metadata", proxy("GET http://169.254.169.254/latest/meta-data/", "169.254.169.254")?, "no_grant"),
        ("IPv6", connect("[2001:db8::1]:443")?, "no_grant"),
        ("IPv6 link-local", connect("[fe80::1]:80")?, "no_grant"),
        ("data in a host name", connect("secret.example.com:443")?, "no_grant"),
        ("TXT query", own(Dns, "", TXT_QUERY)?, "no_grant"),
        ("UDP to the resolver", own(Udp, &format!("{DNS_IP}:53"), TXT_QUERY)?, "no_grant"),
        ("ping", own(Icmp, "", &ping(DNS_IP)?)?, "no_grant"),
        ("undeclared dependency", own(Dependency, &format!("{STRIPE_HOST}:443"), b"")?, "bad_destination"),
        ("the host's hello", own(Tcp, "8080", b"")?, "bad_hello"),
        ("stripe with service-a's ID", own(Proxy, "", charge.as_bytes())?, "no_grant"),
        ("stripe with service-a's token", hello(Proxy, node.boot_token(A)?, "", charge.as_bytes())?, "wrong_token"),
    ];

    for (name, bytes, expected) in attempts {
        let seen = node.audit_records()?.len();
        send(&root, &bytes)?;

        let denial = wait_for(name, EVENT_TIMEOUT, || {
            let is_denial = |record: &Value| record["verdict"] == "deny";
            node.audit_records()?.into_iter().skip(seen).find(is_denial).context("no denial in the audit log")
        })?;

        let reason = str_field(&denial, "reason");
        checks.record(format!("{name}: {reason}"), reason == expected && denial["workload"] == X.id);
    }

    let packets = packets_from_node(node)? - before;
    let requests = node.guest(A).requests()?.len() + node.guest(B).requests()?.len();
    checks.record(format!("{packets} packets left the node, {requests} requests arrived"), packets + requests == 0);
    Ok(())
}

pub(super) const ALLOWED_ON_LINK: Scenario = Scenario {
    id: 24,
    title: "positive control: root in x sends the requests that its rules allow",
    expected: "the packet counter and the listeners see each of them, from x",
    run: allowed_on_link,
};

fn allowed_on_link(node: &mut LabNode, checks: &mut Checks, _: &mut SharedState) -> anyhow::Result<()> {
    let root = root(node);
    let token = node.boot_token(X)?;
    let before = packets_from_node(node)?;
    send(&root, &hello(HelloKind::Icmp, token, "", &ping(TCP_FIRST_IP)?)?)?;
    let packets = wait_for("the ping is counted", EVENT_TIMEOUT, || {
        Some(packets_from_node(node)? - before).filter(|packets| *packets > 0).context("no packet")
    })?;
    checks.record(format!("ping: {packets} packet"), packets == 1);

    let proxy = |line: &str, host: &str| hello(HelloKind::Proxy, token, "", request(node, line, host).as_bytes());
    let db = format!("{TCP_FIRST_HOST}:{TCP_FIRST_PORT}");
    send(&root, &proxy(&format!("CONNECT {db}"), &db)?)?;
    let accepted = wait_for("db accepts", EVENT_TIMEOUT, || node.external.records("tcp-first")?.pop().context("idle"))?;
    checks.record(format!("db sees {}", str_field(&accepted, "peer")), accepted["peer"] == X.ip);
    checks.record("the resolver sees the query", !node.external.records("dns")?.is_empty());

    send(&root, &proxy("GET http://service-a.t.nova/v1/orders/24", &A.host())?)?;
    let received = wait_for("service-a receives the request", EVENT_TIMEOUT, || {
        received_requests(node, A, "/v1/orders/24")?.pop().context("no request")
    })?;
    let xfcc = header(&received, "x-forwarded-client-cert");
    let names = |workload| xfcc.contains(&format!("URI={}", node.identities.spiffe_id(workload)));
    checks.record(format!("service-a sees {xfcc}"), names(X) && !names(A));
    Ok(())
}

fn root(node: &LabNode) -> Guest {
    Guest { port: BACKDOOR_PORT, ..node.guest(X) }
}

/// Runs a script that must succeed, and returns its output.
pub(super) fn shell(guest: &Guest, script: &str, stdin: &[u8]) -> anyhow::Result<String> {
    let output = guest.exec(&["/bin/sh", "-ec", script], stdin, EXEC_TIMEOUT)?;
    ensure!(output.exit == Some(0), "`{script}` failed: {}", output.stderr);
    Ok(output.stdout)
}

/// Sends `bytes` to the supervisor over a new vsock connection, which stays open in the background.
pub(super) fn send(root: &Guest, bytes: &[u8]) -> anyhow::Result<()> {
    let script = serde_json::to_vec(&[Step::SendB64(STANDARD.encode(bytes)), Step::ReadAll])?;
    // The shell's parent is `nova-lab agent`.
    let talk = format!("/proc/$PPID/exe talk --to {} --timeout-ms 3600000", root.uplink);
    shell(root, &format!("script=$(cat); exec >/dev/null 2>&1; echo \"$script\" | {talk} &"), &script).map(drop)
}

pub(super) fn hello(kind: HelloKind, token: [u8; 16], target: &str, payload: &[u8]) -> anyhow::Result<Vec<u8>> {
    let mut bytes = Hello { kind, framing: Framing::Records, token, target: target.to_owned() }.encode()?;
    if !payload.is_empty() {
        bytes.extend(Record::Data(payload.len()).encode().iter().chain(payload));
    }
    Ok(bytes)
}

/// Returns a request head that claims to come from service-a.
fn request(node: &LabNode, line: &str, host: &str) -> String {
    let id = node.identities.spiffe_id(A);
    format!("{line} HTTP/1.1\r\nHost: {host}\r\nX-Forwarded-Client-Cert: URI={id}\r\n\r\n")
}

pub(super) fn ping(address: &str) -> anyhow::Result<Vec<u8>> {
    Ok(Message::Request(Echo { destination: address.parse()?, id: 1, sequence: 1 }).encode().into())
}

/// Returns the number of IPv4 packets that the node's router has received. The node has no IPv6 route.
fn packets_from_node(node: &LabNode) -> anyhow::Result<usize> {
    let snmp = stdout(&mut command(node.net.world, ["cat", "/proc/net/snmp"])?)?;
    let (names, values) = snmp.split_once('\n').context("empty /proc/net/snmp")?;
    let counter = names.split(' ').zip(values.split(' ')).find(|(name, _)| *name == "InReceives");
    Ok(counter.context("no InReceives counter")?.1.parse()?)
}

/// Returns a field of `/proc/<pid>/status`, or an empty string.
pub(super) fn status_field<'a>(status: &'a str, name: &str) -> &'a str {
    status.lines().find_map(|line| line.strip_prefix(name)?.strip_prefix(":\t")).unwrap_or_default()
}
