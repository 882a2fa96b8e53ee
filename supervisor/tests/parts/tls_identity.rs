//! Tests SVIDs of the dev CA in the supervisor's TLS configurations.

use std::sync::Arc;
use std::time::Duration;

use nova_identity::{DevCa, DevSource, IdentitySource, Svid};
use nova_supervisor::tls::{SvidCell, TrustCell};
use nova_testkit::pki::{LeafCert, dev_request, pipe_with};

use crate::tls_support::{MtlsServer, connect, id, raw_client, workload_client};

#[tokio::test]
async fn ca_from_fd_issues_valid_svids() {
    let lab_ca = DevCa::generate().unwrap();
    let ca = DevCa::from_fd(pipe_with(&lab_ca.to_pem().unwrap())).unwrap();
    assert_eq!(ca.certificate_pem(), lab_ca.certificate_pem());
    let source = DevSource::new(true, ca).unwrap();

    let trust = Arc::new(TrustCell::from(Arc::clone(&source.trust_bundles().borrow())));
    let cell = |workload: &str| {
        let cell = SvidCell::empty();
        cell.replace(source.issue(&dev_request(workload)).unwrap());
        cell
    };
    let callee = "spiffe://dev.invalid/t/t/w/service-a";
    let server = MtlsServer::new(cell("service-a"), &trust);
    let outcome = connect(&server, &workload_client(&cell("x"), &trust, callee)).await;
    assert_eq!(outcome.client, Ok(()));
    assert_eq!(outcome.server.unwrap().spiffe_id, Some(id("spiffe://dev.invalid/t/t/w/x")));

    // An SVID issued outside the supervisor by the same CA, as used by the raw client in lab scenario 4.
    let issued = lab_ca.issue(&id("spiffe://dev.invalid/t/t/w/x"), "x.t.nova", Duration::from_secs(60)).unwrap();
    let key = rcgen::KeyPair::from_pem(&issued.key_pem()).unwrap();
    let raw = raw_client(Some(LeafCert { chain: issued.chain.clone(), key }));
    assert!(connect(&server, &raw).await.server.is_ok());
}

#[test]
fn debug_output_omits_private_key() {
    let ca = DevCa::generate().unwrap();
    let roots = ca.roots().expect("roots");
    let spiffe_id = id("spiffe://dev.invalid/t/t/w/x");
    let issued = ca.issue(&spiffe_id, "x.t.nova", Duration::from_secs(60)).unwrap();
    let svid = Svid::load("t", issued.chain.clone(), issued.key_der(), &spiffe_id, &roots).unwrap();
    let cell = SvidCell::empty();
    cell.replace(svid.clone());
    let debug_output = format!("{svid:?} {svid:#?} {cell:?}");
    assert!(debug_output.contains("spiffe://dev.invalid/t/t/w/x"));

    // No 8-byte window of the private scalar may appear, as hex or as a decimal list.
    let scalar = issued.key_der().get(36..68).expect("P-256 PKCS#8 stores the scalar at bytes 36..68");
    for window in scalar.windows(8) {
        assert!(!debug_output.contains(&hex::encode(window)));
        assert!(!debug_output.contains(&format!("{window:?}").trim_matches(['[', ']']).to_owned()));
    }

    assert!(!debug_output.to_lowercase().contains("key:"), "{debug_output}");
}
