//! A test node whose agent runs real supervisors and guests on a private range of loopback addresses.
#![allow(unreachable_pub, reason = "module of a test binary")]

use std::fs;
use std::io::{Read, Write};
use std::net::TcpStream;
use std::os::unix::fs::PermissionsExt;
use std::path::{Path, PathBuf};
use std::time::Duration;

use nova_agent::admin::{AdminRequest, NodeStatus};
use nova_agent::pods::Phase;
use nova_testkit::bundles::Signer;
use nova_testkit::{SupervisorConfig, profile_dir};

use crate::common::{Agent, leftover_pids};

/// Wrapper command that runs the agent as root in a new user namespace. The network namespace is shared so that tests
/// can connect.
const ROOTLESS: [&str; 4] = ["unshare", "--user", "--map-root-user", "--mount"];
/// Extends [`ROOTLESS`] with a separate network namespace for tests that add routes.
const NETNS: [&str; 5] = ["--net", "sh", "-c", "busybox ip link set lo up && exec \"$@\"", "sh"];
/// The greeting that the test apps send on each connection.
const GREETING: &str = "the server speaks first\n";

pub struct TestNode {
    pub agent: Agent,
    net: String,
    args: Vec<String>,
}

impl TestNode {
    /// Starts a node with `pods`, each given as a name, the last octet of its IP address, and extra placement YAML.
    ///
    /// `extra` holds additional agent arguments, in which `DIR` is replaced with the node's directory.
    pub fn start(pods: &[(&str, u8, &str)], extra: &[&str]) -> Self {
        Self::start_in(wrapper(), nova_testkit::free_net(), "none", pods, extra)
    }

    /// Like [`Self::start`], in a separate network namespace where the agent adds a route for each address. Tests
    /// cannot connect to its pods.
    pub fn start_in_netns(pods: &[(&str, u8, &str)]) -> Self {
        let wrapper = [&ROOTLESS[..], &NETNS].concat();
        Self::start_in(&wrapper, "10.64.3".to_owned(), "external", pods, &["--routes", "external"])
    }

    fn start_in(wrapper: &[&str], net: String, routes: &str, pods: &[(&str, u8, &str)], extra: &[&str]) -> Self {
        let temp_dir = tempfile::tempdir().unwrap();
        fs::set_permissions(temp_dir.path(), fs::Permissions::from_mode(0o755)).unwrap();
        let placements = render_placements(&net, pods);
        let dir = temp_dir.path().display().to_string();
        fs::write(temp_dir.path().join("supervisor.toml"), supervisor_config(temp_dir.path(), routes)).unwrap();
        publish_rules(temp_dir.path(), pods, &placements);
        let bin_dir = profile_dir();
        let mut options =
            vec!["--guests".into(), "process".into(), "--guest-bin-dir".into(), bin_dir.display().to_string()];
        options.extend(["--supervisor-program".into(), bin_dir.join("nova-supervisor").display().to_string()]);
        options.extend(["--supervisor".into(), format!("{dir}/supervisor.toml")]);
        options.extend(extra.iter().map(|option| option.replace("DIR", &dir)));
        let agent = Agent::start_with(temp_dir, wrapper, &placements, &as_strs(&options));
        Self { agent, net, args: options }
    }

    /// Replaces the node's pods with `pods`.
    pub fn set_pods(&self, pods: &[(&str, u8, &str)]) {
        self.agent.write_placements(&render_placements(&self.net, pods));
    }

    /// Sets whether the next agent is started with `--keep`.
    pub fn set_keep(&mut self, keep: bool) {
        self.args.retain(|option| option != "--keep");
        self.args.extend(keep.then(|| "--keep".to_owned()));
    }

    /// Starts a new agent with the same arguments.
    pub fn restart_agent(&mut self) {
        self.agent.respawn(wrapper(), &as_strs(&self.args));
    }

    /// Waits until every pod is running and a live supervisor reports it as serving.
    pub fn wait_until_running(&self) -> NodeStatus {
        self.agent.until("all pods are running", |status| {
            let is_serving = |pod: &nova_agent::admin::PodSummary| {
                pod.status.phase == Phase::Running
                    && pod.acks.iter().any(|ack| ack.live && ack.phase == nova_proto::phase::Phase::Serving)
            };
            !status.pods.is_empty() && status.pods.iter().all(is_serving)
        })
    }

    /// Connects to the app of the pod whose address ends in `ip` and reads its greeting.
    pub fn connect(&self, ip: u8) -> EchoConnection {
        let stream = TcpStream::connect(format!("{}.{ip}:5432", self.net)).unwrap();
        stream.set_read_timeout(Some(Duration::from_secs(60))).unwrap();
        let mut conn = EchoConnection(stream);
        assert_eq!(conn.read(GREETING.len()), GREETING.as_bytes());
        conn
    }

    /// Counts the TCP sockets that process `pid` holds on a pod's address.
    pub fn count_sockets(&self, pid: u32, ip: u8) -> usize {
        let octets: Vec<u8> = format!("{}.{ip}", self.net).split('.').map(|part| part.parse().unwrap()).collect();
        // `/proc/net/tcp` prints addresses in native byte order.
        let address = u32::from_ne_bytes(octets.try_into().unwrap());
        let tcp = fs::read_to_string("/proc/net/tcp").unwrap();
        let sockets = tcp.lines().filter_map(|line| {
            let fields: Vec<&str> = line.split_whitespace().collect();
            fields.get(1)?.starts_with(&format!("{address:08X}:")).then(|| format!("socket:[{}]", fields[9]))
        });

        let fds = fs::read_dir(format!("/proc/{pid}/fd")).expect("root may read it").flatten();
        let fds: Vec<PathBuf> = fds.filter_map(|entry| fs::read_link(entry.path()).ok()).collect();
        sockets.filter(|socket| fds.iter().any(|file| file == Path::new(socket))).count()
    }

    /// Returns the PID of the named supervisor.
    pub fn supervisor_pid(status: &NodeStatus, name: &str) -> u32 {
        status.supervisors.iter().find(|supervisor| supervisor.name == name).unwrap().pid
    }

    /// Stops the node through the admin socket and asserts that no process remains.
    pub fn stop(&mut self) {
        self.agent.admin_request(&AdminRequest::Stop).unwrap();
        assert!(self.agent.wait_for_exit().success());
        assert_eq!(leftover_pids(self.agent.dir.path()), Vec::<i32>::new());
    }
}

/// A connection to an echo app.
pub struct EchoConnection(TcpStream);

impl EchoConnection {
    /// Sends `text` and asserts that it is echoed.
    pub fn echo(&mut self, text: &str) {
        self.0.write_all(text.as_bytes()).unwrap();
        assert_eq!(self.read(text.len()), text.as_bytes());
    }

    fn read(&mut self, length: usize) -> Vec<u8> {
        let mut buf = vec![0; length];
        self.0.read_exact(&mut buf).unwrap();
        buf
    }
}

fn render_placements(net: &str, pods: &[(&str, u8, &str)]) -> String {
    pods.iter().map(|(pod, ip, extra)| placement(pod, &format!("{net}.{ip}"), extra)).collect()
}

/// Renders one placement. Keys in `extra` override the defaults.
fn placement(pod: &str, ip: &str, extra: &str) -> String {
    let defaults = [
        ("    ports: ", "[{name: raw, port: 5432, target_port: 5432, mode: tcp, protocol: tcp}]\n"),
        ("    guest: ", "{command: [/nova/nova-lab, tcp-first, --listen, \"127.0.0.1:5432\"]}\n"),
    ];

    let defaults = defaults.into_iter().filter(|(key, _)| !extra.contains(*key));
    let defaults: String = defaults.flat_map(|(key, value)| [key, value]).collect();
    format!(
        "  - workload_id: {pod}\n    tenant: t\n    pod_uid: {pod}\n    workload_ip: {ip}\n    drain_timeout_ms: 300\n{defaults}{extra}"
    )
}

/// Uses absolute paths, because the file is also the template for dedicated supervisors.
fn supervisor_config(dir: &Path, routes: &str) -> String {
    SupervisorConfig::in_dir(dir)
        .control_socket(dir.join("control.sock"))
        .set("routes.mode", routes)
        .allow_loopback()
        .to_string()
}

/// Publishes a bundle that allows 127.0.0.1 to connect to every pod.
fn publish_rules(dir: &Path, pods: &[(&str, u8, &str)], placements: &str) {
    let rules = pods.iter().map(|(pod, _, _)| {
        format!("  - {{id: to-{pod}, tenant: t, from: {{cidr: 127.0.0.1/32}}, to: {{workload: {pod}, port: raw}}}}\n")
    });
    let rules = format!("rules:\n{}", rules.collect::<String>());
    let signer = Signer::new("test");
    fs::write(dir.join("bundle.tar.gz"), signer.bundle(1, &rules, &format!("endpoints:\n{placements}"))).unwrap();
    fs::write(dir.join("keys.json"), signer.public.to_json()).unwrap();
}

fn wrapper() -> &'static [&'static str] {
    if nix::unistd::geteuid().is_root() { &[] } else { &ROOTLESS }
}

fn as_strs(options: &[String]) -> Vec<&str> {
    options.iter().map(String::as_str).collect()
}
