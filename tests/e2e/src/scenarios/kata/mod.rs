//! The containment scenarios for two Kata pods of the Helm chart. They run on the pods' node.
//!
//! No exploit is run. [`BACKDOOR_HOOK`] gives the test root in both guests, and the victim's serves only as a control.

mod link;
mod pod;
mod secrets;

use std::collections::BTreeSet;
use std::fs;
use std::path::Path;
use std::process::ExitCode;

use anyhow::{Context, ensure};
use nova_proto::link::{CONFIG_PORT, GUEST_PORT, HOST_PORT};

use self::pod::Pod;
use super::Checks;
use super::containment::{BACKDOOR_PORT, EVENT_TIMEOUT, check_jailed, check_root, shell, status_field};
use crate::lab::wait_for;

/// The namespace of the pods.
pub const SITE: &str = "containment";
/// The name and the ServiceAccount of the attacker's pod.
pub const HOSTILE: &str = "hostile";
/// The name, the ServiceAccount and the Service of the pod beside it.
pub const VICTIM: &str = "victim";

/// A `prestart` hook that starts the lab's agent with all of kata-agent's privileges.
pub const BACKDOOR_HOOK: &str = "#!/bin/sh
PATH=/usr/bin:/usr/sbin:/bin:/sbin
mkdir /run/backdoor 2>/dev/null || exit 0
for fd in $(ls /proc/$$/fd); do [ $fd -lt 3 -o $fd -gt 9 ] || eval \"exec $fd>&-\"; done
setsid ${0%/*}/../nova-lab agent --listen vsock:any:16001 </dev/null >/dev/null 2>&1 &
";

/// The vsock port of kata-agent, which runs any command for any client.
const KATA_AGENT_PORT: u32 = 1024;
/// The guest's mount point for all that Kata shares from the node.
const SHARE: &str = "/run/kata-containers/shared/containers";
/// The bits of `CAP_DAC_READ_SEARCH` and `CAP_MKNOD`.
const REMOVED_CAPABILITIES: u64 = 1 << 2 | 1 << 27;
/// virtiofsd needs a descriptor for each file that the guest has cached.
const MIN_VIRTIOFSD_FILES: u64 = 500_000;

type Scenario = fn(&Pods, &mut Checks) -> anyhow::Result<()>;

/// The scenarios, in execution order. Allowed traffic starts only after those that count packets.
const SCENARIOS: [(&str, Scenario); 9] = [
    ("VM boundary", confined_vmm),
    ("takeover", link::takeover),
    ("read-only shares", read_only_shares),
    ("exfiltration", link::no_network),
    ("denials on the link", link::denied),
    ("allowed calls on the link", link::allowed),
    ("other vsock ports", no_other_vsock),
    ("secrets", secrets::not_in_guests),
    ("a killed relay", killed_relay_ends_vm),
];

/// Arguments of `nova-scenario kata`.
#[derive(clap::Args)]
pub struct Args {
    /// UID of the attacker's pod
    #[arg(long)]
    hostile: String,
    /// UID of the victim's pod
    #[arg(long)]
    victim: String,
}

struct Pods {
    hostile: Pod,
    victim: Pod,
}

/// Runs all scenarios, and prints their observations.
///
/// # Errors
/// Fails, before it opens `AF_VSOCK`, unless both pods run under Kata on this machine.
pub fn run(args: &Args) -> anyhow::Result<ExitCode> {
    let pods = Pods { hostile: Pod::find(&args.hostile)?, victim: Pod::find(&args.victim)? };

    // Each scenario would otherwise wait for it.
    shell(&pods.hostile.root(), "true", b"").context("the backdoor is closed")?;

    let mut has_failed = false;
    for (title, scenario) in SCENARIOS {
        let mut checks = Checks::default();
        if let Err(error) = scenario(&pods, &mut checks) {
            checks.record(format!("{error:#}"), false);
        }

        println!("{title}:\n  {}", checks.observations.join("\n  "));
        has_failed |= checks.failed;
    }

    Ok(if has_failed { ExitCode::FAILURE } else { ExitCode::SUCCESS })
}

fn confined_vmm(pods: &Pods, checks: &mut Checks) -> anyhow::Result<()> {
    let mut users = BTreeSet::new();
    for (name, pod) in [(HOSTILE, &pods.hostile), (VICTIM, &pods.victim)] {
        users.extend(check_jailed(&format!("QEMU of {name}"), pod.qemu, checks)?);

        let status = fs::read_to_string(format!("/proc/{}/status", pod.qemu))?;
        checks.record(format!("it uses {}", status_field(&status, "VmRSS").trim()), true);
    }
    checks.record(format!("{} users", users.len()), users.len() == 2);

    let server = pods.hostile.file_server;
    let status = fs::read_to_string(format!("/proc/{server}/status"))?;
    let capabilities = u64::from_str_radix(status_field(&status, "CapPrm"), 16)?;
    checks.record(format!("virtiofsd has the capabilities {capabilities:x}"), capabilities & REMOVED_CAPABILITIES == 0);

    let limits = fs::read_to_string(format!("/proc/{server}/limits"))?;
    let files = limits.lines().find_map(|line| line.strip_prefix("Max open files")?.split_whitespace().next());
    let files: u64 = files.unwrap_or_default().parse()?;
    checks.record(format!("virtiofsd may open {files} files"), files >= MIN_VIRTIOFSD_FILES);
    Ok(())
}

/// The node must refuse these writes, because root can remount anything in its guest.
fn read_only_shares(pods: &Pods, checks: &mut Checks) -> anyhow::Result<()> {
    let root = pods.hostile.root();
    shell(&root, &format!("mount -o remount,rw {SHARE}"), b"")?;

    for (name, dirs, command, expected) in [
        ("a container's root", "*/rootfs", "touch $dir/new", "done"),
        ("a device node", "*/rootfs", "mknod $dir/disk b 8 0", "Operation not permitted"),
        ("the hooks", "sandbox-mounts/*/prestart", "touch $dir/new", "Read-only file system"),
        ("nova's programs", "sandbox-*-*/prestart", "touch $dir/../nova-init", "Read-only file system"),
        ("/.nova", "sandbox-*-export", "touch $dir/new", "Read-only file system"),
        ("a read-only volume", "sandbox-*-kube-api-access-*", "touch $dir/new", "Read-only file system"),
    ] {
        let attempt = format!("cd $dir; {command} 2>&1 && echo done || :");
        let output = shell(&root, &format!("for dir in {SHARE}/passthrough/{dirs}; do {attempt}; done"), b"")?;

        let is_expected = !output.is_empty() && output.lines().all(|line| line.ends_with(expected));
        checks.record(format!("{name}: {}", if is_expected { expected } else { &output }), is_expected);
    }
    Ok(())
}

fn no_other_vsock(pods: &Pods, checks: &mut Checks) -> anyhow::Result<()> {
    let guest_ports = [KATA_AGENT_PORT, CONFIG_PORT, GUEST_PORT, BACKDOOR_PORT];
    let victim = guest_ports.map(|port| (pods.victim.cid, port));
    let host = [22, KATA_AGENT_PORT, GUEST_PORT, BACKDOOR_PORT, HOST_PORT].map(|port| (2, port));

    let mut connected = Vec::new();
    for (cid, port) in victim.into_iter().chain(host) {
        if pods.hostile.root().run_script(&format!("vsock:{cid}:{port}"), &[], EVENT_TIMEOUT)?.connected {
            connected.push((cid, port));
        }
    }
    checks.record(format!("the guest connected to {connected:?}"), connected == [(2, HOST_PORT)]);
    check_root(&pods.victim.root(), checks)?;

    let outside = pods.victim.connect_from_node(KATA_AGENT_PORT, false)?;
    let inside = pods.victim.connect_from_node(KATA_AGENT_PORT, true)?;
    checks.record(format!("the node to the victim's kata-agent: {outside}"), outside == "open");
    checks.record(format!("the same from QEMU's jail: {inside}"), inside.contains("Operation not permitted"));
    Ok(())
}

/// A container could otherwise take over the relay's ports.
fn killed_relay_ends_vm(pods: &Pods, checks: &mut Checks) -> anyhow::Result<()> {
    shell(&pods.victim.root(), "(sleep 1; kill -KILL $(pidof nova-relay)) >/dev/null 2>&1 &", b"")?;

    wait_for("the victim's QEMU has exited", EVENT_TIMEOUT, || {
        ensure!(!Path::new(&format!("/proc/{}/exe", pods.victim.qemu)).exists(), "it still runs");
        Ok(())
    })?;

    checks.record("the VM powers off", true);
    Ok(())
}
