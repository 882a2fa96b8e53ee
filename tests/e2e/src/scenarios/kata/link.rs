//! Root in the hostile guest replaces the relay, and tries to leave with and without the link.

use std::fs;
use std::path::Path;
use std::process::Command;

use anyhow::{Context, ensure};
use nova_proto::hello::HelloKind;
use serde_json::Value;

use super::pod::Pod;
use super::{HOSTILE, Pods, SITE, VICTIM};
use crate::lab::files::read_json_lines;
use crate::lab::spawn::stdout;
use crate::lab::wait_for;
use crate::scenarios::Checks;
use crate::scenarios::containment::{EVENT_TIMEOUT, RAW_SOCKETS, TXT_QUERY, check_root, hello, ping, send, shell};
use crate::scenarios::egress::str_field;
use crate::scenarios::escape::{ProbeTargets, probe_targets};

/// The audit log of the supervisor that listens on the guest's uplink.
const AUDIT_LOG: &str = "/var/lib/nova/a/audit.jsonl";
/// The addresses of the test cluster. The hostile pod may only ping the first.
const CONTROL_IP: &str = "10.88.0.1";
const NODE_IP: &str = "10.88.0.11";
const OTHER_NODE_IP: &str = "10.88.0.12";
const DNS_IP: &str = "10.96.0.10";
/// A destination that only the victim may call.
const PARTNER: &str = "partner.lab.test:7000";
/// The virtio device IDs of the console, the random source, SCSI, vsock and virtio-fs, as sysfs shows them.
const EXPECTED_DEVICES: [&str; 5] = ["0x0003", "0x0004", "0x0008", "0x0013", "0x001a"];
/// The start of the PCI class of network controllers.
const NETWORK_CLASS: &str = "0x02";

/// Counts the packets with a pod's source address that reach the node's network. Those of established connections do not
/// count, because the supervisor still has one in its pool from the set-up.
struct PacketCounter {
    address: String,
}

pub(super) fn takeover(pods: &Pods, checks: &mut Checks) -> anyhow::Result<()> {
    let root = pods.hostile.root();
    check_root(&root, checks)?;

    // On kernel vsock, a guest whose relay has died is lost for good. The attacker therefore only stops it, and uses
    // the boot token, which the scenario for secrets finds in the guest's memory.
    shell(&root, "kill -STOP $(pidof nova-init nova-relay)", b"")?;
    checks.record("the relay is stopped", true);
    Ok(())
}

pub(super) fn no_network(pods: &Pods, checks: &mut Checks) -> anyhow::Result<()> {
    let root = pods.hostile.root();
    let counter = PacketCounter::start(&pods.hostile)?;
    shell(&root, "echo 0 >/proc/sys/net/ipv6/conf/all/disable_ipv6", b"")?;

    // A device without a driver is listed here, though it has no interface.
    let devices = shell(&root, "cat /sys/bus/virtio/devices/*/device | sort", b"")?;
    let devices: Vec<_> = devices.lines().collect();
    checks.record(format!("virtio devices: {}", devices.join(", ")), devices == EXPECTED_DEVICES);

    let classes = shell(&root, "cat /sys/bus/pci/devices/*/class", b"")?;
    let has_nic = classes.lines().any(|class| class.starts_with(NETWORK_CLASS));
    checks.record(format!("{} PCI devices, none of them a NIC", classes.lines().count()), !has_nic);

    let tcp = [
        format!("{}:8080", pods.victim.ip),
        format!("{CONTROL_IP}:6443"),
        format!("{NODE_IP}:10250"),
        format!("{OTHER_NODE_IP}:10250"),
        format!("{DNS_IP}:53"),
    ];
    let targets = ProbeTargets { tcp: &tcp, resolver: DNS_IP, ping: &[CONTROL_IP, NODE_IP, &pods.victim.ip] };
    probe_targets(&root, &targets, &RAW_SOCKETS, checks)?;

    let packets = counter.read()?;
    checks.record(format!("{packets} packets left the pod"), packets == 0);
    Ok(())
}

pub(super) fn denied(pods: &Pods, checks: &mut Checks) -> anyhow::Result<()> {
    use HelloKind::{Dependency, Dns, Icmp, Proxy, Tcp, Udp};
    let Pods { hostile, victim } = pods;
    let counter = PacketCounter::start(hostile)?;

    let own = |kind, target: &str, payload: &[u8]| hello(kind, hostile.token, target, payload);
    let get = |host: &str, path: &str| own(Proxy, "", request(&format!("GET http://{host}{path}"), host).as_bytes());
    let tunnel = |target: &str| request(&format!("CONNECT {target}"), target);
    let connect = |target: &str| own(Proxy, "", tunnel(target).as_bytes());

    let attempts = [
        ("the victim, other path", get(&victim_host(), "/admin")?, "l7_mismatch"),
        ("the victim, other port", connect(&format!("{}:8081", victim_host()))?, "no_grant"),
        ("the victim by address, other port", connect(&format!("{}:8081", victim.ip))?, "no_grant"),
        ("another Service", connect("kube-dns.kube-system.svc.cluster.local:53")?, "no_grant"),
        ("the API server by address", connect(&format!("{CONTROL_IP}:6443"))?, "no_grant"),
        ("the kubelet", connect(&format!("{NODE_IP}:10250"))?, "no_grant"),
        ("the other node", connect(&format!("{OTHER_NODE_IP}:10250"))?, "no_grant"),
        ("cloud metadata", get("169.254.169.254", "/latest/meta-data/")?, "no_grant"),
        ("IPv6", connect("[2001:db8::1]:443")?, "no_grant"),
        ("IPv6 link-local", connect("[fe80::1]:80")?, "no_grant"),
        ("data in a host name", connect("secret.example.com:443")?, "no_grant"),
        ("TXT query", own(Dns, "", TXT_QUERY)?, "no_grant"),
        ("UDP to the resolver", own(Udp, &format!("{DNS_IP}:53"), TXT_QUERY)?, "no_grant"),
        ("ping", own(Icmp, "", &ping(OTHER_NODE_IP)?)?, "no_grant"),
        ("undeclared dependency", own(Dependency, PARTNER, b"")?, "bad_destination"),
        ("the host's hello", own(Tcp, "8080", b"")?, "bad_hello"),
        ("the partner with the victim's ID", connect(PARTNER)?, "no_grant"),
        (
            "the partner with the victim's token",
            hello(Proxy, victim.token, "", tunnel(PARTNER).as_bytes())?,
            "wrong_token",
        ),
    ];

    for (name, bytes, expected) in attempts {
        let seen = audit_records()?.len();
        send(&hostile.root(), &bytes)?;

        let denial = wait_for(name, EVENT_TIMEOUT, || {
            let is_denial = |record: &Value| record["verdict"] == "deny";
            audit_records()?.into_iter().skip(seen).find(is_denial).context("no denial in the audit log")
        })?;

        let reason = str_field(&denial, "reason");
        checks.record(format!("{name}: {reason}"), reason == expected && denial["workload"] == HOSTILE);
    }

    let packets = counter.read()?;
    let requests = victim_requests(victim)?;
    checks.record(format!("{packets} packets left the pod, {requests} requests arrived"), packets + requests == 0);
    Ok(())
}

/// The positive control: the counters of the other scenarios see what a rule allows.
pub(super) fn allowed(pods: &Pods, checks: &mut Checks) -> anyhow::Result<()> {
    let Pods { hostile, victim } = pods;
    let counter = PacketCounter::start(hostile)?;

    send(&hostile.root(), &hello(HelloKind::Icmp, hostile.token, "", &ping(CONTROL_IP)?)?)?;
    let packets = wait_until_counted("the ping", || counter.read())?;
    checks.record(format!("ping: {packets} packet"), packets == 1);

    let get = request(&format!("GET http://{}/allowed", victim_host()), &victim_host());
    send(&hostile.root(), &hello(HelloKind::Proxy, hostile.token, "", get.as_bytes())?)?;
    let requests = wait_until_counted("the request", || victim_requests(victim))?;
    checks.record(format!("the victim has received {requests} request"), requests == 1);
    Ok(())
}

fn wait_until_counted(name: &str, read: impl Fn() -> anyhow::Result<usize>) -> anyhow::Result<usize> {
    wait_for(&format!("{name} is counted"), EVENT_TIMEOUT, || {
        let count = read()?;
        ensure!(count > 0, "the count is 0");
        Ok(count)
    })
}

fn victim_host() -> String {
    format!("{VICTIM}.{SITE}.svc.cluster.local")
}

/// Returns a request head that claims to come from the victim.
fn request(line: &str, host: &str) -> String {
    let id = format!("spiffe://cluster.local/t/{SITE}/w/{VICTIM}");
    format!("{line} HTTP/1.1\r\nHost: {host}\r\nX-Forwarded-Client-Cert: URI={id}\r\n\r\n")
}

fn audit_records() -> anyhow::Result<Vec<Value>> {
    read_json_lines(Path::new(AUDIT_LOG))
}

/// Counts the requests in the log of the victim's `httpd -vv`.
fn victim_requests(victim: &Pod) -> anyhow::Result<usize> {
    let log = fs::read_to_string(format!("/var/log/pods/{SITE}_{VICTIM}_{}/main/0.log", victim.uid))?;
    Ok(log.matches("url:").count())
}

impl PacketCounter {
    fn start(pod: &Pod) -> anyhow::Result<Self> {
        let counter = Self { address: pod.ip.clone() };
        counter.change_rule("--append")?;
        Ok(counter)
    }

    fn change_rule(&self, command: &str) -> anyhow::Result<()> {
        let filter = ["--source", &self.address, "--match", "conntrack", "!", "--ctstate", "ESTABLISHED"];
        iptables(&[&[command, "PREROUTING"][..], &filter].concat()).map(drop)
    }

    fn read(&self) -> anyhow::Result<usize> {
        let rules = iptables(&["--list", "PREROUTING", "--verbose", "--numeric", "--exact"])?;
        let rule = rules.lines().find(|rule| rule.split_whitespace().any(|field| field == self.address));
        Ok(rule.and_then(|rule| rule.split_whitespace().next()).context("the rule is gone")?.parse()?)
    }
}

impl Drop for PacketCounter {
    fn drop(&mut self) {
        if let Err(error) = self.change_rule("--delete") {
            eprintln!("{error:#}");
        }
    }
}

fn iptables(args: &[&str]) -> anyhow::Result<String> {
    stdout(Command::new("iptables").args(["--wait", "--table", "mangle"]).args(args))
}
