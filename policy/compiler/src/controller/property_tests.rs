//! Compares a running controller with a full compilation, after each of a random sequence of edits.

use nova_bundle::{KeyPair, SigningKey, VerifyKeys};
use nova_daemon::report::{Diagnostic, Report};
use nova_model::Table;
use proptest::prelude::*;
use proptest::sample::{Index, select};
use serde_json::json;

use super::scheduler_tests::DataPublisher;
use super::status::AllObjects;
use super::tests::{complete, new_signing};
use super::*;
use crate::compile::Compiled;
use crate::review::{Approval, BundleSigner, GateDelta, Held, Review};
use crate::rules::{ObjectId, RuleCache, SourceText, parse_update};

const FILES: [&str; 3] = ["a.yaml", "b.yaml", "c.yaml"];
const PODS: usize = 8;
const SOURCES: &[&str] = &[
    "workload: a",
    "workload: b",
    "workload: c",
    "workload: '*'",
    "labels: {k: x}",
    "labels: {k: y}",
    "workload: a, tenant: u",
    "workload: '*', tenant: u",
    "labels: {k: x}, tenant: t",
];
const DESTINATIONS: &[&str] = &[
    "workload: a, port: web",
    "workload: b, port: web",
    "workload: c, port: web, port_numbers: [443]",
    "workload: a, port: web, tenant: u",
    "workload: b, port: '*', tenant: t",
    "workload: '*', port: web, tenant: t",
    "workload: a, port: web, aliases: [db]",
    "workload: b, port: web, aliases: [db]",
    "labels: {k: x}, port: web",
    "labels: {k: x}, port: web, port_numbers: [443]",
    "labels: {k: y}, port: admin",
    "external: h.example.com, port: 443",
    "external: h.example.com, port: 443, via: proxy",
    "external: h.example.com, port: 443, ca: partner",
    "external: h.example.com, port: 443, ca: partner, spiffe_id: spiffe://partner/a",
];
const CONDITIONS: &[&str] = &[
    "",
    "",
    "http: {methods: [GET], paths: ['/a']}",
    "http: {methods: [GET, POST], paths: ['/**']}",
    "http: {methods: [GET], paths: ['/b']}, audit: true",
    "http: {methods: [GET], paths: ['/a']}, credential: key",
    "credential: key",
];
const HEADERS: &[&str] = &[
    "",
    "# This shifts every rule.\n",
    "syntax: [error",
    "credentials: [{name: key, tenant: t, form: bearer, owner: o, hosts: [h.example.com]}]",
    "credentials: [{name: key, tenant: t, form: bearer, owner: p, hosts: [h.example.com]}]",
    "credentials: [{name: key, tenant: t, form: svid, owner: o, hosts: [h.example.com]}]",
    "credentials: [{name: key, tenant: t, form: bearer, owner: o, hosts: [h.example.com], \
     token: {audience: a, endpoint: {url: 'https://auth.test', grant: jwt_bearer, ca: partner}}}]",
    "external_cas: [{name: partner, pem_file: ca.pem}]",
    "revoked_profiles: [aaaaaaaaaaaaaaaaaaaaaaaaaaaaaaaaaaaaaaaaaaaaaaaaaaaaaaaaaaaaaaaa]",
];
const TENANTS: &[&str] = &["", "t: {audit: true}", "t: {ceilings: [{name: c, deny: [{tenant: u}]}]}"];

#[derive(Debug, Clone)]
enum Edit {
    AddRule {
        file: usize,
        text: String,
    },
    RemoveRule(Index),
    MoveRule {
        rule: Index,
        file: usize,
    },
    Replace {
        rule: Index,
        old: &'static str,
        new: &'static str,
    },
    SetHeader {
        file: usize,
        text: &'static str,
    },
    SetUnreadable(Option<usize>),
    SetPod {
        pod: usize,
        fields: Option<String>,
    },
    MovePod {
        pod: usize,
        node: Option<usize>,
    },
    TogglePem,
    ToggleTrustDomain,
    SetTenants(&'static str),
    Approve(Index),
    ApproveAll,
    Snapshot,
    /// Leaves the jobs of this step unfinished, after starting some and completing one.
    Interrupt {
        starts: usize,
        completes: Index,
    },
}

/// The input files.
#[derive(Default)]
struct Sources {
    /// Each rule with the index of its file.
    rules: Vec<(usize, String)>,
    headers: [&'static str; FILES.len()],
    unreadable: Option<usize>,
    pods: [Option<String>; PODS],
    nodes: [Option<usize>; PODS],
    lacks_pem: bool,
    has_trust_domain: bool,
    tenants: &'static str,
}

struct Harness {
    sources: Sources,
    signing: Arc<SigningConfig>,
    approver: SigningKey,
    approvers: VerifyKeys,
    approvals: Vec<Approval>,
    held: Vec<Held>,
    cache: RuleCache,
    state: State,
    table: Table,
    divided: TenantTables,
    /// Whether an edit since the last plan has concerned more than the table.
    has_new_policy: bool,
    publisher: DataPublisher,
    stored: StoredBundles,
    running: Vec<Job>,
    snapshot: Gate,
    snapshot_json: serde_json::Value,
    /// The gate of the full compilation, which shares nothing with `state`.
    reference: Gate,
}

proptest! {
    #![proptest_config(ProptestConfig { cases: 64, max_shrink_iters: 200, ..ProptestConfig::default() })]

    #[test]
    fn incremental_equals_full(
        pods in prop::array::uniform8(pod()),
        rules in prop::collection::vec(new_rule(), 4..12),
        steps in prop::collection::vec(prop::collection::vec(edit(), 1..3), 20..30),
        is_gated in prop::bool::weighted(0.7),
    ) {
        let mut harness = Harness::new(pods);
        harness.step(rules, false);

        harness.has_new_policy = true;
        for edits in steps {
            harness.step(edits, is_gated);
        }
    }
}

fn edit() -> impl Strategy<Value = Edit> {
    let replacements =
        select(&[(", POST", ""), ("GET", "PUT"), ("tenant:", "typo:"), ("to:", "too:"), ("x}", "y}")][..]);
    prop_oneof![
        4 => new_rule(),
        2 => any::<Index>().prop_map(Edit::RemoveRule),
        2 => (any::<Index>(), 0..FILES.len()).prop_map(|(rule, file)| Edit::MoveRule { rule, file }),
        3 => (any::<Index>(), replacements).prop_map(|(rule, (old, new))| Edit::Replace { rule, old, new }),
        3 => (0..FILES.len(), select(HEADERS)).prop_map(|(file, text)| Edit::SetHeader { file, text }),
        1 => prop::option::of(0..FILES.len()).prop_map(Edit::SetUnreadable),
        4 => (0..PODS, prop::option::weighted(0.8, pod())).prop_map(|(pod, fields)| Edit::SetPod { pod, fields }),
        2 => (0..PODS, prop::option::weighted(0.9, 0..PODS)).prop_map(|(pod, node)| Edit::MovePod { pod, node }),
        3 => prop_oneof![any::<Index>().prop_map(Edit::Approve), Just(Edit::ApproveAll)],
        2 => select(vec![Edit::TogglePem, Edit::ToggleTrustDomain, Edit::Snapshot]),
        6 => (0..4_usize, any::<Index>()).prop_map(|(starts, completes)| Edit::Interrupt { starts, completes }),
        2 => select(TENANTS).prop_map(Edit::SetTenants),
    ]
}

fn tenant() -> impl Strategy<Value = &'static str> {
    select(&["t", "t", "u"][..])
}

fn new_rule() -> impl Strategy<Value = Edit> {
    let parts = (0..FILES.len(), 0..24, tenant(), select(SOURCES), select(DESTINATIONS), select(CONDITIONS));
    parts.prop_map(|(file, id, tenant, from, to, rest)| {
        let text = format!("{{id: r{id}, tenant: {tenant}, from: {{{from}}}, to: {{{to}}}, {rest}}}");
        Edit::AddRule { file, text }
    })
}

fn pod() -> impl Strategy<Value = String> {
    let parts = ("[a-d]", tenant(), "[xy]", "web|web|admin", "443|443|8443", "http|tcp", prop::bool::weighted(0.1));
    parts.prop_map(|(name, tenant, label, port, number, protocol, is_dedicated)| {
        let isolation = if is_dedicated { "isolation: dedicated" } else { "" };
        format!(
            "workload_id: {name}, tenant: {tenant}, labels: {{k: {label}}}, \
             ports: [{{name: {port}, port: {number}, mode: mtls, protocol: {protocol}}}], {isolation}"
        )
    })
}

impl Sources {
    fn texts(&self) -> BTreeMap<&'static str, Arc<str>> {
        let mut texts = BTreeMap::new();
        for file in (0..FILES.len()).filter(|file| Some(*file) != self.unreadable) {
            let rules: Vec<_> = self.rules.iter().filter(|(own, _)| *own == file).map(|(_, text)| &**text).collect();
            texts.insert(FILES[file], format!("{}\nrules: [{}]", self.headers[file], rules.join(",\n  ")).into());
        }
        texts
    }

    fn unreadable(&self) -> Report {
        let problem = self.unreadable.map(|file| Diagnostic { file: FILES[file].to_owned(), ..Diagnostic::default() });
        Report { problems: Vec::from_iter(problem) }
    }

    fn pem(&self) -> std::io::Result<Vec<u8>> {
        let pem = include_bytes!("../../tests/data/partner-ca.pem");
        if self.lacks_pem { Err(std::io::ErrorKind::NotFound.into()) } else { Ok(pem.to_vec()) }
    }

    fn table(&self) -> Table {
        let mut rows = Vec::new();
        for (pod, fields) in self.pods.iter().enumerate() {
            let Some(fields) = fields else { continue };
            let node = self.nodes[pod].map(|node| format!("node: n{node}, ")).unwrap_or_default();
            rows.push(format!("{{pod_uid: p{pod}, workload_ip: 10.0.0.1{pod}, {node}{fields}}}"));
        }

        let domain = if self.has_trust_domain { "trust_domain: x.example" } else { "" };
        nova_model::parse(
            "table",
            &format!("{domain}\ntenants: {{{}}}\nendpoints: [{}]", self.tenants, rows.join(", ")),
        )
        .unwrap()
    }
}

impl Harness {
    fn new(pods: [String; PODS]) -> Self {
        let sources = Sources { pods: pods.map(Some), nodes: std::array::from_fn(Some), ..Sources::default() };
        let pair = KeyPair::es256().unwrap();
        let gate = Gate::new("test");
        Self {
            table: sources.table(),
            divided: TenantTables::default(),
            has_new_policy: true,
            sources,
            signing: new_signing(),
            approver: SigningKey::from_pem(pair.private_pem.as_bytes()).unwrap(),
            approvers: VerifyKeys::from_json(&json!({ "a1": ["ES256", pair.public_pem] }).to_string()).unwrap(),
            approvals: Vec::new(),
            held: Vec::new(),
            cache: RuleCache::new(false),
            state: State::new(gate.clone(), Ledger::default()),
            publisher: DataPublisher::default(),
            stored: StoredBundles::new(),
            running: Vec::new(),
            snapshot: gate.clone(),
            snapshot_json: json!(gate),
            reference: gate,
        }
    }

    fn step(&mut self, edits: Vec<Edit>, is_gated: bool) {
        let interruption = edits.iter().find(|edit| matches!(edit, Edit::Interrupt { .. })).cloned();
        for edit in edits {
            self.apply(edit);
        }

        self.table = self.sources.table();
        self.divided = TenantTables::new(&self.table, &self.divided);

        let proposal = self.parse();
        let (status, review) = self.plan(&proposal, is_gated);
        let table = Table { tenants: review.tenants.clone(), ..self.table.clone() };
        let compiled = Compiled::new(&review.rules, &table);

        if let Some(Edit::Interrupt { starts, completes }) = interruption {
            self.running.extend(std::iter::from_fn(|| self.state.next_job(&self.stored)).take(starts));
            if !self.running.is_empty() {
                let job = self.running.swap_remove(completes.index(self.running.len()));
                self.complete(job);
            }
        } else {
            while let Some(job) = self.state.next_job(&self.stored).or_else(|| self.running.pop()) {
                self.complete(job);
            }
            self.check_bundles(&compiled);
        }

        let objects = AllObjects { status: &status, proposal: self.cache.proposal() };
        assert_eq!(json!(objects), json!(expected_objects(&proposal, &review, &compiled)));
        assert_eq!(status.held, review.held);
        assert_eq!(status.approved, review.approved);
        self.held = status.held;

        let delta = json!(GateDelta::new(&mut self.snapshot, &self.state.gate));
        let delta: GateDelta = serde_json::from_value(delta).unwrap();
        let restored = delta.apply(serde_json::from_value(self.snapshot_json.clone()).unwrap());
        assert_eq!(json!(restored), json!(self.reference));
    }

    fn apply(&mut self, edit: Edit) {
        let Sources { rules, .. } = &mut self.sources;
        let approve = |held: &Held| held.approve(&self.approver, "a1").unwrap();
        self.has_new_policy |= !matches!(
            edit,
            Edit::SetPod { .. }
                | Edit::MovePod { .. }
                | Edit::SetTenants(_)
                | Edit::ToggleTrustDomain
                | Edit::Interrupt { .. }
        );

        match edit {
            Edit::Interrupt { .. } => {}
            Edit::AddRule { file, text } => rules.push((file, text)),
            Edit::RemoveRule(_) | Edit::MoveRule { .. } | Edit::Replace { .. } if rules.is_empty() => {}
            Edit::RemoveRule(rule) => _ = rules.remove(rule.index(rules.len())),
            Edit::MoveRule { rule, file } => {
                let (_, text) = rules.remove(rule.index(rules.len()));
                rules.insert(0, (file, text));
            }
            Edit::Replace { rule, old, new } => {
                let (_, text) = rule.get_mut(rules);
                *text = text.replace(old, new);
            }
            Edit::SetHeader { file, text } => self.sources.headers[file] = text,
            Edit::SetUnreadable(file) => self.sources.unreadable = file,
            Edit::SetPod { pod, fields } => self.sources.pods[pod] = fields,
            Edit::MovePod { pod, node } => self.sources.nodes[pod] = node,
            Edit::TogglePem => self.sources.lacks_pem ^= true,
            Edit::SetTenants(text) => self.sources.tenants = text,
            Edit::ToggleTrustDomain => self.sources.has_trust_domain ^= true,
            Edit::Approve(_) if self.held.is_empty() => {}
            Edit::Approve(change) => self.approvals.push(approve(change.get(&self.held))),
            Edit::ApproveAll => self.approvals.extend(self.held.iter().map(approve)),
            Edit::Snapshot => {
                self.snapshot = self.state.gate.clone();
                self.snapshot_json = json!(self.snapshot);
            }
        }
    }

    /// Updates the cache, and returns the result of parsing all files.
    fn parse(&mut self) -> Proposal {
        let texts = self.sources.texts();
        let load = |_: &str| self.sources.pem();

        let by_name = texts.iter().map(|(file, text)| (*file, text)).collect();
        self.cache.update(&by_name, self.sources.unreadable(), self.state.gate.forms(), &load);

        let sources: Vec<_> = texts.iter().map(|(file, text)| SourceText { file, text }).collect();
        let proposal = parse_update(&sources, self.sources.unreadable(), &self.reference.approved(), false, &load);
        assert_eq!(*self.cache.proposal(), proposal);
        proposal
    }

    /// Lets the controller plan, and also reviews `proposal` with the reference gate.
    fn plan(&mut self, proposal: &Proposal, is_gated: bool) -> (Status, Review) {
        let approvals = if is_gated {
            let signer = BundleSigner::Key(&self.signing.key);
            Approvals::Signed { approvals: &self.approvals, approvers: &self.approvers, signer }
        } else {
            Approvals::NotRequired
        };

        let inputs = Inputs {
            proposal: self.cache.proposal(),
            site: &Default::default(),
            approvals,
            signing: &self.signing,
            has_new_policy: std::mem::take(&mut self.has_new_policy),
            table: &self.divided,
            nodes: &[],
            stored: &self.stored,
        };
        let _ = self.state.plan(&inputs, 0);

        (self.state.status(self.cache.proposal()), self.reference.review(proposal, &self.table, approvals))
    }

    fn complete(&mut self, job: Job) {
        let id = job.turn.item.clone();
        let before = self.publisher.files.borrow().get(&id).cloned();
        complete(&mut self.state, job, &self.publisher, &mut self.stored);

        if !self.publisher.written.take().is_empty() {
            assert_ne!(self.publisher.files.borrow().get(&id), before.as_ref(), "{id} has not changed");
        }
    }

    fn check_bundles(&self, compiled: &Compiled) {
        let bundles = self.publisher.files.borrow();
        for node in compiled.nodes() {
            let rows = self.table.endpoints.iter().filter(|row| row.node.as_deref().is_none_or(|own| own == node));
            let dedicated = rows.filter(|row| row.dedicated).map(|row| Some(row.endpoint.workload.key()));

            for only in dedicated.chain([None]) {
                let id = BundleId { node: node.parse().unwrap(), only };
                assert!(bundles.contains_key(&id), "{id} is missing");
            }
        }

        for (id, bundle) in &*bundles {
            let mut expected = compiled.node_data(id.node.as_str());
            if let Some(workload) = &id.only {
                expected = expected.restrict_to(&workload.to_string());
            }
            assert_eq!(*bundle, String::from_utf8(crate::publish::data_file(&expected).unwrap()).unwrap(), "{id}");
        }
    }
}

fn expected_objects(proposal: &Proposal, review: &Review, compiled: &Compiled) -> BTreeMap<ObjectId, ObjectStatus> {
    let mut objects = BTreeMap::<_, ObjectStatus>::new();
    for id in proposal.objects.keys() {
        objects.entry(id.clone()).or_default().state = ObjectState::Active;
    }
    for (id, report) in &proposal.invalid {
        objects.entry(id.clone()).or_default().problems.clone_from(&report.problems);
    }
    for id in review.held.iter().filter_map(|held| held.object.parse().ok()) {
        objects.entry(id).or_default().state = ObjectState::Held;
    }

    let credentials = review.rules.credentials.keys().cloned().map(ObjectId::Credential);
    let cas = review.rules.external_cas.iter().map(|ca| ObjectId::ExternalCa(ca.name.clone()));
    for id in review.rules.rules.iter().map(|rule| rule.object_id()).chain(credentials).chain(cas) {
        objects.entry(id).or_default().in_force = true;
    }
    for (rule, problem) in compiled.problems() {
        objects.entry(rule.object_id()).or_default().problems.push(problem.clone());
    }

    objects
}
