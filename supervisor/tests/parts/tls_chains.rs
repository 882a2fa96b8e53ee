//! What peers send beside their own certificate: nothing of it hides what is wrong with them, keeps an honest chain from being found, or
//! makes work. Work is not measured here: a search that is not cut short ends with another verdict, or in none.

use std::sync::Arc;
use std::time::{Duration, SystemTime};

use nova_supervisor::identity::{RootSet, TrustBundles, TrustDomain, CertUsage, identify};
use nova_supervisor::tls::{Callee, ExternalRoots, HandshakeError, PeerVerifier};
use rcgen::{CertificateParams, SanType};
use rustls::pki_types::{CertificateDer, UnixTime};

use crate::tls_names::{DAY, authenticate, in_one_hour, with_crls};
use crate::tls_peers::handshake_external;
use crate::tls_support::{Ca, Credential, PARTNER, WORKLOAD_X, bundles, expired, set_validity, trust};

/// What anybody can make who knows `ca`, which is called `name`.
fn decoy_sets(ca: &Ca, name: &str) -> [(&'static str, Vec<CertificateDer<'static>>); 4] {
    let same_name = (0..16).map(|_| Ca::new(name).der());
    [
        ("a CA of the same name that has ended", vec![Ca::with(name, expired).der()]),
        ("the CA's own key, ended, by a stranger", vec![ca.cross_signed(name, &Ca::new("stranger"), expired)]),
        ("the CA's own key, ended, by a CA of the same name", vec![ca.cross_signed(name, &Ca::new(name), expired)]),
        ("many CAs of the same name", same_name.collect()),
    ]
}

#[tokio::test]
async fn decoys_do_not_mask_revocation() {
    let (own, partner) = (Ca::new("own"), Ca::new("partner"));
    for (case, decoys) in decoy_sets(&own, "own") {
        let (mut revoked, mut valid) = (own.issue(WORKLOAD_X), own.issue(WORKLOAD_X));
        // An older list that is still valid knows nothing of it.
        let crls = [own.crl(&[], in_one_hour()), own.crl(&[&revoked], in_one_hour())];
        revoked.chain.extend(decoys.clone());
        valid.chain.extend(decoys);
        let bundles = || with_crls(&own, &partner, &crls, DAY);
        assert_eq!(authenticate(&own, bundles(), revoked).await, Err(HandshakeError::PeerRevoked), "{case}");
        assert!(authenticate(&own, bundles(), valid).await.is_ok(), "{case}");
    }
}

#[test]
fn decoys_do_not_defeat_reverification() {
    let (own, partner) = (Ca::new("own"), Ca::new("partner"));
    for (case, decoys) in decoy_sets(&own, "own") {
        let mut peer = own.issue(WORKLOAD_X);
        let crl = own.crl(&[&peer], in_one_hour());
        peer.chain.extend(decoys);
        let trust = trust(&own, &[("partner-ca", &partner)]);
        let (leaf, intermediates) = peer.chain.split_first().expect("a leaf");
        let caller = identify(leaf, intermediates, &trust.load_full(), CertUsage::Client, UnixTime::now()).expect("a workload");
        let callee = Callee::from_chain(&peer.chain, &trust).expect("a workload");
        let verifier = PeerVerifier::new(Arc::clone(&trust));
        let status = || (verifier.reverify(&caller), callee.is_distrusted());
        assert_eq!(status(), (Ok(()), false), "{case}");
        trust.store(Arc::new(with_crls(&own, &partner, &[crl], DAY)));
        assert_eq!(status(), (Err(HandshakeError::PeerRevoked), true), "{case}");
        // Another CA of that name in its place.
        trust.store(Arc::new(bundles(&Ca::new("own"), &[])));
        assert_eq!(status(), (Err(HandshakeError::UnknownIssuer), true), "{case}");
    }
}

#[test]
fn reverify_checks_trust_but_not_ca_expiry() {
    let own = Ca::new("own");
    let (now, minute) = (SystemTime::now(), Duration::from_secs(60));
    let intermediate = own.intermediate("middle", |params| set_validity(params, now - 60 * minute, now - 15 * minute));
    let leaf = intermediate.issue(WORKLOAD_X);
    let handshake_time = (now - 30 * minute).duration_since(SystemTime::UNIX_EPOCH).expect("after 1970");
    let trust = trust(&own, &[]);
    let verifier = PeerVerifier::new(Arc::clone(&trust));
    let handshake_time = UnixTime::since_unix_epoch(handshake_time);
    let peer = identify(&leaf.chain[0], &[intermediate.der()], &trust.load_full(), CertUsage::Client, handshake_time).expect("somebody then");
    assert_eq!(verifier.reverify(&peer), Ok(()));
    // The root has ended as well, or was renewed since.
    for (not_before, not_after) in [(now - 60 * minute, now - 15 * minute), (now - 15 * minute, now + 60 * minute)] {
        let root = own.cross_signed("own", &own, |params| set_validity(params, not_before, not_after));
        let roots = RootSet::from_der("test", vec![root]).expect("a CA");
        let domain = TrustDomain::new("nova.test").expect("a domain");
        trust.store(Arc::new(TrustBundles::new(domain, Arc::new(roots))));
        assert_eq!(verifier.reverify(&peer), Ok(()));
    }
    trust.store(Arc::new(bundles(&Ca::new("own"), &[])));
    assert_eq!(verifier.reverify(&peer), Err(HandshakeError::UnknownIssuer));
}

/// A certificate two CAs below `root`, and their chain in the middle of others: all CAs are called `ca`, as with nested servers of SPIRE.
fn issue_with_decoys(root: &Ca, id: &str) -> Credential {
    let with_key_id = |params: &mut CertificateParams| params.use_authority_key_identifier_extension = true;
    let upper = root.intermediate("ca", with_key_id);
    let lower = upper.intermediate("ca", with_key_id);
    let mut leaf = lower.issue_with(id, |params| {
        with_key_id(params);
        params.subject_alt_names.push(SanType::DnsName("api.stripe.com".try_into().expect("ASCII")));
    });
    let decoys = |count| (0..count).map(|_| Ca::with("ca", with_key_id).der());
    leaf.chain.extend(decoys(7).chain([upper.der()]).chain(decoys(6)).chain([lower.der(), root.der()]));
    leaf
}

#[tokio::test]
async fn finds_path_among_same_name_cas() {
    let (own, partner) = (Ca::new("ca"), Ca::new("ca"));
    let trusted = || bundles(&own, &[("another-ca", &Ca::new("ca")), ("partner-ca", &partner)]);
    assert_eq!(authenticate(&own, trusted(), issue_with_decoys(&own, WORKLOAD_X)).await.expect("a workload").ca, None);
    let peer = authenticate(&own, trusted(), issue_with_decoys(&partner, PARTNER)).await.expect("a partner");
    assert_eq!(peer.ca.as_deref(), Some("partner-ca"));
    assert_eq!(handshake_external(&ExternalRoots::Custom(own.roots()), issue_with_decoys(&own, WORKLOAD_X)).await, Ok(()));
}

#[tokio::test]
async fn finds_path_among_cross_certificates() {
    let (old, new) = (Ca::new("old root"), Ca::new("new root"));
    let intermediate = old.intermediate("middle", |_| {});
    let ca_certs = [
        intermediate.cross_signed("middle", &new, expired),
        intermediate.der(),
        intermediate.cross_signed("middle", &new, |_| {}),
        old.der(),
        new.der(),
        old.cross_signed("old root", &new, expired),
        new.cross_signed("new root", &old, |_| {}),
    ];
    for root in [&old, &new] {
        for reversed in [false, true] {
            let (mut workload, mut partner, mut ca_certs) = (intermediate.issue(WORKLOAD_X), intermediate.issue(PARTNER), ca_certs.to_vec());
            if reversed {
                ca_certs.reverse();
            }
            workload.chain.extend(ca_certs.clone());
            partner.chain.extend(ca_certs);
            assert!(authenticate(root, bundles(root, &[]), workload).await.is_ok());
            let other = Ca::new("own");
            assert!(authenticate(&other, bundles(&other, &[("partner-ca", root)]), partner).await.is_ok());
        }
    }
}

#[tokio::test]
async fn picks_first_external_ca_by_name() {
    let (own, root) = (Ca::new("own"), Ca::new("root"));
    let issuing = root.intermediate("issuing", |_| {});
    for cas in [[("corp", &root), ("partner", &issuing)], [("corp", &issuing), ("partner", &root)]] {
        let mut partner = issuing.issue(PARTNER);
        partner.chain.push(issuing.der());
        let peer = authenticate(&own, bundles(&own, &cas), partner).await.expect("a partner");
        assert_eq!(peer.ca.as_deref(), Some("corp"));
    }
}

#[tokio::test]
async fn bounds_path_search() {
    let (own, partner) = (Ca::new("own"), Ca::new("partner"));
    let trusted = || bundles(&own, &[("partner-ca", &partner)]);
    // Sixteen of one name have more orders than anybody can try.
    let untrusted = Ca::new("stranger");
    let mut same_name = untrusted.issue(WORKLOAD_X);
    same_name.chain.extend((0..16).map(|_| Ca::new("stranger").der()));
    assert_eq!(authenticate(&own, trusted(), same_name).await, Err(HandshakeError::UnknownIssuer));
    // Three certificates each for four CAs, one above the other, make 81 ways. The last one has our root's name.
    let layered_chain = || {
        let cas: Vec<_> = (0..4).map(|level| (format!("floor {level}"), Ca::new(&format!("floor {level}")))).collect();
        let top = Ca::new("own");
        let issuers = cas.iter().skip(1).map(|(_, ca)| ca).chain([&top]);
        let cross_sign_thrice = |((name, ca), issuer): (&(String, Ca), &Ca)| [(); 3].map(|()| ca.cross_signed(name, issuer, |_| {}));
        let mut leaf = cas[0].1.issue(WORKLOAD_X);
        leaf.chain.extend(cas.iter().zip(issuers).flat_map(cross_sign_thrice));
        leaf
    };
    assert_eq!(authenticate(&own, trusted(), layered_chain()).await, Err(HandshakeError::UnknownIssuer));
    let external = handshake_external(&ExternalRoots::Custom(own.roots()), layered_chain()).await;
    assert_eq!(external, Err(HandshakeError::UnknownIssuer));
}

#[tokio::test]
async fn gives_up_after_a_few_bad_signatures() {
    let (own, forger) = (Ca::new("own"), Ca::new("own"));
    let intermediate = own.intermediate("middle", |_| {});
    // The valid intermediate comes last, so the verdict shows whether every forgery before it was checked.
    for (forgeries, expected) in [(5, Ok(())), (6, Err(HandshakeError::UnknownIssuer))] {
        let mut peer = intermediate.issue(WORKLOAD_X);
        peer.chain.extend((0..forgeries).map(|_| forger.intermediate("middle", |_| {}).der()).chain([intermediate.der()]));
        assert_eq!(authenticate(&own, bundles(&own, &[]), peer).await.map(drop), expected, "{forgeries}");
    }
}

#[tokio::test]
async fn ignores_self_signed_decoys() {
    let own = Ca::new("own");
    let intermediate = own.intermediate("middle", |_| {});
    for name in ["own", "middle"] {
        let mut peer = intermediate.issue(WORKLOAD_X);
        peer.chain.extend((0..15).map(|_| Ca::new(name).der()).chain([intermediate.der()]));
        assert!(authenticate(&own, bundles(&own, &[]), peer).await.is_ok(), "{name}");
    }
}
