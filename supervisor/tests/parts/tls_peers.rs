//! Tests peer authentication in mTLS handshakes over in-memory streams.

use std::sync::Arc;
use std::time::{Duration, SystemTime};

use nova_audit::Reason;
use nova_identity::{CertUsage, RootSet, identify};
use nova_supervisor::tls::{
    ExternalRoots, HandshakeError, SvidCell, TlsVersions, client_config_for_external, quickack,
};
use nova_testkit::pki::{Ca, LeafCert, expired, server_tls_config_with_versions, set_validity, uri};
use rcgen::{ExtendedKeyUsagePurpose, IsCa, KeyUsagePurpose, SanType};
use rustls::NamedGroup;
use rustls::pki_types::{CertificateDer, UnixTime};
use tokio::io::AsyncReadExt;

use crate::tls_support::{
    MtlsServer, PARTNER, SERVICE_A, WORKLOAD_X, bundles, connect, connect_external, dns, handshake_external, id,
    raw_client, svid_cell, trust, with_chain, workload_client,
};

/// Returns the error with which a server that trusts `own` and `partner` rejects a client presenting `credential`.
async fn rejection_for(own: &Ca, partner: &Ca, credential: Option<LeafCert>) -> HandshakeError {
    let trust = trust(own, &[("partner-ca", partner)]);
    let outcome = connect(&MtlsServer::new(svid_cell(own, SERVICE_A), &trust), &raw_client(credential)).await;
    let is_validity = matches!(outcome.server, Err(HandshakeError::PeerExpired | HandshakeError::PeerNotYetValid));
    let rejection = if is_validity { HandshakeError::RejectedValidity } else { HandshakeError::RejectedByPeer };
    assert_eq!(outcome.client, Err(rejection), "the client must not receive any data");
    outcome.server.expect_err("the server must reject the client")
}

fn two_cas() -> (Ca, Ca) {
    (Ca::new("own"), Ca::new("partner"))
}

/// The order of the groups is only a default of rustls, but `docs/reference/tls.md` promises this one.
#[tokio::test]
async fn workloads_use_post_quantum_key_exchange() {
    let ca = Ca::new("own");
    let trust = trust(&ca, &[]);
    let server = MtlsServer::new(svid_cell(&ca, SERVICE_A), &trust);
    let client = workload_client(&svid_cell(&ca, WORKLOAD_X), &trust, SERVICE_A);

    let outcome = connect(&server, &client).await;
    assert_eq!(outcome.key_exchange, Some(NamedGroup::X25519MLKEM768));
}

#[tokio::test]
async fn rejects_missing_client_certificate() {
    let (own, partner) = two_cas();
    assert_eq!(rejection_for(&own, &partner, None).await, HandshakeError::NoClientCert);
}

#[tokio::test]
async fn rejects_unknown_issuer() {
    let (own, partner) = two_cas();
    for claimed in [WORKLOAD_X, PARTNER] {
        let untrusted = Ca::new("untrusted").issue(claimed);
        assert_eq!(rejection_for(&own, &partner, Some(untrusted)).await, HandshakeError::UnknownIssuer, "{claimed}");
    }
}

#[tokio::test]
async fn rejects_impostor_ca_with_same_name() {
    let (own, partner) = two_cas();
    let untrusted = Ca::new("own").issue(WORKLOAD_X);
    assert_eq!(rejection_for(&own, &partner, Some(untrusted)).await, HandshakeError::UnknownIssuer);
}

#[tokio::test]
async fn rejects_local_id_from_partner_ca() {
    let (own, partner) = two_cas();
    let leaf = partner.issue(WORKLOAD_X);
    assert_eq!(rejection_for(&own, &partner, Some(leaf)).await, HandshakeError::OwnDomainFromForeignCa);
}

#[tokio::test]
async fn rejects_foreign_id_from_local_ca() {
    let (own, partner) = two_cas();
    assert_eq!(rejection_for(&own, &partner, Some(own.issue(PARTNER))).await, HandshakeError::UnknownIssuer);
}

#[tokio::test]
async fn rejects_leaf_outside_validity_period() {
    let (own, partner) = two_cas();
    let expired_leaf = own.issue_with(WORKLOAD_X, expired);
    assert_eq!(rejection_for(&own, &partner, Some(expired_leaf)).await, HandshakeError::PeerExpired);

    let hour = Duration::from_secs(3600);
    let not_yet_valid =
        own.issue_with(WORKLOAD_X, |p| set_validity(p, SystemTime::now() + hour, SystemTime::now() + 2 * hour));
    assert_eq!(rejection_for(&own, &partner, Some(not_yet_valid)).await, HandshakeError::PeerNotYetValid);

    let expired_leaf = partner.issue_with(PARTNER, expired);
    assert_eq!(rejection_for(&own, &partner, Some(expired_leaf)).await, HandshakeError::PeerExpired);
}

#[tokio::test]
async fn rejects_expired_root() {
    let own = Ca::new("own");
    let partner = Ca::with("partner", expired);
    let fresh = partner.issue(PARTNER);
    assert_eq!(rejection_for(&own, &partner, Some(fresh)).await, HandshakeError::PeerExpired);
}

#[tokio::test]
async fn rejects_ca_as_leaf() {
    let (own, partner) = two_cas();
    let ca = own.issue_with(WORKLOAD_X, |p| p.is_ca = IsCa::Ca(rcgen::BasicConstraints::Unconstrained));
    assert_eq!(rejection_for(&own, &partner, Some(ca)).await, HandshakeError::CaAsLeaf);
}

#[tokio::test]
async fn rejects_invalid_key_usage() {
    let (own, partner) = two_cas();
    for usages in [
        vec![],
        vec![KeyUsagePurpose::KeyEncipherment],
        vec![KeyUsagePurpose::DigitalSignature, KeyUsagePurpose::KeyCertSign],
        vec![KeyUsagePurpose::DigitalSignature, KeyUsagePurpose::CrlSign],
    ] {
        let leaf = own.issue_with(WORKLOAD_X, |p| p.key_usages = usages.clone());
        assert_eq!(rejection_for(&own, &partner, Some(leaf)).await, HandshakeError::KeyUsage, "{usages:?}");
    }
}

#[tokio::test]
async fn requires_one_canonical_spiffe_id() {
    let (own, partner) = two_cas();
    let names = |names: Vec<SanType>| own.issue_with(WORKLOAD_X, |p| p.subject_alt_names = names);
    let cases = [
        names(vec![uri(WORKLOAD_X), uri(SERVICE_A)]),
        names(vec![uri(WORKLOAD_X), uri(WORKLOAD_X)]),
        names(vec![uri(WORKLOAD_X), uri("https://example.com/")]),
        names(vec![dns("x.t.nova")]),
        names(vec![]),
        names(vec![uri("spiffe://nova.test/t/t/w/../w/x")]),
        names(vec![uri("spiffe://nova.test/t/t/./w/x")]),
        names(vec![uri("spiffe://nova.test/t//w/x")]),
        names(vec![uri("spiffe://nova.test/t/t/w/x/")]),
        names(vec![uri("spiffe://nova.test/t/t/w/%78")]),
        names(vec![uri("spiffe://NOVA.test/t/t/w/x")]),
        names(vec![uri("spiffe://nova.test:443/t/t/w/x")]),
        names(vec![uri("spiffe://nova.test")]),
    ];

    for (index, leaf) in cases.into_iter().enumerate() {
        assert_eq!(rejection_for(&own, &partner, Some(leaf)).await, HandshakeError::BadSan, "case {index}");
    }
}

#[tokio::test]
async fn rejects_server_only_client_certificate() {
    let (own, partner) = two_cas();
    let server_only = own.issue_with(WORKLOAD_X, |p| p.extended_key_usages = vec![ExtendedKeyUsagePurpose::ServerAuth]);
    assert_eq!(rejection_for(&own, &partner, Some(server_only)).await, HandshakeError::ExtendedKeyUsage);
}

#[tokio::test]
async fn rejects_svid_as_intermediate() {
    let (own, partner) = two_cas();
    // Use a valid workload certificate as an intermediate.
    let intermediate = own.intermediate("x", |p| {
        p.subject_alt_names = vec![uri(WORKLOAD_X)];
        p.is_ca = IsCa::ExplicitNoCa;
        p.key_usages = vec![KeyUsagePurpose::DigitalSignature];
    });

    let forged = with_chain(intermediate.issue(SERVICE_A), &[&intermediate]);
    assert_eq!(rejection_for(&own, &partner, Some(forged)).await, HandshakeError::PeerUntrusted);
}

#[tokio::test]
async fn rejects_intermediate_without_cert_sign() {
    let (own, partner) = two_cas();
    let intermediate = own.intermediate("middle", |p| p.key_usages = vec![KeyUsagePurpose::DigitalSignature]);
    let leaf = with_chain(intermediate.issue(WORKLOAD_X), &[&intermediate]);
    assert_eq!(rejection_for(&own, &partner, Some(leaf)).await, HandshakeError::PeerUntrusted);
}

#[tokio::test]
async fn requires_matching_intermediate_in_chain() {
    let (own, partner) = two_cas();
    let intermediate = own.intermediate("middle", |_| {});
    let leaf_only = intermediate.issue(WORKLOAD_X);
    assert_eq!(rejection_for(&own, &partner, Some(leaf_only)).await, HandshakeError::UnknownIssuer);

    let foreign_intermediate = Ca::new("elsewhere").intermediate("middle", |_| {});
    let foreign = with_chain(foreign_intermediate.issue(WORKLOAD_X), &[&foreign_intermediate]);
    assert_eq!(rejection_for(&own, &partner, Some(foreign)).await, HandshakeError::UnknownIssuer);

    let mut with_decoys = with_chain(intermediate.issue(WORKLOAD_X), &[&intermediate]);
    with_decoys.chain.extend((0..8).map(|n| Ca::new(&format!("unrelated {n}")).der()));
    let trust = trust(&own, &[("partner-ca", &partner)]);
    let outcome = connect(&MtlsServer::new(svid_cell(&own, SERVICE_A), &trust), &raw_client(Some(with_decoys))).await;
    assert_eq!(outcome.server.unwrap().spiffe_id, Some(id(WORKLOAD_X)));
}

#[tokio::test]
async fn rejects_overlong_chain() {
    let (own, partner) = two_cas();
    let mut leaf = own.issue(WORKLOAD_X);
    leaf.chain.extend(std::iter::repeat_n(partner.der(), 17));
    assert_eq!(rejection_for(&own, &partner, Some(leaf)).await, HandshakeError::PeerUntrusted);
}

#[test]
fn rejects_trailing_bytes_in_certificate() {
    let (own, partner) = two_cas();
    let mut der = own.issue(WORKLOAD_X).chain.swap_remove(0).to_vec();
    der.push(0);
    let leaf = CertificateDer::from(der);
    let bundles = bundles(&own, &[("partner-ca", &partner)]);
    let error = identify(&leaf, &[], &bundles, CertUsage::Client, UnixTime::now())
        .expect_err("trailing byte should be rejected");
    assert_eq!(HandshakeError::from(&error), HandshakeError::PeerUntrusted);
}

#[tokio::test]
async fn rejects_callee_with_wrong_id() {
    let own = Ca::new("own");
    let trust = trust(&own, &[]);
    let server = MtlsServer::new(svid_cell(&own, "spiffe://nova.test/t/t/w/b"), &trust);
    let outcome = connect(&server, &workload_client(&svid_cell(&own, WORKLOAD_X), &trust, SERVICE_A)).await;
    assert_eq!(outcome.client, Err(HandshakeError::WrongIdentity));
}

#[tokio::test]
async fn rejects_callee_from_partner_ca() {
    let (own, partner) = two_cas();
    let trust = trust(&own, &[("partner-ca", &partner)]);
    for claimed in [SERVICE_A, PARTNER] {
        let server = MtlsServer::new(svid_cell(&partner, claimed), &trust);
        let outcome = connect(&server, &workload_client(&svid_cell(&own, WORKLOAD_X), &trust, claimed)).await;
        let error = outcome.client.expect_err("callees must chain to the local bundle");
        assert_eq!(error.reason(), Reason::PeerUntrusted, "{claimed}: {error}");
    }
}

#[tokio::test]
async fn fails_handshake_without_svid() {
    let own = Ca::new("own");
    let trust = trust(&own, &[]);
    let server = MtlsServer::new(svid_cell(&own, SERVICE_A), &trust);
    let outcome = connect(&server, &workload_client(&SvidCell::empty(), &trust, SERVICE_A)).await;
    assert_eq!(outcome.client, Err(HandshakeError::NoSvid));

    let cell = svid_cell(&own, SERVICE_A);
    cell.clear();
    let outcome =
        connect(&MtlsServer::new(cell, &trust), &workload_client(&svid_cell(&own, WORKLOAD_X), &trust, SERVICE_A))
            .await;
    assert_eq!(outcome.server, Err(HandshakeError::NoSvid));
    assert_eq!(outcome.client, Err(HandshakeError::Refused));
}

#[tokio::test]
async fn identifies_local_workload() {
    let (own, partner) = two_cas();
    let trust = trust(&own, &[("partner-ca", &partner)]);
    let server = MtlsServer::new(svid_cell(&own, SERVICE_A), &trust);
    let outcome = connect(&server, &workload_client(&svid_cell(&own, WORKLOAD_X), &trust, SERVICE_A)).await;
    assert_eq!(outcome.client, Ok(()));
    assert_eq!(outcome.alpn.as_deref(), Some(b"http/1.1".as_slice()));

    let peer = outcome.server.unwrap();
    assert_eq!((peer.spiffe_id, peer.ca), (Some(id(WORKLOAD_X)), None));
    assert_eq!(peer.cert_sha256.len(), 64);
    assert!(peer.not_after > SystemTime::now());
}

#[tokio::test]
async fn identifies_partner_with_its_ca() {
    let own = Ca::new("own");
    let partner = Ca::new("partner");

    let other = Ca::new("other");
    let trust = trust(&own, &[("another-ca", &other), ("partner-ca", &partner)]);
    let server = MtlsServer::new(svid_cell(&own, SERVICE_A), &trust);
    for _attempt in 0..2 {
        let intermediate = partner.intermediate("partner issuing", |_| {});
        let leaf = with_chain(intermediate.issue(PARTNER), &[&intermediate]);
        let peer = connect(&server, &raw_client(Some(leaf))).await.server.unwrap();
        assert_eq!((peer.spiffe_id, peer.ca.as_deref()), (Some(id(PARTNER)), Some("partner-ca")));
    }

    // The same ID issued by a different partner CA is a different peer.
    let peer = connect(&server, &raw_client(Some(other.issue(PARTNER)))).await.server.unwrap();
    assert_eq!(peer.ca.as_deref(), Some("another-ca"));
}

#[tokio::test]
async fn applies_new_roots_to_next_handshake() {
    let (own, partner) = two_cas();
    let trust = trust(&own, &[]);
    let server = MtlsServer::new(svid_cell(&own, SERVICE_A), &trust);
    let client = raw_client(Some(partner.issue(PARTNER)));
    assert_eq!(connect(&server, &client).await.server, Err(HandshakeError::UnknownIssuer));

    trust.store(Arc::new(bundles(&own, &[("partner-ca", &partner)])));
    assert!(connect(&server, &client).await.server.is_ok());
    assert!(connect(&server, &client).await.server.is_ok(), "a repeated handshake should succeed too");

    trust.store(Arc::new(bundles(&own, &[])));
    assert_eq!(connect(&server, &client).await.server, Err(HandshakeError::UnknownIssuer));
}

#[tokio::test]
async fn presents_rotated_svid() {
    let old = Ca::new("old");
    let new = Ca::new("new");
    let trust = trust(&old, &[]);
    let server = MtlsServer::new(svid_cell(&old, SERVICE_A), &trust);
    let cell = svid_cell(&old, WORKLOAD_X);
    let client = workload_client(&cell, &trust, SERVICE_A);
    assert!(connect(&server, &client).await.server.is_ok());

    trust.store(Arc::new(bundles(&new, &[])));
    server.svid.replace(new.svid(SERVICE_A));
    cell.replace(new.svid(WORKLOAD_X));
    assert!(connect(&server, &client).await.server.is_ok());
}

#[tokio::test]
async fn disables_session_resumption() {
    let own = Ca::new("own");
    let trust = trust(&own, &[]);
    let server = MtlsServer::new(svid_cell(&own, SERVICE_A), &trust);

    // The default rustls client caches sessions and resumes them if the server allows it.
    let client = raw_client(Some(own.issue(WORKLOAD_X)));
    for _attempt in 0..2 {
        let outcome = connect(&server, &client).await;
        assert_eq!(outcome.client, Ok(()));
        assert_eq!(outcome.tickets, 0);
        assert!(!outcome.resumed);
    }
}

#[tokio::test]
async fn verifies_external_host_ca_and_name() {
    let web = Ca::new("stub web CA");
    let other = Ca::new("other");
    let issue = |ca: &Ca, name| ca.issue_with(WORKLOAD_X, |p| p.subject_alt_names = vec![dns(name)]);
    let custom = ExternalRoots::Custom(web.roots());
    let valid = handshake_external(&custom, issue(&web, "api.stripe.com")).await;
    assert_eq!(valid, Ok(()));

    let wrong_name = handshake_external(&custom, issue(&web, "api.example.com")).await;
    assert_eq!(wrong_name, Err(HandshakeError::WrongIdentity));

    let wrong_ca = handshake_external(&custom, issue(&other, "api.stripe.com")).await;
    assert_eq!(wrong_ca, Err(HandshakeError::UnknownIssuer));

    let public = handshake_external(&ExternalRoots::Web, issue(&web, "api.stripe.com")).await;
    assert_eq!(public, Err(HandshakeError::UnknownIssuer));

    let from_pem = RootSet::from_pem("rule", web.pem().as_bytes()).unwrap();
    assert_eq!(from_pem.fingerprint(), web.roots().fingerprint());
}

#[tokio::test]
async fn allows_tls12_only_for_external_hosts() {
    let own = Ca::new("own");
    let trust = trust(&own, &[]);

    let roots = ExternalRoots::Custom(own.roots());
    let external = client_config_for_external(&roots, &[b"http/1.1"], TlsVersions::Tls12And13).unwrap();
    let workload = workload_client(&svid_cell(&own, WORKLOAD_X), &trust, SERVICE_A);
    for (client, expected) in [(external, Ok(())), (workload, Err(HandshakeError::Protocol))] {
        let LeafCert { chain, key } = own.issue_with(SERVICE_A, |p| p.subject_alt_names.push(dns("api.stripe.com")));
        let server = server_tls_config_with_versions(chain, key.serialized_der(), &[], &[&rustls::version::TLS12]);
        assert_eq!(connect_external(server, client).await, expected);
    }
}

#[tokio::test]
async fn classifies_handshake_io_errors() {
    let own = Ca::new("own");
    let trust = trust(&own, &[]);
    let server = MtlsServer::new(svid_cell(&own, SERVICE_A), &trust);
    let config = nova_supervisor::tls::server_config(server.svid, server.verifier, &[]).unwrap();
    let acceptor = tokio_rustls::TlsAcceptor::from(config);

    let plain: &[u8] = b"GET / HTTP/1.1\r\n\r\n";
    let protocol_error = acceptor.accept(tokio::io::join(plain, tokio::io::sink())).await.unwrap_err();
    assert_eq!(HandshakeError::from_io(&protocol_error), HandshakeError::Protocol);

    let eof_error = acceptor.accept(tokio::io::join(tokio::io::empty(), tokio::io::sink())).await.unwrap_err();
    assert_eq!(HandshakeError::from_io(&eof_error), HandshakeError::Closed);
    let timeout_error = std::io::Error::from(std::io::ErrorKind::TimedOut);
    assert_eq!(HandshakeError::from_io(&timeout_error).reason(), Reason::HandshakeTimeout);
}

#[tokio::test]
async fn sets_quickack_on_tcp_socket() {
    let listener = tokio::net::TcpListener::bind("127.0.0.1:0").await.unwrap();
    let client = tokio::net::TcpStream::connect(listener.local_addr().unwrap());
    let (accepted, connected) = tokio::join!(listener.accept(), client);
    let (mut accepted, _) = accepted.unwrap();
    quickack(&accepted).unwrap();
    drop(connected.unwrap());
    assert_eq!(accepted.read(&mut [0u8; 1]).await.unwrap(), 0);
}
