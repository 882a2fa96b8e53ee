//! The order of jobs, and the replacement of bundles that fail their self-test.

use std::cell::RefCell;

use nova_engine::engine::LoadError;

use super::job::Publisher;
use super::ledger::Record;
use super::tests::{complete, divide, new_signing, propose};
use super::*;

const NODES: usize = 200;
const MAX_JOBS: usize = 5 * NODES;

/// A publisher whose bundles are only their data. Those that mention `poison` fail their self-test.
#[derive(Default)]
pub(super) struct DataPublisher {
    pub(super) files: RefCell<BTreeMap<BundleId, String>>,
    /// The bundles that were written, in order.
    pub(super) written: RefCell<Vec<BundleId>>,
}

/// The workloads `wide/all` on every node, and `wide/one` and `small/one` on the last.
struct Fleet {
    state: State,
    table: TenantTables,
    signing: Arc<SigningConfig>,
    publisher: DataPublisher,
    stored: StoredBundles,
}

impl Publisher for DataPublisher {
    fn build(
        &self,
        _: &NodeData,
        json: Vec<u8>,
        _: EngineKind,
        _: &PublishOptions<'_>,
    ) -> Result<Vec<u8>, PublishError> {
        Ok(json)
    }

    fn test(&self, bundle: &[u8]) -> Result<(), PublishError> {
        if String::from_utf8_lossy(bundle).contains("poison") {
            return Err(LoadError::SelfTestEngineError { input: String::new() }.into());
        }
        Ok(())
    }

    fn write(&self, id: &BundleId, bundle: &[u8]) -> Result<(), DirectoryError> {
        self.files.borrow_mut().insert(id.clone(), String::from_utf8(bundle.to_vec()).unwrap());
        self.written.borrow_mut().push(id.clone());
        Ok(())
    }

    fn read(&self, id: &BundleId) -> Vec<u8> {
        self.files.borrow()[id].clone().into_bytes()
    }
}

impl Fleet {
    /// Publishes `rules`, each of which is written `TENANT/WORKLOAD/ID`.
    fn new(rules: &[&str]) -> Self {
        let mut pods: Vec<_> = (0..NODES).map(|node| ("wide", "all", node)).collect();
        pods.extend([("wide", "one", NODES - 1), ("small", "one", NODES - 1)]);

        let mut table = "endpoints:\n".to_owned();
        for (number, (tenant, name, node)) in (1..).zip(pods) {
            let pod = format!("pod_uid: p{number}, workload_ip: 10.0.0.{number}, node: n{node:03}");
            table += &format!("- {{tenant: {tenant}, workload_id: {name}, {pod}}}\n");
        }

        let mut fleet = Self {
            state: State::new(Gate::new("test"), Ledger::default()),
            table: divide(&table),
            signing: new_signing(),
            publisher: DataPublisher::default(),
            stored: StoredBundles::new(),
        };
        fleet.plan(rules);
        fleet.run_all();
        fleet
    }

    fn plan(&mut self, rules: &[&str]) {
        let mut text = "rules:\n".to_owned();
        for rule in rules {
            let [tenant, workload, id] = Vec::from_iter(rule.split('/')).try_into().unwrap();
            let sides = format!("from: {{workload: {workload}}}, to: {{external: {id}.test, port: 443}}");
            text += &format!("- {{id: {id}, tenant: {tenant}, {sides}}}\n");
        }

        let inputs = Inputs {
            proposal: &propose(&[("rules.yaml", text)]),
            site: &Default::default(),
            approvals: Approvals::NotRequired,
            signing: &self.signing,
            has_new_policy: true,
            table: &self.table,
            nodes: &[],
            stored: &self.stored,
        };
        let _ = self.state.plan(&inputs, 0);
    }

    fn run_next(&mut self) -> bool {
        let Some(job) = self.state.next_job(&self.stored) else { return false };
        complete(&mut self.state, job, &self.publisher, &mut self.stored);
        true
    }

    /// Returns the number of bundles that were written.
    fn run_all(&mut self) -> usize {
        self.publisher.written.take();
        assert!((0..MAX_JOBS).any(|_| !self.run_next()), "the jobs never end");
        self.publisher.written.take().len()
    }

    /// Runs jobs until the last node has a bundle without `rule` that it would accept, and returns their number.
    fn jobs_until_revoked(&mut self, rule: &str) -> usize {
        let mut count = 0;
        while self.mentions(rule) || self.mentions("poison") {
            assert!(count < MAX_JOBS && self.run_next(), "{rule} stays in force");
            count += 1;
        }
        count
    }

    fn mentions(&self, text: &str) -> bool {
        self.publisher.files.borrow()[&last_node()].contains(text)
    }

    fn record(&self) -> &Record {
        self.state.scheduler.ledger.record(&last_node()).unwrap()
    }
}

fn last_node() -> BundleId {
    format!("n{:03}", NODES - 1).try_into().unwrap()
}

#[test]
fn revocation_overtakes_wide_change() {
    for rule in ["small/one/revoked", "wide/one/revoked"] {
        let mut fleet = Fleet::new(&[rule]);
        fleet.plan(&[rule, "wide/all/added"]);
        fleet.run_next();

        fleet.plan(&["wide/all/added"]);
        assert!(fleet.jobs_until_revoked("revoked") <= 2, "{rule}");

        fleet.run_all();
        assert!(fleet.publisher.files.borrow().values().all(|bundle| bundle.contains("added")));
    }
}

#[test]
fn publishes_whole_change_before_its_self_tests() {
    let mut fleet = Fleet::new(&[]);
    fleet.plan(&["wide/all/added"]);
    for _ in 0..NODES {
        fleet.run_next();
    }
    assert!(fleet.mentions("added") && !fleet.record().is_tested);
    assert_eq!(fleet.state.scheduler.pending_count(), 0);

    assert_eq!(fleet.run_all(), 0);
    assert!(fleet.record().is_tested);
}

#[test]
fn slow_job_overwrites_no_newer_bundle() {
    let mut fleet = Fleet::new(&[]);
    fleet.plan(&["small/one/revoked"]);
    let slow = fleet.state.next_job(&fleet.stored).unwrap();

    fleet.plan(&["small/one/other"]);
    fleet.run_all();
    complete(&mut fleet.state, slow, &fleet.publisher, &mut fleet.stored);

    fleet.run_all();
    assert!(fleet.mentions("other") && !fleet.mentions("revoked"));
}

#[test]
fn replaces_rejected_bundle_without_its_tenant() {
    let mut fleet = Fleet::new(&["small/one/kept", "small/one/revoked"]);
    fleet.plan(&["small/one/kept", "wide/all/poison"]);

    assert!(fleet.jobs_until_revoked("revoked") <= 6);
    assert!(fleet.mentions("kept"));

    fleet.run_all();
    assert!(fleet.publisher.files.borrow().values().all(|bundle| !bundle.contains("poison")));
    assert_eq!(fleet.state.status(&Proposal::default()).failed.len(), NODES);
}

#[test]
fn known_failure_reaches_no_node_again() {
    let mut fleet = Fleet::new(&["small/one/revoked", "wide/one/poison"]);
    fleet.plan(&["wide/one/poison"]);
    assert_eq!(fleet.jobs_until_revoked("revoked"), 1);
}

#[test]
fn changing_tenant_cannot_avoid_self_test() {
    let mut fleet = Fleet::new(&["small/one/revoked"]);
    for rule in ["wide/one/poison-1", "wide/one/poison-2"] {
        fleet.plan(&[rule]);
        fleet.run_next();
    }
    assert!(!fleet.mentions("revoked") && !fleet.mentions("poison"));
}

#[test]
fn repairs_bundle_that_is_damaged_during_its_test() {
    let mut fleet = Fleet::new(&[]);
    fleet.plan(&["small/one/added"]);
    fleet.run_next();
    let test = fleet.state.next_job(&fleet.stored).unwrap();

    fleet.stored.remove(&last_node());
    fleet.plan(&["small/one/added"]);
    complete(&mut fleet.state, test, &fleet.publisher, &mut fleet.stored);
    assert_eq!(fleet.run_all(), 1);
}

#[test]
fn remembers_exclusions_until_data_changes() {
    let mut fleet = Fleet::new(&["wide/one/poison"]);
    assert_eq!(fleet.record().excluded.len(), 1);

    let record: Record = serde_json::from_value(serde_json::json!(fleet.record())).unwrap();
    let ledger = Ledger::new(fleet.state.scheduler.ledger.durable().clone(), [(last_node(), record)].into());
    fleet.state = State::new(Gate::new("test"), ledger);

    fleet.plan(&["wide/one/poison"]);
    assert_eq!(fleet.run_all(), NODES - 1, "only the other nodes have lost their records");
    assert_eq!(fleet.record().excluded.len(), 1);

    fleet.plan(&["wide/one/repaired"]);
    assert_eq!(fleet.run_all(), 1);
    assert!(fleet.mentions("repaired") && fleet.record().excluded.is_empty());
}
