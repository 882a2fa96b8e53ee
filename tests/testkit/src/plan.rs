//! What a node is made of: its endpoints, its rules and its configuration.

use nova_supervisor::identity::DevCa;
use serde_json::{Value, json};

use crate::rows;

/// `NET` stands for the first three octets of the node's addresses. The start adds `half_close`.
const ENDPOINTS: &str = "
endpoints:
  - workload_id: x
    tenant: t
    pod_uid: pod-x
    generation: 1
    workload_ip: NET.11
    backend: {hybrid: {file: v.sock}}
    ports: []
    state: ready
    drain_timeout_ms: 8000
    boot_token: 00000000000000000000000000000011
    dependencies: [{host: dep.test, port: 5432, guest_ip: 127.0.1.1}, {host: service-a.t.nova, port: 8443, guest_ip: 127.0.1.2}]
  - workload_id: service-a
    tenant: t
    pod_uid: pod-a
    generation: 1
    workload_ip: NET.21
    backend: {hybrid: {file: v.sock}}
    ports:
      - {name: https, port: 8443, target_port: 18080, mode: mtls, protocol: http}
      - {name: raw, port: 5432, target_port: 15432, mode: tcp, protocol: tcp}
      - {name: wrapped, port: 7443, target_port: 15432, mode: mtls, protocol: tcp}
    state: ready
    drain_timeout_ms: 8000
    boot_token: 00000000000000000000000000000021
  - workload_id: b
    tenant: t
    pod_uid: pod-b
    generation: 1
    workload_ip: NET.31
    backend: {hybrid: {file: v.sock}}
    ports: [{name: https, port: 8443, target_port: 18080, mode: mtls, protocol: http}]
    state: ready
    drain_timeout_ms: 8000
    boot_token: 00000000000000000000000000000031
";

/// What most tests decide on.
pub const RULES: &str = "
external_cas:
  - {name: partner-ca, pem_file: partner-ca.pem}
  - {name: web-ca, pem_file: web-ca.pem}
rules:
  - id: x-to-a
    tenant: t
    from: {workload: x}
    to: {workload: service-a, port: https}
    http: {methods: [GET, HEAD, POST, PUT], paths: ['/v1/orders/**']}
  - id: partner-to-a
    tenant: t
    from: {external_ca: partner-ca, uri: 'spiffe://partner/*'}
    to: {workload: service-a, port: https}
    http: {methods: [GET], paths: ['/v1/orders/**']}
  - id: outside-to-a-raw
    tenant: t
    from: {cidr: NET.96/28}
    to: {workload: service-a, port: raw}
  - id: x-to-a-wrapped
    tenant: t
    from: {workload: x}
    to: {workload: service-a, port: wrapped}
  - id: x-to-plain
    tenant: t
    from: {workload: x}
    to: {external: plain.test, port: 8080, addresses: [NET.80/32]}
    http: {methods: [GET, HEAD, POST, PUT], paths: ['/**']}
    tls: none
  - id: x-to-api
    tenant: t
    from: {workload: x}
    to: {external: api.test, port: 9443, ca: web-ca, addresses: [NET.80/32]}
    http: {methods: [GET, POST], paths: ['/v1/**']}
  - id: x-to-upgraded
    tenant: t
    from: {workload: x}
    to: {external: up.test, port: 443, ca: web-ca, addresses: [NET.80/32]}
    http: {methods: [GET], paths: ['/**']}
  - id: x-to-tcp
    tenant: t
    from: {workload: x}
    to: {external: tcp.test, port: 5432, addresses: [NET.80/32]}
  - id: x-to-dep
    tenant: t
    from: {workload: x}
    to: {external: dep.test, port: 5432, addresses: [NET.80/32]}
  - id: b-to-plain
    tenant: t
    from: {workload: b}
    to: {external: plain.test, port: 8080, addresses: [NET.80/32]}
    http: {methods: [GET, POST], paths: ['/**']}
    tls: none
";

/// Who tells the supervisor of its endpoints.
#[derive(Clone, Copy, PartialEq, Eq)]
pub enum EndpointSource {
    /// The file, which it follows.
    File,
    /// A node agent that says what the file says, see [`Plan::with_agent`].
    Agent,
    /// The test, at `novalet.sock` in the node's folder.
    Test,
}

/// What a node is made of.
pub struct NodeOptions {
    pub rules: String,
    pub endpoints: String,
    /// The workload that the supervisor is for; none: all that are not dedicated.
    pub dedicated: Option<&'static str>,
    /// Who tells the supervisor of its endpoints.
    pub source: EndpointSource,
    /// The supervisor's data-plane threads.
    pub workers: usize,
    /// Extra names, beside those of the workloads and `*.test`; one without an address is taken out.
    pub hosts: Vec<(String, String)>,
    /// Whether the links carry half-close; if not, connections are framed.
    pub half_close: bool,
    pub lab: bool,
    /// The supervisor's limit of open files.
    pub max_fds: Option<u64>,
    /// And of its address space, in bytes.
    pub max_address_space: Option<u64>,
    /// Further lines of `[identity]`, or all of them, `source` first.
    pub identity: String,
    /// Further sections of the configuration.
    pub sections: String,
    /// Makes files of the node's folder before it starts.
    pub prepare: fn(&std::path::Path, &DevCa),
    /// What is logged.
    pub log: &'static str,
    /// Variables of the supervisor's environment; `DIR` is the node's folder.
    pub env: Vec<(&'static str, &'static str)>,
    /// More lines of `[policy]` and of `[audit]`.
    pub policy: &'static str,
    pub audit: &'static str,
    /// And of `[resolver]`.
    pub resolver: &'static str,
}

impl Default for NodeOptions {
    fn default() -> Self {
        Self {
            rules: RULES.to_owned(),
            endpoints: ENDPOINTS.to_owned(),
            dedicated: None,
            source: EndpointSource::File,
            workers: 2,
            hosts: Vec::new(),
            half_close: true,
            lab: true,
            max_fds: None,
            max_address_space: None,
            identity: String::new(),
            sections: String::new(),
            prepare: |_, _| {},
            log: "warn,nova_supervisor=debug,nova_supervisor::control=warn",
            env: Vec::new(),
            policy: "",
            audit: "",
            resolver: "",
        }
    }
}

impl NodeOptions {
    /// The same with a change of one rule, as [`rows::edit`] says.
    pub fn edit_rule(self, id: &str, patch: Value) -> Self {
        Self { rules: rows::edit_rule(&self.rules, id, patch), ..self }
    }

    /// The same with a change of one endpoint.
    pub fn edit_endpoint(self, workload: &str, patch: Value) -> Self {
        Self { endpoints: rows::edit_endpoint(&self.endpoints, workload, patch), ..self }
    }

    /// Whether the supervisor is to serve this workload.
    pub(crate) fn serves(&self, workload: &str) -> bool {
        let endpoints = rows::endpoints(&self.endpoints);
        let Some(entry) = endpoints.iter().find(|entry| entry["workload_id"] == workload) else { return false };
        (entry["isolation"] == "dedicated").then_some(workload) == self.dedicated
    }

    /// The same with one more port of service-a, as a row in YAML.
    pub fn with_port(self, port: &str) -> Self {
        let port = rows::parse(port);
        let name = port["name"].as_str().expect("a name");
        self.edit_endpoint("service-a", json!({"ports": {name: port}}))
    }
}

/// The configuration of the node's supervisor in this slot. The folder of the second one is in that of the first.
pub(crate) fn render_config(net: &str, options: &NodeOptions, ca_fd: i32, slot: u8) -> String {
    let text = render_base_config(net, options, ca_fd);
    if slot == 0 {
        return text;
    }
    let shared_files = ["endpoints.yaml", "novalet.sock", "bundle.tar.gz", "keys.json", "guests"];
    let in_parent_dir = |text: String, name: &str| text.replace(&format!("\"{name}\""), &format!("\"../{name}\""));
    shared_files.into_iter().fold(text, in_parent_dir).replacen("[endpoints]", &format!("slot = {slot}\n[endpoints]"), 1)
}

fn render_base_config(net: &str, options: &NodeOptions, ca_fd: i32) -> String {
    let mut hosts =
        vec![("service-a.t.nova".to_owned(), format!("{net}.21")), ("b.t.nova".to_owned(), format!("{net}.31"))];
    for name in ["plain.test", "api.test", "up.test", "tcp.test", "dep.test"] {
        hosts.push((name.to_owned(), format!("{net}.80")));
    }
    for (name, address) in &options.hosts {
        hosts.retain(|(existing, _)| existing != name);
        if !address.is_empty() {
            hosts.push((name.clone(), address.replace("NET", net)));
        }
    }
    let hosts: Vec<_> = hosts
        .iter()
        .map(|(name, addresses)| {
            let list: Vec<_> = addresses.split(',').map(|address| format!("\"{}\"", address.trim())).collect();
            format!("\"{name}\" = [{}]", list.join(", "))
        })
        .collect();
    let (policy, audit, resolver) = (options.policy, options.audit, options.resolver.replace("NET", net));
    let is_complete = options.identity.starts_with("source");
    let dev = if is_complete { String::new() } else { format!("source = \"dev\"\nca_fd = {ca_fd}\n") };
    let identity = format!("{dev}{}", options.identity);
    let sections = options.sections.replace("NET", net);
    let node = options.dedicated.map(|workload| format!("dedicated = \"{workload}\"\n")).unwrap_or_default();
    let source = match options.source {
        EndpointSource::File => "file = \"endpoints.yaml\"".to_owned(),
        EndpointSource::Agent | EndpointSource::Test => {
            format!("control = \"novalet.sock\"\nnovalet_uid = {}", nix::unistd::getuid())
        }
    };
    let workers = options.workers;
    let lab = if options.lab { "[lab]\nallow_destinations = [\"127.0.0.0/8\"]\n" } else { "" };
    format!(
        "[node]\nid = \"node-1\"\nmode = \"dev\"\nworkers = {workers}\n{node}[endpoints]\n{source}\n\
         [policy]\nbundle = \"bundle.tar.gz\"\nkeys = \"keys.json\"\nstore = \"store\"\n{policy}\n\
         [identity]\n{identity}[guests]\nroot = \"guests\"\n[routes]\nmode = \"none\"\n\
         [resolver]\nhosts = {{ {} }}\n{resolver}\n[audit]\nfile = \"audit.jsonl\"\n{audit}\n[admin]\nsocket = \"admin.sock\"\n{lab}{sections}",
        hosts.join(", ")
    )
}
