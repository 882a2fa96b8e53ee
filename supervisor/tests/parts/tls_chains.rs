//! What peers send beside their own certificate: nothing of it hides what is wrong with them, keeps an honest chain from being found, or
//! makes work. Work is not measured here: a search that is not cut short ends with another verdict, or in none.

use std::sync::Arc;
use std::time::{Duration, SystemTime};

use nova_supervisor::identity::{RootSet, TrustBundles, TrustDomain, Usage, identify};
use nova_supervisor::tls::{Callee, ExternalRoots, HandshakeFailure, PeerVerifier};
use rcgen::{CertificateParams, SanType};
use rustls::pki_types::{CertificateDer, UnixTime};

use crate::tls_names::{DAY, ask, soon, with_crls};
use crate::tls_peers::handshake_external;
use crate::tls_support::{Ca, Credential, PARTNER, X, bundles, expired, set_validity, trust};

/// What anybody can make who knows `ca`, which is called `name`.
fn junk(ca: &Ca, name: &str) -> [(&'static str, Vec<CertificateDer<'static>>); 4] {
    let namesakes = (0..16).map(|_| Ca::new(name).der());
    [
        ("a CA of the same name that has ended", vec![Ca::with(name, expired).der()]),
        ("the CA's own key, ended, by a stranger", vec![ca.cross_signed(name, &Ca::new("stranger"), expired)]),
        ("the CA's own key, ended, by a CA of the same name", vec![ca.cross_signed(name, &Ca::new(name), expired)]),
        ("many CAs of the same name", namesakes.collect()),
    ]
}

#[tokio::test]
async fn nothing_that_a_revoked_caller_sends_along_lets_it_in() {
    let (own, partner) = (Ca::new("own"), Ca::new("partner"));
    for (what, junk) in junk(&own, "own") {
        let (mut bad, mut good) = (own.issue(X), own.issue(X));
        // An older list that is still valid knows nothing of it.
        let lists = [own.crl(&[], soon()), own.crl(&[&bad], soon())];
        bad.chain.extend(junk.clone());
        good.chain.extend(junk);
        let bundles = || with_crls(&own, &partner, &lists, DAY);
        assert_eq!(ask(&own, bundles(), bad).await, Err(HandshakeFailure::PeerRevoked), "{what}");
        assert!(ask(&own, bundles(), good).await.is_ok(), "{what}");
    }
}

#[test]
fn nothing_that_a_peer_has_sent_along_keeps_it_connected() {
    let (own, partner) = (Ca::new("own"), Ca::new("partner"));
    for (what, junk) in junk(&own, "own") {
        let mut peer = own.issue(X);
        let list = own.crl(&[&peer], soon());
        peer.chain.extend(junk);
        let trust = trust(&own, &[("partner-ca", &partner)]);
        let (leaf, others) = peer.chain.split_first().expect("a leaf");
        let caller = identify(leaf, others, &trust.load_full(), Usage::Client, UnixTime::now()).expect("a workload");
        let callee = Callee::identified(&peer.chain, &trust).expect("a workload");
        let verifier = PeerVerifier::new(Arc::clone(&trust));
        let now = || (verifier.confirm(&caller), callee.is_distrusted());
        assert_eq!(now(), (Ok(()), false), "{what}");
        trust.store(Arc::new(with_crls(&own, &partner, &[list], DAY)));
        assert_eq!(now(), (Err(HandshakeFailure::PeerRevoked), true), "{what}");
        // Another CA of that name in its place.
        trust.store(Arc::new(bundles(&Ca::new("own"), &[])));
        assert_eq!(now(), (Err(HandshakeFailure::UnknownIssuer), true), "{what}");
    }
}

#[test]
fn a_connected_peer_outlives_the_cas_above_it_and_not_the_trust_in_them() {
    let own = Ca::new("own");
    let (now, minute) = (SystemTime::now(), Duration::from_secs(60));
    let middle = own.intermediate("middle", |params| set_validity(params, now - 60 * minute, now - 15 * minute));
    let leaf = middle.issue(X);
    let at = (now - 30 * minute).duration_since(SystemTime::UNIX_EPOCH).expect("after 1970");
    let trust = trust(&own, &[]);
    let verifier = PeerVerifier::new(Arc::clone(&trust));
    let at = UnixTime::since_unix_epoch(at);
    let peer = identify(&leaf.chain[0], &[middle.der()], &trust.load_full(), Usage::Client, at).expect("somebody then");
    assert_eq!(verifier.confirm(&peer), Ok(()));
    // The root has ended as well, or was renewed since.
    for (from, to) in [(now - 60 * minute, now - 15 * minute), (now - 15 * minute, now + 60 * minute)] {
        let root = own.cross_signed("own", &own, |params| set_validity(params, from, to));
        let roots = RootSet::from_der("test", vec![root]).expect("a CA");
        let domain = TrustDomain::new("nova.test").expect("a domain");
        trust.store(Arc::new(TrustBundles::new(domain, Arc::new(roots))));
        assert_eq!(verifier.confirm(&peer), Ok(()));
    }
    trust.store(Arc::new(bundles(&Ca::new("own"), &[])));
    assert_eq!(verifier.confirm(&peer), Err(HandshakeFailure::UnknownIssuer));
}

/// A certificate two CAs below `root`, and their chain in the middle of others: all CAs are called `ca`, as with nested servers of SPIRE.
fn crowded(root: &Ca, id: &str) -> Credential {
    let with_key_id = |params: &mut CertificateParams| params.use_authority_key_identifier_extension = true;
    let upper = root.intermediate("ca", with_key_id);
    let lower = upper.intermediate("ca", with_key_id);
    let mut leaf = lower.issue_with(id, |params| {
        with_key_id(params);
        params.subject_alt_names.push(SanType::DnsName("api.stripe.com".try_into().expect("ASCII")));
    });
    let crowd = |count| (0..count).map(|_| Ca::with("ca", with_key_id).der());
    leaf.chain.extend(crowd(7).chain([upper.der()]).chain(crowd(6)).chain([lower.der(), root.der()]));
    leaf
}

#[tokio::test]
async fn an_honest_chain_is_found_in_a_crowd_of_cas_with_its_cas_name() {
    let (own, partner) = (Ca::new("ca"), Ca::new("ca"));
    let trusted = || bundles(&own, &[("another-ca", &Ca::new("ca")), ("partner-ca", &partner)]);
    assert_eq!(ask(&own, trusted(), crowded(&own, X)).await.expect("a workload").ca, None);
    let peer = ask(&own, trusted(), crowded(&partner, PARTNER)).await.expect("a partner");
    assert_eq!(peer.ca.as_deref(), Some("partner-ca"));
    assert_eq!(handshake_external(&ExternalRoots::Custom(own.roots()), crowded(&own, X)).await, Ok(()));
}

#[tokio::test]
async fn an_honest_chain_is_found_among_all_certificates_that_its_cas_ever_had() {
    let (old, new) = (Ca::new("old root"), Ca::new("new root"));
    let middle = old.intermediate("middle", |_| {});
    let above = [
        middle.cross_signed("middle", &new, expired),
        middle.der(),
        middle.cross_signed("middle", &new, |_| {}),
        old.der(),
        new.der(),
        old.cross_signed("old root", &new, expired),
        new.cross_signed("new root", &old, |_| {}),
    ];
    for root in [&old, &new] {
        for turned in [false, true] {
            let (mut workload, mut partner, mut above) = (middle.issue(X), middle.issue(PARTNER), above.to_vec());
            if turned {
                above.reverse();
            }
            workload.chain.extend(above.clone());
            partner.chain.extend(above);
            assert!(ask(root, bundles(root, &[]), workload).await.is_ok());
            let other = Ca::new("own");
            assert!(ask(&other, bundles(&other, &[("partner-ca", root)]), partner).await.is_ok());
        }
    }
}

#[tokio::test]
async fn a_peer_below_two_external_cas_is_one_of_the_first_by_name() {
    let (own, root) = (Ca::new("own"), Ca::new("root"));
    let issuing = root.intermediate("issuing", |_| {});
    for cas in [[("corp", &root), ("partner", &issuing)], [("corp", &issuing), ("partner", &root)]] {
        let mut partner = issuing.issue(PARTNER);
        partner.chain.push(issuing.der());
        let peer = ask(&own, bundles(&own, &cas), partner).await.expect("a partner");
        assert_eq!(peer.ca.as_deref(), Some("corp"));
    }
}

#[tokio::test]
async fn a_search_among_the_cas_of_a_stranger_is_given_up() {
    let (own, partner) = (Ca::new("own"), Ca::new("partner"));
    let trusted = || bundles(&own, &[("partner-ca", &partner)]);
    // Sixteen of one name have more orders than anybody can try.
    let stranger = Ca::new("stranger");
    let mut one_name = stranger.issue(X);
    one_name.chain.extend((0..16).map(|_| Ca::new("stranger").der()));
    assert_eq!(ask(&own, trusted(), one_name).await, Err(HandshakeFailure::UnknownIssuer));
    // Three certificates each for four CAs, one above the other, make 81 ways. The last one has our root's name.
    let tower = || {
        let cas: Vec<_> = (0..4).map(|floor| (format!("floor {floor}"), Ca::new(&format!("floor {floor}")))).collect();
        let top = Ca::new("own");
        let above = cas.iter().skip(1).map(|(_, ca)| ca).chain([&top]);
        let thrice = |((name, ca), above): (&(String, Ca), &Ca)| [(); 3].map(|()| ca.cross_signed(name, above, |_| {}));
        let mut leaf = cas[0].1.issue(X);
        leaf.chain.extend(cas.iter().zip(above).flat_map(thrice));
        leaf
    };
    assert_eq!(ask(&own, trusted(), tower()).await, Err(HandshakeFailure::UnknownIssuer));
    let outside = handshake_external(&ExternalRoots::Custom(own.roots()), tower()).await;
    assert_eq!(outside, Err(HandshakeFailure::UnknownIssuer));
}

#[tokio::test]
async fn gives_up_after_a_few_bad_signatures() {
    let (own, forger) = (Ca::new("own"), Ca::new("own"));
    let middle = own.intermediate("middle", |_| {});
    // The valid intermediate comes last, so the verdict shows whether every forgery before it was checked.
    for (forgeries, expected) in [(5, Ok(())), (6, Err(HandshakeFailure::UnknownIssuer))] {
        let mut peer = middle.issue(X);
        peer.chain.extend((0..forgeries).map(|_| forger.intermediate("middle", |_| {}).der()).chain([middle.der()]));
        assert_eq!(ask(&own, bundles(&own, &[]), peer).await.map(drop), expected, "{forgeries}");
    }
}

#[tokio::test]
async fn ignores_decoys_that_no_root_has_issued() {
    let own = Ca::new("own");
    let middle = own.intermediate("middle", |_| {});
    for name in ["own", "middle"] {
        let mut peer = middle.issue(X);
        peer.chain.extend((0..15).map(|_| Ca::new(name).der()).chain([middle.der()]));
        assert!(ask(&own, bundles(&own, &[]), peer).await.is_ok(), "{name}");
    }
}
