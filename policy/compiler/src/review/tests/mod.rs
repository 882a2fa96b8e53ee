//! Fixtures for reviewing two bundles that differ in one respect.

use nova_bundle::{Claims, KeyPair, VerifyKeys, build};
use nova_engine::{REGO, dangerous_unverified};
use serde_json::{Value, json};

use super::*;
use crate::testing::{self, Signer};

mod approval;
mod bypasses;
mod risk_kinds;

const WORKLOADS: &str = "
trust_domain: n
endpoints:
  - {workload_id: x, tenant: t, labels: {app: x}, pod_uid: pod-x, workload_ip: 10.64.3.11}
  - {workload_id: y, tenant: t, labels: {app: y}, pod_uid: pod-y, workload_ip: 10.64.3.12}
  - {workload_id: z, tenant: t, labels: {app: raw}, pod_uid: pod-z, workload_ip: 10.64.3.13}
  - workload_id: service-a
    tenant: t
    pod_uid: pod-a
    workload_ip: 10.64.3.21
    ports:
      - {name: https, port: 443, target_port: 8080, mode: mtls, protocol: http}
      - {name: raw, port: 5432, mode: mtls, protocol: tcp}
      - {name: health, port: 8081, mode: tls, protocol: http}
      - {name: spare, port: 9000, mode: mtls, protocol: tcp}
  - workload_id: far
    tenant: t
    node: node-2
    pod_uid: pod-far
    workload_ip: 10.64.4.21
    ports: [{name: https, port: 443, mode: mtls, protocol: http}]
";

/// Rules common to both bundles.
const BASE: &str = "
external_cas: [{name: partner-ca, pem_file: partner.pem}]
credentials:
  - {name: stripe-live, form: bearer, hosts: [api.example.com, api.stripe.com], owner: security}
  - {name: stripe-test, form: bearer, hosts: [api.example.com], owner: security}
rules:
  - {id: x-to-a, tenant: t, from: {workload: x}, to: {workload: service-a, port: https}, http: {methods: [GET], paths: [/v1/orders]}}
  - {id: x-to-raw, tenant: t, from: {workload: x}, to: {workload: service-a, port: raw}}
  - {id: x-to-far, tenant: t, from: {workload: x}, to: {workload: far, port: https}, http: {methods: [GET], paths: [/f]}}
  - {id: x-out, tenant: t, from: {workload: x}, to: {external: api.example.com, port: 443}, http: {methods: [GET], paths: [/status]}}
  - {id: lb, tenant: t, from: {cidr: 10.64.0.0/16}, to: {workload: service-a, port: health}, http: {methods: [GET], paths: [/healthz]}}
  - {id: partner, tenant: t, from: {external_ca: partner-ca, uri: \"spiffe://partner/a/*\"}, to: {workload: service-a, port: https}, http: {methods: [GET], paths: [/p]}}
  - {id: by-label, tenant: t, from: {labels: {app: raw}}, to: {workload: service-a, port: raw}}
";

/// The sources of a test bundle.
#[derive(Clone)]
struct BundleSpec {
    rules: String,
    workloads: String,
    change: fn(&mut Value),
    rego: String,
}

fn unchanged() -> BundleSpec {
    BundleSpec { rules: BASE.to_owned(), workloads: WORKLOADS.to_owned(), change: |_| {}, rego: REGO.to_owned() }
}

/// Returns the base with one substring of the rules replaced.
fn edit(from: &str, to: &str) -> BundleSpec {
    unchanged().edit(from, to)
}

/// Returns the base with `rule` appended.
fn with_rule(rule: &str) -> BundleSpec {
    unchanged().with_rule(rule)
}

/// Returns the base with one substring of the workloads replaced.
fn edit_workloads(from: &str, to: &str) -> BundleSpec {
    assert!(WORKLOADS.contains(from), "{from:?} is not in the workloads");
    BundleSpec { workloads: WORKLOADS.replacen(from, to, 1), ..unchanged() }
}

/// Returns the base with its compiled data edited directly, in ways that the compiler would not produce.
fn edit_data(change: fn(&mut Value)) -> BundleSpec {
    BundleSpec { change, ..unchanged() }
}

impl BundleSpec {
    fn edit(mut self, from: &str, to: &str) -> Self {
        assert!(self.rules.contains(from), "{from:?} is not in the rules");
        self.rules = self.rules.replacen(from, to, 1);
        self
    }

    fn with_rule(mut self, rule: &str) -> Self {
        self.rules = format!("{}  - {rule}\n", self.rules);
        self
    }

    /// Prepends `rule`.
    fn with_first_rule(self, rule: &str) -> Self {
        self.edit("\nrules:\n", &format!("\nrules:\n  - {rule}\n"))
    }

    fn without_rule(mut self, rule: &str) -> Self {
        let (id, before) = (format!("{{id: {rule},"), self.rules.lines().count());
        self.rules = self.rules.lines().filter(|line| !line.contains(&id)).collect::<Vec<_>>().join("\n") + "\n";
        assert_eq!(self.rules.lines().count() + 1, before, "{rule}");
        self
    }

    fn data(&self) -> Value {
        let mut data = match testing::data(&self.rules, &self.workloads, "node-1") {
            Ok(data) => serde_json::to_value(data).unwrap(),
            Err(report) => panic!("invalid fixture:\n{report}"),
        };
        (self.change)(&mut data);
        data
    }
}

fn base_data() -> Value {
    unchanged().data()
}

fn signer(id: &'static str) -> Signer {
    Signer::new(id, &KeyPair::es256().unwrap())
}

fn pack_bundle(data: &Value, rego: &str, serial: u64, signer: &Signer) -> Vec<u8> {
    let manifest = json!({"revision": format!("node-1@{serial}"), "roots": ["nova"], "rego_version": 1,
        "metadata": {"serial": serial, "expires": 4_000_000_000_u64, "node": "node-1"}});
    let files = BTreeMap::from([
        (".manifest".to_owned(), manifest.to_string().into_bytes()),
        ("data.json".to_owned(), json!({"nova": data}).to_string().into_bytes()),
        ("nova/authz.rego".to_owned(), rego.as_bytes().to_vec()),
    ]);
    let claims = Claims { key_id: signer.id, scope: "node-1", issued_at: 1, expires: Some(4_000_000_000) };
    build(&files, &signer.key, &claims).unwrap()
}

fn load_bundle(data: &Value, rego: &str, serial: u64) -> VerifiedBundle {
    dangerous_unverified(&pack_bundle(data, rego, serial, &signer("author"))).unwrap()
}

/// Returns the risks of replacing `live` with `next`.
fn risks(live: &BundleSpec, next: &BundleSpec, in_use: Option<&str>) -> Vec<Risk> {
    let in_use = in_use.map(|text| InUse::parse(text).unwrap());
    let (live, next) = (load_bundle(&live.data(), &live.rego, 5), load_bundle(&next.data(), &next.rego, 6));
    compare(&live, &next, in_use.as_ref()).unwrap().risks
}

fn kinds(live: &BundleSpec, next: &BundleSpec) -> Vec<&'static str> {
    kind_names(&risks(live, next, None))
}

fn kind_names(risks: &[Risk]) -> Vec<&'static str> {
    let mut kinds: Vec<_> = risks.iter().map(|risk| risk.kind.as_str()).collect();
    kinds.dedup();
    kinds
}
