//! Generates the rules and the workload table of a platform.
//!
//! A tenant has 15 workloads of 10 replicas, which are scattered over the nodes. Each workload calls three others and one
//! external host, and may call `platform/auth` and `platform/config`. These run on 5% and 1% of the nodes, and admit
//! every tenant's `"*"`. `platform/logs` runs on every node.

use std::collections::{BTreeMap, BTreeSet};
use std::hash::{BuildHasher, BuildHasherDefault, DefaultHasher};
use std::net::Ipv4Addr;
use std::path::{Path, PathBuf};
use std::{fs, io};

pub(super) const PODS_PER_NODE: usize = 30;
pub(super) const PLATFORM: &str = "platform";
/// The tenant that the benchmark edits, and the workload whose calls it revokes.
pub(super) const TENANT: &str = "team-0000";
pub(super) const CALLER: &str = "service-0";

const WORKLOADS: usize = 15;
const REPLICAS: usize = 10;
const POPULAR: [&str; 2] = ["auth", "config"];
const FIRST_ADDRESS: Ipv4Addr = Ipv4Addr::new(10, 64, 0, 0);

/// The input files of a controller, in one directory.
pub(super) struct Inputs {
    dir: PathBuf,
    pub(super) node_count: usize,
    pods: BTreeMap<String, Vec<Pod>>,
    /// The rules of each tenant. Each is one line, and starts with its ID.
    rules: BTreeMap<String, Vec<String>>,
    /// The number of pods so far, from which a new one gets its UID and its address.
    created: u32,
}

struct Pod {
    workload: String,
    number: u32,
    node: usize,
}

impl Inputs {
    pub(super) fn new(dir: &Path, node_count: usize) -> Self {
        let mut inputs =
            Self { dir: dir.to_owned(), node_count, pods: BTreeMap::new(), rules: BTreeMap::new(), created: 0 };

        for (workload, step) in [("logs", 1), ("auth", 20), ("config", 100)] {
            for node in (0..node_count).step_by(step) {
                inputs.add_pod(PLATFORM, workload, node);
            }
        }

        let pod_count = node_count * PODS_PER_NODE - inputs.pod_count();
        let mut slots = Vec::from_iter(0..pod_count);
        slots.sort_by_cached_key(|slot| BuildHasherDefault::<DefaultHasher>::default().hash_one(slot));

        for (index, slot) in slots.into_iter().enumerate() {
            let tenant = format!("team-{:04}", index / (WORKLOADS * REPLICAS));
            if !inputs.pods.contains_key(&tenant) {
                inputs.add_tenant_rules(&tenant);
            }
            inputs.add_pod(&tenant, &format!("service-{}", index % WORKLOADS), slot % node_count);
        }

        inputs
    }

    pub(super) fn pod_count(&self) -> usize {
        self.pods.values().map(Vec::len).sum()
    }

    pub(super) fn tenant_count(&self) -> usize {
        self.pods.len()
    }

    pub(super) fn rule_count(&self) -> usize {
        self.rules.values().map(Vec::len).sum()
    }

    pub(super) fn nodes_of(&self, tenant: &str, workload: &str) -> BTreeSet<usize> {
        self.pods[tenant].iter().filter(|pod| pod.workload == workload).map(|pod| pod.node).collect()
    }

    pub(super) fn add_pod(&mut self, tenant: &str, workload: &str, node: usize) {
        self.created += 1;
        let pod = Pod { workload: workload.to_owned(), number: self.created, node };
        self.pods.entry(tenant.to_owned()).or_default().push(pod);
    }

    /// Replaces the last pod of `tenant` with one on the next node that lacks its workload.
    pub(super) fn move_pod(&mut self, tenant: &str) {
        let Some(pod) = self.pods.get_mut(tenant).and_then(Vec::pop) else { return };
        let occupied = self.nodes_of(tenant, &pod.workload);

        let mut others = (1..self.node_count).map(|offset| (pod.node + offset) % self.node_count);
        let node = others.find(|node| !occupied.contains(node)).unwrap_or(pod.node);
        self.add_pod(tenant, &pod.workload, node);
    }

    pub(super) fn add_rule(&mut self, tenant: &str, id: &str, from: &str, to: &str, rest: &str) {
        let rule = format!("- {{id: {id}, tenant: {tenant}, from: {{{from}}}, to: {{{to}}}, {rest}}}\n");
        self.rules.entry(tenant.to_owned()).or_default().push(rule);
    }

    pub(super) fn remove_rule(&mut self, tenant: &str, id: &str) {
        let start = format!("- {{id: {id},");
        self.rules.entry(tenant.to_owned()).or_default().retain(|rule| !rule.starts_with(&start));
    }

    pub(super) fn write_all(&self) -> io::Result<()> {
        fs::create_dir(self.dir.join("workloads"))?;
        fs::create_dir(self.dir.join("rules"))?;

        for tenant in self.pods.keys() {
            self.write_pods(tenant)?;
            self.write_rules(tenant)?;
        }
        Ok(())
    }

    pub(super) fn write_pods(&self, tenant: &str) -> io::Result<()> {
        let mut text = "endpoints:\n".to_owned();
        for Pod { workload, number, node } in &self.pods[tenant] {
            let address = Ipv4Addr::from_bits(FIRST_ADDRESS.to_bits() + number);
            text += &format!(
                "- {{workload_id: {workload}, tenant: {tenant}, pod_uid: 00000000-0000-4000-8000-{number:012}, \
                 workload_ip: {address}, node: node-{node}, labels: {{app: {workload}}}, \
                 ports: [{{name: http, port: 8080, target_port: 8080, mode: mtls, protocol: http}}]}}\n"
            );
        }

        self.replace(&format!("workloads/{tenant}.yaml"), &text)
    }

    pub(super) fn write_rules(&self, tenant: &str) -> io::Result<()> {
        self.replace(&format!("rules/{tenant}.yaml"), &self.rules[tenant].concat())
    }

    fn add_tenant_rules(&mut self, tenant: &str) {
        for index in 0..WORKLOADS {
            let from = format!("workload: service-{index}");
            for offset in 1..=3 {
                let callee = format!("service-{}", (index + offset) % WORKLOADS);
                let to = format!("workload: {callee}, port: http");
                let http = format!("http: {{methods: [GET, POST], paths: ['/v1/{callee}/**', /health]}}");
                self.add_rule(tenant, &format!("s{index}-to-{callee}"), &from, &to, &http);
            }

            let to = format!("external: api{index}.{tenant}.example.com, port: 443");
            self.add_rule(tenant, &format!("s{index}-out"), &from, &to, "");
        }

        for callee in POPULAR {
            let to = format!("tenant: {PLATFORM}, workload: {callee}, port: http");
            self.add_rule(tenant, &format!("to-{callee}"), "workload: '*'", &to, "");

            let from = format!("tenant: {tenant}, workload: '*'");
            self.add_rule(PLATFORM, &format!("{tenant}-{callee}"), &from, &to, "");
        }
    }

    fn replace(&self, name: &str, text: &str) -> io::Result<()> {
        fs::write(self.dir.join("new"), text)?;
        fs::rename(self.dir.join("new"), self.dir.join(name))
    }
}
