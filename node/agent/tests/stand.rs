//! A node whose supervisors the agent runs itself, with real guests behind them, on loopback addresses of its own.
#![allow(unreachable_pub, reason = "a module of several test programs")]

use std::fs;
use std::io::{Read, Write};
use std::net::TcpStream;
use std::os::unix::fs::PermissionsExt;
use std::path::{Path, PathBuf};
use std::time::{Duration, SystemTime, UNIX_EPOCH};

use nova_agent::admin::{AdminRequest, NodeStatus};
use nova_agent::pods::Phase;
use nova_bundle::{KeyPair, SigningKey, VerifyKeys};
use nova_policy::compile::{CompileOptions, SourceText};
use nova_policy::publish::{PublishOptions, publish};

use crate::common::{Agent, leftover_pids, until};

/// Without root: a user namespace in which we are root. The network stays the machine's, which the test calls in.
const ROOTLESS: [&str; 4] = ["unshare", "--user", "--map-root-user", "--mount"];
/// The same with a network of its own, for routes.
const ROOTLESS_NETNS: [&str; 9] = [
    "unshare",
    "--user",
    "--map-root-user",
    "--mount",
    "--net",
    "sh",
    "-c",
    "busybox ip link set lo up && exec \"$@\"",
    "sh",
];
/// What the apps say first.
const GREETING: &str = "the server speaks first\n";

/// The node.
pub struct TestNode {
    pub agent: Agent,
    net: String,
    args: Vec<String>,
}

impl TestNode {
    /// Starts a node with `pods`, each a name, the last number of its address, and more lines of its placement. `more` are options of
    /// the agent; `DIR` is the node's folder.
    pub fn start(pods: &[(&str, u8, &str)], extra: &[&str]) -> Self {
        Self::start_in(wrapper(), nova_testkit::free_net(), "none", pods, extra)
    }

    /// As [`Self::start`], in a network of its own, where an address is local once the agent has added its route. Nobody can call from here.
    pub fn start_in_netns(pods: &[(&str, u8, &str)]) -> Self {
        Self::start_in(&ROOTLESS_NETNS, "10.64.3".to_owned(), "external", pods, &["--routes", "external"])
    }

    fn start_in(wrapper: &[&str], net: String, routes: &str, pods: &[(&str, u8, &str)], extra: &[&str]) -> Self {
        let temp_dir = tempfile::tempdir().expect("a folder");
        fs::set_permissions(temp_dir.path(), fs::Permissions::from_mode(0o755)).expect("its mode");
        let placements = render_placements(&net, pods);
        let dir = temp_dir.path().display().to_string();
        fs::write(temp_dir.path().join("supervisor.toml"), supervisor_config(&dir, routes)).expect("written");
        publish_rules(temp_dir.path(), pods, &placements);
        let bin_dir = bin_dir();
        let mut options =
            vec!["--guests".into(), "process".into(), "--guest-bin-dir".into(), bin_dir.display().to_string()];
        options.extend(["--supervisor-program".into(), bin_dir.join("nova-supervisor").display().to_string()]);
        options.extend(["--supervisor".into(), format!("{dir}/supervisor.toml")]);
        options.extend(extra.iter().map(|option| option.replace("DIR", &dir)));
        let agent = Agent::start_with(temp_dir, wrapper, &placements, &as_strs(&options));
        Self { agent, net, args: options }
    }

    /// Makes `pods` those of the node.
    pub fn set_pods(&self, pods: &[(&str, u8, &str)]) {
        self.agent.write_placements(&render_placements(&self.net, pods));
    }

    /// Whether the next agent shall let guests and supervisors outlive it.
    pub fn set_keep(&mut self, keep: bool) {
        self.args.retain(|option| option != "--keep");
        self.args.extend(keep.then(|| "--keep".to_owned()));
    }

    /// Starts the next agent, with the same options.
    pub fn restart_agent(&mut self) {
        self.agent.respawn(wrapper(), &as_strs(&self.args));
    }

    /// Waits until every pod runs, and a supervisor that is there now says so.
    pub fn wait_until_running(&self) -> NodeStatus {
        self.agent.until("every pod runs", |status| {
            let is_serving = |pod: &nova_agent::admin::PodSummary| {
                pod.status.phase == Phase::Running && pod.acks.iter().any(|ack| ack.live && ack.phase == "SERVING")
            };
            !status.pods.is_empty() && status.pods.iter().all(is_serving)
        })
    }

    /// Calls the app of a pod.
    pub fn connect(&self, ip: u8) -> EchoConnection {
        let stream = TcpStream::connect(format!("{}.{ip}:5432", self.net)).expect("it listens");
        stream.set_read_timeout(Some(Duration::from_secs(60))).expect("set");
        let mut conn = EchoConnection(stream);
        assert_eq!(conn.read(GREETING.len()), GREETING.as_bytes());
        conn
    }

    /// The inodes of a process's TCP sockets on the address of a pod.
    pub fn count_sockets(&self, pid: u32, ip: u8) -> usize {
        let octets: Vec<u8> =
            format!("{}.{ip}", self.net).split('.').map(|part| part.parse().expect("a byte")).collect();
        // As /proc writes it: the address as a number of this machine.
        let address = u32::from_ne_bytes(octets.try_into().expect("four"));
        let tcp = fs::read_to_string("/proc/net/tcp").expect("readable");
        let sockets = tcp.lines().filter_map(|line| {
            let fields: Vec<&str> = line.split_whitespace().collect();
            fields.get(1)?.starts_with(&format!("{address:08X}:")).then(|| format!("socket:[{}]", fields[9]))
        });
        let fds = fs::read_dir(format!("/proc/{pid}/fd")).expect("root may read it").flatten();
        let fds: Vec<PathBuf> = fds.filter_map(|entry| fs::read_link(entry.path()).ok()).collect();
        sockets.filter(|socket| fds.iter().any(|file| file == Path::new(socket))).count()
    }

    /// The process of a supervisor that the agent runs.
    pub fn supervisor_pid(status: &NodeStatus, name: &str) -> u32 {
        status.supervisors.iter().find(|supervisor| supervisor.name == name).expect("it is there").pid
    }

    /// Ends everything as an operator does.
    pub fn stop(&mut self) {
        self.agent.admin_request(&AdminRequest::Stop).expect("stopped");
        assert!(until("the agent ends", || self.agent.child.try_wait().expect("a child")).success());
        assert_eq!(leftover_pids(self.agent.dir.path()), Vec::<i32>::new());
    }
}

/// A connection to an app that echoes.
pub struct EchoConnection(TcpStream);

impl EchoConnection {
    /// Says something, and wants to hear it.
    pub fn echo(&mut self, text: &str) {
        self.0.write_all(text.as_bytes()).expect("written");
        assert_eq!(self.read(text.len()), text.as_bytes());
    }

    fn read(&mut self, length: usize) -> Vec<u8> {
        let mut buf = vec![0; length];
        self.0.read_exact(&mut buf).expect("an answer");
        buf
    }
}

fn render_placements(net: &str, pods: &[(&str, u8, &str)]) -> String {
    pods.iter().map(|(pod, ip, extra)| placement(pod, &format!("{net}.{ip}"), extra)).collect()
}

/// What `more` says takes the place of the usual.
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

fn supervisor_config(dir: &str, routes: &str) -> String {
    format!(
        "[node]\nid = \"node-1\"\nmode = \"dev\"\nworkers = 1\n[endpoints]\ncontrol = \"{dir}/control.sock\"\n\
         [policy]\nbundle = \"{dir}/bundle.tar.gz\"\nkeys = \"{dir}/keys.json\"\nstore = \"{dir}/store\"\n\
         [identity]\nsource = \"dev\"\n[guests]\nroot = \"{dir}/guests\"\n[routes]\nmode = \"{routes}\"\n\
         [audit]\nfile = \"{dir}/audit.jsonl\"\n[admin]\nsocket = \"{dir}/admin.sock\"\n\
         [lab]\nallow_destinations = [\"127.0.0.0/8\"]\n"
    )
}

/// A bundle by which this machine may call every pod.
fn publish_rules(dir: &Path, pods: &[(&str, u8, &str)], placements: &str) {
    let rules = pods.iter().map(|(pod, _, _)| {
        format!("  - {{id: to-{pod}, tenant: t, from: {{cidr: 127.0.0.1/32}}, to: {{workload: {pod}, port: raw}}}}\n")
    });
    let rules = format!("rules:\n{}", rules.collect::<String>());
    let workloads = format!("endpoints:\n{placements}");
    let pair = KeyPair::es256().expect("a key");
    let key = SigningKey::from_pem(pair.private_pem.as_bytes()).expect("a signing key");
    let now = SystemTime::now().duration_since(UNIX_EPOCH).expect("after 1970").as_secs();
    let bundle = publish(
        SourceText { file: "rules.yaml", text: &rules },
        SourceText { file: "placements.yaml", text: &workloads },
        &CompileOptions { node: "node-1".to_owned(), lab: true },
        &|name| Err(std::io::Error::other(name.to_owned())),
        &PublishOptions { key: &key, key_id: "test", serial: 1, now, expires_in: 3600 },
    );
    fs::write(dir.join("bundle.tar.gz"), bundle.expect("a bundle")).expect("written");
    let mut keys = VerifyKeys::default();
    keys.insert("test", pair.algorithm, &pair.public_pem);
    fs::write(dir.join("keys.json"), keys.to_json()).expect("written");
}

/// Where cargo has put the programs that belong to this test.
fn bin_dir() -> PathBuf {
    let test = std::env::current_exe().expect("the test binary");
    test.parent().and_then(Path::parent).expect("target/<profile>/deps").to_owned()
}

fn wrapper() -> &'static [&'static str] {
    if nix::unistd::geteuid().is_root() { &[] } else { &ROOTLESS }
}

fn as_strs(options: &[String]) -> Vec<&str> {
    options.iter().map(String::as_str).collect()
}
