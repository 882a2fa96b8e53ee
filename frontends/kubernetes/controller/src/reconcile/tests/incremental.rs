//! Compares a controller that has followed a series of changes with one that sees only their result.

use std::collections::BTreeMap;
use std::sync::Arc;

use nova_kube_api::node_config::{NodeConfigSpec, SigningRecord};
use proptest::prelude::*;
use proptest::sample::{Index, select};
use serde_json::{Value, json};

use super::{Cluster, Job, Objects, World, WriteOutcome, put, shop};
use crate::reconcile::bundles::Fragment;
use crate::reconcile::job::Task;

const NAMESPACES: &[&str] = &["shop", "bank"];
const NAMES: &[&str] = &["web", "api"];
const POD_NAMES: &[&str] = &["web", "api", "extra"];

#[derive(Debug, Clone)]
enum Step {
    Put(Kind, Key, Value),
    Delete(Kind, Key),
    BindCredential {
        host: &'static str,
    },
    DeleteCredential,
    /// Starts all jobs that are ready, and finishes one running job.
    Work {
        job: Index,
        is_written: bool,
    },
    FailOver,
    Compare,
}

#[derive(Debug, Clone, Copy)]
enum Kind {
    Pod,
    Policy,
    Service,
}

#[derive(Debug, Clone, Copy)]
struct Key {
    namespace: &'static str,
    name: &'static str,
}

/// A NodeConfig without its serials, signatures and history.
#[derive(Debug, PartialEq)]
struct Published {
    bundles: BTreeMap<String, BundleContents>,
    spec: NodeConfigSpec,
}

#[derive(Debug, PartialEq)]
struct BundleContents {
    data: String,
    /// The test vectors.
    files: Vec<String>,
}

/// A cluster, and the jobs that its controller has started.
struct Simulation {
    world: World,
    running: Vec<Job>,
}

impl Simulation {
    fn apply(&mut self, step: Step) {
        let cluster = &mut self.world.cluster;
        match step {
            Step::Put(kind, key, manifest) => self.put(kind, key, manifest),
            Step::Delete(Kind::Pod, key) => delete(&mut cluster.pods, key),
            Step::Delete(Kind::Policy, key) => delete(&mut cluster.policies, key),
            Step::Delete(Kind::Service, key) => delete(&mut cluster.services, key),
            Step::BindCredential { host } => self.world.credential(host, "1"),
            Step::DeleteCredential => cluster.credentials = Objects::default(),
            Step::Work { job, is_written } => self.work(job, is_written),
            Step::FailOver => {
                self.running.clear();
                self.world.fail_over();
            }
            Step::Compare => self.compare(),
        }
    }

    fn put(&mut self, kind: Kind, Key { namespace, name }: Key, mut manifest: Value) {
        let metadata = json!({"namespace": namespace, "name": name, "uid": format!("{namespace}-{name}")});
        json_patch::merge(&mut manifest["metadata"], &metadata);

        let cluster = &mut self.world.cluster;
        match kind {
            Kind::Pod => self.world.pod(name, manifest),
            Kind::Policy => put(&mut cluster.policies, namespace, name, serde_json::from_value(manifest).unwrap()),
            Kind::Service => put(&mut cluster.services, namespace, name, serde_json::from_value(manifest).unwrap()),
        }
    }

    fn work(&mut self, job: Index, is_written: bool) {
        while let Some(job) = self.world.next_job() {
            self.running.push(job);
        }
        if self.running.is_empty() {
            return;
        }

        let mut job = self.running.remove(job.index(self.running.len()));
        if is_written {
            self.world.complete(job);
        } else {
            job.run(self.world.now_ms);
            self.world.reconciler.finish(job, WriteOutcome::Failed);
        }
    }

    fn compare(&mut self) {
        for job in self.running.drain(..) {
            self.world.complete(job);
        }
        self.world.reconcile();

        // A Service without pods keeps its last backends, which is the only history that valid Policies have.
        let mut fresh = World::new();
        fresh.cluster = Cluster { node_configs: Objects::default(), ..self.world.cluster.clone() };
        for state in Arc::make_mut(&mut fresh.cluster.policy_states).values_mut() {
            Arc::make_mut(state).spec.gate = None;
        }
        fresh.fail_over();
        fresh.reconcile();

        assert_eq!(published(&self.world), published(&fresh));
    }
}

impl Published {
    fn new(mut spec: NodeConfigSpec) -> Self {
        let mut archives = std::mem::take(&mut spec.dedicated_bundles);
        archives.insert("shared".to_owned(), spec.bundle.take().unwrap());
        spec.signing = SigningRecord::default();
        spec.former_workloads.clear();
        spec.dedicated_signing.clear();

        let mut bundles = BTreeMap::new();
        for (name, archive) in archives {
            let bundle = nova_engine::dangerous_unverified(&archive.0).unwrap();
            let files = bundle.files().values().map(|file| String::from_utf8_lossy(file).into_owned()).collect();
            bundles.insert(name, BundleContents { data: bundle.data_json(), files });
        }
        Self { bundles, spec }
    }
}

fn published(world: &World) -> Vec<Published> {
    world.cluster.node_configs.values().map(|config| Published::new(config.spec.clone())).collect()
}

fn delete<T>(objects: &mut Objects<T>, key: Key) {
    Arc::make_mut(objects).remove(&(key.namespace.to_owned(), key.name.to_owned()));
}

prop_compose! {
    fn key(names: &'static [&'static str])(namespace in select(NAMESPACES), name in select(names)) -> Key {
        Key { namespace, name }
    }
}

prop_compose! {
    fn pod()(
        account in select(NAMES),
        app in select(NAMES),
        node in "n1|n2",
        isolation in "shared|dedicated",
        port in 8080..8082,
    ) -> Value {
        let containers = json!([{"name": "app", "ports": [{"name": "http", "containerPort": port}]}]);
        json!({
            "metadata": {"labels": {"app": app}, "annotations": {"nova.io/isolation": isolation}},
            "spec": {"serviceAccountName": account, "nodeName": node, "containers": containers},
        })
    }
}

prop_compose! {
    fn service()(app in select(NAMES)) -> Value {
        json!({"spec": {"selector": {"app": app}, "ports": [{"name": "http", "port": 80, "targetPort": "http"}]}})
    }
}

prop_compose! {
    /// Generates a rule with at least one side in the namespace `own`.
    fn rule(own: &'static str)(
        from in key(NAMES),
        to in key(NAMES),
        has_selector in any::<bool>(),
        form in 0..5,
        path in "/[ab]",
    ) -> Value {
        let mut rule = json!({"from": {"namespace": own}, "http": {"methods": ["GET"], "paths": [path]}});
        rule["to"] = match form {
            0 => json!({"namespace": to.namespace, "workload": to.name, "port": "http"}),
            1 => json!({"namespace": to.namespace, "labels": {"app": to.name}, "port": "http"}),
            2 => json!({"namespace": to.namespace, "service": to.name, "port": "http"}),
            _ => json!({"external": "a.test", "port": 443}),
        };

        if has_selector {
            rule["from"]["labels"] = json!({"app": from.name});
        } else {
            rule["from"]["workload"] = json!(from.name);
        }
        if rule["to"]["namespace"] == own {
            rule["from"]["namespace"] = json!(from.namespace);
        }
        if form == 4 {
            rule["credential"] = json!("key");
        }
        rule
    }
}

prop_compose! {
    fn put_policy()(key in key(NAMES))(
        rules in prop::collection::vec(rule(key.namespace), 0..5),
        key in Just(key),
    ) -> Step {
        Step::Put(Kind::Policy, key, json!({"spec": {"rules": rules}}))
    }
}

fn step() -> impl Strategy<Value = Step> {
    let kind = select(&[Kind::Pod, Kind::Policy, Kind::Service][..]);
    prop_oneof![
        8 => (key(POD_NAMES), pod()).prop_map(|(key, pod)| Step::Put(Kind::Pod, key, pod)),
        3 => (key(NAMES), service()).prop_map(|(key, service)| Step::Put(Kind::Service, key, service)),
        6 => put_policy(),
        3 => (kind, key(POD_NAMES)).prop_map(|(kind, key)| Step::Delete(kind, key)),
        2 => select(&["a.test", "b.test"][..]).prop_map(|host| Step::BindCredential { host }),
        1 => Just(Step::DeleteCredential),
        16 => (any::<Index>(), prop::bool::weighted(0.8)).prop_map(|(job, is_written)| Step::Work { job, is_written }),
        1 => Just(Step::FailOver),
        8 => Just(Step::Compare),
    ]
}

#[test]
fn unaffected_node_keeps_its_fragment() {
    let mut world = shop();
    world.pod("db", json!({"spec": {"nodeName": "n2"}}));
    let before = next_fragment(&mut world, "n2");
    world.reconcile();

    // The pod of another namespace has the node published again.
    world.pod("teller", json!({"metadata": {"namespace": "bank"}, "spec": {"nodeName": "n2"}}));
    world.policy("shop", "1", json!([]));
    assert!(Arc::ptr_eq(&before, &next_fragment(&mut world, "n2")));
}

/// Returns the fragment of `shop` with which `node` is next published.
fn next_fragment(world: &mut World, node: &str) -> Arc<Fragment> {
    let job = world.run_until(|job| job.name == node);
    let Task::Publish(publication) = &job.task else { unreachable!() };
    let fragment = publication.shares["shop"].fragment.clone().unwrap();

    world.complete(job);
    fragment
}

proptest! {
    #![proptest_config(ProptestConfig::with_cases(16))]

    #[test]
    fn incremental_matches_fresh(steps in prop::collection::vec(step(), 0..120)) {
        // Only a namespace that has had a Policy stores its Services.
        let mut world = shop();
        world.policy("bank", "2", json!([]));
        world.reconcile();

        let mut simulation = Simulation { world, running: Vec::new() };
        for step in steps {
            simulation.apply(step);
        }
        simulation.compare();
    }
}
