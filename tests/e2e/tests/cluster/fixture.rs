//! Two nodes in network namespaces behind a router, each with a node agent, a supervisor and process guests, and one
//! policy controller. The test's own namespace is the router.

use std::fs::{self, File};
use std::os::unix::fs::PermissionsExt;
use std::path::PathBuf;
use std::process::{Command, Stdio};
use std::time::Duration;

use nova_identity::DevCa;
use nova_testkit::namespaces::ip;
use nova_testkit::node::svids;
use nova_testkit::programs::{KillOnDrop, combined_output, go_clients, try_run};
use nova_testkit::{SupervisorConfig, issue_cert, wait_for, wait_until, workspace_binary};
use serde_json::{Value, json};

use super::load::Load;

pub(super) const NODES: [u8; 2] = [1, 2];
/// The router's address, at which it also serves DNS.
pub(super) const ROUTER: &str = "10.0.0.53";
pub(super) const TRUST_DOMAIN: &str = "prod.test";
const PORTS: [(&str, u16); 3] = [("http", 8080), ("grpc", 9090), ("tcp", 7000)];

/// The source of the addresses of other nodes' workloads.
#[derive(Clone, Copy, PartialEq)]
pub(super) enum Discovery {
    ControlStream,
    Dns,
}

/// A row of the workload table. The pod's name is unique, and its address is `10.64.<node>.<host>`.
#[derive(Clone, Copy)]
pub(super) struct Pod {
    pub(super) workload: &'static str,
    pub(super) name: &'static str,
    pub(super) node: u8,
    pub(super) host: u8,
}

impl Pod {
    pub(super) fn ip(&self) -> String {
        format!("10.64.{}.{}", self.node, self.host)
    }

    fn row(&self) -> Value {
        let port =
            |(name, port)| json!({"name": name, "port": port, "target_port": port, "mode": "mtls", "protocol": name});
        let ports = if self.name == CLIENT.name { Vec::new() } else { PORTS.map(port).to_vec() };
        json!({
            "workload_id": self.workload, "tenant": "t", "pod_uid": self.name, "node": format!("n{}", self.node),
            "workload_ip": self.ip(), "ports": ports, "drain_timeout_ms": 2000,
            "guest": {"command": ["/bin/sleep", "infinity"], "env": {"POD": self.name}},
        })
    }
}

/// The pod that makes all calls.
pub(super) const CLIENT: Pod = Pod { workload: "client", name: "client", node: 1, host: 10 };

pub(super) struct Cluster {
    dir: tempfile::TempDir,
    pub(super) ca: DevCa,
    discovery: Discovery,
    controller: Option<KillOnDrop>,
    dns: Option<KillOnDrop>,
    apps: Vec<(&'static str, KillOnDrop)>,
    agents: Vec<KillOnDrop>,
}

impl Cluster {
    /// Starts the client and `pods`, and waits until all are serving. Needs private network, mount and PID namespaces.
    pub(super) fn start(discovery: Discovery, pods: &[Pod]) -> Self {
        let dir = tempfile::tempdir().unwrap();
        let ca = DevCa::generate().unwrap();
        let mut cluster =
            Self { dir, ca, discovery, controller: None, dns: None, apps: Vec::new(), agents: Vec::new() };
        create_network();
        NODES.iter().for_each(|node| cluster.configure_node(*node, &cluster.ca, pods));
        cluster.place(pods);
        cluster.write_rules(&[]);
        cluster.policy("keygen --key-id k1 --output key.pem --public keys.json");
        let mut controller = Command::new(workspace_binary("nova-policy"));
        controller.args(CONTROLLER.split(' '));
        cluster.controller = Some(cluster.spawn("controller.log", &mut controller));
        cluster.agents = NODES.map(|node| cluster.start_agent(node)).into();

        for pod in pods {
            let app = cluster.start_replica(in_guest(pod.name), pod.name, "127.0.0.1");
            cluster.apps.push((pod.name, app));
        }

        pods.iter().chain([&CLIENT]).for_each(|pod| cluster.wait_for_phase(pod, "SERVING"));
        cluster
    }

    fn configure_node(&self, node: u8, ca: &DevCa, pods: &[Pod]) {
        let home = format!("n{node}");
        self.write(&format!("{home}/svids/bundle.pem"), &ca.certificate_pem());

        for Pod { workload, .. } in pods.iter().chain([&CLIENT]).filter(|pod| pod.node == node) {
            let id = format!("spiffe://{TRUST_DOMAIN}/t/t/w/{workload}");
            let svid = issue_cert(ca, &id, &format!("{workload}.t.nova"));
            svids::write_pair(&self.path(&home), workload, &svid);
        }

        let config = SupervisorConfig::default()
            .set("node.id", &home)
            .set("node.mode", "production")
            .set("node.workers", 2)
            .control_socket("control.sock")
            .set("policy.bundle", format!("../bundles/{home}/bundle.tar.gz"))
            .set("policy.keys", "../keys.json")
            .svid_files("svids", TRUST_DOMAIN)
            .managed_routes(&format!("10.64.{node}.0/24"))
            .set("resolver.servers", [ROUTER])
            .set("sandbox.allow_root", true);
        self.write(&format!("{home}/supervisor.toml"), &config.to_string());
    }

    fn start_agent(&self, node: u8) -> KillOnDrop {
        let home = self.path(&format!("n{node}")).display().to_string();
        let args = format!(
            "run --guests process --node n{node} --placements {home}/placements.yaml --run-dir {home}/run \
             --control-socket {home}/control.sock --guest-root {home}/guests --supervisor {home}/supervisor.toml"
        );

        self.spawn(
            &format!("n{node}/agent.log"),
            on_node(node).arg(workspace_binary("nova-agent")).args(args.split(' ')),
        )
    }

    /// Replaces the workload table with the client and `pods`.
    pub(super) fn place(&self, pods: &[Pod]) {
        let table = |only: Option<u8>| {
            let pods = pods.iter().chain([&CLIENT]).filter(|pod| only.is_none_or(|node| pod.node == node));
            json!({"trust_domain": TRUST_DOMAIN, "endpoints": pods.map(Pod::row).collect::<Vec<_>>()}).to_string()
        };

        self.write("workloads.yaml", &table(None));
        for node in NODES {
            let only = (self.discovery == Discovery::Dns).then_some(node);
            self.write(&format!("n{node}/placements.yaml"), &table(only));
        }
    }

    /// Lets the client call every port of the workload `api`, and adds `extra` rules.
    pub(super) fn write_rules(&self, extra: &[Value]) {
        let rule = |(port, _)| {
            let mut rule = client_rule(port, json!({"workload": "api", "port": port}));
            add_request_block(&mut rule, port);
            rule
        };
        self.write("rules/all.yaml", &json!({"rules": ([&PORTS.map(rule), extra].concat())}).to_string());
    }

    /// Like [`Self::write_rules`], and waits until the client's node has activated the change.
    pub(super) fn publish(&self, extra: &[Value]) {
        let revision = || self.query(CLIENT.node, "policy")["revision"].clone();
        let previous = revision();
        self.write_rules(extra);
        wait_until("the new bundle is active", || revision() != previous);
    }

    pub(super) fn stop_controller(&mut self) {
        self.controller = None;
    }

    /// Stops the controller and gives `node` a bundle without rules.
    pub(super) fn revoke_all_on(&mut self, node: u8) {
        self.stop_controller();
        let previous = self.query(node, "policy")["revision"].clone();
        self.write("none.yaml", "rules: []");

        self.policy(&format!(
            "bundle build --rules none.yaml --workloads workloads.yaml --node n{node} --key key.pem --key-id k1 \
             --output bundles/n{node}/bundle.tar.gz"
        ));

        wait_until("the empty bundle is active", || self.query(node, "policy")["revision"] != previous);
    }

    /// Serves these A records, with a TTL of 5 s.
    pub(super) fn serve_dns(&mut self, records: &[(&str, &str)]) {
        self.dns = None;
        let mut server = Command::new(workspace_binary("nova-lab"));
        server.args(["dns", "--listen", &format!("{ROUTER}:53")]);
        server.args(records.iter().map(|(name, address)| format!("--record={name}={address}")));
        self.dns = Some(self.spawn("dns.log", &mut server));
        wait_until("the DNS server listens", || std::net::TcpStream::connect((ROUTER, 53)).is_ok());
    }

    /// Starts a server on `address` that responds with `name`. `prefix` selects its network namespace.
    pub(super) fn start_replica(&self, mut prefix: Command, name: &str, address: &str) -> KillOnDrop {
        prefix.arg(go_clients()).args(["replica", "--name", name, "--address", address]);
        self.spawn(&format!("{name}.log"), &mut prefix)
    }

    pub(super) fn kill_app(&mut self, pod: &Pod) {
        self.apps.retain(|(name, _)| *name != pod.name);
    }

    /// Starts calling `url` from the client's guest.
    pub(super) fn load(&self, url: &str, options: &[&str]) -> Load {
        let mut client = in_guest(CLIENT.name);
        client.arg(go_clients()).args(["load", "--proxy", "127.0.0.1:3128", "--url", url]).args(options);
        Load::start(url, &mut client)
    }

    #[track_caller]
    pub(super) fn wait_for_phase(&self, pod: &Pod, phase: &str) {
        self.wait_for_endpoint(pod, |endpoint| endpoint["phase"] == phase);
    }

    #[track_caller]
    pub(super) fn wait_for_endpoint(&self, pod: &Pod, filter: impl Fn(&Value) -> bool) {
        wait_until(&format!("{} reaches the expected state", pod.name), || {
            let endpoints = self.query(pod.node, "endpoints");
            endpoints.as_array().into_iter().flatten().any(|entry| entry["pod_uid"] == pod.name && filter(entry))
        });
    }

    /// Sends a request to a supervisor's admin socket. Returns null if it is not running.
    pub(super) fn query(&self, node: u8, op: &str) -> Value {
        let socket = self.path(&format!("n{node}/admin.sock"));
        nova_testkit::node::admin::send_request(&socket, &json!({"op": op})).unwrap_or_default()
    }

    pub(super) fn metrics(&self, node: u8) -> String {
        let mut command = Command::new(workspace_binary("nova-supervisor"));
        try_run(command.args(["metrics", "--socket"]).arg(self.path(&format!("n{node}/admin.sock")))).unwrap()
    }

    pub(super) fn audit_records(&self, node: u8) -> Vec<Value> {
        let log = fs::read_to_string(self.path(&format!("n{node}/audit.jsonl"))).unwrap_or_default();
        log.lines().filter_map(|line| serde_json::from_str(line).ok()).collect()
    }

    pub(super) fn path(&self, name: &str) -> PathBuf {
        self.dir.path().join(name)
    }

    pub(super) fn write(&self, name: &str, text: &str) {
        let path = self.path(name);
        let temporary = self.path("temporary");
        fs::create_dir_all(path.parent().unwrap()).unwrap();
        fs::write(&temporary, text).unwrap();
        fs::set_permissions(&temporary, fs::Permissions::from_mode(0o600)).unwrap();
        fs::rename(temporary, path).unwrap();
    }

    fn policy(&self, args: &str) {
        try_run(Command::new(workspace_binary("nova-policy")).args(args.split(' ')).current_dir(&self.dir)).unwrap();
    }

    fn spawn(&self, log: &str, command: &mut Command) -> KillOnDrop {
        let log = File::create(self.path(log)).unwrap();
        command.current_dir(&self.dir).stdin(Stdio::null()).stdout(log.try_clone().unwrap()).stderr(log);
        KillOnDrop(command.spawn().unwrap())
    }
}

impl Drop for Cluster {
    fn drop(&mut self) {
        if !std::thread::panicking() {
            return;
        }
        let script = r#"tail -n 20 controller.log n?/agent.log n?/run/supervisors/*
            for log in n?/audit.jsonl; do echo "$log"; grep -v '"verdict":"allow"' "$log" | tail -n 8; done"#;
        let output = Command::new("sh").args(["-c", script]).current_dir(&self.dir).output().unwrap();
        eprintln!("{}", combined_output(&output));
    }
}

const CONTROLLER: &str = "controller --rules rules --workloads workloads.yaml --key key.pem --key-id k1 \
                          --state state --output bundles";

pub(super) fn client_rule(id: &str, to: Value) -> Value {
    let mut rule = json!({"id": id, "tenant": "t", "from": {"workload": CLIENT.workload}});
    rule["to"] = to;
    rule
}

/// Makes the supervisor authorize and pool each request of an `http` or `grpc` rule.
pub(super) fn add_request_block(rule: &mut Value, protocol: &str) {
    match protocol {
        "http" => rule["http"] = json!({"methods": ["POST"], "paths": ["/"]}),
        "grpc" => rule["grpc"] = json!({"services": ["grpc.testing.TestService"]}),
        _ => {}
    }
}

fn create_network() {
    try_run(Command::new("mount").args(["-t", "tmpfs", "none", "/run"])).unwrap();
    ip("link set lo up");
    ip(&format!("address add {ROUTER}/32 dev lo"));

    // New namespaces may inherit this setting, and a supervisor refuses to run in one that forwards.
    fs::write("/proc/sys/net/ipv4/ip_forward", "0").unwrap();
    for node in NODES {
        ip(&format!("netns add n{node}"));
        ip(&format!("link add n{node} type veth peer name eth0 netns n{node}"));
        ip(&format!("address add 10.0.{node}.1/24 dev n{node}"));
        ip(&format!("link set n{node} up"));
        ip(&format!("route add 10.64.{node}.0/24 via 10.0.{node}.2"));

        let setup = format!(
            "sysctl -qew net.ipv4.ip_forward=0 net.ipv6.conf.all.forwarding=0; ip link set lo up; \
             ip address add 10.0.{node}.2/24 dev eth0; ip link set eth0 up; ip route add default via 10.0.{node}.1"
        );
        try_run(on_node(node).args(["sh", "-ec", &setup])).unwrap();
    }

    fs::write("/proc/sys/net/ipv4/ip_forward", "1").unwrap();
}

/// Makes the router drop all packets from and to `node`, without a reset or an ICMP error.
pub(super) fn disconnect(node: u8) {
    ip(&format!("route replace blackhole 10.64.{node}.0/24"));
    ip(&format!("route add blackhole 10.0.{node}.2/32"));
    fs::write(format!("/proc/sys/net/ipv4/conf/n{node}/forwarding"), "0").unwrap();
}

/// Returns a command prefix that enters the network namespace of `node`.
pub(super) fn on_node(node: u8) -> Command {
    let mut command = Command::new("nsenter");
    command.arg(format!("--net=/run/netns/n{node}"));
    command
}

/// Waits for the guest of `pod`, and returns a command prefix that enters its network namespace.
pub(super) fn in_guest(pod: &str) -> Command {
    let marker = format!("POD={pod}");
    let process = wait_for(&format!("the guest of {pod} starts"), || {
        std::thread::sleep(Duration::from_millis(50));
        fs::read_dir("/proc").unwrap().flatten().map(|entry| entry.path()).find(|process| {
            let environment = fs::read_to_string(process.join("environ")).unwrap_or_default();
            environment.split('\0').any(|variable| variable == marker)
        })
    });

    let mut command = Command::new("nsenter");
    command.arg(format!("--net={}/ns/net", process.display()));
    command
}
