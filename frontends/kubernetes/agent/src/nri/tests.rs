//! The Kata step, from NRI requests to a real supervisor. A QEMU microVM stands in for Kata's VM, a shell on its console
//! for kata-agent, and a thread for the shim. For runc, a network namespace stands in for the sandbox.

use std::fs;
use std::io::{Read, Write};
use std::net::TcpStream;
use std::path::{Path, PathBuf};
use std::process::{Command, Stdio};

use clap::{Args, FromArgMatches};
use nix::mount::{MsFlags, mount};
use nix::sched::{CloneFlags, setns, unshare};
use nova_agent::cli::{GuestMode, KataOptions, RunOptions};
use nova_images::{ImageSpec, Machine};
use nova_kube_api::node_config::{NodeConfigSpec, NodePod};
use nova_testkit::bundles::Signer;
use nova_testkit::kata::{ADJUSTED_SPEC, FakeShim};
use nova_testkit::namespaces::{enter_own_host, ip};
use nova_testkit::programs::KillOnDrop;
use nova_testkit::{TIMEOUT, profile_dir, supervisor_binary, wait_until, wait_until_within};
use serde_json::{Value, json};
use tokio::task::{JoinSet, spawn_blocking};

use super::*;
use crate::context::{ClusterDns, Health, Options};

const POD_IP: &str = "10.64.3.21";
const UID: &str = "pod-1";
const BOOT_TIMEOUT: Duration = Duration::from_secs(300);
const RULES: &str = "rules:
  - {id: in, tenant: t, from: {cidr: 10.64.3.0/24}, to: {workload: app, port: late}}
  - {id: out, tenant: t, from: {workload: app}, to: {external: api.example.com, port: 443},
     http: {methods: [GET], paths: [/]}, tls: intercept}
";
/// Does the work of Kata's init, and then runs each line from the console. nova's programs are only where Kata would
/// share them. The "container" calls out by name whenever a client connects to it.
const BOOT_SCRIPT: &str = r#"#!/bin/sh
mount -t proc proc /proc; mount -t devtmpfs dev /dev
for module in MODULES; do insmod $module; done
echo nameserver 10.96.0.10 >/etc/resolv.conf; echo hosts: dns >/etc/nsswitch.conf

shared=/run/kata-containers/shared/containers/passthrough/sandbox-mounts/release
mkdir -p $shared/prestart $shared/poststop; chmod 750 $shared/..
mv /nova/nova-* $shared; mv /init $shared/nova-init
ln $shared/nova-init $shared/prestart; ln $shared/nova-init $shared/poststop

nc -ll -p 3128 -e sh -c 'wget -O- http://denied.example.com/ 2>&1' &
stty -echo; echo booted
while read -r line; do output=$(eval "$line" 2>&1); echo "<output>$output</output>"; done
"#;
/// Runs a program as the pod's user, with its `fsGroup`.
const AS_APP: &str = "$shared/nova-init exec --uid 1000 --group 2000 --";
/// Prepares the guest for crun, which needs a read-only copy of itself where memfds cannot be executed.
const CRUN_SETUP: &str = "mkdir -p /sealed /sys/fs/cgroup; mount -t cgroup2 none /sys/fs/cgroup; \
                          mount -t ramfs none /sealed; cp /bin/crun /sealed; mount -o remount,ro /sealed";

/// The VM, with the console on QEMU's standard streams.
struct Vm {
    qemu: KillOnDrop,
    _muxer: KillOnDrop,
    console: PathBuf,
}

impl Vm {
    fn console(&self) -> String {
        fs::read_to_string(&self.console).unwrap()
    }

    fn send(&self, command: &str) {
        writeln!(self.qemu.0.stdin.as_ref().unwrap(), "{command}").unwrap();
    }

    /// Runs one line of shell as root in the guest, and returns its output.
    fn run(&self, command: &str) -> String {
        let start = self.console().len();
        self.send(command);

        nova_testkit::wait_for(command, || {
            let console = self.console();
            let (_, rest) = console[start..].split_once("<output>")?;
            let (output, _) = rest.split_once("</output>")?;
            Some(output.replace('\r', ""))
        })
    }

    /// Runs a hook as kata-agent does. The shell waits until the output is closed, also on the leaked descriptor.
    fn run_hook(&self, hook: &str, container: &str) -> String {
        let state = json!({"id": container});
        self.run(&format!("echo '{state}' | env -i $shared/{hook}/nova-init {hook} 5>&1"))
    }
}

#[test]
#[ignore = "needs root and QEMU"]
fn kata_guest_ends_with_nova_init() {
    if !enter_own_host(&kata_guest_ends_with_nova_init) {
        return;
    }

    let dir = tempfile::tempdir().unwrap();
    let mut vm = boot_vm(dir.path());
    assert_eq!(vm.run_hook("prestart", "pause"), "");
    wait_until("the service listens", || vm.console().contains("waiting for configuration"));

    vm.send("for pid in $(pidof nova-init); do grep -q watchdog /proc/$pid/cmdline || kill -9 $pid; done");
    nova_testkit::wait_for("the VM powers off", || vm.qemu.0.try_wait().unwrap());
    assert!(vm.console().contains("Power down"), "{}", vm.console());

    nix::mount::umount(&dir.path().join("netns")).unwrap();
}

#[test]
#[ignore = "needs root and QEMU"]
fn microvm_serves_as_kata_pod() {
    if !enter_own_host(&microvm_serves_as_kata_pod) {
        return;
    }

    let temp_dir = tempfile::tempdir().unwrap();
    let dir = temp_dir.path();
    ip("link set lo up");
    ip(&format!("address add {POD_IP} dev lo"));
    let vm = boot_vm(dir);
    let mut supervisor = start_supervisor(dir);
    let node_mounts = fs::File::open("/proc/self/ns/mnt").unwrap();

    let (config_tx, config) = watch::channel(node_config(&[]));
    let runtime = tokio::runtime::Builder::new_current_thread().enable_all().build().unwrap();
    runtime.block_on(async {
        let plugin = start_agent(dir, config).await;
        hide_root_certificates();
        tokio::select! {
            never = plugin.reap() => match never {},
            () = Box::pin(run_pod(&plugin, dir, &vm, &config_tx, &mut supervisor)) => {}
        }
    });

    unshare(CloneFlags::CLONE_FS).unwrap();
    setns(node_mounts, CloneFlags::CLONE_NEWNS).unwrap();
    nix::mount::umount(&dir.join("netns")).unwrap();
}

#[test]
#[ignore = "needs root and interop tools (busybox)"]
fn runc_pod_has_direct_link() {
    if !enter_own_host(&runc_pod_has_direct_link) {
        return;
    }

    // Plain directories stand in for the pod's cgroup and its socket volume.
    for target in ["/run", "/sys/fs/cgroup"] {
        mount(Some("tmpfs"), target, Some("tmpfs"), MsFlags::empty(), Some("mode=0755")).unwrap();
    }
    fs::create_dir_all("/sys/fs/cgroup/memory/pod").unwrap();
    let volume = Path::new(nova_proto::uds::ROOT).join(UID);
    fs::create_dir_all(&volume).unwrap();
    mount(Some("tmpfs"), &volume, Some("tmpfs"), MsFlags::empty(), None::<&str>).unwrap();

    let dir = Path::new("/run/node");
    fs::create_dir(dir).unwrap();
    ip("link set lo up");
    ip(&format!("address add {POD_IP} dev lo"));
    ip("netns add pod");
    std::os::unix::fs::symlink("/run/netns/pod", dir.join("netns")).unwrap();

    // The app calls out whenever a client connects to it.
    let command = "netns exec pod busybox nc -ll -p 3128 -e sh -c".split(' ');
    let app = spawn(Command::new("ip").args(command).arg("busybox nc 203.0.113.9 81 </dev/null; echo called"));
    let _supervisor = start_supervisor(dir);

    let mut pod = sandbox(dir, "one", app.0.id());
    pod.runtime_handler = nova_kube_api::names::RUNC_CLASS.into();
    pod.linux.cgroup_parent = "/pod".into();

    let runtime = tokio::runtime::Builder::new_current_thread().enable_all().build().unwrap();
    runtime.block_on(Box::pin(run_runc_pod(dir, &pod)));
}

async fn run_runc_pod(dir: &Path, pod: &api::PodSandbox) {
    let (_config_tx, config) = watch::channel(node_config(&[3128]));
    let plugin = start_agent(dir, config).await;

    let event = api::StateChangeEvent { event: api::RUN_POD_SANDBOX, pod: pod.clone(), container: Vec::new() };
    call(&plugin, "StateChange", event).await.unwrap();
    let adjustment = create_container(&plugin, pod).await.unwrap();
    assert!(adjustment.env.iter().any(|variable| variable.key == "SSL_CERT_FILE"), "no CA was delivered");

    assert_eq!(spawn_blocking(call_app).await.unwrap(), "called\n");
    wait_until("the call is audited", || fs::read_to_string(dir.join("audit.jsonl")).unwrap().contains("203.0.113.9"));

    let status = plugin.check_running(UID, "one").unwrap();
    let [(_, init)] = status.pids[..] else { panic!("expected only nova-init: {:?}", status.pids) };
    let error = fs::remove_file(format!("/proc/{init}/root/run/nova/link/host/15001")).unwrap_err();
    assert_eq!(error.kind(), std::io::ErrorKind::ReadOnlyFilesystem);
}

/// Returns the response of the pod's app.
fn call_app() -> String {
    let mut stream = nova_testkit::wait_for("the port is open", || TcpStream::connect((POD_IP, 3128)).ok());
    stream.set_read_timeout(Some(TIMEOUT)).unwrap();

    let mut response = String::new();
    stream.read_to_string(&mut response).unwrap();
    response
}

async fn run_pod(
    plugin: &Plugin,
    dir: &Path,
    vm: &Vm,
    config: &watch::Sender<Arc<NodeConfigSpec>>,
    supervisor: &mut KillOnDrop,
) {
    let shim = start_shim(dir, "one");
    let vmm_pid = vm.qemu.0.id();
    let pod = sandbox(dir, "one", vmm_pid);
    let host_pod = api::PodSandbox::default();
    let ordinary = create_container(plugin, &host_pod).await.unwrap();
    assert!(ordinary.mounts.is_empty() && ordinary.env.is_empty());

    let event = api::StateChangeEvent { event: api::RUN_POD_SANDBOX, pod: pod.clone(), container: Vec::new() };
    call(plugin, "StateChange", event).await.unwrap();

    // Kata ignores a failed hook, so only the plugin keeps containers out of a guest without nova-init.
    let error = call(plugin, "CreateContainer", container_request(&pod)).await.unwrap_err();
    assert!(matches!(error, RequestError::NotReady(_)), "{error}");

    assert_eq!(vm.run_hook("prestart", "pause"), "");
    let adjustment = create_container(plugin, &pod).await.unwrap();

    // The container's own hook adds nothing to the watchdog, the service and the relay.
    assert_eq!(vm.run_hook("prestart", "app"), "");
    let scores = vm.run("for pid in $(pidof nova-init nova-relay); do cat /proc/$pid/oom_score_adj; done");
    assert_eq!(scores.lines().collect::<Vec<_>>(), ["-1000"; 3]);

    let bundle = adjustment.env.iter().find(|variable| variable.key == "SSL_CERT_FILE").expect("no CA was delivered");
    let export_dir = plugin.check_running(UID, "one").unwrap().private_dir.join(EXPORT_DIR);
    let bundle = bundle.value.replace(&adjustment.mounts[0].destination, export_dir.to_str().unwrap());
    let ca = fs::read_to_string(Path::new(&bundle).with_file_name("ca.pem")).unwrap();
    assert!(ca.contains("CERTIFICATE") && fs::read_to_string(&bundle).unwrap().contains(&ca));

    let trust_dir = Path::new(&bundle).parent().unwrap();
    let status = Command::new(profile_dir().join("nova-probe")).args(["self-test", "trust"]).arg(trust_dir).status();
    assert!(status.unwrap().success());

    // A Service adds a port after the guest has been configured.
    config.send_replace(node_config(&[3128]));
    let response = spawn_blocking(call_app).await.unwrap();
    let audit = dir.join("audit.jsonl");
    assert!(response.contains("(198.1"), "the name did not resolve to a synthetic address: {response}");
    wait_until("the call is audited", || fs::read_to_string(&audit).unwrap().contains("denied.example.com"));

    check_connection_limit(plugin);
    check_last_flush(vm);

    mount_socket_volume(vm, &adjustment);
    check_egress_socket(vm, &audit);
    check_socket_delivery(vm, config).await;
    assert_eq!(plugin.check_running(UID, "one").unwrap().generation, 1);

    check_recorded_mounts(&adjustment);
    check_read_only_mounts(plugin, &pod, &adjustment).await;
    check_syscalls(vm, &adjustment, &ordinary);
    check_ca_update(dir, supervisor, &trust_dir.join("ca.pem")).await;
    assert_eq!(shim.request_count(), 1, "the agent polls the shim");

    // The second sandbox leads to the same VM, which then refuses the push.
    start_shim(dir, "two");
    let pod = sandbox(dir, "two", vmm_pid);
    let request = api::SynchronizeRequest { pods: vec![pod.clone(), host_pod], containers: Vec::new(), more: true };
    assert!(api::SynchronizeResponse::decode(&*call(plugin, "Synchronize", request).await.unwrap()).unwrap().more);
    assert_eq!(plugin.sandboxes.borrow()[UID].sandbox.id, "two");
    let error = create_container(plugin, &pod).await.unwrap_err();
    assert!(matches!(error, RequestError::Failed(_) | RequestError::Sandbox(SandboxError::Stopped)), "{error}");
    let mut sandboxes = plugin.sandboxes.subscribe();
    let is_destroyed = tokio::time::timeout(TIMEOUT, sandboxes.wait_for(Sandboxes::is_empty)).await.is_ok();
    assert!(is_destroyed && nova_agent::host::start_time(vmm_pid).is_none());

    poll_until(Instant::now() + TIMEOUT, || async { plugin.read_only.containers().is_empty() }).await;
    assert!(plugin.read_only.containers().is_empty(), "a container that never started has kept its mounts");
}

/// Checks that the limit follows from the VM's 256 MiB.
fn check_connection_limit(plugin: &Plugin) {
    let placements = plugin.agent.pods().placements();
    assert_eq!(placements[0].endpoint.limits.max_connections, 256);
}

/// Checks that only the pause container's hook waits for the relay's connections.
fn check_last_flush(vm: &Vm) {
    // The marker appears once the supervisor has accepted the SOCKS5 greeting.
    let greet = r"{ printf '\5\1\0'; sleep 1000; } | nc 127.0.0.1 15003 >/greeted";
    assert_eq!(vm.run(&format!("({greet}) >/dev/null 2>&1 &")), "");
    wait_until("the connection is open", || vm.run("test -s /greeted && echo open") == "open");

    assert_eq!(vm.run_hook("poststop", "app"), "");
    let output = vm.run_hook("poststop", "pause");
    assert!(output.contains("still open"), "{output}");

    assert_eq!(vm.run("for pid in $(pidof nc); do grep -q 15003 /proc/$pid/cmdline && kill $pid; done"), "");
    wait_until("the connection has closed", || vm.run_hook("poststop", "pause").is_empty());
}

/// Leaves this thread without CA files, like the agent's container. PID 1 keeps them.
fn hide_root_certificates() {
    unshare(CloneFlags::CLONE_NEWNS).unwrap();
    for dir in ["/etc/ssl", "/etc/pki"] {
        if Path::new(dir).exists() {
            mount(Some("tmpfs"), dir, Some("tmpfs"), MsFlags::empty(), None::<&str>).unwrap();
        }
    }
}

/// Checks that the mounts still have the form that worked under Kata.
fn check_recorded_mounts(adjustment: &api::ContainerAdjustment) {
    let recorded: Value = serde_json::from_str(ADJUSTED_SPEC).unwrap();
    for expected in recorded["mounts"].as_array().unwrap() {
        let mount = adjustment.mounts.iter().find(|mount| expected["destination"] == mount.destination).unwrap();
        assert_eq!(expected["type"], mount.kind);
        assert_eq!(expected["options"], json!(mount.options));
    }
    assert_eq!(adjustment.hooks, None, "Kata would run a hook on the node");
}

/// Checks that Kata's sources are read-only on the node, and last only until their container starts.
async fn check_read_only_mounts(plugin: &Plugin, pod: &api::PodSandbox, adjustment: &api::ContainerAdjustment) {
    let binds: Vec<_> = adjustment.mounts.iter().filter(|mount| mount.kind == "bind").collect();
    let destinations: Vec<_> = binds.iter().map(|mount| &mount.destination).collect();
    assert_eq!(destinations, ["/.nova", "/.nova/bin", "/config"]);

    let on_node = |mount: &api::Mount| PathBuf::from(format!("/proc/1/root{}", mount.source));
    for mount in &binds {
        let error = fs::write(on_node(mount).join("new"), "").unwrap_err();
        assert_eq!(error.kind(), std::io::ErrorKind::ReadOnlyFilesystem, "{}", mount.source);
    }

    let container = container_request(pod).container;
    let event = api::StateChangeEvent { event: api::START_CONTAINER, pod: pod.clone(), container };
    call(plugin, "StateChange", event).await.unwrap();
    assert!(binds.iter().all(|mount| !on_node(mount).exists()));

    create_container(plugin, pod).await.unwrap();
    assert_eq!(plugin.read_only.containers().len(), 1);
}

/// Runs the self test of `helm test` under the plugin's seccomp profiles, and under defective ones.
fn check_syscalls(vm: &Vm, kata: &api::ContainerAdjustment, ordinary: &api::ContainerAdjustment) {
    assert_eq!(vm.run("cat /proc/sys/vm/memfd_noexec"), "2");
    assert_eq!(vm.run(CRUN_SETUP), "");

    let kata = with_kata_errno(oci_seccomp(kata));
    expect_self_test(vm, &kata, &["warning: socket(AF_VSOCK) is blocked", "exit 0"]);

    let recorded: Value = serde_json::from_str(ADJUSTED_SPEC).unwrap();
    let recorded = with_kata_errno(recorded["seccomp"].clone());
    expect_self_test(vm, &recorded, &["warning", "io_uring_setup returns 0", "exit 1"]);

    // From here on, the VM stands in for a node.
    assert_eq!(vm.run("echo 0 >/proc/sys/kernel/io_uring_disabled"), "");
    expect_self_test(vm, &oci_seccomp(ordinary), &["exit 0"]);
    expect_self_test(vm, &kata, &["warning", "may use io_uring", "exit 1"]);
    expect_self_test(vm, &json!({"defaultAction": "SCMP_ACT_ALLOW"}), &["may open AF_VSOCK", "exit 1"]);
    assert_eq!(vm.run("/rootfs/nova-probe self-test socketcall; echo exit $?"), "exit 0");
}

/// Converts the adjustment's profile as containerd does.
fn oci_seccomp(adjustment: &api::ContainerAdjustment) -> Value {
    let policy = &adjustment.linux.as_ref().expect("no seccomp profile").seccomp_policy;
    let mut syscalls = Vec::new();
    for rule in &policy.syscalls {
        let mut args = Vec::new();
        for arg in &rule.args {
            args.push(json!({"index": arg.index, "value": arg.value, "valueTwo": arg.value_two, "op": arg.op}));
        }
        syscalls.push(json!({"names": rule.names, "action": rule.action, "args": args}));
    }

    json!({"defaultAction": policy.default_action, "architectures": policy.architectures, "syscalls": syscalls})
}

/// Turns each missing `errnoRet` into 0, as Kata 4.1 does in `src/libs/protocols/src/trans.rs`.
fn with_kata_errno(mut seccomp: Value) -> Value {
    for rule in seccomp["syscalls"].as_array_mut().unwrap() {
        rule.as_object_mut().unwrap().entry("errnoRet").or_insert(json!(0));
    }
    seccomp
}

/// Runs the self test in a container of the guest. `expected` has a part of each line of its output.
fn expect_self_test(vm: &Vm, seccomp: &Value, expected: &[&str]) {
    let spec = json!({
        "ociVersion": "1.0.0",
        "root": {"path": "/rootfs"},
        "mounts": [
            {"destination": "/proc", "type": "proc", "source": "proc"},
            {"destination": "/dev", "type": "tmpfs", "source": "tmpfs"},
        ],
        "process": {"args": ["/nova-probe", "self-test", "vsock"], "cwd": "/", "user": {"uid": 0, "gid": 0}},
        "linux": {"namespaces": [{"type": "mount"}, {"type": "pid"}], "seccomp": seccomp},
    });
    let crun = "/sealed/crun --cgroup-manager=disabled run --no-pivot test";
    let output = vm.run(&format!("cd /tmp; echo '{spec}' >config.json; {crun} </dev/null; echo exit $?"));

    assert_eq!(output.lines().count(), expected.len(), "{output}");
    for (line, part) in output.lines().zip(expected) {
        assert!(line.contains(part), "expected {part:?} in {output}");
    }
}

/// Replaces the supervisor, and waits for its new CA.
async fn check_ca_update(dir: &Path, supervisor: &mut KillOnDrop, ca_file: &Path) {
    let old = fs::read(ca_file).unwrap();
    supervisor.0.kill().unwrap();
    supervisor.0.wait().unwrap();
    *supervisor = spawn_supervisor(dir);

    poll_until(Instant::now() + TIMEOUT, || async { fs::read(ca_file).unwrap() != old }).await;
    assert!(fs::read(ca_file).unwrap() != old, "the new CA was not delivered");
}

/// Handles the mount of type `ephemeral` as Kata's shim and agent do, for a pod with `fsGroup: 2000`.
fn mount_socket_volume(vm: &Vm, adjustment: &api::ContainerAdjustment) {
    let mount = adjustment.mounts.iter().find(|mount| mount.kind == "ephemeral").expect("the volume is on virtiofs");
    let name = Path::new(&mount.source).file_name().unwrap().display();
    let script = format!(
        "dir=/run/kata-containers/sandbox/ephemeral/{name}; mkdir -p $dir {destination}; \
         grep -q \" $dir tmpfs\" /proc/mounts || mount -t tmpfs tmpfs $dir; chgrp 2000 $dir; chmod g+s $dir; \
         mount -o rbind $dir {destination}; ln $shared/nova-lab /bin",
        destination = mount.destination,
    );
    assert_eq!(vm.run(&script), "");
}

fn check_egress_socket(vm: &Vm, audit: &Path) {
    let script = json!([{"send": "GET / HTTP/1.1\r\nHost: socket.example.com\r\n\r\n"}, {"read_until": "\r\n"}]);
    let outcome = vm.run(&format!("printf %s '{script}' | {AS_APP} /bin/nova-lab talk --to unix:/sockets/mesh.sock"));
    assert!(outcome.contains("HTTP/1.1 403"), "{outcome}");
    wait_until("the call is audited", || fs::read_to_string(audit).unwrap().contains("socket.example.com"));
}

/// Moves the port to a socket, as a new EndpointPolicy does. Only the app's user may connect to that socket.
async fn check_socket_delivery(vm: &Vm, config: &watch::Sender<Arc<NodeConfigSpec>>) {
    // The inner shell stays, because `nova-init exec` ends the app with its parent.
    let app = format!("umask 077; {AS_APP} /bin/nova-lab app --name on-socket --listen unix:/sockets/app.sock; exit");
    assert_eq!(vm.run(&format!("({app}) >/dev/console 2>&1 &")), "");

    config.send_modify(|config| {
        let pod = Arc::make_mut(config).pods.get_mut(UID).unwrap();
        pod.endpoint.ports[0].target_unix = Some("app.sock".to_owned());
    });
    spawn_blocking(|| wait_until("the app serves on its socket", is_served_on_socket)).await.unwrap();

    assert_eq!(vm.run("cd /sockets; mv app.sock real.sock; ln -s real.sock app.sock"), "");
    assert!(!is_served_on_socket(), "the relay followed a symlink");
    assert_eq!(vm.run("cd /sockets; rm app.sock; mv real.sock app.sock"), "");
    assert!(is_served_on_socket());
}

fn is_served_on_socket() -> bool {
    let Ok(mut stream) = TcpStream::connect((POD_IP, 3128)) else { return false };
    stream.set_read_timeout(Some(TIMEOUT)).unwrap();

    let mut response = String::new();
    stream.write_all(b"GET / HTTP/1.1\r\nHost: app\r\nConnection: close\r\n\r\n").is_ok()
        && stream.read_to_string(&mut response).is_ok()
        && response.contains("on-socket")
}

fn container_request(pod: &api::PodSandbox) -> api::CreateContainerRequest {
    let sysfs = api::Mount {
        destination: "/sys".into(),
        kind: "sysfs".into(),
        options: vec!["ro".into()],
        ..api::Mount::default()
    };
    let sockets = api::Mount {
        destination: "/sockets".into(),
        kind: "bind".into(),
        source: format!("/var/lib/kubelet/pods/{UID}/volumes/kubernetes.io~csi/uds/mount"),
        ..api::Mount::default()
    };

    let config = api::Mount {
        destination: "/config".into(),
        kind: "bind".into(),
        source: std::env::temp_dir().display().to_string(),
        options: vec!["ro".into()],
    };

    let mounts = vec![sysfs, sockets, config];
    let container = api::Container { name: "app".into(), mounts, ..api::Container::default() }.encode_to_vec();
    api::CreateContainerRequest { pod: pod.clone(), container }
}

/// Retries as the kubelet does.
async fn create_container(plugin: &Plugin, pod: &api::PodSandbox) -> Result<api::ContainerAdjustment, RequestError> {
    let request = container_request(pod);
    let deadline = Instant::now() + TIMEOUT;
    loop {
        match call(plugin, "CreateContainer", request.clone()).await {
            Err(RequestError::NotReady(_)) if Instant::now() < deadline => {}
            result => return Ok(api::CreateContainerResponse::decode(&*result?)?.adjust),
        }
    }
}

async fn call(plugin: &Plugin, method: &str, request: impl Message) -> Result<Vec<u8>, RequestError> {
    let method = method.to_owned();
    let payload = request.encode_to_vec();
    let request = api::Request { service: String::new(), method, payload, timeout_nano: 2_000_000_000 };
    plugin.handle(request, &Mutex::default()).await
}

fn start_shim(dir: &Path, id: &str) -> FakeShim {
    FakeShim::with_muxer(&dir.join("shims").join(id), &dir.join("vm.sock"))
}

fn sandbox(dir: &Path, id: &str, pid: u32) -> api::PodSandbox {
    let path = dir.join("netns").display().to_string();
    let namespaces =
        ["network", "pid", "ipc"].map(|kind| api::LinuxNamespace { kind: kind.into(), path: path.clone() });
    api::PodSandbox {
        id: id.into(),
        uid: UID.into(),
        runtime_handler: nova_kube_api::names::KATA_CLASS.into(),
        linux: api::LinuxPodSandbox { namespaces: namespaces.into(), ..Default::default() },
        pid,
        ips: vec![POD_IP.into()],
        ..Default::default()
    }
}

fn endpoint(ports: &[u16]) -> Value {
    let port =
        |port| json!({"name": "late", "port": port, "mode": "tcp", "protocol": "tcp", "health": {"disabled": true}});
    let ports: Vec<Value> = ports.iter().map(port).collect();
    let volumes = json!([{"name": "uds", "csi": true}]);
    json!({"workload_id": "app", "tenant": "t", "pod_uid": UID, "workload_ip": POD_IP, "ports": ports, "volumes": volumes})
}

fn node_config(ports: &[u16]) -> Arc<NodeConfigSpec> {
    let pod = NodePod { endpoint: serde_json::from_value(endpoint(ports)).unwrap(), ..NodePod::default() };
    Arc::new(NodeConfigSpec { pods: [(UID.to_owned(), pod)].into(), ..NodeConfigSpec::default() })
}

async fn start_agent(dir: &Path, config: watch::Receiver<Arc<NodeConfigSpec>>) -> Plugin {
    fs::write(dir.join("settings.json"), r#"{"ready_timeout_s": 120, "syscalls": true}"#).unwrap();
    let agent_options = RunOptions {
        guests: GuestMode::Kata,
        helper: Some(profile_dir().join("nova-agent")),
        guest_bin_dir: Some(profile_dir()),
        ip_cooldown_ms: 0,
        run_dir: dir.join("run"),
        kata: KataOptions { kata_shims: vec![dir.join("shims")], kata_settings: Some(dir.join("settings.json")) },
        ..RunOptions::new(dir.join("control.sock"), dir.join("guests"))
    };
    let (started, agent) = tokio::sync::oneshot::channel();

    tokio::spawn(nova_agent::app::run_with(agent_options, async move |agent| {
        started.send(Arc::clone(agent)).unwrap();
        anyhow::Ok(JoinSet::new())
    }));

    let args = ["run", "--node=node-1", "--namespace=nova", "--trust-domain=dev.invalid", "--vsock-guard"];
    let options = Options::from_arg_matches(&Options::augment_args(clap::Command::new("run")).get_matches_from(args));
    let context = Context {
        options: options.unwrap(),
        dns: ClusterDns { servers: Vec::new(), domains: Default::default() },
        // The plugin never calls the API server.
        client: kube::Config::new("http://127.0.0.1:1".parse().unwrap()).try_into().unwrap(),
        config,
        status: watch::Sender::default(),
        health: Health::default(),
    };

    let read_only = ReadOnlyMounts::new(dir.join("read-only"));
    let plugin = Plugin { context, agent: agent.await.unwrap(), sandboxes: watch::Sender::default(), read_only };
    tokio::spawn(crate::placements::run(
        plugin.context.clone(),
        Arc::clone(&plugin.agent),
        plugin.sandboxes.subscribe(),
    ));

    plugin
}

fn start_supervisor(dir: &Path) -> KillOnDrop {
    let signer = Signer::new("test");
    let bundle = signer.bundle(1, RULES, &json!({"endpoints": [endpoint(&[3128])]}).to_string());
    fs::write(dir.join("bundle.tar.gz"), bundle).unwrap();
    fs::write(dir.join("keys.json"), signer.public.to_json()).unwrap();
    fs::create_dir(dir.join("guests")).unwrap();
    let config = "node = {id = 'node-1', mode = 'dev', workers = 1}\nendpoints.control = 'control.sock'\n\
                  policy = {bundle = 'bundle.tar.gz', keys = 'keys.json', store = 'store'}\nidentity.source = 'dev'\n\
                  guests.root = 'guests'\nroutes.mode = 'none'\naudit.file = 'audit.jsonl'\nadmin.socket = 'admin.sock'";
    fs::write(dir.join("supervisor.toml"), config).unwrap();
    spawn_supervisor(dir)
}

fn spawn_supervisor(dir: &Path) -> KillOnDrop {
    spawn(Command::new(supervisor_binary()).args(["run", "--config"]).arg(dir.join("supervisor.toml")))
}

/// Boots the VM in the network namespace `netns`.
fn boot_vm(dir: &Path) -> Vm {
    let stage = std::env::var("NOVA_STAGE").expect("run this test with `cargo xtask test --ci`");
    let stage: Value = serde_json::from_str(&stage).unwrap();
    let tool = |name: &str| PathBuf::from(stage[name].as_str().unwrap());
    let bin_dir = profile_dir();
    let modules = tool("modules");
    let busybox = nova_testkit::programs::installed("busybox");
    let image = ImageSpec { bin_dir, busybox, modules, machine: Machine::Q35, ..ImageSpec::default() };
    let image = image.build(&dir.join("initrd")).unwrap();
    let mut script = nova_images::cpio::Archive::default();
    script.file("boot", 0o755, BOOT_SCRIPT.replace("MODULES", &image.modules.join(" ")));
    nova_images::add_program(&mut script, &nova_testkit::programs::installed("crun"), "bin/crun").unwrap();
    nova_images::add_program(&mut script, &profile_dir().join("nova-probe"), "rootfs/nova-probe").unwrap();
    script.write(&mut fs::File::options().append(true).open(&image.file).unwrap()).unwrap();
    fs::write(dir.join("netns"), "").unwrap();

    let args = ["--guest-cid=3", "--socket=vhost.sock", &format!("--uds-path={}/vm.sock", dir.display())];
    let muxer = spawn(Command::new(tool("vhost_device_vsock")).args(args).current_dir(dir));
    wait_until("the muxer listens", || dir.join("vhost.sock").exists());
    let args = "-nodefaults -display none -no-reboot -accel tcg -m 256 -machine q35,memory-backend=mem -initrd initrd \
                -object memory-backend-memfd,id=mem,size=256M,share=on -serial stdio \
                -chardev socket,id=vsock,path=vhost.sock -device vhost-user-vsock-pci,chardev=vsock -append";
    let mut qemu = Command::new("unshare");
    qemu.arg("--net=netns").arg(tool("qemu")).arg("-kernel").arg(tool("kernel")).args(args.split(' '));
    qemu.arg("console=ttyS0 quiet panic=-1 mitigations=off no_timer_check rdinit=/boot").current_dir(dir);

    let console = dir.join("console");
    qemu.stdin(Stdio::piped()).stdout(fs::File::create(&console).unwrap());
    let vm = Vm { qemu: KillOnDrop(qemu.spawn().unwrap()), _muxer: muxer, console };

    wait_until_within(BOOT_TIMEOUT, "the VM boots", || {
        vm.console().contains("booted") || vm.console().contains("panic")
    });
    assert!(vm.console().contains("booted"), "{}", vm.console());
    vm
}

fn spawn(command: &mut Command) -> KillOnDrop {
    KillOnDrop(command.stdin(Stdio::null()).spawn().unwrap())
}
