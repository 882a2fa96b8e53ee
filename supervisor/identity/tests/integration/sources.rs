//! Tests the dev CA and file-based identity sources.

use std::fs;
use std::os::unix::fs::{PermissionsExt, symlink};
use std::path::Path;
use std::sync::Arc;
use std::time::{Duration, SystemTime};

use base64::Engine;
use base64::engine::general_purpose::STANDARD;
use nova_daemon::error_chain::format_error_chain;
use nova_daemon::file_watch::ReloadReason;
use nova_identity::{
    DevCa, DevSource, FilesSource, IdentityError, IdentitySource, RootSet, Subscription, Svid, SvidState, TrustBundles,
    TrustDomain,
};
use nova_testkit::pki::{Ca, LeafCert, dev_request, expired, identity_request, pipe_with, uri};
use rcgen::KeyUsagePurpose;
use x509_parser::prelude::ParsedExtension;

const WORKLOAD_X: &str = "spiffe://nova.test/t/t/w/x";

#[test]
fn dev_source_requires_dev_mode() {
    let ca = DevCa::generate().unwrap();
    let error = DevSource::new(false, ca).err().unwrap();
    assert!(matches!(error, IdentityError::DevOutsideDevMode));
    assert!(error.to_string().contains("set [identity] to files"), "{error}");
}

#[test]
fn dev_source_rejects_other_identities() {
    let source = DevSource::new(true, DevCa::generate().unwrap()).unwrap();
    for (spiffe_id, workload) in [
        ("spiffe://nova.test/t/t/w/x", "x"),
        ("spiffe://dev.invalid/t/t/w/service-a", "x"),
        ("spiffe://dev.invalid/t/other/w/x", "x"),
    ] {
        let error = source.issue(&identity_request(spiffe_id, workload)).unwrap_err();
        assert!(matches!(error, IdentityError::NotDevIdentity { .. }), "{spiffe_id}: {error}");
    }
}

#[test]
fn authority_key_id_matches_ca() {
    let lab_ca = DevCa::generate().unwrap();

    // Other tools derive key identifiers differently.
    let key = rcgen::KeyPair::generate_for(&rcgen::PKCS_ECDSA_P256_SHA256).unwrap();
    let mut params = rcgen::CertificateParams::default();
    params.is_ca = rcgen::IsCa::Ca(rcgen::BasicConstraints::Constrained(0));
    params.key_usages = vec![KeyUsagePurpose::KeyCertSign];
    params.key_identifier_method = rcgen::KeyIdMethod::PreSpecified(vec![7; 20]);

    let foreign = params.self_signed(&key).unwrap();
    for pem in [lab_ca.to_pem().unwrap().to_string(), format!("{}{}", foreign.pem(), key.serialize_pem())] {
        let ca = DevCa::from_fd(pipe_with(&pem)).unwrap();
        let svid = ca.issue(&WORKLOAD_X.parse().unwrap(), "x.t.nova", Duration::from_secs(60)).unwrap();
        let (_, ca) = x509_parser::pem::parse_x509_pem(pem.as_bytes()).unwrap();
        let ca = ca.parse_x509().unwrap();
        let (_, leaf) = x509_parser::parse_x509_certificate(&svid.chain[0]).unwrap();

        let subject_key_id = ca.iter_extensions().find_map(|extension| match extension.parsed_extension() {
            ParsedExtension::SubjectKeyIdentifier(key_id) => Some(key_id.0),
            _ => None,
        });

        let authority_key_id = leaf.iter_extensions().find_map(|extension| match extension.parsed_extension() {
            ParsedExtension::AuthorityKeyIdentifier(issuer) => issuer.key_identifier.as_ref().map(|key_id| key_id.0),
            _ => None,
        });
        assert!(subject_key_id.is_some());
        assert_eq!(subject_key_id, authority_key_id);
    }
}

#[test]
fn rejects_invalid_ca_from_fd() {
    let ca = DevCa::generate().unwrap();
    let other = DevCa::generate().unwrap();
    let ca_pem = ca.to_pem().unwrap();
    let key_only = ca_pem.find("-----BEGIN PRIVATE").map(|at| ca_pem[at..].to_owned()).unwrap();
    let mismatched = format!("{}{key_only}", other.certificate_pem());

    let leaf = ca.issue(&"spiffe://dev.invalid/t/t/w/x".parse().unwrap(), "x.t.nova", Duration::from_secs(60)).unwrap();
    let not_a_ca = format!("{}{}", leaf.chain_pem(), *leaf.key_pem());
    for (case, input) in [
        ("nothing", String::new()),
        ("certificate only", ca.certificate_pem()),
        ("key only", key_only),
        ("another CA's key", mismatched),
        ("a leaf", not_a_ca),
        ("too long", "x".repeat(100_000)),
    ] {
        let error = DevCa::from_fd(pipe_with(&input)).err().expect(case);
        let text = format_error_chain(&error);
        let remedies = ["provide a P-256 CA", "use PEM", "list CA"];
        assert!(remedies.iter().any(|remedy| text.contains(remedy)), "{case}: {text}");
        assert!(!text.contains("MI"), "{case}: error leaks part of the input: {text}");
    }
}

#[test]
fn dev_svid_conforms_to_x509_svid_profile() {
    use x509_parser::prelude::{FromDer, GeneralName, X509Certificate};
    let source = DevSource::new(true, DevCa::generate().unwrap()).unwrap();
    let svid = source.issue(&dev_request("x")).unwrap();
    let (_, leaf) = X509Certificate::from_der(&svid.certified_key.cert[0]).unwrap();
    let constraints = leaf.basic_constraints().unwrap().unwrap();
    assert!(!constraints.value.ca);
    let usage = leaf.key_usage().unwrap().unwrap();
    assert!(usage.critical && usage.value.digital_signature() && !usage.value.key_cert_sign());
    let extended = leaf.extended_key_usage().unwrap().unwrap().value;
    assert!(extended.server_auth && extended.client_auth);
    let names = &leaf.subject_alternative_name().unwrap().unwrap().value.general_names;
    assert!(names.contains(&GeneralName::DNSName("x.t.nova")), "{names:?}");
    assert!(names.contains(&GeneralName::URI("spiffe://dev.invalid/t/t/w/x")), "{names:?}");

    let now = SystemTime::now();
    let remaining = svid.not_after.duration_since(now).unwrap();
    assert!(remaining > Duration::from_secs(3500) && remaining <= Duration::from_secs(3600));
    let renew_in = svid.renew_after.duration_since(now).unwrap();
    assert!(renew_in < remaining / 2 + Duration::from_secs(2) && renew_in > remaining / 2 - Duration::from_secs(2));
    assert!(leaf.validity().not_before.timestamp() <= leaf.validity().not_after.timestamp() - 3659);
}

#[test]
fn files_source_rejects_dev_identities() {
    let (dir, _) = dir_with_bundle();
    let dev = TrustDomain::new("dev.invalid").unwrap();
    assert!(matches!(FilesSource::open(dir.path(), dev), Err(IdentityError::DevDomain)));
    let source = open(dir.path());
    let error = source.read(&dev_request("x")).unwrap_err();
    assert!(error.to_string().contains("`trust_domain: nova.test` above the placements"), "{error}");
}

#[test]
fn rejects_invalid_svid_at_load() {
    let ca = Ca::new("own");
    let untrusted_ca = Ca::new("untrusted");
    let cases: Vec<(&str, LeafCert, &str)> = vec![
        ("wrong SPIFFE ID", ca.issue("spiffe://nova.test/t/t/w/b"), "replace it with the certificate for"),
        ("untrusted CA", untrusted_ca.issue(WORKLOAD_X), "add its CA to bundle.pem"),
        ("expired", ca.issue_with(WORKLOAD_X, expired), "renew it"),
        ("two URIs", ca.issue_with(WORKLOAD_X, |p| p.subject_alt_names.push(uri(WORKLOAD_X))), "one URI SAN"),
        ("signing", ca.issue_with(WORKLOAD_X, |p| p.key_usages.push(KeyUsagePurpose::KeyCertSign)), "keyUsage"),
        ("clients only", ca.issue_with(WORKLOAD_X, |p| _ = p.extended_key_usages.remove(0)), "extendedKeyUsage"),
    ];

    for (case, credential, remedy) in cases {
        let dir = tempfile::tempdir().unwrap();
        write_bundle(dir.path(), &ca);
        write_pair(dir.path(), &credential);
        let error = format_error_chain(&read_svid(dir.path()).expect_err(case));
        assert!(error.contains(remedy) && error.contains("x.t.crt"), "{case}: {error}");
    }
}

#[test]
fn rejects_mismatched_key() {
    let (dir, ca) = dir_with_bundle();
    write_pair(dir.path(), &LeafCert { key: ca.issue(WORKLOAD_X).key, ..ca.issue(WORKLOAD_X) });
    let error = read_svid(dir.path()).unwrap_err();
    assert!(matches!(error, IdentityError::KeyMismatch { .. }), "{error}");
    assert!(error.to_string().contains("replace both together"), "{error}");
}

#[test]
fn rejects_permissive_key_file_mode() {
    let (dir, ca) = dir_with_bundle();
    write_pair(dir.path(), &ca.issue(WORKLOAD_X));
    let key = dir.path().join("x.t.key");
    let real = dir.path().join("real.key");

    for mode in [0o640, 0o604, 0o620, 0o666] {
        fs::set_permissions(&key, fs::Permissions::from_mode(mode)).unwrap();
        let error = read_svid(dir.path()).unwrap_err();
        assert!(error.to_string().contains(&format!("mode {mode:04o}")), "{error}");
        assert!(error.to_string().contains("chmod 0400"), "{error}");
    }

    fs::rename(&key, &real).unwrap();
    symlink("real.key", &key).unwrap();
    assert!(matches!(read_svid(dir.path()), Err(IdentityError::KeyExposed { .. })));

    fs::set_permissions(&real, fs::Permissions::from_mode(0o400)).unwrap();
    read_svid(dir.path()).unwrap();
}

#[test]
fn rejects_fifo_oversized_and_missing_files() {
    let (dir, ca) = dir_with_bundle();
    write_pair(dir.path(), &ca.issue(WORKLOAD_X));
    let certificate = dir.path().join("x.t.crt");
    fs::remove_file(&certificate).unwrap();
    nix::unistd::mkfifo(&certificate, nix::sys::stat::Mode::S_IRWXU).unwrap();
    assert!(matches!(read_svid(dir.path()), Err(IdentityError::NotAFile { .. })));

    fs::remove_file(&certificate).unwrap();
    fs::write(&certificate, vec![b'-'; 2 * 1024 * 1024]).unwrap();
    assert!(matches!(read_svid(dir.path()), Err(IdentityError::NotAFile { .. })));

    fs::remove_file(&certificate).unwrap();
    let error = format_error_chain(&read_svid(dir.path()).unwrap_err());
    assert!(error.contains("check that it exists"), "{error}");
}

#[test]
fn failed_reload_keeps_previous_state() {
    let (dir, ca) = dir_with_bundle();
    write_pair(dir.path(), &ca.issue(WORKLOAD_X));
    let source = open(dir.path());
    let svids = source.subscribe(identity_request(WORKLOAD_X, "x"));
    let before = current_svid(&svids);
    let roots = source.trust_bundles().borrow().local_roots().fingerprint().to_owned();

    fs::write(dir.path().join("bundle.pem"), "half a fi").unwrap();
    write_pair(dir.path(), &LeafCert { key: ca.issue(WORKLOAD_X).key, ..ca.issue(WORKLOAD_X) });
    assert!(!source.reload(ReloadReason::Changed), "reload should fail with an invalid bundle and key pair");
    assert!(source.warnings()[0].message.contains("bundle.pem"), "{:?}", source.warnings());
    let SvidState::Ready { svid, update_error: Some(error) } = svids.borrow().clone() else {
        panic!("expected the previous SVID with an update error: {:?}", svids.borrow())
    };
    assert!(error.contains("x.t.crt") && svid.serial == before.serial, "{error}");
    assert_eq!(source.trust_bundles().borrow().local_roots().fingerprint(), roots);
}

#[test]
fn reloads_workloads_independently() {
    let (dir, ca) = dir_with_bundle();
    let source = open(dir.path());
    let [mut own, mut other] = ["x", "y"].map(|workload| source.subscribe(identity_request(WORKLOAD_X, workload)));
    assert!(matches!(&*own.borrow_and_update(), SvidState::Pending(reason) if reason.contains("x.t.crt")));

    other.mark_unchanged();
    write_pair(dir.path(), &ca.issue(WORKLOAD_X));
    assert!(!source.reload(ReloadReason::Changed), "reload should fail while one key pair is missing");
    assert!(own.has_changed().unwrap() && !other.has_changed().unwrap());

    current_svid(&own);
    drop((own, other));
    assert!(source.reload(ReloadReason::Changed), "reload should succeed once the subscriptions are dropped");
}

#[tokio::test]
async fn activates_svid_at_not_before() {
    let (dir, ca) = dir_with_bundle();
    let soon = SystemTime::now().duration_since(SystemTime::UNIX_EPOCH).unwrap() + Duration::from_secs(4);
    let pair = ca.issue_with(WORKLOAD_X, |p| p.not_before = rcgen::date_time_ymd(1970, 1, 1) + soon);
    write_pair(dir.path(), &pair);
    let source = Arc::new(open(dir.path()));
    let task = tokio::spawn(Arc::clone(&source).run());

    // The runtime is single-threaded, so yielding lets the source finish its first poll before the subscription exists.
    tokio::task::yield_now().await;
    let mut svids = source.subscribe(identity_request(WORKLOAD_X, "x"));
    let is_ready = svids.wait_for(|state| matches!(state, SvidState::Ready { update_error: None, .. }));
    let is_ready = tokio::time::timeout(Duration::from_secs(60), is_ready).await;
    assert!(is_ready.is_ok_and(|result| result.is_ok()), "the key pair should be reloaded once it is valid");
    task.abort();
}

#[test]
fn reloads_after_kubernetes_symlink_swap() {
    let dir = tempfile::tempdir().unwrap();
    let old = Ca::new("old");
    let new = Ca::new("new");
    for (name, ca) in [("..1", &old), ("..2", &new)] {
        let version = dir.path().join(name);
        fs::create_dir(&version).unwrap();
        write_bundle(&version, ca);
        write_pair(&version, &ca.issue(WORKLOAD_X));
    }
    symlink("..1", dir.path().join("..data")).unwrap();
    for name in ["bundle.pem", "x.t.crt", "x.t.key"] {
        symlink(Path::new("..data").join(name), dir.path().join(name)).unwrap();
    }
    let source = open(dir.path());
    let svids = source.subscribe(identity_request(WORKLOAD_X, "x"));
    let before = current_svid(&svids);

    symlink("..2", dir.path().join("..data_tmp")).unwrap();
    fs::rename(dir.path().join("..data_tmp"), dir.path().join("..data")).unwrap();
    assert_eq!(current_svid(&svids).serial, before.serial);
    assert!(source.reload(ReloadReason::Changed), "reload should accept the new files");
    let after = current_svid(&svids);
    assert_ne!(after.serial, before.serial);
    assert_eq!(source.trust_bundles().borrow().local_roots().fingerprint(), new.roots().fingerprint());
}

#[test]
fn rejects_invalid_trust_configuration() {
    let ca = Ca::new("own");
    let other = Ca::new("other");
    let leaf = RootSet::from_der("partner.pem", ca.issue(WORKLOAD_X).chain).expect_err("a leaf is no root");
    assert!(leaf.to_string().contains("partner.pem: certificate 1"), "{leaf}");
    assert!(RootSet::from_der("nothing", vec![]).is_err());
    let no_sign = Ca::with("ca", |p| p.key_usages = vec![KeyUsagePurpose::CrlSign]);
    assert!(RootSet::from_der("ca", vec![no_sign.der()]).is_err());

    let own = TrustBundles::new(TrustDomain::new("nova.test").unwrap(), ca.roots());
    let duplicates = [("a".to_owned(), other.roots()), ("b".to_owned(), other.roots())];
    let error = own.with_external(duplicates.into()).unwrap_err();
    assert!(error.to_string().contains("external CAs a and b"), "{error}");
    for bad in ["", "a/b", "NOVA", "spiffe://x", "a:1"] {
        assert!(TrustDomain::new(bad).is_err(), "{bad}");
    }
}

fn open(dir: &Path) -> FilesSource {
    FilesSource::open(dir, TrustDomain::new("nova.test").unwrap()).unwrap()
}

fn read_svid(dir: &Path) -> Result<Svid, IdentityError> {
    open(dir).read(&identity_request(WORKLOAD_X, "x"))
}

/// Returns the current SVID. Panics if there is none or the last update failed.
fn current_svid(svids: &Subscription) -> Svid {
    match &*svids.borrow() {
        SvidState::Ready { svid, update_error: None } => svid.clone(),
        other => panic!("SVID is not ready: {other:?}"),
    }
}

fn write_bundle(dir: &Path, ca: &Ca) {
    fs::write(dir.join("bundle.pem"), ca.pem()).unwrap();
}

/// Writes `x.t.crt` and `x.t.key`.
fn write_pair(dir: &Path, leaf: &LeafCert) {
    let pem = |der| format!("-----BEGIN CERTIFICATE-----\n{}\n-----END CERTIFICATE-----\n", STANDARD.encode(der));
    fs::write(dir.join("x.t.crt"), leaf.chain.iter().map(pem).collect::<String>()).unwrap();
    let path = dir.join("x.t.key");
    fs::write(&path, leaf.key.serialize_pem()).unwrap();
    fs::set_permissions(&path, fs::Permissions::from_mode(0o600)).unwrap();
}

/// Returns a directory that contains only the bundle of a new CA.
fn dir_with_bundle() -> (tempfile::TempDir, Ca) {
    let dir = tempfile::tempdir().unwrap();
    let ca = Ca::new("own");
    write_bundle(dir.path(), &ca);
    (dir, ca)
}
