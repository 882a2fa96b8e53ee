//! A permit requires both a granting rule in the active policy and a writable audit log.

use std::fs;
use std::path::Path;
use std::sync::Arc;

use nova_audit::{Direction, Reason, RecordKind};
use nova_engine::input::Input;
use nova_supervisor::audit::{AuditSink, Record};
use nova_supervisor::authz::{Decider, Permit};
use nova_supervisor::endpoint::Endpoint;
use nova_supervisor::policy::bundles::FeedOutcome;
use nova_supervisor_config::{AuditConfig, Deployment, Mode, NodeConfig};
use nova_testkit::bundles::{BundleFixture, NODE, ONLY_A, X_READS_A, now};
use nova_testkit::node::endpoint::spec;
use nova_testkit::wait_until;

/// Returns a decider for the active policy of `node`, and its audit sink, which writes to `file`.
pub(crate) fn new_decider(node: &BundleFixture, file: &Path) -> (Decider, Arc<AuditSink>) {
    new_decider_with(node, file, true)
}

pub(crate) fn new_decider_with(node: &BundleFixture, file: &Path, required: bool) -> (Decider, Arc<AuditSink>) {
    let audit = AuditConfig {
        file: file.to_owned(),
        required,
        limits: nova_daemon::audit::LogLimits::default(),
        denials_per_second: 100,
        bytes_per_hour: None,
    };

    let config = NodeConfig {
        id: NODE.to_owned(),
        mode: Mode::Production,
        instance: "a".to_owned(),
        dedicated: None,
        slot: 0,
        workers: 1,
        run_as: None,
        deployment: Deployment::Platform,
    };

    let sink = AuditSink::open(&audit, &config).unwrap();
    (Decider::new(Arc::clone(&node.cell), Arc::clone(&sink), Arc::default()), sink)
}

/// Decides a request in which x reads an order from service-a.
fn decide_request(decider: &Decider, sink: &Arc<AuditSink>) -> Result<Permit, Reason> {
    let input: Input = serde_json::from_str(X_READS_A).unwrap();
    let mut record = Record::open(sink, RecordKind::Request, Direction::Egress, &Arc::new(spec("x", "dev.invalid")));
    decider.decide(input, &mut record)
}

#[test]
fn denies_while_audit_log_is_unwritable() {
    let node = BundleFixture::start();
    assert_eq!(node.feed().offer(&node.bundle(1, ONLY_A), now()), FeedOutcome::Activated(1));

    let logs = node.dir.path().join("logs");
    fs::create_dir(&logs).unwrap();
    let (decider, sink) = new_decider(&node, &logs.join("audit.jsonl"));
    assert!(decide_request(&decider, &sink).is_ok());

    fs::remove_dir_all(&logs).unwrap();
    wait_until("the audit log becomes unwritable", || !sink.is_writable());
    assert_eq!(decide_request(&decider, &sink).err(), Some(Reason::AuditUnavailable));
}

#[test]
fn revokes_permit_when_rule_is_removed() {
    let node = BundleFixture::start();
    let feed = node.feed();
    assert_eq!(feed.offer(&node.bundle(1, ONLY_A), now()), FeedOutcome::Activated(1));

    let (decider, sink) = new_decider(&node, &node.dir.path().join("audit.jsonl"));
    let endpoint = Endpoint::new(spec("x", "dev.invalid"));
    let permit = decide_request(&decider, &sink).unwrap();
    assert_eq!(feed.offer(&node.bundle(2, ONLY_A), now()), FeedOutcome::Activated(2));
    assert!(decider.still_allows(&permit, &endpoint), "the new bundle has the same grant");

    let only_b = ONLY_A.replace("workload: service-a", "workload: b");
    assert_eq!(feed.offer(&node.bundle(3, &only_b), now()), FeedOutcome::Activated(3));
    assert!(!decider.still_allows(&permit, &endpoint));
}
