//! Options for a test node: its endpoints, rules and supervisor configuration.

use std::collections::BTreeMap;
use std::path::Path;

use nova_identity::DevCa;
use serde_json::{Value, json};

use crate::{SupervisorConfig, yaml_patch};

/// Default endpoints. `NET` stands for the first three octets of the node's subnet, and `half_close` is added at
/// startup.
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

/// Default rules, used by most tests.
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

/// The supervisor's source of endpoints.
#[derive(Clone, Copy, PartialEq, Eq)]
pub enum EndpointSource {
    /// `endpoints.yaml`, which the supervisor watches.
    File,
    /// A fake node agent that serves `endpoints.yaml`. See [`NodeOptions::with_agent`].
    Agent,
    /// The test itself, listening on the control socket in the node's directory.
    Test,
}

/// Options for starting a test node.
pub struct NodeOptions {
    pub rules: String,
    /// Whether the rules must also pass `nova-policy lint`, which `bundle build` does not require.
    pub lint: bool,
    pub endpoints: String,
    /// The workload of a dedicated supervisor. With `None`, the supervisor serves all shared workloads.
    pub dedicated: Option<&'static str>,
    pub source: EndpointSource,
    /// Number of data-plane threads.
    pub workers: usize,
    /// Static DNS entries in addition to the workload and `*.test` names. An empty address removes the name.
    pub hosts: Vec<(String, String)>,
    /// Whether guest links support half-close. If not, connections are framed.
    pub half_close: bool,
    pub lab: bool,
    /// The supervisor's `[node] mode`.
    pub mode: &'static str,
    /// The supervisor's `RLIMIT_NOFILE`.
    pub max_fds: Option<u64>,
    /// The supervisor's `RLIMIT_AS`, in bytes.
    pub max_address_space: Option<u64>,
    /// Extra lines for `[identity]`, or the whole section if it starts with `source`.
    pub identity: String,
    /// Extra configuration sections.
    pub sections: String,
    /// Hook that creates files in the node's directory before the supervisor starts.
    pub prepare: fn(&Path, &DevCa),
    /// The supervisor's `RUST_LOG` filter.
    pub log: &'static str,
    /// Environment variables for the supervisor. `DIR` in a value is replaced with the node's directory.
    pub env: Vec<(&'static str, &'static str)>,
    /// Extra lines for `[policy]`.
    pub policy: &'static str,
    /// Extra lines for `[audit]`.
    pub audit: &'static str,
    /// Body of the `[routes]` section.
    pub routes: String,
    /// Extra lines for `[resolver]`.
    pub resolver: &'static str,
}

impl Default for NodeOptions {
    fn default() -> Self {
        Self {
            rules: RULES.to_owned(),
            lint: true,
            endpoints: ENDPOINTS.to_owned(),
            dedicated: None,
            source: EndpointSource::File,
            workers: 2,
            hosts: Vec::new(),
            half_close: true,
            lab: true,
            mode: "dev",
            max_fds: None,
            max_address_space: None,
            identity: String::new(),
            sections: String::new(),
            prepare: |_, _| {},
            log: "warn,nova_identity=debug,nova_supervisor=debug,nova_supervisor::control=warn",
            env: Vec::new(),
            policy: "",
            audit: "",
            routes: "mode = \"none\"".to_owned(),
            resolver: "",
        }
    }
}

impl NodeOptions {
    /// Applies a merge patch (RFC 7396) to one rule.
    pub fn edit_rule(self, id: &str, patch: Value) -> Self {
        Self { rules: yaml_patch::edit_rule(&self.rules, id, patch), ..self }
    }

    /// Appends `rules`, given as items of the YAML rule list.
    pub fn with_rules(self, rules: &str) -> Self {
        Self { rules: format!("{}{rules}", self.rules), ..self }
    }

    /// Applies a merge patch (RFC 7396) to one endpoint.
    pub fn edit_endpoint(self, workload: &str, patch: Value) -> Self {
        Self { endpoints: yaml_patch::edit_endpoint(&self.endpoints, workload, patch), ..self }
    }

    /// Makes `pod` an endpoint of `workload`, given as `TENANT/NAME`.
    pub fn with_workload(self, pod: &str, workload: &str) -> Self {
        let (tenant, name) = workload.split_once('/').unwrap();
        self.edit_endpoint(pod, json!({"tenant": tenant, "workload_id": name}))
    }

    /// Adds port 8080 to `service-a`, on which `NET.96/28` may read orders over plaintext HTTP.
    pub fn with_plain_port(self) -> Self {
        let rule = "  - {id: outside-to-a-plain, tenant: t, from: {cidr: NET.96/28}, \
            to: {workload: service-a, port: plain}, http: {methods: [GET], paths: ['/v1/orders/**']}}\n";
        self.with_port("{name: plain, port: 8080, target_port: 18080, mode: tcp, protocol: http}").with_rules(rule)
    }

    /// Adds a static DNS entry.
    pub fn with_host(mut self, name: &str, address: &str) -> Self {
        self.hosts.push((name.to_owned(), address.to_owned()));
        self
    }

    pub fn with_limits(self, workload: &str, limits: Value) -> Self {
        self.edit_endpoint(workload, json!({"limits": limits}))
    }

    /// Returns whether the supervisor should serve `workload`.
    pub(crate) fn serves(&self, workload: &str) -> bool {
        let endpoints = yaml_patch::endpoints(&self.endpoints);
        let Some(entry) = endpoints.iter().find(|entry| entry["workload_id"] == workload) else { return false };
        (entry["isolation"] == "dedicated").then_some(workload) == self.dedicated
    }

    /// Adds a port, given as a YAML mapping, to `service-a`.
    pub fn with_port(self, port: &str) -> Self {
        let port = yaml_patch::parse(port);
        let name = port["name"].as_str().unwrap();
        self.edit_endpoint("service-a", json!({"ports": {name: port}}))
    }
}

/// Renders the configuration of the supervisor in `slot`. Slot 1 runs in a subdirectory of slot 0.
pub(crate) fn render_config(net: &str, options: &NodeOptions, ca_fd: i32, slot: u8) -> String {
    let shared_dir = Path::new(if slot == 0 { "" } else { ".." });
    let mut config = SupervisorConfig::default()
        .set("node.mode", options.mode)
        .set("node.workers", options.workers)
        .set("node.slot", slot)
        .policy_dir(shared_dir)
        .set("guests.root", shared_dir.join("guests"))
        .set("resolver.hosts", static_hosts(net, options));

    config = match options.source {
        EndpointSource::File => config.set("endpoints.file", shared_dir.join("endpoints.yaml")),
        EndpointSource::Agent | EndpointSource::Test => config
            .control_socket(shared_dir.join("novalet.sock"))
            .set("endpoints.novalet_uid", nix::unistd::getuid().as_raw()),
    };

    if let Some(workload) = options.dedicated {
        config = config.set("node.dedicated", workload);
    }
    if !options.identity.starts_with("source") {
        config = config.set("identity.ca_fd", ca_fd);
    }
    if options.lab {
        config = config.allow_loopback();
    }

    config
        .merge_section("policy", options.policy)
        .merge_section("identity", &options.identity)
        .merge_section("routes", &options.routes)
        .merge_section("resolver", &options.resolver.replace("NET", net))
        .merge_section("audit", options.audit)
        .merge(&options.sections.replace("NET", net))
        .to_string()
}

/// Returns the addresses of the names that resolve without DNS.
fn static_hosts<'a>(net: &str, options: &'a NodeOptions) -> BTreeMap<&'a str, Vec<String>> {
    let mut hosts = BTreeMap::new();
    hosts.insert("service-a.t.nova", vec![format!("{net}.21")]);
    hosts.insert("b.t.nova", vec![format!("{net}.31")]);
    for name in ["plain.test", "api.test", "up.test", "tcp.test", "dep.test"] {
        hosts.insert(name, vec![format!("{net}.80")]);
    }

    for (name, addresses) in &options.hosts {
        if addresses.is_empty() {
            hosts.remove(name.as_str());
        } else {
            let addresses = addresses.split(',').map(|address| address.trim().replace("NET", net));
            hosts.insert(name.as_str(), addresses.collect());
        }
    }

    hosts
}
