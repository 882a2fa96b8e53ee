//! The core, driven with an in-memory store and an explicit clock.

use std::path::Path;
use std::sync::Mutex;

use nova_bundle::{KeyPair, SigningKey, VerifyKeys};

use super::job::{JobResult, Publisher};
use super::state_dir::StateDir;
use super::*;
use crate::compile::Compiled;
use crate::review::BundleSigner;
use crate::rules::{ObjectId, SourceText, parse_sources};

const START: u64 = 1_800_000_000;
const LIFETIME: u64 = 24 * 3600;
const A_TO_B: &str = "- {id: a-to-b, tenant: t, from: {workload: a}, to: {workload: b, port: web}}\n";
const C_OUT: &str = "- {id: c-out, tenant: t, from: {workload: c}, to: {external: c.example.com, port: 443}}\n";

struct Fixture {
    state: State,
    rules: Vec<(&'static str, String)>,
    /// Each workload with the rest of its row.
    rows: Vec<(&'static str, &'static str)>,
    signing: Arc<SigningConfig>,
    is_gated: bool,
    now: u64,
    files: BTreeMap<String, Vec<u8>>,
}

struct Reconciled {
    write: BTreeMap<BundleId, Vec<u8>>,
    status: Status,
}

/// Builds and tests real bundles, and keeps those that it writes.
#[derive(Default)]
struct MemoryPublisher(Mutex<BTreeMap<BundleId, Vec<u8>>>);

impl Publisher for MemoryPublisher {
    fn write(&self, id: &BundleId, bundle: &[u8]) -> Result<(), DirectoryError> {
        self.0.lock().unwrap().insert(id.clone(), bundle.to_vec());
        Ok(())
    }

    fn read(&self, id: &BundleId) -> Vec<u8> {
        self.0.lock().unwrap()[id].clone()
    }
}

impl Fixture {
    /// Publishes the first bundles of three nodes.
    fn new() -> Self {
        let mut fixture = Self {
            state: State::new(Gate::new("test"), Ledger::default()),
            rules: vec![("ab.yaml", A_TO_B.to_owned()), ("c.yaml", C_OUT.to_owned())],
            rows: vec![("a", "node: n1"), ("b", "node: n2"), ("c", "node: n3")],
            signing: new_signing(),
            is_gated: false,
            now: START,
            files: BTreeMap::new(),
        };
        assert_eq!(fixture.written(), ["n1", "n2", "n3"]);
        fixture
    }

    fn reconcile(&mut self) -> Reconciled {
        let row = |(index, (name, rest)): (usize, &(&str, &str))| {
            format!(
                "- {{workload_id: {name}, tenant: t, pod_uid: p{index}, workload_ip: 10.0.0.1{index}, {rest}, \
                 ports: [{{name: web, port: 443, mode: mtls, protocol: http}}]}}\n"
            )
        };

        let table = format!("endpoints:\n{}", self.rows.iter().enumerate().map(row).collect::<String>());
        let stored = self.files.iter().map(|(id, file)| (id.clone().try_into().unwrap(), StoredBundle::new(file)));
        let mut stored = stored.collect();

        let signer = BundleSigner::Key(&self.signing.key);
        let approvers = &VerifyKeys::default();
        let proposal = &propose(&self.rules);
        let inputs = Inputs {
            proposal,
            site: &Default::default(),
            approvals: if self.is_gated {
                Approvals::Signed { approvals: &[], approvers, signer }
            } else {
                Approvals::NotRequired
            },
            signing: &self.signing,
            has_new_policy: true,
            table: &divide(&table),
            nodes: &[],
            stored: &stored,
        };
        let plan = self.state.plan(&inputs, self.now * 1000);

        let publisher = MemoryPublisher::default();
        while let Some(job) = self.state.next_job(&stored) {
            complete(&mut self.state, job, &publisher, &mut stored);
        }

        let write = publisher.0.into_inner().unwrap();
        self.files.extend(write.iter().map(|(id, file)| (id.to_string(), file.clone())));
        plan.delete.iter().for_each(|id| drop(self.files.remove(&id.to_string())));
        Reconciled { write, status: self.state.status(proposal) }
    }

    fn written(&mut self) -> Vec<String> {
        self.reconcile().write.keys().map(ToString::to_string).collect()
    }

    fn mentions(&self, bundle: &str, text: &str) -> bool {
        nova_engine::dangerous_unverified(&self.files[bundle]).unwrap().data_json().contains(text)
    }

    fn serial(&self, bundle: &str) -> u64 {
        StoredBundle::new(&self.files[bundle]).serial
    }
}

pub(super) fn new_key() -> SigningKey {
    SigningKey::from_pem(KeyPair::es256().unwrap().private_pem.as_bytes()).unwrap()
}

pub(super) fn new_signing() -> Arc<SigningConfig> {
    Arc::new(SigningConfig { key: new_key(), key_id: "k1".to_owned(), lifetime: LIFETIME, engine: EngineKind::Rego })
}

pub(super) fn divide(table: &str) -> TenantTables {
    TenantTables::new(&nova_model::parse("table", table).unwrap(), &TenantTables::default())
}

/// Runs a job, and passes on its result as the driver does.
pub(super) fn complete(state: &mut State, job: Job, publisher: &impl Publisher, stored: &mut StoredBundles) {
    let result = job.run(publisher);
    if let JobResult::Published(_, bundle) = &result {
        let previous = stored.insert(job.turn.item.clone(), bundle.clone());
        assert!(previous.is_none_or(|previous| previous.serial < bundle.serial));
    }

    state.scheduler.finish(job, result, stored);
}

pub(super) fn propose(files: &[(&str, String)]) -> Proposal {
    let sources: Vec<_> = files.iter().map(|(file, text)| SourceText { file, text }).collect();
    parse_sources(&sources, false, &|_| Ok(include_bytes!("../../tests/data/partner-ca.pem").to_vec()))
}

fn id(text: &str) -> ObjectId {
    text.parse().unwrap()
}

#[test]
fn signs_only_changed_bundles() {
    let mut fixture = Fixture::new();
    assert!(fixture.written().is_empty());
    // A rule that is inserted first must not renumber the rules of other nodes.
    fixture.rules.push(("0.yaml", C_OUT.replace("c-out", "c-more").replace("443", "8443")));
    assert_eq!(fixture.written(), ["n3"]);
    fixture.rules[0].1 = "[]".to_owned();
    assert_eq!(fixture.written(), ["n1", "n2"]);
}

#[test]
fn empties_then_deletes_bundle_of_vacant_node() {
    let mut fixture = Fixture::new();
    fixture.is_gated = true;
    fixture.rows[2].1 = "node: n1";
    let plan = fixture.reconcile();
    assert!(plan.status.held.is_empty(), "a pod move needs no approval");
    assert_eq!(plan.write.len(), 2);
    assert!(fixture.mentions("n1", "c-out") && !fixture.mentions("n3", "c-out"));

    fixture.now += 7 * LIFETIME;
    assert_eq!(fixture.written(), ["n1", "n2", "n3"]);

    fixture.now += 2 * LIFETIME;
    assert_eq!(fixture.written(), ["n1", "n2"]);
    assert!(!fixture.files.contains_key("n3"));
}

#[test]
fn staggers_renewals() {
    let mut fixture = Fixture::new();
    let mut renewals = BTreeMap::new();
    while renewals.len() < 3 {
        while !fixture.state.scheduler.has_due_renewal(fixture.now + 1) {
            fixture.now += 1;
        }
        assert!(fixture.written().is_empty());

        fixture.now += 1;
        let [bundle] = &fixture.written()[..] else { panic!("not one bundle at a time") };
        renewals.insert(bundle.clone(), fixture.now - START);
    }

    assert!(renewals.values().all(|age| (LIFETIME / 4..LIFETIME / 2).contains(age)), "{renewals:?}");
}

#[test]
fn signs_again_after_damage_or_key_change() {
    let mut fixture = Fixture::new();
    fixture.files.remove("n1");
    fixture.files.get_mut("n2").unwrap().pop();
    assert_eq!(fixture.written(), ["n1", "n2"]);
    fixture.signing = new_signing();
    assert_eq!(fixture.written(), ["n1", "n2", "n3"]);
}

#[test]
fn serial_survives_clock_step_and_lost_state() {
    let mut fixture = Fixture::new();
    let first = fixture.serial("n1");
    fixture.now -= 3600;
    assert_eq!(fixture.written().len(), 3, "bundles from the future would outlast their lifetime");

    fixture.files.clear();
    fixture.written();
    assert_eq!(fixture.serial("n1"), first + 2);

    fixture.state = State::new(Gate::new("other"), Ledger::default());
    fixture.written();
    assert_eq!(fixture.serial("n1"), first + 3);
}

#[test]
fn bad_objects_do_not_block_revocation() {
    let mut fixture = Fixture::new();
    fixture.is_gated = true;
    let invalid = (0..300).map(|index| format!("- {{id: bad{index}, tenant: t}}\n")).collect::<String>();
    let held = C_OUT.replace("c-out", "c-wide").replace("c.example", "wide.example");
    fixture.rules = vec![("ab.yaml", invalid + &held), ("c.yaml", "- {id: c-".to_owned())];
    let Reconciled { write, status, .. } = fixture.reconcile();
    assert_eq!((write.len(), status.invalid_count(), status.held.len(), status.problems.len()), (2, 301, 1, 1));
    assert!(!fixture.mentions("n1", "a-to-b") && fixture.mentions("n3", "c-out") && !fixture.mentions("n3", "c-wide"));

    let state = |name| (status.objects[&id(name)].state, status.objects[&id(name)].in_force);
    assert_eq!(state("rule/t/c-out"), (ObjectState::Invalid, true));
    assert_eq!(state("rule/t/c-wide"), (ObjectState::Held, false));
}

#[test]
fn rejects_unsafe_node_names() {
    let mut fixture = Fixture::new();
    fixture.rows.extend([("d", "node: '..'"), ("e", "node: .lock"), ("f", "node: Upper"), ("g", "node: n4")]);
    assert_eq!(fixture.written(), ["n4"]);

    let row = "endpoints: [{workload_id: a, tenant: t, pod_uid: p, workload_ip: 10.0.0.1, node: '..'}]";
    let table = nova_model::parse("table", row).unwrap();
    assert_eq!(workloads::invalid_nodes(Path::new("table"), &table).problems.len(), 1);
}

#[test]
fn restricts_dedicated_bundles() {
    let mut fixture = Fixture::new();
    fixture.rows[2].1 = "node: n1, isolation: dedicated";
    fixture.written();
    assert!(fixture.mentions("n1/t/c", "c-out") && !fixture.mentions("n1/t/c", "a-to-b"));
    fixture.rows[2].1 = "node: n3, isolation: dedicated";
    fixture.written();
    assert!(fixture.mentions("n3/t/c", "c-out") && !fixture.mentions("n1/t/c", "c-out"));
}

#[test]
fn first_declaration_wins() {
    let files = [("b.yaml", A_TO_B.replace("workload: b", "workload: c") + C_OUT), ("a.yaml", A_TO_B.to_owned())];
    let proposal = propose(&files);
    let origins: Vec<_> = proposal.rules.rules.iter().map(|rule| (&*rule.file, &*rule.entry.id)).collect();
    assert_eq!(origins, [("a.yaml", "a-to-b"), ("b.yaml", "c-out")]);
    assert!(proposal.invalid.is_empty() && proposal.report.to_string().contains("line 1 of a.yaml"));
}

#[test]
fn rule_is_not_blamed_for_its_credential() {
    let rule = C_OUT.replace("}}", "}, credential: k, http: {methods: [GET], paths: ['/**']}}");
    let invalid_with = |fields: &str| {
        let credentials = format!("credentials: [{{tenant: t, form: bearer, owner: o, {fields}}}]\nrules: []");
        let proposal = propose(&[("a.yaml", rule.clone()), ("b.yaml", credentials)]);
        proposal.invalid.into_keys().collect::<Vec<_>>()
    };
    assert_eq!(invalid_with("name: k, hosts: [c.example.com]"), []);
    assert_eq!(invalid_with("name: k, hosts: ["), []);
    assert_eq!(invalid_with("name: k, hosts: []"), [id("credential/k")]);
    assert_eq!(invalid_with("name: k, hosts: [other.example.com]"), [id("rule/t/c-out")]);
    assert_eq!(invalid_with("name: other, hosts: [c.example.com]"), [id("rule/t/c-out")]);
}

#[test]
fn declarations_restore_their_objects() {
    let proposal = propose(&[("rules.yaml", include_str!("../../tests/data/decision-rules.yaml").to_owned())]);
    let restored = crate::rules::restore(proposal.objects.values());
    assert!(proposal.report.is_empty() && !proposal.rules.external_cas.is_empty(), "{}", proposal.report);
    assert_eq!(restored.objects, proposal.objects);

    for rule in restored.rules.rules {
        let original = proposal.rules.rules.iter().find(|original| original.object_id() == rule.object_id()).unwrap();
        assert_eq!(crate::rules::Rule { position: original.position, ..(*rule).clone() }, **original);
    }
}

#[test]
fn change_affects_only_its_nodes() {
    let table = |node_of_a: &str| {
        let rows = [("a", 1, node_of_a), ("b", 2, "n2"), ("c", 3, "n3")].map(|(name, ip, node)| {
            format!(
                "- {{workload_id: {name}, tenant: t, pod_uid: p{ip}, workload_ip: 10.0.0.{ip}, node: {node}, \
                 ports: [{{name: web, port: 443, mode: mtls, protocol: http}}]}}\n"
            )
        });
        nova_model::parse("table", &format!("endpoints:\n{}", rows.concat())).unwrap()
    };

    let mut compiled = Compiled::default();
    let mut affected = |rules: &[&str], node_of_a| {
        let affected = compiled.update(&propose(&[("a.yaml", rules.concat())]).rules, Some(&table(node_of_a)));
        Vec::from_iter(["n1", "n2", "n3", "n4"].into_iter().filter(|node| affected.contains(node)))
    };

    affected(&[A_TO_B], "n1");
    assert_eq!(affected(&[C_OUT, A_TO_B], "n1"), ["n3"]);
    assert_eq!(affected(&[C_OUT, A_TO_B], "n4"), ["n1", "n4"]);
    assert_eq!(affected(&[C_OUT], "n4"), ["n2", "n4"]);
}

#[test]
fn large_state_needs_its_snapshot() {
    let dir = tempfile::tempdir().unwrap();
    let table = nova_model::parse("table", "endpoints: []").unwrap();
    let mut gate = Gate::new("test");
    let mut state_dir = StateDir::new(dir.path().to_owned());
    let load = || StateDir::new(dir.path().to_owned()).load();

    // Saves a gate with these rules, and returns the path of the only snapshot.
    let mut save = |ids: std::ops::Range<usize>| {
        let rules = ids.map(|id| C_OUT.replace("c-out", &format!("r{id}"))).collect();
        let _ = gate.review(&propose(&[(&"long".repeat(1_000), rules)]), &table, Approvals::NotRequired);
        state_dir.invalidate_gate();
        state_dir.save(&gate, &Ledger::default(), BTreeSet::new()).unwrap();
        assert!(load().unwrap().gate == gate);

        let paths = std::fs::read_dir(dir.path()).unwrap().map(|entry| entry.unwrap().path());
        let [snapshot] = Vec::from_iter(paths.filter(|path| !path.ends_with("state.json"))).try_into().unwrap();
        snapshot
    };

    let first = save(0..100);
    assert_eq!(save(1..101), first);
    let second = save(100..200);
    assert_ne!(second, first);

    let damaged = std::fs::read_to_string(&second).unwrap().replace("443", "4443");
    std::fs::write(&second, damaged).unwrap();
    assert!(matches!(load(), Err(DirectoryError::NoState(..))));

    std::fs::remove_file(save(100..200)).unwrap();
    assert!(matches!(load(), Err(DirectoryError::NoState(..))));
}

#[test]
fn rule_without_identity_stays_in_force() {
    let narrow = C_OUT.replace("}}", "}, http: {methods: [GET], paths: ['/**']}}");
    for (from, to) in [("tenant:", "tennant:"), ("tenant: t", "tenant: 'T!'"), ("id:", "idd:")] {
        let mut fixture = Fixture::new();
        fixture.rules[1].1 = narrow.clone() + &C_OUT.replace("c-out", "c-wide");
        fixture.written();
        assert!(fixture.mentions("n3", "c-wide"));

        fixture.rules[1].1 = narrow.replace(from, to);
        fixture.written();
        let status = fixture.reconcile().status;
        assert_eq!(status.objects[&id("rule/t/c-out")].state, ObjectState::Invalid, "{to}");
        assert!(fixture.mentions("n3", "c-out") && !fixture.mentions("n3", "c-wide"), "{to}");

        fixture.rules[0].1 = std::mem::replace(&mut fixture.rules[1].1, "[]".to_owned());
        fixture.written();
        assert!(!fixture.mentions("n3", "c-out"), "only a rule of the same file is kept");
    }
}

#[test]
fn counts_rules_with_warnings() {
    let mut fixture = Fixture::new();
    assert_eq!(fixture.reconcile().status.warning_count(), 0);
    fixture.rules[0].1 = A_TO_B.replace("web", "htpp") + "- {id: bad, tenant: t}";
    assert_eq!(fixture.reconcile().status.warning_count(), 1);
}

#[test]
fn invalid_row_keeps_last_valid_form() {
    use std::os::unix::fs::PermissionsExt;

    let dir = tempfile::tempdir().unwrap();
    let path = |name: &str| dir.path().join(name);
    std::fs::write(path("key"), KeyPair::es256().unwrap().private_pem.as_bytes()).unwrap();
    std::fs::set_permissions(path("key"), std::fs::Permissions::from_mode(0o600)).unwrap();
    std::fs::write(path("rules.yaml"), [A_TO_B, C_OUT].concat()).unwrap();
    // Each call is a restart. It returns the bundles that changed.
    let run = |rows: &[&str]| {
        std::fs::write(path("table"), format!("trust_domain: x.example\nendpoints:\n{}", rows.concat())).unwrap();
        let paths = InputPaths {
            rules: path("rules.yaml"),
            workloads: path("table"),
            key: path("key"),
            site: Vec::new(),
            gate: None,
        };

        let config = DirectoryConfig {
            state: path("state"),
            output: path("output"),
            nodes: Vec::new(),
            key_id: "k1".to_owned(),
            lifetime: LIFETIME,
            engine: EngineKind::Rego,
            lab: false,
        };

        let mut controller = DirectoryController::open(paths, config).unwrap();
        controller.poll(true, START * 1000);
        let outcome = controller.reconcile(START * 1000).unwrap();
        (outcome.written.iter().map(ToString::to_string).collect::<Vec<_>>().join(" "), outcome.status.problems.len())
    };
    let [a, b, c] = [("a", 1), ("b", 2), ("c", 3)].map(|(name, n)| {
        format!(
            "- workload_id: {name}\n  tenant: t\n  pod_uid: p{n}\n  workload_ip: 10.0.0.1{n}\n  node: n{n}\n  \
             labels: {{v: '1'}}\n  ports: [{{name: web, port: 443, mode: mtls, protocol: http}}]\n"
        )
    });
    let typo = b.replace("ports", "portz");
    assert_eq!(run(&[&a, &b, &c]), ("n1 n2 n3".to_owned(), 0));
    assert_eq!(run(&[&a, &typo, &c]), (String::new(), 1));
    assert_eq!(run(&[&a, &b.replace("pod_uid", "pod_uidd"), &c]).0, "");
    assert_eq!(run(&["- {"]).0, "");
    assert_eq!(run(&[&a, &typo]).0, "n3", "the removal of another row applies");
    assert_eq!(run(&[&typo]).0, "n1 n2", "even if no valid row is left");
    assert_eq!(run(&[&a, &typo]).0, "n1 n2");
    assert_eq!(run(&[&a]).0, "n1 n2");
    assert_eq!(run(&[&a, &typo]).0, "", "a removed row does not come back");
}
