//! Both supervisors, both controllers, and a Prometheus that scrapes them with the sample configuration.

use std::fs::{self, File};
use std::io::Write;
use std::os::unix::net::UnixStream;
use std::path::Path;
use std::process::{Command, Output};

use nova_proto::frame::Framing;
use nova_proto::hello::{Hello, HelloKind};
use nova_proto::syscalls::{PendingCall, SyscallRequest};
use nova_testkit::metrics::get;
use nova_testkit::programs::{KillOnDrop, installed, server_command, try_run};
use nova_testkit::{
    Node, NodeOptions, Upstream, free_port, read_request, wait_for, wait_until, workspace_binary, workspace_root,
};
use serde_json::Value;
use tempfile::TempDir;

const SYSCALLS_CONFIG: &str = r#"
node = {id = "node-1", mode = "dev"}
endpoints = {file = "endpoints.yaml"}
profiles = {dir = "profiles", keys = "keys.json", serials = "serials.json"}
guests = {root = "guests"}
audit = {file = "syscalls.jsonl"}
admin = {socket = "syscalls.sock"}
"#;
const ENDPOINTS: &str = "endpoints: [{workload_id: a, tenant: t, pod_uid: pod-a, workload_ip: 10.0.0.1, node: node-1, \
    backend: {hybrid: {file: v.sock, half_close: true}}, boot_token: '07070707070707070707070707070707', \
    image_digest: 'sha256:aaaaaaaaaaaaaaaaaaaaaaaaaaaaaaaaaaaaaaaaaaaaaaaaaaaaaaaaaaaaaaaa'}]";
/// Nothing listens on this server.
const KUBECONFIG: &str = "{current-context: c, contexts: [{name: c, context: {cluster: c}}], \
    clusters: [{name: c, cluster: {server: 'http://127.0.0.1:1'}}]}";

pub(super) struct Stack {
    pub(super) node: Node,
    prometheus: String,
    guest: UnixStream,
    syscall_supervisor: Option<KillOnDrop>,
    _others: [KillOnDrop; 3],
    dir: TempDir,
}

/// Reads a file in `deploy/observability`.
pub(super) fn read(name: &str) -> String {
    fs::read_to_string(workspace_root().join("deploy/observability").join(name)).unwrap()
}

impl Stack {
    pub(super) fn start() -> Self {
        let [supervisor, syscalls, policy, controller, prometheus] =
            [(); 5].map(|()| format!("127.0.0.1:{}", free_port()));
        let sections = format!("[metrics]\nlisten = \"{supervisor}\"\n");
        let options = NodeOptions { sections, log: "warn", ..NodeOptions::default() };
        let node = Node::start_with(options.with_host("api.test", "").with_host("service-a.t.nova", "NET.81"));
        let temp_dir = tempfile::tempdir().unwrap();
        let dir = temp_dir.path();
        write_inputs(dir, &node, &syscalls);
        let agent = serve_merged_metrics(&node);
        configure_prometheus(dir, [&supervisor, &syscalls, &policy, &agent, &controller]);

        let spawn_nova = |name, args: &str| spawn(dir, &workspace_binary(name), args);
        let syscall_supervisor = Some(spawn_nova("nova-syscall-supervisor", "run --config syscalls.toml"));
        let policy_args = "--rules rules --workloads endpoints.yaml --key key.pem --key-id k1 --state state -o out";
        let controller_args = "--trust-domain nova.test --webhook-listen 127.0.0.1:0 --webhook-certificate tls.crt \
            --webhook-key tls.key --allow-no-landlock";
        let prometheus_args = "--config.file=config.yml --storage.tsdb.path=data --web.listen-address=";
        let others = [
            spawn_nova("nova-policy", &format!("controller {policy_args} --metrics {policy}")),
            spawn_nova("nova-controller", &format!("run {controller_args} --metrics {controller}")),
            spawn(dir, &installed("prometheus"), &format!("{prometheus_args}{prometheus}")),
        ];
        let socket = dir.join("guests/pod-a/v.sock_15010");
        let mut guest = wait_for("the syscall supervisor listens", || UnixStream::connect(&socket).ok());
        let hello = Hello { kind: HelloKind::Syscalls, framing: Framing::Raw, token: [7; 16], target: String::new() };
        guest.write_all(&hello.encode().unwrap()).unwrap();
        // The supervisor disconnects a guest that does not read its verdicts.
        let mut verdicts = guest.try_clone().unwrap();
        std::thread::spawn(move || std::io::copy(&mut verdicts, &mut std::io::sink()));
        wait_until("Prometheus is ready", || get(&prometheus, "/-/ready").status == 200);
        Self { node, prometheus, guest, syscall_supervisor, _others: others, dir: temp_dir }
    }

    /// Returns the series of an instant query.
    pub(super) fn query(&self, query: &str) -> Vec<Value> {
        let encoded: Vec<_> = query.bytes().map(|byte| format!("%{byte:02x}")).collect();
        serde_json::from_value(self.get(&format!("query?query={}", encoded.concat()))["result"].take()).unwrap()
    }

    /// Returns the data of a response from Prometheus's API.
    pub(super) fn get(&self, path: &str) -> Value {
        let response = get(&self.prometheus, &format!("/api/v1/{path}"));
        assert_eq!(response.status, 200, "{}", response.text());
        serde_json::from_slice::<Value>(&response.body).unwrap()["data"].take()
    }

    /// Calls `getpid` on x86-64 from a guest without a profile.
    pub(super) fn send_denied_syscall(&self) {
        let call = PendingCall { id: 1, thread: 1, arch: 0xc000_003e, number: 39, registers: [0; 6], exec: None };
        (&self.guest).write_all(&SyscallRequest::Call(call).encode()).unwrap();
    }

    /// Runs a script in the supervisor's directory, with each daemon's command directed at this stack.
    pub(super) fn shell(&self, script: &str) -> Output {
        let functions = [
            ("nova-supervisor", self.node.dir.path(), "admin.sock"),
            ("nova-syscall-supervisor", self.dir.path(), "syscalls.sock"),
        ]
        .map(|(name, dir, socket)| {
            let dir = dir.display().to_string();
            let program = workspace_binary(name).display().to_string();
            format!("{name}() (cd '{dir}'; [ $1 = check ] || set -- \"$@\" --socket {socket}; '{program}' \"$@\")\n")
        });

        let nova = format!("nova() ('{}' \"$@\" --log . --json)\n", workspace_binary("nova").display());
        let script = nova + &script.replace("localhost:9090", &self.prometheus);

        let mut bash = Command::new("bash");
        bash.args(["-eo", "pipefail", "-c", &(functions.concat() + &script)]).current_dir(self.node.dir.path());
        bash.output().unwrap()
    }

    pub(super) fn kill_syscall_supervisor(&mut self) {
        self.syscall_supervisor = None;
    }
}

impl Drop for Stack {
    fn drop(&mut self) {
        if std::thread::panicking() {
            eprintln!("{}", fs::read_to_string(self.dir.path().join("log")).unwrap_or_default());
        }
    }
}

fn write_inputs(dir: &Path, node: &Node, syscalls: &str) {
    for name in ["profiles", "guests/pod-a", "rules"] {
        fs::create_dir_all(dir.join(name)).unwrap();
    }

    let certificate = node.svid("x");
    for (name, text) in [
        ("syscalls.toml", format!("{SYSCALLS_CONFIG}metrics = {{listen = \"{syscalls}\"}}").as_str()),
        ("endpoints.yaml", ENDPOINTS),
        ("rules/none.yaml", "[]"),
        ("kubeconfig", KUBECONFIG),
        ("tls.crt", &certificate.chain_pem()),
        ("tls.key", &certificate.key_pem()),
    ] {
        fs::write(dir.join(name), text).unwrap();
    }

    let mut keygen = server_command(&workspace_binary("nova-policy"));
    try_run(keygen.args("keygen -o key.pem --public keys.json --key-id k1".split(' ')).current_dir(dir)).unwrap();
}

/// Serves the output of `nova-supervisor metrics`, like the Kubernetes agent or a textfile collector.
fn serve_merged_metrics(node: &Node) -> String {
    let body = node.metrics();
    let head = "HTTP/1.1 200 OK\r\nContent-Type: text/plain; version=0.0.4";
    let response = format!("{head}\r\nContent-Length: {}\r\n\r\n{body}", body.len());
    let server = Upstream::start("127.0.0.1:0", move |mut stream| {
        while read_request(&mut stream).and_then(|_| stream.write_all(response.as_bytes())).is_ok() {}
    });
    server.address
}

/// Copies the sample configuration and the rules, with local targets, short intervals and no `for` delays.
fn configure_prometheus(dir: &Path, [supervisor, syscalls, policy, agent, controller]: [&str; 5]) {
    let replacements = [
        (r#"10.0.8.11:9464", "10.0.8.11:9465"#, supervisor),
        ("10.0.8.11:9466", syscalls),
        ("10.0.8.2:9470", policy),
        ("15s", "1s"),
        ("30s", "500ms"),
    ];

    let mut config = replacements.iter().fold(read("prometheus.yml"), |config, (from, to)| {
        assert!(config.contains(from), "{from}");
        config.replace(from, to)
    });

    // Debian builds Prometheus without Kubernetes service discovery.
    for (job, target, labels) in [("nova-node", agent, "{node: node-2}"), ("nova-controller", controller, "{}")] {
        assert!(read("prometheus-kubernetes.yml").contains(&format!("job_name: {job}\n")));
        config += &format!("  - {{job_name: {job}, static_configs: [{{targets: ['{target}'], labels: {labels}}}]}}\n");
    }

    fs::write(dir.join("config.yml"), config).unwrap();
    fs::write(dir.join("alerts.yml"), read("alerts.yml").replace(" for: ", " # for: ")).unwrap();
}

fn spawn(dir: &Path, program: &Path, args: &str) -> KillOnDrop {
    let log = File::options().create(true).append(true).open(dir.join("log")).unwrap();
    let mut command = server_command(program);
    command.args(args.split_whitespace()).current_dir(dir).env("KUBECONFIG", dir.join("kubeconfig"));
    command.env("RUST_LOG", "warn,kube_client=off,nova_controller=error");
    KillOnDrop(command.stdout(log.try_clone().unwrap()).stderr(log).spawn().unwrap())
}
