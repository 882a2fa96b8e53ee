//! Tests of whole reconciliations, by the decisions of the resulting bundles.

mod disclosure;
mod fairness;
mod identity;
mod incremental;
mod migration;
mod outages;
mod ports;
mod revocations;

use std::collections::{BTreeMap, BTreeSet};
use std::sync::Arc;
use std::sync::atomic::Ordering;

use kube::ResourceExt;
use kube::api::ObjectMeta;
use nova_bundle::VerifyKeys;
use nova_engine::input::{Input, Peer};
use nova_engine::reference;
use nova_kube_api::names::REQUIRE_PROFILES_LABEL;
use nova_kube_api::node_config::{NodeConfigSpec, NodeConfigStatus};
use nova_kube_api::policy::Policy;
use nova_kube_api::sealed::{SealContext, SealingKey};
use nova_policy::publish::EngineKind;
use nova_proto::ids::SpiffeId;
use serde_json::{Value, json};

use super::*;
use crate::cache::{Objects, by_name};
use crate::cluster::Cluster;
use crate::credentials::StoredSecret;
use crate::keys::Keys;
use crate::metrics::Metrics;
use crate::writes::{Write, WriteOutcome};

/// A cluster with the namespaces `shop` and `bank` and the nodes `n1` and `n2`, whose writes all succeed.
struct World {
    cluster: Cluster,
    settings: Arc<Settings>,
    keys: Arc<Keys>,
    metrics: Arc<Metrics>,
    reconciler: Reconciler,
    now_ms: u64,
    /// The NodeConfigs that the last reconciliation wrote, in order.
    written: Vec<String>,
    /// The last status of each object, by `NAMESPACE/NAME`.
    statuses: BTreeMap<String, Value>,
}

impl World {
    fn new() -> Self {
        let mut cluster = Cluster::default();
        for (objects, names) in [(&mut cluster.nodes, ["n1", "n2"]), (&mut cluster.namespaces, ["shop", "bank"])] {
            for name in names {
                put(objects, "", name, ObjectMeta { name: Some(name.to_owned()), ..ObjectMeta::default() });
            }
        }

        let settings = Arc::new(Settings::new("example.org".to_owned(), None, EngineKind::Rego, Vec::new()).unwrap());
        let keys = Arc::new(Keys::for_tests());
        let metrics = Arc::<Metrics>::default();
        let reconciler = Reconciler::new(Arc::clone(&settings), Arc::clone(&keys), Arc::clone(&metrics));
        let now_ms = 1_800_000_000_000;
        Self { cluster, settings, keys, metrics, reconciler, now_ms, written: Vec::new(), statuses: BTreeMap::new() }
    }

    fn pod(&mut self, name: &str, patch: Value) {
        let pod = crate::pods::tests::pod(name, &patch).unwrap();
        put(&mut self.cluster.pods, &pod.namespace.clone(), name, pod);
    }

    fn policy(&mut self, namespace: &str, uid: &str, rules: Value) {
        let metadata = json!({"name": "p", "namespace": namespace, "uid": uid});
        let policy: Policy = serde_json::from_value(json!({"metadata": metadata, "spec": {"rules": rules}})).unwrap();
        put(&mut self.cluster.policies, namespace, "p", policy);
    }

    /// Binds the Credential `key` to `shop/web`. `version` is that of its Secret.
    fn credential(&mut self, host: &str, version: &str) {
        let secret = json!({"metadata": {"resourceVersion": version}, "data": {"value": "czNjcmV0"}});
        let secret = StoredSecret::from_secret(serde_json::from_value(secret).unwrap()).unwrap();
        put(&mut self.cluster.secrets, "nova", "key", secret);

        let workloads = json!({"namespace": "shop", "serviceAccounts": ["web"]});
        let spec =
            json!({"form": "bearer", "hosts": [host], "workloads": workloads, "source": {"secret": {"name": "key"}}});
        let credential = serde_json::from_value(json!({"metadata": {"name": "key"}, "spec": spec})).unwrap();
        put(&mut self.cluster.credentials, "", "key", credential);
    }

    fn publish_sealing_key(&mut self) -> SealingKey {
        let key = SealingKey::generate().unwrap();
        let mut config = by_name(&self.cluster.node_configs, "n1").unwrap().clone();
        config.status = Some(NodeConfigStatus { sealing_key: Some(key.public_key()), ..Default::default() });
        put(&mut self.cluster.node_configs, "", "n1", config);
        key
    }

    /// Reconciles, and returns the nodes whose NodeConfig changed.
    fn reconcile(&mut self) -> Vec<String> {
        self.written.clear();
        while let Some(job) = self.next_job() {
            self.complete(job);
        }
        BTreeSet::from_iter(self.written.clone()).into_iter().collect()
    }

    fn next_job(&mut self) -> Option<Job> {
        self.reconciler.update(self.cluster.clone(), self.now_ms);
        self.reconciler.retry();
        self.reconciler.next_job()
    }

    fn complete(&mut self, mut job: Job) {
        let writes = job.run(self.now_ms);
        self.write(writes);
        self.reconciler.finish(job, WriteOutcome::Written);
    }

    /// Completes jobs until one matches, and returns that one as if it were still running.
    fn run_until(&mut self, matches: impl Fn(&Job) -> bool) -> Job {
        loop {
            let job = self.next_job().unwrap();
            if matches(&job) {
                return job;
            }
            self.complete(job);
        }
    }

    fn write(&mut self, writes: Vec<Write>) {
        for write in writes {
            match write {
                Write::PolicyState(state) => put(&mut self.cluster.policy_states, "", &state.name_any(), *state),
                Write::NodeConfig(mut config) => {
                    let live = by_name(&self.cluster.node_configs, &config.name_any());
                    config.status = live.and_then(|live| live.status.clone());
                    self.written.push(config.name_any());
                    put(&mut self.cluster.node_configs, "", &config.name_any(), *config);
                }
                Write::Status(update) => {
                    let (namespace, name) = update.key();
                    self.statuses.insert(format!("{namespace}/{name}"), update.patch["status"].clone());
                }
                Write::NodeLabels { .. } | Write::PodInventory(_) => {}
            }
        }
    }

    fn fail_over(&mut self) {
        self.reconciler =
            Reconciler::new(Arc::clone(&self.settings), Arc::clone(&self.keys), Arc::clone(&self.metrics));
        let gates = self.reconciler.start(self.cluster.clone(), self.now_ms);
        self.write(gates);
    }

    /// Puts the current rules in force, and restarts with approvers.
    fn require_approvals(&mut self) {
        self.reconcile();

        let approvers = Some(VerifyKeys::default());
        self.settings =
            Arc::new(Settings::new("example.org".to_owned(), approvers, EngineKind::Rego, Vec::new()).unwrap());
        self.fail_over();
        self.reconcile();
    }

    /// Returns the number of bundles that were signed since the last call.
    fn take_signed(&self) -> u64 {
        self.metrics.signed_bundles.swap(0, Ordering::Relaxed)
    }

    fn spec(&self) -> &NodeConfigSpec {
        &by_name(&self.cluster.node_configs, "n1").unwrap().spec
    }

    /// Reconciles, and returns whether `n1` lets `caller` connect to a port of `callee`. Both are `TENANT/NAME`.
    fn admits(&mut self, caller: &str, callee: &str, port: &str) -> bool {
        self.reconcile();
        let id = SpiffeId::new(format!("spiffe://example.org/t/{}", caller.replace('/', "/w/"))).unwrap();
        let input = Input::ingress_connect(callee, port, &Peer::Local(id), [10, 0, 0, 1].into());
        let data = data(&self.spec().bundle.as_ref().unwrap().0);
        reference::decide(&data, &input).allow
    }
}

fn put<T>(objects: &mut Objects<T>, namespace: &str, name: &str, object: T) {
    Arc::make_mut(objects).insert((namespace.to_owned(), name.to_owned()), Arc::new(object));
}

fn data(bundle: &[u8]) -> nova_engine::data::NodeData {
    let mut json: Value =
        serde_json::from_str(&nova_engine::dangerous_unverified(bundle).unwrap().data_json()).unwrap();
    serde_json::from_value(json["nova"].take()).unwrap()
}

fn rule(from: &str, to: &str, port: Value) -> Value {
    json!({"from": {"workload": from}, "to": {"workload": to, "port": port}})
}

/// Returns a world in which `web` may call `api`.
fn shop() -> World {
    let mut world = World::new();
    ["web", "api"].into_iter().for_each(|name| world.pod(name, json!({})));
    world.policy("shop", "1", json!([rule("web", "api", json!("http"))]));
    assert!(world.admits("shop/web", "shop/api", "http-8080"));
    world
}

#[test]
fn port_name_stands_for_each_workloads_own_number() {
    let mut world = shop();
    let ports = json!([{"name": "http", "containerPort": 80}, {"name": "http-admin", "containerPort": 8080}]);
    world.pod("api", json!({"metadata": {"labels": {"tier": "x"}}}));

    world.pod(
        "db",
        json!({"metadata": {"labels": {"tier": "x"}}, "spec": {"containers": [{"name": "a", "ports": ports}]}}),
    );

    world.policy("shop", "1", json!([{"from": {"workload": "web"}, "to": {"labels": {"tier": "x"}, "port": "http"}}]));
    assert!(world.admits("shop/web", "shop/api", "http-8080") && world.admits("shop/web", "shop/db", "http-80"));
    assert!(!world.admits("shop/web", "shop/db", "http-8080"));

    world.policy("shop", "1", json!([rule("web", "db", json!(8080))]));
    assert!(world.admits("shop/web", "shop/db", "http-8080") && !world.admits("shop/web", "shop/db", "http-80"));
}

#[test]
fn apps_of_one_account_can_share_a_port_name() {
    let mut world = shop();
    let annotations = json!({"nova.io/ports": r#"[{"port": 8080, "mode": "tcp"}]"#});
    world.pod("public", json!({"metadata": {"annotations": annotations}, "spec": {"serviceAccountName": "api"}}));
    assert!(world.admits("shop/web", "shop/api", "http-8080"));
    assert!(world.admits("shop/web", "shop/api", "http-8080-plain"));
}

#[test]
fn namespace_cannot_grant_itself_anothers_workload() {
    let mut world = shop();
    world.pod("thief", json!({"metadata": {"namespace": "bank"}}));
    let to = json!({"workload": "api", "namespace": "shop", "port": 8080});
    let half = json!({"from": {"workload": "thief", "namespace": "bank"}, "to": to});
    let mut forged = half.clone();
    forged["tenant"] = json!("shop");

    for rule in [&forged, &half] {
        world.policy("bank", "2", json!([rule]));
        assert!(!world.admits("bank/thief", "shop/api", "http-8080"));
    }

    world.policy("shop", "1", json!([half]));
    assert!(world.admits("bank/thief", "shop/api", "http-8080"));
}

#[test]
fn invalid_policy_keeps_its_form_until_deleted() {
    let mut world = shop();
    let broken = json!([rule("api", "web", json!("http")), {"from": {"workload": "web"}, "too": {}}]);
    world.policy("shop", "1", broken.clone());

    for _ in 0..2 {
        assert!(
            world.admits("shop/web", "shop/api", "http-8080") && !world.admits("shop/api", "shop/web", "http-8080")
        );
        world.fail_over();
    }

    world.policy("shop", "recreated", broken);
    assert!(!world.admits("shop/web", "shop/api", "http-8080"));
}

#[test]
fn unknown_reference_keeps_no_removed_rule() {
    let mut world = shop();
    let to = json!({"external": "a.test", "port": 443});
    let typo = json!({"from": {"workload": "web"}, "to": to, "http": {"paths": ["/"]}, "credential": "strpie"});
    world.policy("shop", "1", json!([typo, rule("api", "web", json!("http"))]));

    assert!(!world.admits("shop/web", "shop/api", "http-8080"));
    assert!(world.admits("shop/api", "shop/web", "http-8080"));
    assert_eq!(world.statuses["shop/p"]["state"], "Invalid");
}

#[test]
fn signs_only_changed_nodes() {
    let mut world = shop();
    let serial = world.spec().signing.serial;
    world.pod("web-2", json!({"spec": {"serviceAccountName": "web", "nodeName": "n2"}}));
    assert_eq!(world.reconcile(), ["n2"]);

    world.fail_over();
    world.now_ms -= 60_000;
    assert!(world.reconcile().is_empty());

    world.policy("shop", "1", json!([]));
    assert_eq!(world.reconcile(), ["n1", "n2"]);
    assert!(world.spec().signing.serial > serial);

    world.now_ms += 12 * 3_600_000;
    world.reconciler.resync();
    assert_eq!(world.reconcile(), ["n1", "n2"]);
}

#[test]
fn signs_again_after_clock_step() {
    let mut world = shop();
    let serial = world.spec().signing.serial;

    world.now_ms -= 61_000;
    world.reconciler.resync();
    assert_eq!(world.reconcile(), ["n1", "n2"]);
    assert!(world.spec().signing.serial > serial);
}

#[test]
fn dedicated_bundle_has_one_workload() {
    let mut world = shop();
    world.pod("api", json!({"metadata": {"annotations": {"nova.io/isolation": "dedicated"}}}));
    world.reconcile();
    assert_eq!(Vec::from_iter(data(&world.spec().dedicated_bundles["shop/api"].0).workloads.into_keys()), ["shop/api"]);
}

#[test]
fn exports_published_serials() {
    let mut world = shop();
    world.pod("api", json!({"metadata": {"annotations": {"nova.io/isolation": "dedicated"}}}));
    world.reconcile();

    let mut snapshot = nova_daemon::metrics::MetricsSnapshot::default();
    nova_daemon::component::Component::collect_metrics(&*world.metrics, &mut snapshot);
    let samples = json!(snapshot)["nova_controller_bundle_serial"]["samples"].clone();

    let spec = world.spec();
    for (bundle, record) in [("n1", &spec.signing), ("n1/shop/api", &spec.dedicated_signing["shop/api"])] {
        let sample = json!({"labels": [["bundle", bundle]], "value": {"gauge": record.serial}});
        assert!(samples.as_array().unwrap().contains(&sample), "{samples}");
    }
}

#[test]
fn oversized_namespace_cannot_block_revocations() {
    let mut world = shop();
    let ports: Vec<_> = (1..=256).map(|number| json!({"containerPort": number})).collect();
    let spec = json!({"serviceAccountName": "big", "containers": [{"name": "a", "ports": ports}]});
    (0..20)
        .for_each(|index| world.pod(&format!("big-{index}"), json!({"metadata": {"namespace": "bank"}, "spec": spec})));
    assert!(world.admits("shop/web", "shop/api", "http-8080"));
    assert_eq!((world.spec().pods.len(), world.spec().rejected_pods.len()), (2, 20));
    assert!(world.reconcile().is_empty());

    world.policy("shop", "1", json!([]));
    assert!(!world.admits("shop/web", "shop/api", "http-8080"));
}

#[test]
fn policy_schema_has_every_key_of_the_parser() {
    let crd = serde_json::to_value(<Policy as kube::CustomResourceExt>::crd()).unwrap();
    let rule = crd.pointer("/spec/versions/0/schema/openAPIV3Schema/properties/spec/properties/rules/items").unwrap();
    let parser = nova_policy::rules::schema().unwrap();
    for name in ["rule", "from", "to", "http", "grpc"] {
        let own = if name == "rule" { rule } else { &rule["properties"][name] };
        assert_eq!(own["x-kubernetes-preserve-unknown-fields"], true);
        for key in parser["$defs"][name]["properties"].as_object().unwrap().keys().filter(|key| *key != "tenant") {
            assert!(own["properties"][key]["description"].is_string(), "{name}.{key}");
        }
    }
}

#[test]
fn credential_is_sealed_for_bound_workloads_only() {
    let mut world = shop();
    world.pod("thief", json!({"metadata": {"namespace": "bank"}, "spec": {"serviceAccountName": "web"}}));
    world.reconcile();
    let key = world.publish_sealing_key();

    let mut bind = |host: &str| {
        world.credential(host, "1");
        world.reconcile();
        assert!(world.reconcile().is_empty());
        world.spec().clone()
    };

    let spec = bind("api.test");
    let holders = spec.pods.iter().filter(|(_, pod)| !pod.endpoint.credentials.is_empty());
    assert_eq!(Vec::from_iter(holders.map(|(uid, _)| uid)), ["web"]);

    let context = SealContext { node: "n1", namespace: "shop", name: "key" };
    assert_eq!(*context.open(&key, &spec.credentials["key"].data).unwrap(), b"s3cret");
    assert!(bind("*.test").credentials.is_empty());

    // While the namespace's rules lag, nodes get no value for other hosts than before.
    let mut moved = by_name(&world.cluster.credentials, "key").unwrap().clone();
    moved.spec.declaration.hosts = vec!["other.test".to_owned()];
    put(&mut world.cluster.credentials, "", "key", moved);
    let slow = world.run_until(|job| job.name == "shop");
    world.reconcile();
    assert!(world.spec().credentials.is_empty());
    world.complete(slow);
    world.reconcile();
    assert!(world.spec().credentials.contains_key("key"));

    // Nor can the namespace delay the removal of its Credential.
    world.cluster.credentials = Objects::default();
    let _slow = world.run_until(|job| job.name == "shop");
    world.reconcile();
    assert!(world.spec().credentials.is_empty());
}

#[test]
fn new_value_waits_for_dedicated_bundle() {
    let mut world = shop();
    world.pod("web", json!({"metadata": {"annotations": {"nova.io/isolation": "dedicated"}}}));
    world.publish_sealing_key();
    world.credential("old.test", "1");
    world.reconcile();
    let old = world.spec().credentials["key"].clone();

    for (host, version) in [("old.test", "1"), ("new.test", "2")] {
        world.credential(host, version);
        world.fail_over();
        let slow = world.run_until(|job| job.name == "shop");
        world.reconcile();
        assert_eq!(world.spec().credentials["key"].data, old.data);

        world.complete(slow);
        world.reconcile();
    }
    assert_ne!(world.spec().credentials["key"].version, old.version);
}

#[test]
fn size_limit_counts_escapes_of_the_api_server() {
    let mut world = shop();
    let labels = [(REQUIRE_PROFILES_LABEL.to_owned(), "true".to_owned())].into();
    put(&mut world.cluster.namespaces, "", "bank", ObjectMeta { labels: Some(labels), ..ObjectMeta::default() });
    let containers = json!([{"name": "a", "image": "<".repeat(280_000)}]);
    world.pod("big", json!({"metadata": {"namespace": "bank"}, "spec": {"containers": containers}}));
    assert!(world.admits("shop/web", "shop/api", "http-8080"));
    assert_eq!(Vec::from_iter(world.spec().rejected_pods.keys()), ["big"]);
}

#[test]
fn credential_chooses_its_ca() {
    let mut world = shop();
    let workloads = json!({"namespace": "shop", "serviceAccounts": ["web"]});
    let spec =
        json!({"form": "bearer", "hosts": ["a.test"], "workloads": workloads, "source": {"secret": {"name": "a"}}});
    let mut credential = json!({"metadata": {"name": "key"}, "spec": spec});
    let to = json!({"external": "a.test", "port": 443});
    let http = json!({"methods": ["GET"], "paths": ["/"]});
    world.policy("shop", "1", json!([{"from": {"workload": "web"}, "to": to, "http": http, "credential": "key"}]));

    for (ca, expected) in [(Value::Null, 1), (json!("private"), 0)] {
        credential["spec"]["ca"] = ca;
        put(&mut world.cluster.credentials, "", "key", serde_json::from_value(credential.clone()).unwrap());
        world.reconcile();
        assert_eq!(data(&world.spec().bundle.as_ref().unwrap().0).credentials.len(), expected);
    }
}
