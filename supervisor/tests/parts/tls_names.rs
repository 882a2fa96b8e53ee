//! Tests federated trust domains, peers without a SPIFFE ID, and certificate revocation, using in-memory TLS
//! handshakes.

use std::collections::{BTreeMap, BTreeSet};
use std::sync::Arc;
use std::time::{Duration, SystemTime};

use nova_audit::Reason;
use nova_identity::{CertUsage, CrlSet, FederatedBundle, TrustBundles, identify};
use nova_supervisor::tls::{HandshakeError, PeerVerifier, TrustCell};
use nova_testkit::pki::{Ca, LeafCert, set_validity, uri};
use rcgen::{BasicConstraints, IsCa, KeyUsagePurpose};
use rustls::pki_types::UnixTime;

use crate::tls_support::{
    DAY, PARTNER, WORKLOAD_X, authenticate, bundles, bundles_with_named_peers, dns, id, in_one_hour, issue_named,
    with_chain, with_crls,
};

#[tokio::test]
async fn requires_spiffe_id_unless_ca_allows_names() {
    let own = Ca::new("own");
    let partner = Ca::new("partner");
    let other = Ca::new("other");
    let gateway = || issue_named(&partner, &["gw.partner.example"], "gw");
    let unnamed = bundles(&own, &[("partner-ca", &partner)]);
    assert_eq!(authenticate(&own, unnamed, gateway()).await, Err(HandshakeError::BadSan));

    // Neither an external CA without named peers, nor an untrusted CA, nor the local CA may issue one.
    let two_cas = bundles(&own, &[("other-ca", &other), ("partner-ca", &partner)]);
    let two_cas = two_cas.with_named_peer_cas(BTreeSet::from(["other-ca".to_owned()]));
    assert_eq!(authenticate(&own, two_cas, gateway()).await, Err(HandshakeError::UnknownIssuer));

    for ca in [&Ca::new("untrusted"), &own] {
        let trusted = bundles_with_named_peers(&own, &partner);
        let peer = issue_named(ca, &["gw.partner.example"], "gw");
        assert_eq!(authenticate(&own, trusted, peer).await, Err(HandshakeError::UnknownIssuer));
    }
}

#[tokio::test]
async fn applies_leaf_checks_to_named_peers() {
    let own = Ca::new("own");
    let partner = Ca::new("partner");
    let issue_modified = |modify: fn(&mut rcgen::CertificateParams)| {
        partner.issue_with(WORKLOAD_X, |p| {
            p.subject_alt_names = vec![dns("gw.partner.example")];
            modify(p);
        })
    };

    let cases = [
        (issue_modified(|p| p.is_ca = IsCa::Ca(BasicConstraints::Unconstrained)), HandshakeError::CaAsLeaf),
        (issue_modified(|p| p.key_usages = vec![KeyUsagePurpose::KeyEncipherment]), HandshakeError::KeyUsage),
        (issue_modified(|p| p.subject_alt_names.push(uri("https://partner.example/"))), HandshakeError::BadSan),
        (issue_modified(|p| p.subject_alt_names.extend([uri(PARTNER), uri(WORKLOAD_X)])), HandshakeError::BadSan),
        (
            issue_modified(|p| {
                p.subject_alt_names = vec![];
                p.distinguished_name = rcgen::DistinguishedName::new();
            }),
            HandshakeError::BadSan,
        ),
        (
            issue_modified(|p| p.subject_alt_names = (0..65).map(|n| dns(&format!("n{n}.example"))).collect()),
            HandshakeError::PeerUntrusted,
        ),
    ];

    for (index, (credential, expected)) in cases.into_iter().enumerate() {
        let result = authenticate(&own, bundles_with_named_peers(&own, &partner), credential).await;
        assert_eq!(result, Err(expected), "case {index}");
    }
}

#[tokio::test]
async fn extracts_names_of_named_peer() {
    let own = Ca::new("own");
    let partner = Ca::new("partner");
    let credential = issue_named(&partner, &["gw.partner.example", "*.wild.example", "10.0.0.1"], "gw 1");
    let peer = authenticate(&own, bundles_with_named_peers(&own, &partner), credential).await.unwrap();
    assert_eq!((&peer.spiffe_id, peer.ca.as_deref()), (&None, Some("partner-ca")));

    let names = peer.names.as_deref().unwrap();
    let dns_names: Vec<_> = names.dns.iter().map(ToString::to_string).collect();
    assert_eq!(dns_names, ["gw.partner.example"], "wildcards and IP addresses should be ignored");
    assert_eq!(names.cn.as_deref(), Some("gw 1"));
    assert_eq!(names.subject.as_deref(), Some(r"CN=gw 1,O=Partner\, Inc."));
    assert_eq!(peer.label(), "dns:gw.partner.example");

    // A peer with a SPIFFE ID keeps its DNS names too.
    let with_id_and_dns = partner.issue_with(PARTNER, |p| p.subject_alt_names.push(dns("gw.partner.example")));
    let peer = authenticate(&own, bundles_with_named_peers(&own, &partner), with_id_and_dns).await.unwrap();
    assert_eq!((peer.label().as_str(), peer.names.unwrap().dns.len()), (PARTNER, 1));
}

fn federated_bundles(own: &Ca, domain: &str, roots: &Ca, external: &[(&str, &Ca)]) -> TrustBundles {
    let federated = FederatedBundle { name: "fed".to_owned(), roots: roots.roots() };
    bundles(own, external).with_federated(BTreeMap::from([(domain.to_owned(), federated)]))
}

#[tokio::test]
async fn binds_federated_id_to_its_bundle() {
    let own = Ca::new("own");
    let partner = Ca::new("partner");
    let fed = Ca::new("fed");
    let id = "spiffe://fed.test/t/t/w/y";
    let external: &[(&str, &Ca)] = &[("partner-ca", &partner)];
    let bundles = || federated_bundles(&own, "fed.test", &fed, external);
    assert_eq!(authenticate(&own, bundles(), partner.issue(id)).await, Err(HandshakeError::OwnDomainFromForeignCa));
    assert_eq!(authenticate(&own, bundles(), own.issue(id)).await, Err(HandshakeError::UnknownIssuer));
    assert_eq!(authenticate(&own, bundles(), Ca::new("fed").issue(id)).await, Err(HandshakeError::UnknownIssuer));

    // A federated bundle is not trusted for any other domain, including the local one.
    assert_eq!(authenticate(&own, bundles(), fed.issue(WORKLOAD_X)).await, Err(HandshakeError::UnknownIssuer));
    assert_eq!(authenticate(&own, bundles(), fed.issue(PARTNER)).await, Err(HandshakeError::UnknownIssuer));

    let peer = authenticate(&own, bundles(), fed.issue(id)).await.unwrap();
    assert_eq!((peer.label().as_str(), peer.ca.as_deref()), (id, Some("fed")));

    // DNS names of a federated peer are ignored, even if an external CA with the same name allows named peers.
    let same_name = federated_bundles(&own, "fed.test", &fed, &[("fed", &partner)]);
    let same_name = same_name.with_named_peer_cas(BTreeSet::from(["fed".to_owned()]));
    let with_id_and_dns = fed.issue_with(id, |p| p.subject_alt_names.push(dns("gw.partner.example")));
    assert_eq!(authenticate(&own, same_name, with_id_and_dns).await.unwrap().names, None);
}

#[tokio::test]
async fn rejects_only_revoked_certificate() {
    let own = Ca::new("own");
    let partner = Ca::new("partner");
    let revoked = own.issue(WORKLOAD_X);
    let valid = own.issue(WORKLOAD_X);
    let crl = own.crl(&[&revoked], in_one_hour());
    let bundles = || with_crls(&own, &partner, std::slice::from_ref(&crl), DAY);
    let error = authenticate(&own, bundles(), revoked).await.unwrap_err();
    assert_eq!((error, error.reason()), (HandshakeError::PeerRevoked, Reason::PeerRevoked));
    assert!(authenticate(&own, bundles(), valid).await.is_ok());

    // The partner CA has no CRL, so its peers are not checked.
    assert!(authenticate(&own, bundles(), partner.issue(PARTNER)).await.is_ok());
}

#[tokio::test]
async fn rejects_leaf_of_revoked_intermediate() {
    let own = Ca::new("own");
    let partner = Ca::new("partner");
    let intermediate = own.intermediate("middle", |_| {});
    let revoked = LeafCert { chain: vec![intermediate.der()], key: rcgen::KeyPair::generate().unwrap() };
    let crl = own.crl(&[&revoked], in_one_hour());
    let leaf = with_chain(intermediate.issue(WORKLOAD_X), &[&intermediate]);
    let bundles = with_crls(&own, &partner, &[crl], DAY);
    assert_eq!(authenticate(&own, bundles, leaf).await, Err(HandshakeError::PeerRevoked));
}

#[tokio::test]
async fn fails_closed_on_forged_crl() {
    let own = Ca::new("own");
    let partner = Ca::new("partner");
    // Same issuer name, different key: write access to the CRL directory must not be enough to undo a revocation.
    let forged = Ca::new("own").crl(&[], in_one_hour());
    let bundles = with_crls(&own, &partner, &[forged], DAY);
    assert_eq!(authenticate(&own, bundles, own.issue(WORKLOAD_X)).await, Err(HandshakeError::RevocationUnknown));
}

#[tokio::test]
async fn separates_crls_of_same_name_cas() {
    // Two CAs share a subject name, as after a root rotation or when a partner picks the same name.
    let own = Ca::new("ca");
    let partner = Ca::new("ca");
    for reversed in [false, true] {
        let revoked = own.issue(WORKLOAD_X);
        let valid = own.issue(WORKLOAD_X);
        let revoked_partner = partner.issue(PARTNER);
        let valid_partner = partner.issue(PARTNER);

        let mut crls = [own.crl(&[&revoked], in_one_hour()), partner.crl(&[&revoked_partner], in_one_hour())];
        if reversed {
            crls.reverse();
        }

        let bundles = || with_crls(&own, &partner, &crls, DAY);
        assert_eq!(authenticate(&own, bundles(), revoked).await, Err(HandshakeError::PeerRevoked));
        assert_eq!(authenticate(&own, bundles(), revoked_partner).await, Err(HandshakeError::PeerRevoked));
        assert!(authenticate(&own, bundles(), valid).await.is_ok());
        assert!(authenticate(&own, bundles(), valid_partner).await.is_ok());
    }

    // An expired CRL fails closed, but only for peers of its own CA.
    let past = SystemTime::now() - Duration::from_secs(60);
    let crls = [own.crl(&[], past), partner.crl(&[], in_one_hour())];
    let bundles = || with_crls(&own, &partner, &crls, Duration::from_secs(1));
    assert_eq!(authenticate(&own, bundles(), own.issue(WORKLOAD_X)).await, Err(HandshakeError::RevocationUnknown));
    assert!(authenticate(&own, bundles(), partner.issue(PARTNER)).await.is_ok());
}

#[tokio::test]
async fn checks_every_crl_of_ca() {
    let own = Ca::new("own");
    let partner = Ca::new("partner");
    let first = own.issue(WORKLOAD_X);
    let second = own.issue(WORKLOAD_X);
    let valid = own.issue(WORKLOAD_X);
    let crls = [own.crl(&[&first], in_one_hour()), own.crl(&[&second], in_one_hour())];
    let bundles = || with_crls(&own, &partner, &crls, DAY);
    assert_eq!(authenticate(&own, bundles(), first).await, Err(HandshakeError::PeerRevoked));
    assert_eq!(authenticate(&own, bundles(), second).await, Err(HandshakeError::PeerRevoked));
    assert!(authenticate(&own, bundles(), valid).await.is_ok());

    // The number of CRLs per CA is not limited.
    let last = own.issue(WORKLOAD_X);
    let many_crls: Vec<_> =
        (0..100).map(|_| own.crl(&[], in_one_hour())).chain([own.crl(&[&last], in_one_hour())]).collect();
    let bundles = with_crls(&own, &partner, &many_crls, DAY);
    assert_eq!(authenticate(&own, bundles, last).await, Err(HandshakeError::PeerRevoked));
}

#[tokio::test]
async fn checks_crl_of_same_name_intermediate() {
    let own = Ca::new("ca");
    let partner = Ca::new("partner");
    let intermediate = own.intermediate("ca", |_| {});
    for reversed in [false, true] {
        let mut revoked = intermediate.issue(WORKLOAD_X);
        let mut valid = intermediate.issue(WORKLOAD_X);

        let mut crls = [own.crl(&[], in_one_hour()), intermediate.crl(&[&revoked], in_one_hour())];
        if reversed {
            crls.reverse();
        }

        revoked.chain.push(intermediate.der());
        valid.chain.push(intermediate.der());
        let bundles = || with_crls(&own, &partner, &crls, DAY);
        assert_eq!(authenticate(&own, bundles(), revoked).await, Err(HandshakeError::PeerRevoked));
        assert!(authenticate(&own, bundles(), valid).await.is_ok());
    }
}

#[tokio::test]
async fn ignores_superseded_crl() {
    let own = Ca::new("own");
    let partner = Ca::new("partner");
    for reversed in [false, true] {
        let revoked = own.issue(WORKLOAD_X);
        let valid = own.issue(WORKLOAD_X);
        let unrevoked = own.issue(WORKLOAD_X);

        let past = SystemTime::now() - Duration::from_secs(60);
        let mut crls = [own.crl(&[&unrevoked], past), own.crl(&[&revoked], in_one_hour())];
        if reversed {
            crls.reverse();
        }

        let bundles = || with_crls(&own, &partner, &crls, Duration::from_secs(1));
        assert_eq!(authenticate(&own, bundles(), revoked).await, Err(HandshakeError::PeerRevoked));
        assert!(authenticate(&own, bundles(), valid).await.is_ok());
        assert!(authenticate(&own, bundles(), unrevoked).await.is_ok());
        assert!(bundles().crls().warnings(SystemTime::now()).is_empty(), "a superseded CRL should not cause a warning");
    }
}

#[tokio::test]
async fn older_crl_does_not_supersede_expired_one() {
    let own = Ca::new("own");
    let partner = Ca::new("partner");
    let revoked = own.issue(WORKLOAD_X);

    let now = SystemTime::now();
    let minute = Duration::from_secs(60);
    let crls = [
        own.crl_between(&[&revoked], now - 2 * minute, now - minute),
        own.crl_between(&[], now - 3 * minute, now + DAY),
    ];

    let bundles = with_crls(&own, &partner, &crls, DAY);
    assert_eq!(bundles.crls().warnings(now).len(), 1, "the expired CRL has no successor");
    assert_eq!(authenticate(&own, bundles, revoked).await, Err(HandshakeError::PeerRevoked));
}

#[test]
fn crl_warnings_take_linear_time() {
    let own = Ca::new("own");
    let mut crls = vec![own.crl(&[], SystemTime::now() - Duration::from_secs(60)); 5000];
    crls.push(own.crl(&[], in_one_hour()));
    let bundles = with_crls(&own, &Ca::new("partner"), &crls, DAY);

    // Thread CPU time does not grow while other processes run.
    let cpu_seconds = || rustix::time::clock_gettime(rustix::time::ClockId::ThreadCPUTime).tv_sec;
    let before = cpu_seconds();
    for _poll in 0..100 {
        assert!(bundles.crls().warnings(SystemTime::now()).is_empty());
        assert!(cpu_seconds() - before < 10, "CRL warnings took quadratic time");
    }
}

#[tokio::test]
async fn fails_closed_after_crl_grace_period() {
    let own = Ca::new("own");
    let partner = Ca::new("partner");
    let revoked = own.issue(WORKLOAD_X);
    let valid = own.issue(WORKLOAD_X);
    let late = own.issue(WORKLOAD_X);
    let crl = own.crl(&[&revoked], SystemTime::now() - Duration::from_secs(60));
    let within_grace = || with_crls(&own, &partner, std::slice::from_ref(&crl), DAY);
    assert_eq!(authenticate(&own, within_grace(), revoked).await, Err(HandshakeError::PeerRevoked));
    assert!(authenticate(&own, within_grace(), valid).await.is_ok());
    assert!(within_grace().crls().warnings(SystemTime::now())[0].contains("has expired, but is still used"));

    let past_grace = with_crls(&own, &partner, &[crl], Duration::from_secs(1));
    assert!(past_grace.crls().warnings(SystemTime::now())[0].contains("rejected"));
    assert_eq!(authenticate(&own, past_grace, late).await, Err(HandshakeError::RevocationUnknown));
}

#[test]
fn malformed_crl_fails_whole_set() {
    let own = Ca::new("own");
    let dir = tempfile::tempdir().unwrap();
    std::fs::write(dir.path().join("a.crl"), own.crl(&[], in_one_hour())).unwrap();

    for malformed in [&b""[..], b"hello", b"0\x03\x02\x01\x05", own.pem().as_bytes()] {
        std::fs::write(dir.path().join("b.crl"), malformed).unwrap();
        let error = CrlSet::read(&[dir.path()], DAY).unwrap_err().to_string();
        assert!(error.contains("b.crl") && error.contains("replace it with the CA's current list"), "{error}");
    }
}

#[test]
fn reverifies_issuer_outside_leaf_validity() {
    let own = Ca::new("own");
    let partner = Ca::new("partner");
    let other = Ca::new("other");
    let cas = [("other-ca", &other), ("partner-ca", &partner)];
    let now = SystemTime::now();
    let hour = Duration::from_secs(3600);

    // The leaf is outside its validity period, as after a clock change. The CAs are valid throughout.
    for (not_before, not_after) in [(now - hour / 2, now - hour / 4), (now + hour / 4, now + hour / 2)] {
        let leaf = partner.issue_with(PARTNER, |params| set_validity(params, not_before, not_after));
        let handshake_time = (not_before + hour / 8).duration_since(SystemTime::UNIX_EPOCH).unwrap();
        let trust = Arc::new(TrustCell::from_pointee(bundles(&own, &cas)));
        let verifier = PeerVerifier::new(Arc::clone(&trust));
        let handshake_time = UnixTime::since_unix_epoch(handshake_time);
        let peer = identify(&leaf.chain[0], &[], &trust.load_full(), CertUsage::Client, handshake_time).unwrap();
        assert_eq!(verifier.reverify(&peer), Ok(()));

        trust.store(Arc::new(bundles(&own, &[("other-ca", &other)])));
        assert_eq!(verifier.reverify(&peer), Err(HandshakeError::UnknownIssuer));
    }
}

#[test]
fn reverifies_peer_on_trust_change() {
    let own = Ca::new("own");
    let partner = Ca::new("partner");
    let trust = Arc::new(TrustCell::from_pointee(bundles(&own, &[("partner-ca", &partner)])));
    let verifier = PeerVerifier::new(Arc::clone(&trust));
    let leaf = partner.issue(PARTNER);
    let peer = identify(&leaf.chain[0], &[], &trust.load_full(), CertUsage::Client, UnixTime::now()).unwrap();
    assert_eq!(verifier.reverify(&peer), Ok(()));

    // Storing identical bundles does not notify watchers.
    let mut changes = trust.watch();
    trust.store(Arc::new(bundles(&own, &[("partner-ca", &partner)])));
    assert!(!changes.has_changed().unwrap());

    // Renaming the CA changes the peer's identity, and removing it leaves the issuer unknown.
    trust.store(Arc::new(bundles(&own, &[("other-ca", &partner)])));
    assert!(changes.borrow_and_update().gt(&0));
    assert_eq!(verifier.reverify(&peer), Err(HandshakeError::PeerUntrusted));

    trust.store(Arc::new(bundles(&own, &[])));
    assert_eq!(verifier.reverify(&peer), Err(HandshakeError::UnknownIssuer));
    assert_eq!(peer.spiffe_id, Some(id(PARTNER)));
}
