//! SPIRE as identity source, against an agent that says whatever a test wants.

use std::sync::Arc;
use std::time::{Duration, SystemTime};

use nova_proto::ids::{PodUid, SpiffeId, TenantId, WorkloadId};
use nova_supervisor::identity::{
    DevCa, IdentityRequest, IdentitySource, Issued, SelectorTemplate, SpireConfig, SpireSource, SpireTiming,
    Subscription, Svid, SvidState, TokenKeys, TrustBundles,
};
use nova_testkit::agent::{Agent, Said, der, message};
use nova_testkit::{PATIENCE, issue};
use rcgen::{CertificateParams, CustomExtension, SanType};
use tokio::sync::watch;
use tonic::Code;

use crate::tls_support::Ca;

const DOMAIN: &str = "nova.test";
const A: &str = "spiffe://nova.test/t/t/w/a";
const B: &str = "spiffe://nova.test/t/t/w/b";
const HOUR: Duration = Duration::from_secs(3600);

/// An agent, and a source that follows it.
struct Stage {
    agent: Agent,
    source: Arc<SpireSource>,
    #[allow(dead_code, reason = "the folder of the socket")]
    dir: tempfile::TempDir,
}

impl Stage {
    fn new() -> Self {
        Self::with(SpireTiming::default().settle)
    }

    fn with(settle: Duration) -> Self {
        Self::timed(SpireTiming {
            first_retry: Duration::from_millis(5),
            // Also how long the agent may take for an answer about roots, on a busy machine too.
            last_retry: Duration::from_millis(500),
            settle,
            reopen: Duration::from_millis(200),
            turn: Duration::from_millis(10),
            ..SpireTiming::default()
        })
    }

    fn timed(timing: SpireTiming) -> Self {
        let dir = tempfile::tempdir().expect("a folder");
        let agent = Agent::start(&dir.path().join("agent.sock"), DOMAIN);
        let config = SpireConfig {
            socket: agent.socket.clone(),
            agent_uid: rustix::process::getuid().as_raw(),
            trust_domain: DOMAIN.to_owned(),
            selectors: vec![SelectorTemplate::default()],
            supervisor_id: None,
        };
        let source = Arc::new(SpireSource::new(config, timing).expect("a trust domain"));
        tokio::spawn(Arc::clone(&source).follow());
        Self { agent, source, dir }
    }

    fn subscribe(&self, workload: &str) -> Subscription {
        self.source.subscribe(IdentityRequest {
            spiffe_id: SpiffeId::new(format!("spiffe://{DOMAIN}/t/t/w/{workload}")).expect("an ID"),
            workload: WorkloadId::new(workload).expect("a name"),
            tenant: TenantId::new("t").expect("a name"),
            pod_uid: PodUid::new(format!("pod-{workload}")).expect("a name"),
        })
    }

    /// An SVID that is registered for its workload, and good.
    fn register(&self, workload: &str) {
        let id = format!("spiffe://{DOMAIN}/t/t/w/{workload}");
        self.agent.give(&selector(workload), &[(&id, &self.agent.issue(&id))]);
    }

    async fn trusted(&self, wanted: impl FnMut(&Arc<TrustBundles>) -> bool) -> Arc<TrustBundles> {
        reach(&mut self.source.trust_bundles(), wanted).await
    }
}

fn selector(workload: &str) -> String {
    format!("nova:pod_uid:pod-{workload}")
}

async fn reach<T: Clone>(values: &mut watch::Receiver<T>, wanted: impl FnMut(&T) -> bool) -> T {
    let reached = tokio::time::timeout(PATIENCE, values.wait_for(wanted));
    reached.await.expect("in time").expect("the source lives").clone()
}

async fn ready(svids: &mut Subscription) -> Svid {
    match reach(svids, |state| matches!(state, SvidState::Ready { refused: None, .. })).await {
        SvidState::Ready { svid, .. } => svid,
        other => panic!("{other:?}"),
    }
}

/// Why there is no SVID, once the source says `part` of it.
async fn pending(svids: &mut Subscription, part: &str) -> String {
    match reach(svids, |state| matches!(state, SvidState::Pending(why) if why.contains(part))).await {
        SvidState::Pending(why) => why,
        other => panic!("{other:?}"),
    }
}

#[tokio::test]
async fn a_workload_gets_its_own_svid_whatever_stands_beside_it_and_each_rotation() {
    let stage = Stage::new();
    let mut svids = stage.subscribe("a");
    let why = pending(&mut svids, "no entry").await;
    assert!(why.contains("nova:pod_uid:pod-a") && why.contains(A), "it says what to register: {why}");
    // Another workload's first, and one that cannot be read.
    let (mine, other) = (stage.agent.issue(A), stage.agent.issue(B));
    let mut broken = message(A, &stage.agent.issue(A));
    broken.x509_svid_key.truncate(10);
    let all = vec![message(B, &other), broken, message(A, &mine)];
    stage.agent.say(&selector("a"), Said::Svids(all, vec![]));
    let svid = ready(&mut svids).await;
    assert_eq!(svid.certified_key.cert, mine.chain);
    for _ in 0..20 {
        let next = stage.agent.issue(A);
        stage.agent.give(&selector("a"), &[(B, &other), (A, &next)]);
        let is_next =
            |state: &SvidState| matches!(state, SvidState::Ready { svid, .. } if svid.certified_key.cert == next.chain);
        reach(&mut svids, is_next).await;
    }
    assert_eq!(stage.agent.calls(), 1, "one stream brings them all");
}

#[tokio::test]
async fn no_endpoint_ever_gets_anothers_svid() {
    let stage = Stage::new();
    let mut svids = stage.subscribe("a");
    // The agent says that it is A's, and the certificate says B.
    stage.agent.say(&selector("a"), Said::Svids(vec![message(A, &stage.agent.issue(B))], vec![]));
    pending(&mut svids, "spiffe://nova.test/t/t/w/b").await;
    stage.agent.give(&selector("a"), &[(B, &stage.agent.issue(B))]);
    let why = pending(&mut svids, "are for").await;
    assert!(why.contains(B) && why.contains(A), "{why}");
    let other = stage.agent.issue(B);
    let many: Vec<_> = (0..500).map(|number| message(&format!("{B}{number}"), &other)).collect();
    stage.agent.say(&selector("a"), Said::Svids(many, vec![]));
    let why = pending(&mut svids, "and 497 more").await;
    assert!(why.contains(&format!("{B}2 ")) && !why.contains(&format!("{B}3")), "{why}");
    // A's certificate with B's key.
    let mut mixed = message(A, &stage.agent.issue(A));
    mixed.x509_svid_key = stage.agent.issue(B).key_der().to_vec();
    stage.agent.say(&selector("a"), Said::Svids(vec![mixed], vec![]));
    pending(&mut svids, "do not match").await;
    // One that another CA has signed.
    let stranger = DevCa::generate().expect("a CA");
    stage.agent.give(&selector("a"), &[(A, &issue(&stranger, A, "a.nova"))]);
    pending(&mut svids, "does not verify").await;
    stage.register("a");
    ready(&mut svids).await;
    // An endpoint of another trust domain is not even asked for.
    let foreign = stage.source.subscribe(IdentityRequest {
        spiffe_id: SpiffeId::new("spiffe://other.test/t/t/w/a").expect("an ID"),
        workload: WorkloadId::new("a").expect("a name"),
        tenant: TenantId::new("t").expect("a name"),
        pod_uid: PodUid::new("pod-a").expect("a name"),
    });
    assert!(matches!(&*foreign.borrow(), SvidState::Pending(why) if why.contains("other.test")));
}

#[tokio::test]
async fn an_entry_that_is_deleted_takes_the_svid_back_and_no_neighbours() {
    // Nobody waits for an agent that has been there all the time.
    let stage = Stage::with(HOUR);
    stage.register("a");
    stage.register("b");
    let (mut a, mut b) = (stage.subscribe("a"), stage.subscribe("b"));
    ready(&mut a).await;
    ready(&mut b).await;
    b.mark_unchanged();
    stage.agent.give(&selector("a"), &[]);
    reach(&mut a, |state| matches!(state, SvidState::Revoked(why) if why.contains("no entry"))).await;
    stage.register("a");
    ready(&mut a).await;
    assert!(!b.has_changed().expect("the source lives"));
}

#[tokio::test]
async fn an_svid_that_the_agent_replaces_is_not_taken_back_and_no_federated_domain_is() {
    let stage = Stage::with(HOUR);
    let partner = der(&DevCa::generate().expect("a CA"));
    stage.agent.trust(&[(DOMAIN, der(&stage.agent.ca)), ("partner.example", partner)]);
    let give = |svid: &Issued| {
        let domains = vec!["partner.example".to_owned()];
        stage.agent.say(&selector("a"), Said::Svids(vec![message(A, svid)], domains));
    };
    give(&stage.agent.issue(A));
    let (mut svids, mut trusted) = (stage.subscribe("a"), stage.source.trust_bundles());
    ready(&mut svids).await;
    reach(&mut trusted, |trusted| trusted.federated("partner.example").is_some()).await;
    for _ in 0..3 {
        let calls = stage.agent.calls();
        let is_told = |svids: &Subscription| svids.has_changed().expect("the source lives");
        stage.agent.say(&selector("a"), Said::Signing);
        nova_testkit::until("the agent is asked again", || stage.agent.calls() > calls || is_told(&svids));
        assert!(!is_told(&svids), "{:?}", *svids.borrow());
        let next = stage.agent.issue(A);
        give(&next);
        tokio::time::timeout(PATIENCE, svids.changed()).await.expect("in time").expect("the source lives");
        let now = svids.borrow_and_update().clone();
        assert!(matches!(&now, SvidState::Ready { svid, .. } if svid.certified_key.cert == next.chain), "{now:?}");
    }
    assert!(!trusted.has_changed().expect("the source lives"));
}

#[tokio::test]
async fn an_entry_that_is_deleted_while_the_agent_signs_for_another_one_takes_the_svid_back_a_little_later() {
    let stage = Stage::with(Duration::from_millis(50));
    stage.register("a");
    let mut svids = stage.subscribe("a");
    ready(&mut svids).await;
    stage.agent.say(&selector("a"), Said::Signing);
    reach(&mut svids, |state| matches!(state, SvidState::Revoked(_))).await;
    stage.register("a");
    ready(&mut svids).await;
}

#[tokio::test]
async fn withdrawal_survives_failing_calls() {
    for failure in 0..3 {
        let stage = Stage::with(Duration::from_millis(500));
        stage.register("a");
        let mut svids = stage.subscribe("a");
        ready(&mut svids).await;
        stage.agent.say(&selector("a"), Said::Signing);
        nova_testkit::until("the confirming call", || stage.agent.calls() > 1);
        match failure {
            0 => stage.agent.say(&selector("a"), Said::Refusal(Code::PermissionDenied)),
            1 => stage.agent.stop(),
            _ => {
                // An unusable SVID does not contradict the withdrawal.
                let untrusted = issue(&DevCa::generate().expect("a CA"), A, "a.nova");
                stage.agent.give(&selector("a"), &[(A, &untrusted)]);
            }
        }
        reach(&mut svids, |state| !matches!(state, SvidState::Ready { .. })).await;
    }
}

#[tokio::test]
async fn unusable_root_does_not_keep_withdrawn_roots() {
    let stage = Stage::new();
    let (own, old, new) = (der(&stage.agent.ca), Ca::new("old"), Ca::new("new"));
    let svid = message(A, &stage.agent.issue(A));
    stage.agent.say(&selector("a"), Said::Svids(vec![svid], vec!["partner.example".to_owned()]));
    let _followed = stage.subscribe("a");
    let leaf = new.issue(B).chain[0].to_vec();
    for (bundle, expected) in [
        ([&leaf[..], &new.der()].concat(), new.pem()),
        ([&[0x30, 0][..], &new.der(), b"junk"].concat(), new.pem()),
        (leaf, String::new()),
        (b"junk".to_vec(), String::new()),
    ] {
        for (bundle, expected) in [(old.der().to_vec(), old.pem()), (bundle, expected)] {
            stage.agent.trust(&[(DOMAIN, own.clone()), ("partner.example", bundle)]);
            let roots = |trusted: &TrustBundles| Some(trusted.federated("partner.example")?.roots.to_pem());
            stage.trusted(|trusted| roots(trusted).unwrap_or_default() == expected).await;
        }
        assert!(stage.source.warnings().iter().any(|warning| warning.contains("partner.example")));
    }
}

#[tokio::test]
async fn an_entry_that_is_deleted_after_the_end_of_its_svid_takes_it_back_as_well() {
    let stage = Stage::new();
    let mut svids = stage.subscribe("a");
    let between =
        |from, to| stage.agent.ca.issue_between(&SpiffeId::new(A).expect("an ID"), "a.nova", from, to).expect("issued");
    let now = SystemTime::now();
    stage.agent.give(&selector("a"), &[(A, &between(now - HOUR, now + Duration::from_secs(10)))]);
    ready(&mut svids).await;
    // What comes after it cannot be used, so that there is none when its time is over.
    stage.agent.give(&selector("a"), &[(A, &between(now - 2 * HOUR, now - HOUR))]);
    pending(&mut svids, "expired").await;
    stage.agent.give(&selector("a"), &[]);
    reach(&mut svids, |state| matches!(state, SvidState::Revoked(_))).await;
}

#[tokio::test]
async fn an_svid_out_of_its_time_waits_for_it_and_the_old_one_serves_meanwhile() {
    let stage = Stage::new();
    let mut svids = stage.subscribe("a");
    let between =
        |from, to| stage.agent.ca.issue_between(&SpiffeId::new(A).expect("an ID"), "a.nova", from, to).expect("issued");
    let now = SystemTime::now();
    stage.agent.give(&selector("a"), &[(A, &between(now - 2 * HOUR, now - HOUR))]);
    pending(&mut svids, "expired").await;
    // Its time comes some seconds from now, and nobody sends it again.
    let soon = SystemTime::now() + Duration::from_secs(10);
    stage.agent.give(&selector("a"), &[(A, &between(soon, soon + HOUR))]);
    pending(&mut svids, "not valid yet").await;
    let good = ready(&mut svids).await;
    assert_eq!(good.lifetime.as_secs().div_ceil(60), 60);
    stage.agent.give(&selector("a"), &[(A, &between(now + HOUR, now + 2 * HOUR))]);
    let kept = reach(&mut svids, |state| matches!(state, SvidState::Ready { refused: Some(_), .. })).await;
    assert!(matches!(kept, SvidState::Ready { svid, .. } if svid.serial == good.serial));
}

#[tokio::test]
async fn an_svid_that_was_refused_is_asked_for_again_when_our_own_roots_change_and_no_others() {
    let stage = Stage::timed(SpireTiming { first_retry: HOUR, last_retry: HOUR, ..SpireTiming::default() });
    let next = DevCa::generate().expect("a CA");
    stage.agent.give(&selector("a"), &[(A, &issue(&next, A, "a.nova"))]);
    let mut refused = stage.subscribe("a");
    pending(&mut refused, "does not verify").await;
    // A federated domain comes.
    let (own, partner) = (der(&stage.agent.ca), der(&DevCa::generate().expect("a CA")));
    stage.agent.trust(&[(DOMAIN, own.clone()), ("partner.example", partner.clone())]);
    let with_partner = Said::Svids(vec![message(B, &stage.agent.issue(B))], vec!["partner.example".to_owned()]);
    stage.agent.say(&selector("b"), with_partner);
    // The domain counts as long as this one is followed.
    let mut federated = stage.subscribe("b");
    ready(&mut federated).await;
    stage.trusted(|trusted| trusted.federated("partner.example").is_some()).await;
    stage.register("c");
    ready(&mut stage.subscribe("c")).await;
    stage.agent.trust(&[(DOMAIN, [own, der(&next)].concat()), ("partner.example", partner)]);
    ready(&mut refused).await;
    let asked = stage.agent.asked();
    assert_eq!(asked.iter().filter(|selectors| **selectors == selector("a")).count(), 2, "{asked:?}");
}

#[tokio::test]
async fn of_two_entries_for_one_id_the_svid_that_lasts_longest_counts() {
    let stage = Stage::new();
    let mut svids = stage.subscribe("a");
    let until = |hours| {
        let now = SystemTime::now();
        stage
            .agent
            .ca
            .issue_between(&SpiffeId::new(A).expect("an ID"), "a.nova", now - HOUR, now + hours * HOUR)
            .expect("issued")
    };
    let (short, long) = (until(1), until(3));
    stage.agent.give(&selector("a"), &[(A, &short), (A, &long), (A, &short)]);
    assert_eq!(ready(&mut svids).await.certified_key.cert, long.chain);
}

#[tokio::test]
async fn a_chain_that_no_peer_would_read_replaces_no_good_svid() {
    let stage = Stage::new();
    stage.register("a");
    let mut svids = stage.subscribe("a");
    let good = ready(&mut svids).await;
    let issued = stage.agent.issue(A);
    let mut svid = message(A, &issued);
    svid.x509_svid.as_mut().expect("there").cert_chain.extend(vec![der(&stage.agent.ca); 3000]);
    stage.agent.say(&selector("a"), Said::Svids(vec![svid], vec![]));
    let kept = reach(&mut svids, |state| matches!(state, SvidState::Ready { refused: Some(_), .. })).await;
    assert!(matches!(kept, SvidState::Ready { svid, .. } if svid.serial == good.serial));
}

#[tokio::test]
async fn an_svid_of_many_kilobytes_under_an_intermediate_is_taken_with_its_chain() {
    let stage = Stage::new();
    let root = Ca::new("root");
    let between = root.intermediate("between", |_| {});
    stage.agent.trust(&[(DOMAIN, root.der().to_vec())]);
    let many = |params: &mut CertificateParams| {
        let name = |n| SanType::DnsName(format!("{}.{n}.nova", "a".repeat(60)).try_into().expect("a name"));
        params.subject_alt_names.extend((0..60).map(name));
        params.custom_extensions.push(CustomExtension::from_oid_content(&[1, 3, 6, 1, 4, 1, 99999, 1], vec![7; 4000]));
    };
    let leaf = between.issue_with(A, many);
    let chain = vec![leaf.chain[0].to_vec(), between.der().to_vec()];
    assert!(chain[0].len() > 8000, "{}", chain[0].len());
    let mut svid = message(A, &stage.agent.issue(A));
    svid.x509_svid.as_mut().expect("there").cert_chain = chain;
    svid.x509_svid_key = leaf.key.serialize_der();
    stage.agent.say(&selector("a"), Said::Svids(vec![svid], vec![]));
    assert_eq!(ready(&mut stage.subscribe("a")).await.certified_key.cert.len(), 2);
}

#[tokio::test]
async fn while_the_agent_is_away_svids_and_roots_stay_and_afterwards_everything_is_followed() {
    let stage = Stage::new();
    stage.register("a");
    let mut svids = stage.subscribe("a");
    let before = ready(&mut svids).await;
    let trusted = stage.trusted(|trusted| !trusted.own().is_empty()).await;
    svids.mark_unchanged();
    stage.agent.stop();
    // An answer that did not come in time may be told first.
    let is_told = || stage.source.warnings().first().is_some_and(|told| told.contains("start SPIRE's agent"));
    nova_testkit::until("the loss is told", is_told);
    assert!(stage.source.problem().is_none(), "there are roots");
    assert!(!svids.has_changed().expect("the source lives"));
    // Who comes meanwhile waits, and reads why.
    let mut late = stage.subscribe("b");
    pending(&mut late, "agent.sock").await;
    stage.agent.start_again();
    stage.register("b");
    ready(&mut late).await;
    let next = stage.agent.issue(A);
    stage.agent.give(&selector("a"), &[(A, &next)]);
    reach(&mut svids, |state| matches!(state, SvidState::Ready { svid, .. } if svid.certified_key.cert == next.chain))
        .await;
    assert!(trusted.same_as(&stage.source.trust_bundles().borrow()));
    assert_ne!(before.certified_key.cert, next.chain);
    nova_testkit::until("nothing is warned of", || stage.source.warnings().is_empty());
}

#[tokio::test]
async fn an_agent_that_starts_without_its_entries_is_not_believed_at_once() {
    let stage = Stage::with(Duration::from_secs(3600));
    let other = stage.agent.issue(B);
    stage.register("a");
    let mut svids = stage.subscribe("a");
    ready(&mut svids).await;
    // It knows nothing at first, or only another entry for the same selectors.
    for known in [vec![], vec![(B, &other)]] {
        svids.mark_unchanged();
        stage.agent.stop();
        stage.agent.give(&selector("a"), &known);
        let calls = stage.agent.calls();
        stage.agent.start_again();
        nova_testkit::until("it is asked again", || stage.agent.calls() > calls);
        // Who comes now is told that there is nothing.
        pending(&mut stage.subscribe("b"), "no entry").await;
        assert!(!svids.has_changed().expect("the source lives"), "and who has an SVID keeps it");
        stage.register("a");
        tokio::time::timeout(PATIENCE, svids.changed()).await.expect("in time").expect("the source lives");
        assert!(matches!(&*svids.borrow(), SvidState::Ready { refused: None, .. }), "it was never taken back");
    }
    // One that stays without them is.
    let stage = Stage::with(Duration::from_millis(50));
    stage.register("a");
    let mut svids = stage.subscribe("a");
    ready(&mut svids).await;
    stage.agent.stop();
    stage.agent.give(&selector("a"), &[]);
    stage.agent.start_again();
    reach(&mut svids, |state| matches!(state, SvidState::Revoked(_))).await;
}

#[tokio::test]
async fn an_agent_that_refuses_breaks_off_or_says_nothing_holds_up_nobody_else() {
    let stage = Stage::new();
    stage.register("b");
    stage.agent.say(&selector("a"), Said::Silence);
    let mut silent = stage.subscribe("a");
    let mut crowd: Vec<_> = (0..200).map(|_| stage.subscribe("a")).collect();
    ready(&mut stage.subscribe("b")).await;
    assert!(matches!(&*silent.borrow_and_update(), SvidState::Asked));
    stage.register("a");
    ready(&mut silent).await;
    ready(crowd.last_mut().expect("many")).await;
    drop(crowd);
    stage.agent.say(&selector("c"), Said::Refusal(Code::PermissionDenied));
    let mut refused = stage.subscribe("c");
    let why = pending(&mut refused, "authorized_delegates").await;
    assert!(why.contains("as the test says"), "{why}");
    stage.register("c");
    ready(&mut refused).await;
    // What was refused once is asked for again, and a message that ends in the middle is none.
    stage.agent.say(&selector("d"), Said::Half);
    let mut half = stage.subscribe("d");
    pending(&mut half, "gives nothing").await;
    stage.register("d");
    ready(&mut half).await;
}

#[tokio::test]
async fn an_agent_that_says_nothing_is_asked_anew() {
    let (silence, first_retry) = (Duration::from_millis(50), Duration::from_millis(5));
    let stage = Stage::timed(SpireTiming { silence, first_retry, ..SpireTiming::default() });
    stage.agent.say(&selector("a"), Said::Silence);
    let mut silent = stage.subscribe("a");
    pending(&mut silent, "no SVIDs within 50ms").await;
    let asked_anew = async {
        while stage.agent.asked().iter().filter(|selectors| **selectors == selector("a")).count() < 2 {
            tokio::time::sleep(first_retry).await;
        }
    };
    tokio::time::timeout(PATIENCE, asked_anew).await.expect("asked anew");
}

#[tokio::test]
async fn thousands_of_workloads_share_one_connection() {
    const MANY: usize = 2000;
    // A call that times out behind the others would reconnect and repeat them.
    let stage = Stage::timed(SpireTiming { last_retry: HOUR, silence: HOUR, ..SpireTiming::default() });
    let shared = stage.agent.issue(A);
    let mut all: Vec<_> = (0..MANY).map(|n| stage.subscribe(&format!("w{n}"))).collect();
    // One certificate for all of them, since this is about streams: the ID is A's.
    stage.agent.say(&selector("w0"), Said::Svids(vec![message(A, &shared)], vec![]));
    pending(&mut all[0], "are for").await;
    for svids in &mut all[1..] {
        pending(svids, "no entry").await;
    }
    assert_eq!((stage.agent.calls(), stage.agent.connections()), (MANY, 1));
    drop(all);
    stage.register("a");
    ready(&mut stage.subscribe("a")).await;
}

#[tokio::test]
async fn roots_are_followed_and_another_domain_counts_while_a_workload_is_federated_with_it() {
    let stage = Stage::new();
    let (own, partner) = (der(&stage.agent.ca), DevCa::generate().expect("a CA"));
    let both = [(DOMAIN, own.clone()), ("partner.example", der(&partner))];
    stage.agent.trust(&both);
    let mut svids = stage.subscribe("a");
    stage.register("a");
    ready(&mut svids).await;
    assert!(stage.trusted(|trusted| !trusted.own().is_empty()).await.federated("partner.example").is_none());
    let svid = message(A, &stage.agent.issue(A));
    stage.agent.say(&selector("a"), Said::Svids(vec![svid.clone()], vec!["partner.example".to_owned()]));
    let trusted = stage.trusted(|trusted| trusted.federated("partner.example").is_some()).await;
    assert_eq!(trusted.federated("partner.example").expect("there").name, "partner-example");
    // The stream of bundles goes on naming it, and it is gone all the same.
    stage.agent.say(&selector("a"), Said::Svids(vec![svid.clone()], vec![]));
    stage.trusted(|trusted| trusted.federated("partner.example").is_none()).await;
    stage.agent.say(&selector("a"), Said::Svids(vec![svid], vec!["partner.example".to_owned()]));
    stage.trusted(|trusted| trusted.federated("partner.example").is_some()).await;
    // It has withdrawn all of its roots.
    stage.agent.trust(&[(DOMAIN, own.clone()), ("partner.example", vec![])]);
    stage.trusted(|trusted| trusted.federated("partner.example").is_none()).await;
    stage.agent.trust(&both);
    stage.trusted(|trusted| trusted.federated("partner.example").is_some()).await;
    // With the last workload that is federated with it, it goes too.
    drop(svids);
    stage.trusted(|trusted| trusted.federated("partner.example").is_none()).await;
    // A new root beside the old one, then alone; what is no certificate changes nothing and is told.
    let next = DevCa::generate().expect("a CA");
    stage.agent.trust(&[(DOMAIN, [own.clone(), der(&next)].concat())]);
    stage.trusted(|trusted| trusted.own().to_pem().matches("BEGIN").count() == 2).await;
    stage.agent.trust(&[(DOMAIN, b"no certificate".to_vec())]);
    nova_testkit::until("it is told", || stage.source.warnings().iter().any(|told| told.contains("is not used")));
    assert_eq!(stage.source.trust_bundles().borrow().own().to_pem().matches("BEGIN").count(), 2);
    stage.agent.trust(&[(DOMAIN, der(&next))]);
    stage.trusted(|trusted| trusted.own().to_pem() == next.certificate_pem()).await;
}

#[tokio::test]
async fn keys_of_tokens_are_followed_and_the_supervisor_gets_a_token_of_its_own() {
    let stage = Stage::new();
    let Some(TokenKeys::Pushed(mut keys)) = stage.source.token_keys() else { panic!("the agent has keys") };
    for set in [&b"{\"keys\":[1]}"[..], b"{\"keys\":[2]}", b""] {
        stage.agent.trust_keys(DOMAIN, set);
        reach(&mut keys, |now| &**now == set).await;
    }
    // Their age counts from the last time that they were said.
    keys.mark_unchanged();
    tokio::time::timeout(PATIENCE, keys.changed()).await.expect("they are said again").expect("the source lives");
    let refused = stage.source.own_token("vault").await.expect_err("none is registered");
    assert!(refused.contains("no identity issued") && refused.contains("register the supervisor"), "{refused}");
    stage.agent.give_token(A, "of.a.workload");
    let refused = stage.source.own_token("vault").await.expect_err("a workload's");
    assert!(refused.contains(A) && !refused.contains("of.a"), "{refused}");
    stage.agent.give_token("spiffe://nova.test/nova/supervisor", "a.b.c");
    assert_eq!(stage.source.own_token("vault").await.expect("a token").as_str(), "a.b.c");
}
