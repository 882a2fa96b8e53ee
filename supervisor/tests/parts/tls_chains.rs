//! Certification path building with extra certificates in the peer's chain.
//!
//! Extra certificates must not mask a revocation, hide a valid path or cause unbounded work. The work is not measured
//! directly: an unbounded search would reach a different verdict or never finish.

use std::sync::Arc;
use std::time::{Duration, SystemTime};

use nova_identity::{CertUsage, RootSet, TrustBundles, TrustDomain, identify};
use nova_supervisor::tls::{Callee, ExternalRoots, HandshakeError, PeerVerifier};
use nova_testkit::pki::{Ca, LeafCert, expired, set_validity};
use rcgen::CertificateParams;
use rustls::pki_types::{CertificateDer, UnixTime};

use crate::tls_support::{
    DAY, PARTNER, WORKLOAD_X, authenticate, bundles, dns, handshake_external, in_one_hour, trust, with_crls,
};

/// Returns labelled sets of decoy certificates that an attacker can build from the public certificate of `ca`, whose
/// subject is `name`.
fn decoy_sets(ca: &Ca, name: &str) -> [(&'static str, Vec<CertificateDer<'static>>); 4] {
    let same_name = (0..16).map(|_| Ca::new(name).der());
    [
        ("expired CA with the same name", vec![Ca::with(name, expired).der()]),
        ("expired cross-certificate from an unrelated CA", vec![ca.cross_signed(name, &Ca::new("unrelated"), expired)]),
        ("expired cross-certificate from a same-name CA", vec![ca.cross_signed(name, &Ca::new(name), expired)]),
        ("many CAs with the same name", same_name.collect()),
    ]
}

#[tokio::test]
async fn decoys_do_not_mask_revocation() {
    let own = Ca::new("own");
    let partner = Ca::new("partner");
    for (case, decoys) in decoy_sets(&own, "own") {
        let mut revoked = own.issue(WORKLOAD_X);
        let mut valid = own.issue(WORKLOAD_X);

        // The first CRL is still valid but predates the revocation.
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
    let own = Ca::new("own");
    let partner = Ca::new("partner");
    for (case, decoys) in decoy_sets(&own, "own") {
        let mut peer = own.issue(WORKLOAD_X);
        let crl = own.crl(&[&peer], in_one_hour());
        peer.chain.extend(decoys);
        let trust = trust(&own, &[("partner-ca", &partner)]);
        let (leaf, intermediates) = peer.chain.split_first().unwrap();
        let caller = identify(leaf, intermediates, &trust.load_full(), CertUsage::Client, UnixTime::now()).unwrap();
        let callee = Callee::from_chain(&peer.chain, &trust).unwrap();
        let verifier = PeerVerifier::new(Arc::clone(&trust));
        let status = || (verifier.reverify(&caller), callee.is_distrusted());
        assert_eq!(status(), (Ok(()), false), "{case}");

        trust.store(Arc::new(with_crls(&own, &partner, &[crl], DAY)));
        assert_eq!(status(), (Err(HandshakeError::PeerRevoked), true), "{case}");

        // Replace the root with a different CA of the same name.
        trust.store(Arc::new(bundles(&Ca::new("own"), &[])));
        assert_eq!(status(), (Err(HandshakeError::UnknownIssuer), true), "{case}");
    }
}

#[test]
fn reverify_checks_trust_but_not_ca_expiry() {
    let own = Ca::new("own");
    let now = SystemTime::now();
    let minute = Duration::from_secs(60);
    let intermediate = own.intermediate("middle", |params| set_validity(params, now - 60 * minute, now - 15 * minute));
    let leaf = intermediate.issue(WORKLOAD_X);
    let handshake_time = (now - 30 * minute).duration_since(SystemTime::UNIX_EPOCH).unwrap();
    let trust = trust(&own, &[]);
    let verifier = PeerVerifier::new(Arc::clone(&trust));
    let handshake_time = UnixTime::since_unix_epoch(handshake_time);
    let peer =
        identify(&leaf.chain[0], &[intermediate.der()], &trust.load_full(), CertUsage::Client, handshake_time).unwrap();
    assert_eq!(verifier.reverify(&peer), Ok(()));

    // The root has expired too, or was renewed after the handshake.
    for (not_before, not_after) in [(now - 60 * minute, now - 15 * minute), (now - 15 * minute, now + 60 * minute)] {
        let root = own.cross_signed("own", &own, |params| set_validity(params, not_before, not_after));
        let roots = RootSet::from_der("test", vec![root]).unwrap();
        let domain = TrustDomain::new("nova.test").unwrap();
        trust.store(Arc::new(TrustBundles::new(domain, Arc::new(roots))));
        assert_eq!(verifier.reverify(&peer), Ok(()));
    }

    trust.store(Arc::new(bundles(&Ca::new("own"), &[])));
    assert_eq!(verifier.reverify(&peer), Err(HandshakeError::UnknownIssuer));
}

/// Issues a leaf two intermediates below `root` and mixes decoys into its chain. Every CA is named `ca`, as with nested
/// SPIRE servers.
fn issue_with_decoys(root: &Ca, id: &str) -> LeafCert {
    let with_key_id = |params: &mut CertificateParams| params.use_authority_key_identifier_extension = true;
    let upper = root.intermediate("ca", with_key_id);
    let lower = upper.intermediate("ca", with_key_id);
    let mut leaf = lower.issue_with(id, |params| {
        with_key_id(params);
        params.subject_alt_names.push(dns("api.stripe.com"));
    });

    let decoys = |count| (0..count).map(|_| Ca::with("ca", with_key_id).der());
    leaf.chain.extend(decoys(7).chain([upper.der()]).chain(decoys(6)).chain([lower.der(), root.der()]));
    leaf
}

#[tokio::test]
async fn finds_path_among_same_name_cas() {
    let own = Ca::new("ca");
    let partner = Ca::new("ca");
    let trusted = || bundles(&own, &[("another-ca", &Ca::new("ca")), ("partner-ca", &partner)]);
    assert_eq!(authenticate(&own, trusted(), issue_with_decoys(&own, WORKLOAD_X)).await.unwrap().ca, None);

    let peer = authenticate(&own, trusted(), issue_with_decoys(&partner, PARTNER)).await.unwrap();
    assert_eq!(peer.ca.as_deref(), Some("partner-ca"));

    let roots = ExternalRoots::Custom(own.roots());
    assert_eq!(handshake_external(&roots, issue_with_decoys(&own, WORKLOAD_X)).await, Ok(()));
}

#[tokio::test]
async fn finds_path_among_cross_certificates() {
    let old = Ca::new("old root");
    let new = Ca::new("new root");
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
            let mut workload = intermediate.issue(WORKLOAD_X);
            let mut partner = intermediate.issue(PARTNER);

            let mut ca_certs = ca_certs.to_vec();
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
    let own = Ca::new("own");
    let root = Ca::new("root");
    let issuing = root.intermediate("issuing", |_| {});
    for cas in [[("corp", &root), ("partner", &issuing)], [("corp", &issuing), ("partner", &root)]] {
        let mut partner = issuing.issue(PARTNER);
        partner.chain.push(issuing.der());
        let peer = authenticate(&own, bundles(&own, &cas), partner).await.unwrap();
        assert_eq!(peer.ca.as_deref(), Some("corp"));
    }
}

#[tokio::test]
async fn bounds_path_search() {
    let own = Ca::new("own");
    let partner = Ca::new("partner");
    let trusted = || bundles(&own, &[("partner-ca", &partner)]);

    // Sixteen CAs with one name have too many permutations to search.
    let untrusted = Ca::new("untrusted");
    let mut same_name = untrusted.issue(WORKLOAD_X);
    same_name.chain.extend((0..16).map(|_| Ca::new("untrusted").der()));
    assert_eq!(authenticate(&own, trusted(), same_name).await, Err(HandshakeError::UnknownIssuer));

    // Four levels of CAs with three certificates each give 81 paths. The top issuer has the name of the trusted root.
    let layered_chain = || {
        let cas: Vec<_> = (0..4).map(|level| (format!("level {level}"), Ca::new(&format!("level {level}")))).collect();
        let top = Ca::new("own");
        let issuers = cas.iter().skip(1).map(|(_, ca)| ca).chain([&top]);
        let cross_sign_thrice =
            |((name, ca), issuer): (&(String, Ca), &Ca)| [(); 3].map(|()| ca.cross_signed(name, issuer, |_| {}));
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
    let own = Ca::new("own");
    let forger = Ca::new("own");
    let intermediate = own.intermediate("middle", |_| {});

    // The valid intermediate comes last, so the verdict shows whether every forgery before it was checked.
    for (forgeries, expected) in [(5, Ok(())), (6, Err(HandshakeError::UnknownIssuer))] {
        let mut peer = intermediate.issue(WORKLOAD_X);
        peer.chain
            .extend((0..forgeries).map(|_| forger.intermediate("middle", |_| {}).der()).chain([intermediate.der()]));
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
