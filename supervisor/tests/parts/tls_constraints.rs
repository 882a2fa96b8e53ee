//! Enforcement of CA constraints on trusted roots and intermediates.

use std::collections::BTreeMap;
use std::sync::Arc;

use nova_identity::RootSet;
use nova_supervisor::tls::{ExternalRoots, HandshakeError};
use nova_testkit::pki::{Ca, LeafCert, expired, uri};
use rcgen::{
    BasicConstraints, CertificateParams, CustomExtension, ExtendedKeyUsagePurpose, GeneralSubtree, IsCa,
    KeyUsagePurpose, NameConstraints,
};

use crate::tls_support::{
    DAY, PARTNER, WORKLOAD_X, authenticate, bundles, bundles_with_named_peers, handshake_external, in_one_hour,
    issue_named, with_chain, with_crls,
};

const VIOLATION: Result<(), HandshakeError> = Err(HandshakeError::CaConstraint);

fn team_only(params: &mut CertificateParams) {
    let permitted_subtrees = vec![GeneralSubtree::DnsName("team.example.com".to_owned())];
    params.name_constraints = Some(NameConstraints { permitted_subtrees, excluded_subtrees: vec![] });
}

/// Adds one URI subtree to the permitted (0) or excluded (1) list. rcgen has no type for it.
fn uri_constraint(list: u8, host: &str) -> impl FnOnce(&mut CertificateParams) {
    let wrap = |value: Vec<u8>, tag: u8| [vec![tag, u8::try_from(value.len()).unwrap()], value].concat();
    let der = [0x86, 0x30, 0xa0 | list, 0x30].into_iter().fold(host.as_bytes().to_vec(), wrap);
    |params| params.custom_extensions.push(critical(&[2, 5, 29, 30], der))
}

fn critical(oid: &[u64], der: Vec<u8>) -> CustomExtension {
    let mut extension = CustomExtension::from_oid_content(oid, der);
    extension.set_criticality(true);
    extension
}

/// Verifies a client whose external CA is `root`.
async fn verify(root: &Ca, peer: LeafCert) -> Result<(), HandshakeError> {
    let own = Ca::new("own");
    authenticate(&own, bundles_with_named_peers(&own, root), peer).await.map(drop)
}

#[tokio::test]
async fn enforces_uri_constraints() {
    for (list, host, expected) in [
        (0, "partner.example", Ok(())),
        (0, ".example", Ok(())),
        (0, "other.example", VIOLATION),
        (1, "other.example", Ok(())),
        (1, "partner.example", VIOLATION),
        (1, "spiffe://partner.example", VIOLATION),
    ] {
        let root = Ca::with("root", uri_constraint(list, host));
        assert_eq!(verify(&root, root.issue(PARTNER)).await, expected, "root: {list} {host}");
        let root = Ca::new("root");
        let upper = root.intermediate("upper", uri_constraint(list, host));
        let lower = upper.intermediate("lower", |_| {});
        let peer = with_chain(lower.issue(PARTNER), &[&lower, &upper]);
        assert_eq!(verify(&root, peer).await, expected, "intermediate: {list} {host}");
    }
}

#[tokio::test]
async fn accepts_own_svid_under_uri_constraint() {
    let own = Ca::with("own", uri_constraint(0, "nova.test"));
    let spire = own.intermediate("spire", |params| params.subject_alt_names = vec![uri("spiffe://nova.test")]);
    assert!(authenticate(&own, bundles(&own, &[]), with_chain(spire.issue(WORKLOAD_X), &[&spire])).await.is_ok());
}

#[tokio::test]
async fn dns_constraints_apply_to_common_name() {
    let own = Ca::new("own");
    let root = Ca::new("root");
    let team = root.intermediate("team", team_only);
    let peer = |dns, cn| with_chain(issue_named(&team, dns, cn), &[&team]);
    assert_eq!(verify(&root, peer(&["admin.example.com"], "a.team.example.com")).await, VIOLATION);

    for cn in ["admin.example.com", "admin", "Jane Doe", "admin.example.com/.team.example.com"] {
        assert_eq!(verify(&root, peer(&[], cn)).await, VIOLATION, "{cn}");
        let identity =
            authenticate(&own, bundles_with_named_peers(&own, &root), peer(&["a.team.example.com"], cn)).await.unwrap();
        let names = identity.names.unwrap();
        assert_eq!((names.dns.len(), &names.cn, &names.subject), (1, &None, &None), "{cn}");
    }

    let identity =
        authenticate(&own, bundles_with_named_peers(&own, &root), peer(&[], "a.team.example.com")).await.unwrap();
    assert_eq!(identity.label(), "cn:a.team.example.com");
}

#[tokio::test]
async fn dns_exclusions_apply_to_common_name() {
    let root = Ca::with("root", |params| {
        let excluded_subtrees = vec![GeneralSubtree::DnsName("admin.example.com".to_owned())];
        params.name_constraints = Some(NameConstraints { permitted_subtrees: vec![], excluded_subtrees });
    });
    for (cn, expected) in [("Admin.example.com", VIOLATION), ("admin.example.com.", VIOLATION), ("J. Doe", Ok(()))] {
        assert_eq!(verify(&root, issue_named(&root, &[], cn)).await, expected, "{cn}");
    }
}

#[tokio::test]
async fn enforces_path_length() {
    let limit =
        |length| move |params: &mut CertificateParams| params.is_ca = IsCa::Ca(BasicConstraints::Constrained(length));
    for (root_limit, upper_limit, expected) in [(2, 1, Ok(())), (1, 1, VIOLATION), (2, 0, VIOLATION)] {
        let root = Ca::with("root", limit(root_limit));
        let upper = root.intermediate("upper", limit(upper_limit));
        let lower = upper.intermediate("lower", |_| {});
        let peer = || with_chain(issue_named(&lower, &["api.stripe.com"], "api"), &[&lower, &upper]);
        assert_eq!(verify(&root, peer()).await, expected, "{root_limit} {upper_limit}");
        assert_eq!(handshake_external(&ExternalRoots::Custom(root.roots()), peer()).await, expected);
    }

    let root = Ca::with("root", limit(0));
    let next_key = root.intermediate("root", |_| {});
    assert_eq!(verify(&root, with_chain(next_key.issue(PARTNER), &[&next_key])).await, Ok(()), "self-issued");
}

#[tokio::test]
async fn expired_root_does_not_lift_constraints() {
    let own = Ca::new("own");
    let renewed = Ca::with("root", team_only);
    let old = renewed.cross_signed("root", &renewed, expired);
    let roots = Arc::new(RootSet::from_der("test", vec![old, renewed.der()]).unwrap());
    let trusted =
        bundles_with_named_peers(&own, &renewed).with_external(BTreeMap::from([("partner-ca".to_owned(), roots)]));
    let trusted = trusted.unwrap();

    for (name, expected) in [("a.team.example.com", Ok(())), ("admin.example.com", VIOLATION)] {
        assert_eq!(authenticate(&own, trusted.clone(), issue_named(&renewed, &[name], name)).await.map(drop), expected);
    }
}

#[tokio::test]
async fn enforces_extensions_of_roots_and_intermediates() {
    let cases: [(fn(&mut CertificateParams), _); 2] = [
        (|params| params.custom_extensions.push(critical(&[1, 2, 3], vec![5, 0])), HandshakeError::PeerUntrusted),
        (
            |params| params.extended_key_usages = vec![ExtendedKeyUsagePurpose::ServerAuth],
            HandshakeError::ExtendedKeyUsage,
        ),
    ];
    for (restrict, failure) in cases {
        let root = Ca::with("root", restrict);
        assert_eq!(verify(&root, root.issue(PARTNER)).await, Err(failure));
        let root = Ca::new("root");
        let intermediate = root.intermediate("middle", restrict);
        assert_eq!(verify(&root, with_chain(intermediate.issue(PARTNER), &[&intermediate])).await, Err(failure));
    }
}

#[tokio::test]
async fn rejects_crl_of_root_without_crl_sign() {
    let own = Ca::new("own");
    let signer = Ca::new("root");
    let root = signer.cross_signed("root", &signer, |params| params.key_usages = vec![KeyUsagePurpose::KeyCertSign]);
    let roots = Arc::new(RootSet::from_der("test", vec![root]).unwrap());
    let trusted = with_crls(&own, &signer, &[signer.crl(&[], in_one_hour())], DAY);
    let trusted = trusted.with_external(BTreeMap::from([("partner-ca".to_owned(), roots)])).unwrap();
    assert_eq!(authenticate(&own, trusted, signer.issue(PARTNER)).await, Err(HandshakeError::RevocationUnknown));
}

#[tokio::test]
async fn rejects_only_require_explicit_policy() {
    // inhibitAnyPolicy, then policyConstraints with inhibitPolicyMapping and with requireExplicitPolicy.
    for (id, der, is_accepted) in
        [(54, vec![2, 1, 0], true), (36, vec![0x30, 3, 0x81, 1, 0], true), (36, vec![0x30, 3, 0x80, 1, 0], false)]
    {
        let root = Ca::with("root", |params| params.custom_extensions.push(critical(&[2, 5, 29, id], der)));
        assert_eq!(verify(&root, root.issue(PARTNER)).await.is_ok(), is_accepted, "extension {id}");
    }
}
