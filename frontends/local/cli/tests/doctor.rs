//! `nova doctor`.

use std::fs::{self, Permissions};
use std::net::UdpSocket;
use std::os::unix::fs::{PermissionsExt, symlink};
use std::os::unix::process::CommandExt;
use std::path::Path;
use std::process::Command;
use std::sync::Arc;
use std::sync::atomic::{AtomicBool, Ordering};
use std::time::{Duration, Instant, SystemTime};

use nix::sys::signal::{Signal, kill};
use nix::unistd::Pid;
use nova_agent::admin::{AdminRequest, NodeStatus};
use nova_policy::publish::build_bundle;
use nova_testkit::bundles::{KEY_ID, Signer};
use nova_testkit::namespaces::{enter_netns_with_loopback, enter_own_host, ip, run};
use nova_testkit::node::svids;
use nova_testkit::oci::busybox;
use nova_testkit::spire::Spire;
use nova_testkit::vault::Vault;
use nova_testkit::{Node, NodeOptions, POD_A, POD_B, POD_X, RULES, TIMEOUT, wait_until, workspace_binary};
use serde_json::{Value, json};

use crate::common::{Host, sh};

/// A function that runs `nova doctor` with more arguments, and returns its exit code and output.
struct Doctor<F>(F);

impl<F: Fn(&str) -> (Option<i32>, String)> Doctor<F> {
    /// Waits until `id` is the only problem of the node, and checks its remedy, the exit code and the text output.
    #[track_caller]
    fn reports(&self, id: &str, status: &str, fix: &str) -> Value {
        let timeout = if id.ends_with(".hung") { 2 } else { 30 };
        let problem = self.wait_for(&[id], timeout).remove(0);
        assert!(problem["status"] == status && problem["fix"].as_str().unwrap().contains(fix), "{problem:#}");
        let (code, text) = self.0(&format!("--timeout {timeout}"));
        assert_eq!(code, Some(i32::from(status == "fail")), "{text}");
        assert!(text.contains(id) && text.lines().all(|line| line.len() <= 80), "{text}");
        problem
    }

    /// Waits until the node has no problem. Called between faults, this shows that each one appears and clears.
    #[track_caller]
    fn is_satisfied(&self) {
        self.wait_for(&[], 30);
    }

    #[track_caller]
    fn wait_for(&self, ids: &[&str], timeout: u32) -> Vec<Value> {
        let deadline = Instant::now() + TIMEOUT;
        loop {
            let (code, text) = self.0(&format!("--json --timeout {timeout}"));
            let report: Value = serde_json::from_str(&text).unwrap();
            let of_node = report["checks"].as_array().unwrap().iter().filter(|check| check["needed_for"] == "node");
            let problems: Vec<_> = of_node.filter(|check| check["fix"].is_string()).cloned().collect();

            if problems.iter().map(|problem| problem["id"].as_str().unwrap()).eq(ids.iter().copied()) {
                assert!(!ids.is_empty() || code == Some(0), "{report:#}");
                return problems;
            }

            assert!(Instant::now() < deadline, "expected {ids:?}: {report:#}");
            std::thread::sleep(Duration::from_millis(100));
        }
    }
}

fn doctor(nova: &mut Command, args: &str) -> (Option<i32>, String) {
    let output = nova.arg("doctor").args(args.split(' ')).output().unwrap();
    assert!(output.stderr.is_empty(), "{output:?}");
    (output.status.code(), String::from_utf8(output.stdout).unwrap())
}

/// Returns the ID and remedy of each failed check of `node`. Warnings are left out, since the host may cause some.
fn failures(node: &Node, option: &str, file: &str) -> Vec<String> {
    let args = format!("--json --timeout 30 {option} {}", node.dir.path().join(file).display());
    let report: Value = serde_json::from_str(&doctor(&mut Command::new(workspace_binary("nova")), &args).1).unwrap();
    let failed = report["checks"].as_array().unwrap().iter().filter(|check| check["status"] == "fail");
    failed.map(|check| ["id", "fix"].map(|field| check[field].as_str().unwrap()).join(": ")).collect()
}

#[track_caller]
fn assert_only(failures: &[String], prefix: &str) {
    assert!(matches!(failures, [one] if one.starts_with(prefix)), "{failures:?}");
}

/// Starts a DNS server that knows no name, and responds while the returned flag is set.
fn start_dns_server(address: &str) -> Arc<AtomicBool> {
    let socket = UdpSocket::bind(address).unwrap();
    let is_up = Arc::new(AtomicBool::new(true));
    let responds = Arc::clone(&is_up);
    std::thread::spawn(move || {
        let mut message = [0; 1500];
        while let Ok((len, client)) = socket.recv_from(&mut message) {
            // The flags of an NXDOMAIN response.
            message[2..4].copy_from_slice(&[0x81, 0x83]);
            if responds.load(Ordering::SeqCst) {
                socket.send_to(&message[..len], client).unwrap();
            }
        }
    });

    is_up
}

/// Starts a supervisor on a disk of its own, and makes it appear at the paths of `nova-supervisor@a`.
fn start_operator_node() -> Node {
    ip("link set lo up");
    fs::write("/proc/sys/net/ipv4/tcp_migrate_req", "1").unwrap();

    sh("mount -t tmpfs tmpfs /run; mount -t tmpfs -o size=2g tmpfs /mnt
        mkdir -p /run/nova/a /run/upper/nova /run/work
        mount -t overlay -o lowerdir=/etc,upperdir=/run/upper,workdir=/run/work overlay /etc
        mkdir -p /etc/systemd/system; mount -t tmpfs tmpfs /etc/systemd/system");

    tempfile::env::override_temp_dir(Path::new("/mnt")).unwrap();
    let options = NodeOptions {
        policy: "stale_grace = \"1s\"",
        resolver: "servers = [\"NET.53\"]\ntimeout = \"1s\"",
        sections: "[credentials]\ndir = \"secrets\"\n".to_owned(),
        prepare: |dir, ca| {
            svids::write_all(dir, ca);
            sh(&format!("cd {}; mkdir secrets; umask 077; echo value > secrets/api-key", dir.display()));
        },
        ..svids::node_config()
    };

    let health = json!({"ports": {"https": {"health": {"interval_ms": 200}}}});
    let options = options.edit_endpoint("b", health).edit_endpoint("x", json!({"credentials": ["api-key"]}));
    let node = Node::start_with(options.with_host("plain.test", ""));
    sh(&format!("mount --bind {} /etc/nova", node.dir.path().display()));
    symlink("supervisor.toml", "/etc/nova/supervisor-a.toml").unwrap();

    for pod in [POD_X, POD_A, POD_B] {
        node.connect_proxy(pod).round_trip("GET http://denied.test/ HTTP/1.1\r\nHost: denied.test\r\n\r\n");
    }

    node
}

fn check<'r>(report: &'r Value, id: &str) -> &'r Value {
    let found = report["checks"].as_array().unwrap().iter().find(|check| check["id"] == id);
    found.unwrap_or_else(|| panic!("no check {id}: {report:#}"))
}

#[test]
#[ignore = "needs root and nova tools"]
fn names_missing_prerequisites_with_fixes() {
    let Some(host) = Host::enter(&names_missing_prerequisites_with_fixes).map(Host::rootless) else { return };
    let report = host.json("doctor --json");
    assert!(report["microvm"] == true && report["container"] == true, "{report:#}");
    assert!(!host.nova_home().join("node").exists(), "state was created");

    fs::write("/etc/subuid", "other:100000:200000\n").unwrap();
    fs::set_permissions("/dev/net/tun", Permissions::from_mode(0o600)).unwrap();
    let report = host.json("doctor --json");
    assert_eq!(check(&report, "host.subordinate_ids")["fix"], "sudo usermod -v 300000-365535 -w 300000-365535 $USER");
    assert_eq!(check(&report, "host.dev_net_tun")["fix"], "sudo chmod 666 /dev/net/tun");

    fs::write("/mnt/tools/qemu-system-x86_64", "#!/bin/sh\necho QEMU emulator version 6.10.0\n").unwrap();
    fs::set_permissions("/mnt/tools/qemu-system-x86_64", Permissions::from_mode(0o755)).unwrap();
    let output = host.try_nova("doctor");
    assert_eq!(output.code, Some(1), "{output:?}");
    assert!(output.stdout.contains("fix: sudo apt-get install qemu-system-x86\n"), "{output:?}");
    assert!(output.stdout.lines().all(|line| line.len() <= 80), "{output:?}");

    sh("touch /mnt/os-release; mount --bind /mnt/os-release /etc/os-release");
    for (id, fix) in [
        ("fedora", "sudo dnf install qemu-system-x86-core"),
        ("arch", "sudo pacman -S qemu-system-x86"),
        ("nixos", "install the equivalent of the Debian package qemu-system-x86"),
    ] {
        fs::write("/mnt/os-release", format!("ID={id}\n")).unwrap();
        let output = host.try_nova("doctor");
        assert!(output.stdout.contains(&format!("fix: {fix}\n")), "{output:?}");
    }
}

#[test]
#[ignore = "needs root and nova tools"]
fn explains_broken_prerequisites() {
    let Some(host) = Host::enter(&explains_broken_prerequisites).map(Host::rootless) else { return };

    // One copy needs a library that does not exist, and the other lacks the privileges of the original.
    sh("sed s/liblzma.so/libgone.so/ /usr/bin/xz > /mnt/tools/xz
        cat /usr/bin/newuidmap > /mnt/newuidmap
        chmod 755 /mnt/tools/xz /mnt/newuidmap
        mount --bind /mnt/newuidmap /usr/bin/newuidmap");
    let report: Value = serde_json::from_str(&host.try_nova("doctor --json").stdout).unwrap();

    for (id, detail, fix) in [
        ("host.xz", "libgone.so", "provides the missing file"),
        ("host.subordinate_ids", "newuidmap: ", "gain privileges"),
    ] {
        let problem = check(&report, id);
        assert!(problem["detail"].as_str().unwrap().contains(detail), "{problem:#}");
        assert!(problem["fix"].as_str().unwrap().contains(fix), "{problem:#}");
    }
}

#[test]
#[ignore = "needs root and nova tools"]
fn diagnoses_operator_node() {
    if !enter_own_host(&diagnoses_operator_node) {
        return;
    }
    let mut node = start_operator_node();
    let nova = workspace_binary("nova");
    let root = Doctor(|args: &str| doctor(Command::new(&nova).env("NOVA_HOME", "/mnt/home"), args));
    root.is_satisfied();
    assert!(root.0("--timeout 30").1.ends_with("No problems found.\n"));

    let is_dns_up = start_dns_server(&node.addr(53, 53));
    let look_up = || node.send_egress("GET http://plain.test:8080/ HTTP/1.1\r\nHost: plain.test:8080\r\n\r\n");
    is_dns_up.store(false, Ordering::SeqCst);
    look_up();
    let problem = root.reports("dns.failing", "fail", "restore the DNS server");
    assert!(problem["detail"].as_str().unwrap().contains(&node.addr(53, 53)), "{problem:#}");
    is_dns_up.store(true, Ordering::SeqCst);
    wait_until("a lookup gets a response", || (look_up(), !node.warnings().contains("DNS")).1);
    root.is_satisfied();

    node.guest(POD_B).block_pids(&[node.pid]);
    root.reports("app.down", "fail", "restart the app of b");
    node.guest(POD_B).block_pids(&[]);
    root.is_satisfied();

    node.write_bundle(&node.bundle_with_ttl(10, RULES, 240));
    root.reports("policy.expiring", "warn", "nova-policy bundle build");
    node.write_bundle(&node.bundle(11, RULES));
    root.is_satisfied();

    node.write_bundle(&build_bundle(&node.compile(RULES), &Signer::new(KEY_ID).options(12, 3600)).unwrap());
    root.reports("policy.wrong_key", "fail", "sign the bundle with a key in [policy] keys");
    node.write_bundle(&node.bundle(12, RULES));
    root.is_satisfied();

    node.write_bundle(&node.bundle_with_ttl(13, RULES, 2));
    wait_until("the bundle is refused", || node.warnings().contains("(expired)"));
    root.reports("policy.expired", "fail", "publish a new bundle");
    node.write_bundle(&node.bundle(14, RULES));
    root.is_satisfied();

    sh("mount -o remount,size=16m /mnt; ! cat /dev/zero > /mnt/filler");
    look_up();
    node.wait_for_warning("MiB are free");
    let problem = root.reports("disk.full", "fail", "free space on the disk of the audit log");
    assert!(problem["symptoms"].is_array(), "{problem:#}");
    sh("rm /mnt/filler; mount -o remount,size=2g /mnt");
    root.is_satisfied();

    sh("mv /etc/nova/secrets/api-key /etc/nova");
    root.reports("credential.missing", "fail", "store api-key in [credentials] dir");
    sh("mv /etc/nova/api-key /etc/nova/secrets");
    root.is_satisfied();

    let write_svid = |seconds_left| {
        let start = SystemTime::now() + Duration::from_secs(seconds_left) - svids::HOUR;
        svids::write_pair(node.dir.path(), "x", &svids::issue_for_one_hour(&node.ca, "x", start));
    };
    write_svid(600);
    root.reports("svid.expiring", "warn", "renew the files in [identity] dir");
    write_svid(10);
    root.reports("svid.missing", "fail", "put a valid certificate and key in [identity] dir");
    write_svid(3600);
    root.is_satisfied();

    sh("cd /etc/nova; cp endpoints.yaml saved; echo 'endpoints: [' > endpoints.yaml");
    root.reports("endpoints.invalid", "fail", "correct the file");
    sh("cd /etc/nova; mv saved endpoints.yaml");
    root.is_satisfied();

    let unit = "/etc/systemd/system/multi-user.target.wants";
    sh(&format!("mkdir {unit}; touch {unit}/nova-agent.service"));
    root.reports("agent.down", "fail", "systemctl start nova-agent");
    sh(&format!("rm -r {unit}"));

    // Another user may be unable to reach the build directory.
    sh(&format!("touch /run/nova-cli; mount --bind {} /run/nova-cli; chmod 755 /etc/nova", nova.display()));
    let other_user = Doctor(|args: &str| {
        doctor(Command::new("/run/nova-cli").uid(65534).gid(65534).env("NOVA_HOME", "/mnt/home"), args)
    });
    other_user.reports("access.denied", "fail", "sudo nova doctor");
    root.is_satisfied();

    node.freeze();
    root.reports("supervisor.hung", "fail", &format!("kill -KILL {};", node.pid));
    node.signal(Signal::SIGCONT);
    root.is_satisfied();

    let edit = |from: &str, to: &str| sh(&format!("sed -i 's/^{from} =/{to} =/' /etc/nova/supervisor.toml"));
    edit("store", "stroe");
    let problem = root.reports("config.invalid", "fail", "correct /etc/nova/supervisor-a.toml");
    assert!(problem["detail"].as_str().unwrap().contains("stroe"), "{problem:#}");
    node.kill();
    let problem = root.reports("config.invalid", "fail", "correct /etc/nova/supervisor-a.toml");
    assert!(problem["symptoms"][0].as_str().unwrap().starts_with("not running"), "{problem:#}");
    edit("stroe", "store");
    root.reports("supervisor.down", "fail", "systemctl start nova-supervisor@a");
    node.restart();
    root.is_satisfied();

    assert!(!Path::new("/mnt/home").exists(), "a local node's state was created");
}

#[test]
#[ignore = "needs SPIRE"]
fn diagnoses_spire_outage() {
    let mut spire = Spire::start("nova.test");
    for (workload, pod) in [("x", POD_X), ("service-a", POD_A), ("b", POD_B)] {
        spire.register_workload(workload, pod, 3600);
    }

    let node = Node::start_with(NodeOptions { identity: spire.identity_config(), ..NodeOptions::default() });
    assert_eq!(failures(&node, "--config", "supervisor.toml"), [""; 0]);

    spire.kill_agent();
    node.wait_for_warning("SPIRE");

    for (option, file) in [("--config", "supervisor.toml"), ("--socket", "admin.sock")] {
        assert_only(&failures(&node, option, file), "spire.unavailable: start the SPIRE");
    }

    spire.start_agent();
    wait_until("the problem clears", || failures(&node, "--socket", "admin.sock").is_empty());
}

#[test]
#[ignore = "needs interop tools (Vault)"]
fn diagnoses_vault_outage() {
    let mut vault = Vault::start();
    vault.put_secret("t/x/api-key", json!({"value": "secret"}));
    let options = NodeOptions { sections: vault.config_section("max_stale = \"5s\""), ..NodeOptions::default() };
    let node = Node::start_with(options.edit_endpoint("x", json!({"credentials": ["api-key"]})));
    let failures = || failures(&node, "--socket", "admin.sock");
    wait_until("the credential is fetched", || failures().is_empty());
    vault.stop();
    node.wait_for_endpoint("x", |row| row["lacks"].to_string().contains("credential:api-key"));
    assert_only(&failures(), "vault.unavailable: start or unseal Vault");

    vault.spawn();
    node.wait_for_warning("unseal it");
    assert_only(&failures(), "vault.unavailable: start or unseal Vault");

    vault.unseal();
    wait_until("the problem clears", || failures().is_empty());
}

#[test]
#[ignore = "needs user namespaces (iproute2)"]
fn diagnoses_missing_route() {
    if !enter_netns_with_loopback(&diagnoses_missing_route) {
        return;
    }

    let node = Node::start_with(NodeOptions { routes: "mode = \"external\"".to_owned(), ..NodeOptions::default() });
    node.edit_endpoint("x", json!({"generation": 2, "boot_token": "12".repeat(16), "workload_ip": "192.0.2.11"}));
    node.wait_for_endpoint("x", |row| row["reason"] == "route_missing");
    assert_only(&failures(&node, "--socket", "admin.sock"), "route.missing: add the route");

    ip("route add local 192.0.2.11 dev lo table local");
    wait_until("the problem clears", || failures(&node, "--socket", "admin.sock").is_empty());
}

#[test]
#[ignore = "needs root and nova tools"]
fn diagnoses_local_node() {
    let Some(host) = Host::enter(&diagnoses_local_node) else { return };
    let local = Doctor(|args: &str| {
        let output = host.try_nova(&format!("doctor {args}"));
        (output.code, output.stdout)
    });
    let image = busybox().write(&host.dir().join("busybox"));
    host.nova(&format!("run -d --name web --isolation container {image} sleep 1000"));
    local.is_satisfied();
    let named = host.nova(&format!("doctor --agent-dir {}/run", host.nova_home().display()));
    assert!(named.contains("ok    supervisor shared-0"), "{named}");
    let report = host.json("doctor --json");
    assert!(["agent", "supervisor"].iter().all(|id| check(&report, id)["status"] == "ok"), "{report:#}");

    let sleeper = String::from_utf8(run("pgrep", &["-xf", "sleep 1000"]).stdout).unwrap();
    kill(Pid::from_raw(sleeper.trim().parse().unwrap()), Signal::SIGKILL).unwrap();
    local.reports("app.exited", "warn", "nova logs web; nova start web");
    host.nova("start web");
    local.is_satisfied();

    let status =
        nova_agent::admin::client::send_request::<NodeStatus>(&host.nova_home().join("run"), &AdminRequest::Status);
    let agent = Pid::from_raw(status.unwrap().pid.cast_signed());
    kill(agent, Signal::SIGSTOP).unwrap();
    local.reports("agent.hung", "fail", &format!("kill -KILL {agent}; nova node start"));

    kill(agent, Signal::SIGKILL).unwrap();
    local.reports("node.down", "fail", "nova node start");
    host.nova("node start");
    local.is_satisfied();

    host.nova("node stop");
    assert_eq!(check(&host.json("doctor --json"), "node")["status"], "ok");
}

#[test]
#[ignore = "needs root and nova tools"]
fn run_names_missing_subordinate_ids() {
    let Some(host) = Host::enter(&run_names_missing_subordinate_ids).map(Host::rootless) else { return };
    let image = nova_testkit::oci::busybox().write(&host.dir().join("busybox"));
    let run = format!("run --rm --isolation container -u 999 {image} true");

    fs::write("/etc/subuid", "").unwrap();
    assert!(host.try_nova(&run).stderr.contains("/etc/subuid"));

    fs::write("/etc/subuid", "nobody:100000:65536\n").unwrap();
    host.nova("node stop");
    let output = host.try_nova(&run);
    assert!(output.code == Some(0) && !output.stderr.contains("/etc/subuid"), "{output:?}");
}
