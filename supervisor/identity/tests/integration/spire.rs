//! Tests the SPIRE identity source against a scripted fake agent.

use std::sync::Arc;
use std::time::{Duration, SystemTime};

use nova_identity::{
    DevCa, IdentitySource, IssuedCertificate, SpireSource, SpireTiming, Subscription, Svid, SvidState, TokenKeys,
    TrustBundles,
};
use nova_proto::ids::SpiffeId;
use nova_supervisor_config::{SelectorTemplate, SpireConfig};
use nova_testkit::pki::fake_spire::{FakeSpireAgent, SvidResponse, ca_der, svid_message};
use nova_testkit::pki::{Ca, identity_request};
use nova_testkit::{TIMEOUT, issue_cert, wait_until};
use rcgen::{CertificateParams, CustomExtension, SanType};
use tokio::sync::watch;
use tonic::Code;

const DOMAIN: &str = "nova.test";
const A: &str = "spiffe://nova.test/t/t/w/a";
const B: &str = "spiffe://nova.test/t/t/w/b";
const HOUR: Duration = Duration::from_secs(3600);

/// A fake SPIRE agent and a `SpireSource` connected to it.
struct Fixture {
    agent: FakeSpireAgent,
    source: Arc<SpireSource>,
    _dir: tempfile::TempDir,
}

impl Fixture {
    fn new() -> Self {
        Self::with_grace(SpireTiming::default().withdrawal_grace)
    }

    fn with_grace(withdrawal_grace: Duration) -> Self {
        Self::with_timing(SpireTiming {
            min_backoff: Duration::from_millis(5),
            // Also the timeout for bundle requests, so it must allow for a loaded machine.
            max_backoff: Duration::from_millis(500),
            withdrawal_grace,
            reopen_interval: Duration::from_millis(200),
            permit_hold: Duration::from_millis(10),
            ..SpireTiming::default()
        })
    }

    fn with_timing(timing: SpireTiming) -> Self {
        let dir = tempfile::tempdir().unwrap();
        let agent = FakeSpireAgent::start(&dir.path().join("agent.sock"), DOMAIN);
        let config = SpireConfig {
            socket: agent.socket.clone(),
            agent_uid: rustix::process::getuid().as_raw(),
            trust_domain: DOMAIN.to_owned(),
            selectors: vec![SelectorTemplate::default()],
            supervisor_id: None,
        };

        let source = Arc::new(SpireSource::new(config, timing).unwrap());
        tokio::spawn(Arc::clone(&source).run());
        Self { agent, source, _dir: dir }
    }

    fn subscribe(&self, workload: &str) -> Subscription {
        self.source.subscribe(identity_request(&format!("spiffe://{DOMAIN}/t/t/w/{workload}"), workload))
    }

    /// Registers a valid SVID for `workload`.
    fn register(&self, workload: &str) {
        let id = format!("spiffe://{DOMAIN}/t/t/w/{workload}");
        self.agent.set_svids(&selector(workload), &[(&id, &self.agent.issue(&id))]);
    }

    /// Registers a valid SVID for `workload` that federates with `partner.example`.
    fn register_federated(&self, workload: &str) {
        let id = format!("spiffe://{DOMAIN}/t/t/w/{workload}");
        let svids = vec![svid_message(&id, &self.agent.issue(&id))];
        self.agent.set_response(&selector(workload), SvidResponse::Svids(svids, vec!["partner.example".to_owned()]));
    }

    /// Registers `workload`, subscribes and waits for its SVID.
    async fn subscribe_ready(&self, workload: &str) -> Subscription {
        self.register(workload);
        let mut svids = self.subscribe(workload);
        wait_ready(&mut svids).await;
        svids
    }

    fn issue_between(&self, not_before: SystemTime, not_after: SystemTime) -> IssuedCertificate {
        self.agent.ca.issue_between(&SpiffeId::new(A).unwrap(), "a.nova", not_before, not_after).unwrap()
    }

    async fn wait_for_bundles(&self, predicate: impl FnMut(&Arc<TrustBundles>) -> bool) -> Arc<TrustBundles> {
        wait_for(&mut self.source.trust_bundles(), predicate).await
    }
}

fn selector(workload: &str) -> String {
    format!("nova:pod_uid:pod-{workload}")
}

async fn wait_for<T: Clone>(receiver: &mut watch::Receiver<T>, predicate: impl FnMut(&T) -> bool) -> T {
    let wait = tokio::time::timeout(TIMEOUT, receiver.wait_for(predicate));
    wait.await.unwrap().unwrap().clone()
}

/// Polls until `condition` holds, without blocking the runtime.
async fn until(description: &str, condition: impl Fn() -> bool) {
    let wait = async {
        while !condition() {
            tokio::time::sleep(Duration::from_millis(2)).await;
        }
    };
    assert!(tokio::time::timeout(TIMEOUT, wait).await.is_ok(), "timed out waiting until {description}");
}

fn is_ready_with(state: &SvidState, issued: &IssuedCertificate) -> bool {
    matches!(state, SvidState::Ready { svid, .. } if svid.certified_key.cert == issued.chain)
}

async fn wait_ready(svids: &mut Subscription) -> Svid {
    match wait_for(svids, |state| matches!(state, SvidState::Ready { update_error: None, .. })).await {
        SvidState::Ready { svid, .. } => svid,
        other => panic!("{other:?}"),
    }
}

/// Waits for a pending state whose reason contains `needle`, and returns the reason.
async fn wait_pending(svids: &mut Subscription, needle: &str) -> String {
    match wait_for(svids, |state| matches!(state, SvidState::Pending(reason) if reason.contains(needle))).await {
        SvidState::Pending(reason) => reason,
        other => panic!("{other:?}"),
    }
}

#[tokio::test]
async fn selects_own_svid_across_rotations() {
    let fixture = Fixture::new();
    let mut svids = fixture.subscribe("a");
    let reason = wait_pending(&mut svids, "no entry").await;
    assert!(reason.contains("nova:pod_uid:pod-a") && reason.contains(A), "{reason}");

    // Another workload's SVID and a malformed one precede the matching SVID.
    let own = fixture.agent.issue(A);
    let other = fixture.agent.issue(B);
    let mut malformed = svid_message(A, &fixture.agent.issue(A));
    malformed.x509_svid_key.truncate(10);
    let svid_messages = vec![svid_message(B, &other), malformed, svid_message(A, &own)];
    fixture.agent.set_response(&selector("a"), SvidResponse::Svids(svid_messages, vec![]));
    let svid = wait_ready(&mut svids).await;
    assert_eq!(svid.certified_key.cert, own.chain);

    for _ in 0..20 {
        let next = fixture.agent.issue(A);
        fixture.agent.set_svids(&selector("a"), &[(B, &other), (A, &next)]);
        wait_for(&mut svids, |state| is_ready_with(state, &next)).await;
    }

    assert_eq!(fixture.agent.request_count(), 1, "all rotations should arrive on one stream");
}

#[tokio::test]
async fn rejects_svid_of_other_workload() {
    let fixture = Fixture::new();
    let mut svids = fixture.subscribe("a");

    // The message names A, but the certificate is for B.
    let mislabelled = svid_message(A, &fixture.agent.issue(B));
    fixture.agent.set_response(&selector("a"), SvidResponse::Svids(vec![mislabelled], vec![]));
    wait_pending(&mut svids, "spiffe://nova.test/t/t/w/b").await;
    fixture.agent.set_svids(&selector("a"), &[(B, &fixture.agent.issue(B))]);
    let reason = wait_pending(&mut svids, "are for").await;
    assert!(reason.contains(B) && reason.contains(A), "{reason}");

    let other = fixture.agent.issue(B);
    let other_svids: Vec<_> = (0..500).map(|number| svid_message(&format!("{B}{number}"), &other)).collect();
    fixture.agent.set_response(&selector("a"), SvidResponse::Svids(other_svids, vec![]));
    let reason = wait_pending(&mut svids, "and 497 more").await;
    assert!(reason.contains(&format!("{B}2 ")) && !reason.contains(&format!("{B}3")), "{reason}");

    // A's certificate with B's key.
    let mut mismatched = svid_message(A, &fixture.agent.issue(A));
    mismatched.x509_svid_key = fixture.agent.issue(B).key_der().to_vec();
    fixture.agent.set_response(&selector("a"), SvidResponse::Svids(vec![mismatched], vec![]));
    wait_pending(&mut svids, "do not match").await;

    // An SVID signed by an untrusted CA.
    let untrusted_ca = DevCa::generate().unwrap();
    fixture.agent.set_svids(&selector("a"), &[(A, &issue_cert(&untrusted_ca, A, "a.nova"))]);
    wait_pending(&mut svids, "does not verify").await;
    fixture.register("a");
    wait_ready(&mut svids).await;

    // An ID in another trust domain is rejected without querying the agent.
    let foreign = fixture.source.subscribe(identity_request("spiffe://other.test/t/t/w/a", "a"));
    assert!(matches!(&*foreign.borrow(), SvidState::Pending(reason) if reason.contains("other.test")));
}

#[tokio::test]
async fn deleted_entry_revokes_only_its_svid() {
    // The grace period applies only after a reconnect, so it does not delay this revocation.
    let fixture = Fixture::with_grace(HOUR);
    let mut a = fixture.subscribe_ready("a").await;
    let mut b = fixture.subscribe_ready("b").await;
    b.mark_unchanged();
    fixture.agent.set_svids(&selector("a"), &[]);
    wait_for(&mut a, |state| matches!(state, SvidState::Revoked(reason) if reason.contains("no entry"))).await;
    fixture.register("a");
    wait_ready(&mut a).await;
    assert!(!b.has_changed().unwrap());
}

#[tokio::test]
async fn keeps_svid_and_federation_during_reissue() {
    let fixture = Fixture::with_grace(HOUR);
    let partner = ca_der(&DevCa::generate().unwrap());
    fixture.agent.set_bundles(&[(DOMAIN, ca_der(&fixture.agent.ca)), ("partner.example", partner)]);

    let publish = |svid: &IssuedCertificate| {
        let domains = vec!["partner.example".to_owned()];
        fixture.agent.set_response(&selector("a"), SvidResponse::Svids(vec![svid_message(A, svid)], domains));
    };

    publish(&fixture.agent.issue(A));
    let mut svids = fixture.subscribe("a");
    let mut trusted = fixture.source.trust_bundles();
    wait_ready(&mut svids).await;
    wait_for(&mut trusted, |trusted| trusted.federated("partner.example").is_some()).await;

    for _ in 0..3 {
        let calls = fixture.agent.request_count();
        let has_update = |svids: &Subscription| svids.has_changed().unwrap();
        fixture.agent.set_response(&selector("a"), SvidResponse::Signing);
        wait_until("a second call to the agent", || fixture.agent.request_count() > calls || has_update(&svids));
        assert!(!has_update(&svids), "{:?}", *svids.borrow());

        let next = fixture.agent.issue(A);
        publish(&next);
        tokio::time::timeout(TIMEOUT, svids.changed()).await.unwrap().unwrap();
        let state = svids.borrow_and_update().clone();
        assert!(is_ready_with(&state, &next), "{state:?}");
    }

    assert!(!trusted.has_changed().unwrap());
}

#[tokio::test]
async fn revokes_after_grace_while_agent_signs() {
    let fixture = Fixture::with_grace(Duration::from_millis(50));
    let mut svids = fixture.subscribe_ready("a").await;
    fixture.agent.set_response(&selector("a"), SvidResponse::Signing);
    wait_for(&mut svids, |state| matches!(state, SvidState::Revoked(_))).await;
    fixture.register("a");
    wait_ready(&mut svids).await;
}

#[tokio::test]
async fn withdrawal_survives_failing_calls() {
    for failure in 0..3 {
        let fixture = Fixture::with_grace(Duration::from_millis(500));
        let mut svids = fixture.subscribe_ready("a").await;
        fixture.agent.set_response(&selector("a"), SvidResponse::Signing);
        wait_until("the confirming call", || fixture.agent.request_count() > 1);

        match failure {
            0 => fixture.agent.set_response(&selector("a"), SvidResponse::Error(Code::PermissionDenied)),
            1 => fixture.agent.stop(),
            _ => {
                // An unusable SVID does not contradict the withdrawal.
                let untrusted = issue_cert(&DevCa::generate().unwrap(), A, "a.nova");
                fixture.agent.set_svids(&selector("a"), &[(A, &untrusted)]);
            }
        }

        wait_for(&mut svids, |state| !matches!(state, SvidState::Ready { .. })).await;
    }
}

#[tokio::test]
async fn unusable_root_does_not_keep_withdrawn_roots() {
    let fixture = Fixture::new();
    let own = ca_der(&fixture.agent.ca);
    let old = Ca::new("old");
    let new = Ca::new("new");
    fixture.register_federated("a");
    let _subscription = fixture.subscribe("a");

    let leaf = new.issue(B).chain[0].to_vec();
    for (bundle, expected) in [
        ([&leaf[..], &new.der()].concat(), new.pem()),
        ([&[0x30, 0][..], &new.der(), b"junk"].concat(), new.pem()),
        (leaf, String::new()),
        (b"junk".to_vec(), String::new()),
    ] {
        for (bundle, expected) in [(old.der().to_vec(), old.pem()), (bundle, expected)] {
            fixture.agent.set_bundles(&[(DOMAIN, own.clone()), ("partner.example", bundle)]);
            let roots = |trusted: &TrustBundles| Some(trusted.federated("partner.example")?.roots.to_pem());
            fixture.wait_for_bundles(|trusted| roots(trusted).unwrap_or_default() == expected).await;
        }
        assert!(fixture.source.warnings().iter().any(|warning| warning.message.contains("partner.example")));
    }
}

#[tokio::test]
async fn deleted_entry_revokes_expired_svid() {
    let fixture = Fixture::new();
    let mut svids = fixture.subscribe("a");
    let now = SystemTime::now();
    fixture.agent.set_svids(&selector("a"), &[(A, &fixture.issue_between(now - HOUR, now + Duration::from_secs(10)))]);
    wait_ready(&mut svids).await;

    // The replacement is unusable, so the workload has no SVID once the first one expires.
    fixture.agent.set_svids(&selector("a"), &[(A, &fixture.issue_between(now - 2 * HOUR, now - HOUR))]);
    wait_pending(&mut svids, "expired").await;
    fixture.agent.set_svids(&selector("a"), &[]);
    wait_for(&mut svids, |state| matches!(state, SvidState::Revoked(_))).await;
}

#[tokio::test]
async fn defers_not_yet_valid_svid() {
    let fixture = Fixture::new();
    let mut svids = fixture.subscribe("a");
    let now = SystemTime::now();
    fixture.agent.set_svids(&selector("a"), &[(A, &fixture.issue_between(now - 2 * HOUR, now - HOUR))]);
    wait_pending(&mut svids, "expired").await;

    // This SVID becomes valid in a few seconds, and the agent does not resend it.
    let soon = SystemTime::now() + Duration::from_secs(10);
    fixture.agent.set_svids(&selector("a"), &[(A, &fixture.issue_between(soon, soon + HOUR))]);
    wait_pending(&mut svids, "not valid yet").await;
    let valid = wait_ready(&mut svids).await;
    assert_eq!(valid.lifetime.as_secs().div_ceil(60), 60);

    fixture.agent.set_svids(&selector("a"), &[(A, &fixture.issue_between(now + HOUR, now + 2 * HOUR))]);
    let state = wait_for(&mut svids, |state| matches!(state, SvidState::Ready { update_error: Some(_), .. })).await;
    assert!(matches!(state, SvidState::Ready { svid, .. } if svid.serial == valid.serial));
}

#[tokio::test]
async fn retries_rejected_svid_on_local_root_change() {
    let fixture = Fixture::with_timing(SpireTiming { min_backoff: HOUR, max_backoff: HOUR, ..SpireTiming::default() });
    let next = DevCa::generate().unwrap();
    fixture.agent.set_svids(&selector("a"), &[(A, &issue_cert(&next, A, "a.nova"))]);
    let mut rejected = fixture.subscribe("a");
    wait_pending(&mut rejected, "does not verify").await;

    // Add a federated trust domain, which must not trigger a retry.
    let own = ca_der(&fixture.agent.ca);
    let partner = ca_der(&DevCa::generate().unwrap());
    fixture.agent.set_bundles(&[(DOMAIN, own.clone()), ("partner.example", partner.clone())]);
    fixture.register_federated("b");

    // The federated domain is trusted only while this subscription lives.
    let mut federated = fixture.subscribe("b");
    wait_ready(&mut federated).await;
    fixture.wait_for_bundles(|trusted| trusted.federated("partner.example").is_some()).await;
    fixture.subscribe_ready("c").await;
    fixture.agent.set_bundles(&[(DOMAIN, [own, ca_der(&next)].concat()), ("partner.example", partner)]);
    wait_ready(&mut rejected).await;
    let requests = fixture.agent.requests();
    assert_eq!(requests.iter().filter(|selectors| **selectors == selector("a")).count(), 2, "{requests:?}");
}

#[tokio::test]
async fn prefers_longest_lived_svid() {
    let fixture = Fixture::new();
    let mut svids = fixture.subscribe("a");
    let now = SystemTime::now();
    let [short, long] = [1, 3].map(|hours| fixture.issue_between(now - HOUR, now + hours * HOUR));
    fixture.agent.set_svids(&selector("a"), &[(A, &short), (A, &long), (A, &short)]);
    assert_eq!(wait_ready(&mut svids).await.certified_key.cert, long.chain);
}

#[tokio::test]
async fn oversized_chain_keeps_current_svid() {
    let fixture = Fixture::new();
    fixture.register("a");
    let mut svids = fixture.subscribe("a");
    let valid = wait_ready(&mut svids).await;
    let issued = fixture.agent.issue(A);
    let mut svid = svid_message(A, &issued);
    svid.x509_svid.as_mut().unwrap().cert_chain.extend(vec![ca_der(&fixture.agent.ca); 3000]);
    fixture.agent.set_response(&selector("a"), SvidResponse::Svids(vec![svid], vec![]));
    let state = wait_for(&mut svids, |state| matches!(state, SvidState::Ready { update_error: Some(_), .. })).await;
    assert!(matches!(state, SvidState::Ready { svid, .. } if svid.serial == valid.serial));
}

#[tokio::test]
async fn accepts_large_svid_with_intermediate() {
    let fixture = Fixture::new();
    let root = Ca::new("root");
    let intermediate = root.intermediate("between", |_| {});
    fixture.agent.set_bundles(&[(DOMAIN, root.der().to_vec())]);

    let inflate = |params: &mut CertificateParams| {
        let name = |n| SanType::DnsName(format!("{}.{n}.nova", "a".repeat(60)).try_into().unwrap());
        params.subject_alt_names.extend((0..60).map(name));
        params.custom_extensions.push(CustomExtension::from_oid_content(&[1, 3, 6, 1, 4, 1, 99999, 1], vec![7; 4000]));
    };

    let leaf = intermediate.issue_with(A, inflate);
    let chain = vec![leaf.chain[0].to_vec(), intermediate.der().to_vec()];
    assert!(chain[0].len() > 8000, "{}", chain[0].len());

    let mut svid = svid_message(A, &fixture.agent.issue(A));
    svid.x509_svid.as_mut().unwrap().cert_chain = chain;
    svid.x509_svid_key = leaf.key.serialize_der();
    fixture.agent.set_response(&selector("a"), SvidResponse::Svids(vec![svid], vec![]));
    assert_eq!(wait_ready(&mut fixture.subscribe("a")).await.certified_key.cert.len(), 2);
}

#[tokio::test]
async fn survives_agent_outage() {
    let fixture = Fixture::new();
    fixture.register("a");
    let mut svids = fixture.subscribe("a");
    let before = wait_ready(&mut svids).await;
    let trusted = fixture.wait_for_bundles(|trusted| !trusted.local_roots().is_empty()).await;
    svids.mark_unchanged();
    fixture.agent.stop();

    // A timeout may be reported first.
    let has_warning =
        || fixture.source.warnings().first().is_some_and(|warning| warning.message.contains("start the SPIRE agent"));
    wait_until("the agent outage warning", has_warning);
    assert!(fixture.source.readiness_error().is_none(), "cached roots should keep the source ready");
    assert!(!svids.has_changed().unwrap());

    // A subscription created during the outage stays pending and reports the cause.
    let mut late = fixture.subscribe("b");
    wait_pending(&mut late, "agent.sock").await;
    fixture.agent.resume();
    fixture.register("b");
    wait_ready(&mut late).await;
    let next = fixture.agent.issue(A);
    fixture.agent.set_svids(&selector("a"), &[(A, &next)]);
    wait_for(&mut svids, |state| is_ready_with(state, &next)).await;
    assert!(trusted.same_as(&fixture.source.trust_bundles().borrow()));
    assert_ne!(before.certified_key.cert, next.chain);
    wait_until("warnings to clear", || fixture.source.warnings().is_empty());
}

#[tokio::test]
async fn delays_revocation_after_agent_restart() {
    let fixture = Fixture::with_grace(Duration::from_secs(3600));
    let other = fixture.agent.issue(B);
    let mut svids = fixture.subscribe_ready("a").await;

    // The restarted agent has no entries, or only a different entry for the same selectors.
    for entries in [vec![], vec![(B, &other)]] {
        svids.mark_unchanged();
        fixture.agent.stop();
        fixture.agent.set_svids(&selector("a"), &entries);
        let calls = fixture.agent.request_count();
        fixture.agent.resume();
        wait_until("a new call to the agent", || fixture.agent.request_count() > calls);

        // A new subscription learns that there is no entry.
        wait_pending(&mut fixture.subscribe("b"), "no entry").await;
        assert!(!svids.has_changed().unwrap(), "an existing subscription should keep its SVID");

        fixture.register("a");
        tokio::time::timeout(TIMEOUT, svids.changed()).await.unwrap().unwrap();
        assert!(matches!(&*svids.borrow(), SvidState::Ready { update_error: None, .. }), "the SVID was revoked");
    }

    // If the entry is still missing after the grace period, the SVID is revoked.
    let fixture = Fixture::with_grace(Duration::from_millis(50));
    let mut svids = fixture.subscribe_ready("a").await;
    fixture.agent.stop();
    fixture.agent.set_svids(&selector("a"), &[]);
    fixture.agent.resume();
    wait_for(&mut svids, |state| matches!(state, SvidState::Revoked(_))).await;
}

#[tokio::test]
async fn isolates_failing_subscriptions() {
    let fixture = Fixture::new();
    fixture.register("b");
    fixture.agent.set_response(&selector("a"), SvidResponse::Silent);
    let mut stalled = fixture.subscribe("a");
    let mut stalled_subscriptions: Vec<_> = (0..200).map(|_| fixture.subscribe("a")).collect();
    wait_ready(&mut fixture.subscribe("b")).await;
    assert!(matches!(&*stalled.borrow_and_update(), SvidState::Requested));

    fixture.register("a");
    wait_ready(&mut stalled).await;
    wait_ready(stalled_subscriptions.last_mut().unwrap()).await;
    drop(stalled_subscriptions);
    fixture.agent.set_response(&selector("c"), SvidResponse::Error(Code::PermissionDenied));
    let mut denied = fixture.subscribe("c");
    let reason = wait_pending(&mut denied, "authorized_delegates").await;
    assert!(reason.contains("injected error"), "{reason}");

    fixture.register("c");
    wait_ready(&mut denied).await;

    // A truncated message is discarded and the request is retried.
    fixture.agent.set_response(&selector("d"), SvidResponse::Truncated);
    let mut truncated = fixture.subscribe("d");
    wait_pending(&mut truncated, "request to the SPIRE agent at").await;
    fixture.register("d");
    wait_ready(&mut truncated).await;
}

#[tokio::test]
async fn retries_after_response_timeout() {
    let response_timeout = Duration::from_millis(50);
    let min_backoff = Duration::from_millis(5);
    let fixture = Fixture::with_timing(SpireTiming { response_timeout, min_backoff, ..SpireTiming::default() });
    fixture.agent.set_response(&selector("a"), SvidResponse::Silent);
    let mut stalled = fixture.subscribe("a");
    wait_pending(&mut stalled, "no SVIDs received within 50ms").await;
    let calls = || fixture.agent.requests().iter().filter(|selectors| **selectors == selector("a")).count();
    until("the call is retried", || calls() >= 2).await;
}

#[tokio::test]
async fn shares_one_agent_connection() {
    const WORKLOADS: usize = 2000;

    // A call that times out behind the others would reconnect and repeat them.
    let fixture =
        Fixture::with_timing(SpireTiming { max_backoff: HOUR, response_timeout: HOUR, ..SpireTiming::default() });
    let shared = fixture.agent.issue(A);
    let mut subscriptions: Vec<_> = (0..WORKLOADS).map(|n| fixture.subscribe(&format!("w{n}"))).collect();

    // The SVID's ID does not match, which is irrelevant because only streams are counted.
    fixture.agent.set_response(&selector("w0"), SvidResponse::Svids(vec![svid_message(A, &shared)], vec![]));
    wait_pending(&mut subscriptions[0], "are for").await;

    for svids in &mut subscriptions[1..] {
        wait_pending(svids, "no entry").await;
    }

    assert_eq!((fixture.agent.request_count(), fixture.agent.connection_count()), (WORKLOADS, 1));
    drop(subscriptions);
    fixture.subscribe_ready("a").await;
}

#[tokio::test]
async fn tracks_local_and_federated_roots() {
    let fixture = Fixture::new();
    let own = ca_der(&fixture.agent.ca);
    let partner = DevCa::generate().unwrap();
    let both_domains = [(DOMAIN, own.clone()), ("partner.example", ca_der(&partner))];
    fixture.agent.set_bundles(&both_domains);
    let mut svids = fixture.subscribe("a");
    fixture.register("a");
    wait_ready(&mut svids).await;
    let trusted = fixture.wait_for_bundles(|trusted| !trusted.local_roots().is_empty()).await;
    assert!(trusted.federated("partner.example").is_none());

    let svid = svid_message(A, &fixture.agent.issue(A));
    let federate_with =
        |domains| fixture.agent.set_response(&selector("a"), SvidResponse::Svids(vec![svid.clone()], domains));
    federate_with(vec!["partner.example".to_owned()]);
    let trusted = fixture.wait_for_bundles(|trusted| trusted.federated("partner.example").is_some()).await;
    assert_eq!(trusted.federated("partner.example").unwrap().name, "partner-example");

    // The bundle stream still lists the domain, but no workload federates with it.
    federate_with(vec![]);
    fixture.wait_for_bundles(|trusted| trusted.federated("partner.example").is_none()).await;
    federate_with(vec!["partner.example".to_owned()]);
    fixture.wait_for_bundles(|trusted| trusted.federated("partner.example").is_some()).await;

    // The partner withdraws all of its roots.
    fixture.agent.set_bundles(&[(DOMAIN, own.clone()), ("partner.example", vec![])]);
    fixture.wait_for_bundles(|trusted| trusted.federated("partner.example").is_none()).await;
    fixture.agent.set_bundles(&both_domains);
    fixture.wait_for_bundles(|trusted| trusted.federated("partner.example").is_some()).await;

    // The domain is removed when the last federated subscription is dropped.
    drop(svids);
    fixture.wait_for_bundles(|trusted| trusted.federated("partner.example").is_none()).await;

    // Rotate the root with an overlap. A malformed bundle causes a warning and is otherwise ignored.
    let next = DevCa::generate().unwrap();
    fixture.agent.set_bundles(&[(DOMAIN, [own.clone(), ca_der(&next)].concat())]);
    fixture.wait_for_bundles(|trusted| trusted.local_roots().to_pem().matches("BEGIN").count() == 2).await;
    fixture.agent.set_bundles(&[(DOMAIN, b"no certificate".to_vec())]);
    wait_until("the malformed bundle warning", || {
        fixture.source.warnings().iter().any(|warning| warning.message.contains("ignoring part of the bundle"))
    });
    assert_eq!(fixture.source.trust_bundles().borrow().local_roots().to_pem().matches("BEGIN").count(), 2);

    fixture.agent.set_bundles(&[(DOMAIN, ca_der(&next))]);
    fixture.wait_for_bundles(|trusted| trusted.local_roots().to_pem() == next.certificate_pem()).await;
}

#[tokio::test]
async fn watches_jwt_keys_and_fetches_own_token() {
    let fixture = Fixture::new();
    let Some(TokenKeys::Pushed(mut keys)) = fixture.source.token_keys() else { panic!("the agent has keys") };
    for set in [&b"{\"keys\":[1]}"[..], b"{\"keys\":[2]}", b""] {
        fixture.agent.set_jwt_bundle(DOMAIN, set);
        wait_for(&mut keys, |current| &**current == set).await;
    }

    // Unchanged keys are republished, because their age is measured from the last update.
    keys.mark_unchanged();
    tokio::time::timeout(TIMEOUT, keys.changed()).await.unwrap().unwrap();
    let error = fixture.source.fetch_own_token("vault").await.unwrap_err().to_string();
    assert!(error.contains("no identity issued") && error.contains("register the supervisor"), "{error}");

    fixture.agent.set_jwt_svid(A, "of.a.workload");
    let error = fixture.source.fetch_own_token("vault").await.unwrap_err().to_string();
    assert!(error.contains(A) && !error.contains("of.a"), "{error}");

    fixture.agent.set_jwt_svid("spiffe://nova.test/nova/supervisor", "a.b.c");
    assert_eq!(fixture.source.fetch_own_token("vault").await.unwrap().as_str(), "a.b.c");
    assert_eq!(fixture.agent.requests().last(), Some(&format!("pid:{}", std::process::id())));
}
