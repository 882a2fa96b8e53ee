//! Where our own identities come from: the dev CA and certificates on disk. Refusals first.

use std::error::Error;
use std::fs;
use std::io::Write;
use std::os::fd::OwnedFd;
use std::os::unix::fs::{PermissionsExt, symlink};
use std::path::Path;
use std::sync::Arc;
use std::time::{Duration, SystemTime};

use nova_daemon::file_watch::ReloadReason;
use nova_proto::ids::{PodUid, TenantId, WorkloadId};
use nova_supervisor::identity::{
    DevCa, DevSource, FilesSource, IdentityError, IdentityRequest, IdentitySource, RootSet, Subscription, Svid,
    SvidState, TrustBundles, TrustDomain,
};
use nova_supervisor::tls::{SvidCell, TrustCell};
use rcgen::KeyUsagePurpose;
use x509_parser::prelude::ParsedExtension;

use crate::tls_support::{Ca, Credential, MtlsServer, WORKLOAD_X, connect, expired, id, uri, workload_client};

fn request(spiffe_id: &str, workload: &str) -> IdentityRequest {
    IdentityRequest {
        spiffe_id: id(spiffe_id),
        workload: WorkloadId::new(workload).expect("a name"),
        tenant: TenantId::new("t").expect("a name"),
        pod_uid: PodUid::new(format!("pod-{workload}")).expect("a name"),
    }
}

fn dev_request(workload: &str) -> IdentityRequest {
    request(&format!("spiffe://dev.invalid/t/t/w/{workload}"), workload)
}

/// The error and all its causes, as the log shows them.
fn error_chain(error: &dyn Error) -> String {
    let mut text = error.to_string();
    let mut cause = error.source();
    while let Some(next) = cause {
        text.push_str(&format!(": {next}"));
        cause = next.source();
    }
    text
}

#[test]
fn dev_source_requires_dev_mode() {
    let ca = DevCa::generate().expect("a CA");
    let error = DevSource::new(false, ca).err().expect("it must refuse");
    assert!(matches!(error, IdentityError::DevOutsideDevMode));
    assert!(error.to_string().contains("set [identity] to files"), "{error}");
}

#[test]
fn dev_source_rejects_other_identities() {
    let source = DevSource::new(true, DevCa::generate().expect("a CA")).expect("dev mode");
    for (spiffe_id, workload) in [
        ("spiffe://nova.test/t/t/w/x", "x"),
        ("spiffe://dev.invalid/t/t/w/service-a", "x"),
        ("spiffe://dev.invalid/t/other/w/x", "x"),
    ] {
        let error = source.issue(&request(spiffe_id, workload)).expect_err("not its identity");
        assert!(matches!(error, IdentityError::NotDevIdentity { .. }), "{spiffe_id}: {error}");
    }
}

#[test]
fn authority_key_id_matches_ca() {
    let lab_ca = DevCa::generate().expect("a CA");
    // Another tool names keys in another way.
    let key = rcgen::KeyPair::generate_for(&rcgen::PKCS_ECDSA_P256_SHA256).expect("a key");
    let mut params = rcgen::CertificateParams::default();
    params.is_ca = rcgen::IsCa::Ca(rcgen::BasicConstraints::Constrained(0));
    params.key_usages = vec![KeyUsagePurpose::KeyCertSign];
    params.key_identifier_method = rcgen::KeyIdMethod::PreSpecified(vec![7; 20]);
    let foreign = params.self_signed(&key).expect("a certificate");
    for pem in [lab_ca.to_pem().expect("PEM").to_string(), format!("{}{}", foreign.pem(), key.serialize_pem())] {
        let ca = DevCa::from_fd(pipe_with(&pem)).expect("a CA");
        let svid = ca.issue(&id(WORKLOAD_X), "x.t.nova", Duration::from_secs(60)).expect("issued");
        let (_, ca) = x509_parser::pem::parse_x509_pem(pem.as_bytes()).expect("PEM");
        let ca = ca.parse_x509().expect("a certificate");
        let (_, leaf) = x509_parser::parse_x509_certificate(&svid.chain[0]).expect("a certificate");
        let subject_key_id = ca.iter_extensions().find_map(|extension| match extension.parsed_extension() {
            ParsedExtension::SubjectKeyIdentifier(key_id) => Some(key_id.0),
            _ => None,
        });
        let authority_key_id = leaf.iter_extensions().find_map(|extension| match extension.parsed_extension() {
            ParsedExtension::AuthorityKeyIdentifier(issuer) => issuer.key_identifier.as_ref().map(|key_id| key_id.0),
            _ => None,
        });
        assert!(subject_key_id.is_some() && subject_key_id == authority_key_id, "{subject_key_id:?} {authority_key_id:?}");
    }
}

#[test]
fn rejects_invalid_ca_from_fd() {
    let (ca, other) = (DevCa::generate().expect("a CA"), DevCa::generate().expect("a CA"));
    let ca_pem = ca.to_pem().expect("PEM");
    let key_only = ca_pem.find("-----BEGIN PRIVATE").map(|at| ca_pem[at..].to_owned()).expect("a key");
    let mismatched = format!("{}{key_only}", other.certificate_pem());
    let leaf = ca.issue(&id("spiffe://dev.invalid/t/t/w/x"), "x.t.nova", Duration::from_secs(60)).expect("issued");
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
        let text = error_chain(&error);
        assert!(
            text.contains("hand over a P-256 CA") || text.contains("write it as PEM") || text.contains("list CA"),
            "{case}: {text}"
        );
        assert!(!text.contains("MI"), "{case}: no piece of the input is shown: {text}");
    }
}

#[tokio::test]
async fn ca_from_fd_issues_valid_svids() {
    let lab_ca = DevCa::generate().expect("a CA");
    let ca = DevCa::from_fd(pipe_with(&lab_ca.to_pem().expect("PEM"))).expect("the lab's CA");
    assert_eq!(ca.certificate_pem(), lab_ca.certificate_pem());
    let source = DevSource::new(true, ca).expect("dev mode");

    let trust = Arc::new(TrustCell::from(Arc::clone(&source.trust_bundles().borrow())));
    let cell = |workload: &str| {
        let cell = SvidCell::empty();
        cell.replace(source.issue(&dev_request(workload)).expect("an SVID"));
        cell
    };
    let callee = "spiffe://dev.invalid/t/t/w/service-a";
    let server = MtlsServer::new(cell("service-a"), &trust);
    let outcome = connect(&server, &workload_client(&cell("x"), &trust, callee)).await;
    assert_eq!(outcome.client, Ok(()));
    assert_eq!(outcome.server.expect("x").spiffe_id, Some(id("spiffe://dev.invalid/t/t/w/x")));

    // The raw client of the demo's row 4: an SVID that the lab issued itself from the same CA.
    let issued = lab_ca.issue(&id("spiffe://dev.invalid/t/t/w/x"), "x.t.nova", Duration::from_secs(60)).expect("issued");
    let key = rcgen::KeyPair::from_pem(&issued.key_pem()).expect("PKCS#8 PEM");
    let raw = crate::tls_support::raw_client(Some(Credential { chain: issued.chain.clone(), key }));
    assert!(connect(&server, &raw).await.server.is_ok());
}

#[test]
fn dev_svid_conforms_to_x509_svid_profile() {
    use x509_parser::prelude::{FromDer, GeneralName, X509Certificate};
    let source = DevSource::new(true, DevCa::generate().expect("a CA")).expect("dev mode");
    let svid = source.issue(&dev_request("x")).expect("an SVID");
    let (_, leaf) = X509Certificate::from_der(&svid.certified_key.cert[0]).expect("DER");
    let constraints = leaf.basic_constraints().expect("one").expect("present");
    assert!(!constraints.value.ca);
    let usage = leaf.key_usage().expect("one").expect("present");
    assert!(usage.critical && usage.value.digital_signature() && !usage.value.key_cert_sign());
    let extended = leaf.extended_key_usage().expect("one").expect("present").value;
    assert!(extended.server_auth && extended.client_auth);
    let names = &leaf.subject_alternative_name().expect("one").expect("present").value.general_names;
    assert!(names.contains(&GeneralName::DNSName("x.t.nova")), "{names:?}");
    assert!(names.contains(&GeneralName::URI("spiffe://dev.invalid/t/t/w/x")), "{names:?}");

    let now = SystemTime::now();
    let remaining = svid.not_after.duration_since(now).expect("in the future");
    assert!(remaining > Duration::from_secs(3500) && remaining <= Duration::from_secs(3600));
    let renew_in = svid.renew_after.duration_since(now).expect("in the future");
    assert!(renew_in < remaining / 2 + Duration::from_secs(2) && renew_in > remaining / 2 - Duration::from_secs(2));
    assert!(leaf.validity().not_before.timestamp() <= leaf.validity().not_after.timestamp() - 3659);
}

#[test]
fn debug_output_omits_private_key() {
    let ca = DevCa::generate().expect("a CA");
    let roots = ca.roots().expect("roots");
    let spiffe_id = id("spiffe://dev.invalid/t/t/w/x");
    let issued = ca.issue(&spiffe_id, "x.t.nova", Duration::from_secs(60)).expect("issued");
    let svid = nova_supervisor::identity::Svid::load("t", issued.chain.clone(), issued.key_der(), &spiffe_id, &roots)
        .expect("an SVID");
    let cell = SvidCell::empty();
    cell.replace(svid.clone());
    let debug_output = format!("{svid:?} {svid:#?} {cell:?}");
    assert!(debug_output.contains("spiffe://dev.invalid/t/t/w/x"));
    // Any 8 bytes of the secret scalar, as hex or as a list of numbers.
    let scalar = issued.key_der().get(36..68).expect("P-256 PKCS#8 keeps the scalar there");
    for window in scalar.windows(8) {
        assert!(!debug_output.contains(&hex::encode(window)));
        assert!(!debug_output.contains(&format!("{window:?}").trim_matches(['[', ']']).to_owned()));
    }
    assert!(!debug_output.to_lowercase().contains("key:"), "{debug_output}");
}

#[test]
fn files_source_rejects_dev_identities() {
    let dir = tempfile::tempdir().expect("a folder");
    let ca = Ca::new("own");
    write_bundle(dir.path(), &ca);
    let dev = TrustDomain::new("dev.invalid").expect("a domain");
    assert!(matches!(FilesSource::open(dir.path(), dev), Err(IdentityError::DevDomain)));
    let source = open(dir.path());
    let error = source.read(&dev_request("x")).expect_err("a dev identity");
    assert!(error.to_string().contains("`trust_domain: nova.test` above the placements"), "{error}");
}

#[test]
fn rejects_invalid_svid_at_load() {
    let ca = Ca::new("own");
    let untrusted_ca = Ca::new("stranger");
    let cases: Vec<(&str, Credential, &str)> = vec![
        ("another workload's", ca.issue("spiffe://nova.test/t/t/w/b"), "put the certificate of"),
        ("another CA's", untrusted_ca.issue(WORKLOAD_X), "add its CA to bundle.pem"),
        ("expired", ca.issue_with(WORKLOAD_X, expired), "renew it"),
        ("two URIs", ca.issue_with(WORKLOAD_X, |p| p.subject_alt_names.push(uri(WORKLOAD_X))), "one URI SAN"),
        ("signing", ca.issue_with(WORKLOAD_X, |p| p.key_usages.push(KeyUsagePurpose::KeyCertSign)), "keyUsage"),
        (
            "clients only",
            ca.issue_with(WORKLOAD_X, |p| {
                p.extended_key_usages.remove(0);
            }),
            "extendedKeyUsage",
        ),
    ];
    for (case, credential, remedy) in cases {
        let dir = tempfile::tempdir().expect("a folder");
        write_bundle(dir.path(), &ca);
        write_pair(dir.path(), &credential, &credential);
        let error = open(dir.path()).read(&request(WORKLOAD_X, "x")).expect_err(case);
        assert!(error_chain(&error).contains(remedy), "{case}: {}", error_chain(&error));
        assert!(error_chain(&error).contains("x.t.crt"), "{case}: {}", error_chain(&error));
    }
}

#[test]
fn rejects_mismatched_key() {
    let dir = tempfile::tempdir().expect("a folder");
    let ca = Ca::new("own");
    write_bundle(dir.path(), &ca);
    write_pair(dir.path(), &ca.issue(WORKLOAD_X), &ca.issue(WORKLOAD_X));
    let error = open(dir.path()).read(&request(WORKLOAD_X, "x")).expect_err("not a pair");
    assert!(matches!(error, IdentityError::KeyMismatch { .. }), "{error}");
    assert!(error.to_string().contains("replace both files together"), "{error}");
}

#[test]
fn rejects_permissive_key_file_mode() {
    let dir = tempfile::tempdir().expect("a folder");
    let ca = Ca::new("own");
    write_bundle(dir.path(), &ca);
    let pair = ca.issue(WORKLOAD_X);
    write_pair(dir.path(), &pair, &pair);
    let (key, real) = (dir.path().join("x.t.key"), dir.path().join("real.key"));
    for mode in [0o640, 0o604, 0o620, 0o666] {
        fs::set_permissions(&key, fs::Permissions::from_mode(mode)).expect("chmod");
        let error = open(dir.path()).read(&request(WORKLOAD_X, "x")).expect_err("exposed");
        assert!(error.to_string().contains(&format!("mode {mode:04o}")), "{error}");
        assert!(error.to_string().contains("chmod 0400"), "{error}");
    }
    fs::rename(&key, &real).expect("rename");
    symlink("real.key", &key).expect("a link");
    assert!(matches!(open(dir.path()).read(&request(WORKLOAD_X, "x")), Err(IdentityError::KeyExposed { .. })));
    fs::set_permissions(&real, fs::Permissions::from_mode(0o400)).expect("chmod");
    open(dir.path()).read(&request(WORKLOAD_X, "x")).expect("now it is private");
}

#[test]
fn rejects_fifo_oversized_and_missing_files() {
    let dir = tempfile::tempdir().expect("a folder");
    let ca = Ca::new("own");
    write_bundle(dir.path(), &ca);
    let pair = ca.issue(WORKLOAD_X);
    write_pair(dir.path(), &pair, &pair);
    let certificate = dir.path().join("x.t.crt");
    fs::remove_file(&certificate).expect("rm");
    nix::unistd::mkfifo(&certificate, nix::sys::stat::Mode::S_IRWXU).expect("a FIFO");
    assert!(matches!(open(dir.path()).read(&request(WORKLOAD_X, "x")), Err(IdentityError::NotAFile { .. })));
    fs::remove_file(&certificate).expect("rm");
    fs::write(&certificate, vec![b'-'; 2 * 1024 * 1024]).expect("a large file");
    assert!(matches!(open(dir.path()).read(&request(WORKLOAD_X, "x")), Err(IdentityError::NotAFile { .. })));
    fs::remove_file(&certificate).expect("rm");
    let missing = open(dir.path()).read(&request(WORKLOAD_X, "x")).expect_err("nothing there");
    assert!(error_chain(&missing).contains("check that it exists"), "{}", error_chain(&missing));
}

#[test]
fn failed_reload_keeps_previous_state() {
    let dir = tempfile::tempdir().expect("a folder");
    let ca = Ca::new("own");
    write_bundle(dir.path(), &ca);
    let pair = ca.issue(WORKLOAD_X);
    write_pair(dir.path(), &pair, &pair);
    let source = open(dir.path());
    let svids = source.subscribe(request(WORKLOAD_X, "x"));
    let before = current_svid(&svids);
    let roots = source.trust_bundles().borrow().local_roots().fingerprint().to_owned();

    fs::write(dir.path().join("bundle.pem"), "half a fi").expect("write");
    write_pair(dir.path(), &ca.issue(WORKLOAD_X), &ca.issue(WORKLOAD_X));
    assert!(!source.reload(ReloadReason::Changed), "both are broken");
    assert!(source.warnings().join("").contains("bundle.pem"), "{:?}", source.warnings());
    let SvidState::Ready { svid, update_error: Some(error) } = svids.borrow().clone() else {
        panic!("the old one is in force, and why: {:?}", svids.borrow())
    };
    assert!(error.contains("x.t.crt") && svid.serial == before.serial, "{error}");
    assert_eq!(source.trust_bundles().borrow().local_roots().fingerprint(), roots);
}

#[test]
fn reloads_workloads_independently() {
    let dir = tempfile::tempdir().expect("a folder");
    let ca = Ca::new("own");
    write_bundle(dir.path(), &ca);
    let source = open(dir.path());
    let (mut own, mut other) = (source.subscribe(request(WORKLOAD_X, "x")), source.subscribe(request(WORKLOAD_X, "y")));
    assert!(matches!(&*own.borrow_and_update(), SvidState::Pending(reason) if reason.contains("x.t.crt")));
    other.mark_unchanged();
    let pair = ca.issue(WORKLOAD_X);
    write_pair(dir.path(), &pair, &pair);
    assert!(!source.reload(ReloadReason::Changed), "one is missing still");
    assert!(own.has_changed().expect("followed") && !other.has_changed().expect("followed"));
    current_svid(&own);
    drop((own, other));
    assert!(source.reload(ReloadReason::Changed), "nobody misses one any more");
}

#[tokio::test]
async fn activates_svid_at_not_before() {
    let dir = tempfile::tempdir().expect("a folder");
    let ca = Ca::new("own");
    write_bundle(dir.path(), &ca);
    let soon = SystemTime::now().duration_since(SystemTime::UNIX_EPOCH).expect("after 1970") + Duration::from_secs(4);
    let pair = ca.issue_with(WORKLOAD_X, |p| p.not_before = rcgen::date_time_ymd(1970, 1, 1) + soon);
    write_pair(dir.path(), &pair, &pair);
    let source = Arc::new(open(dir.path()));
    let task = tokio::spawn(Arc::clone(&source).run());
    // On this one thread, the source now takes its first look, and misses nothing.
    tokio::task::yield_now().await;
    let mut svids = source.subscribe(request(WORKLOAD_X, "x"));
    let is_ready = svids.wait_for(|state| matches!(state, SvidState::Ready { update_error: None, .. }));
    let is_ready = tokio::time::timeout(Duration::from_secs(60), is_ready).await;
    assert!(is_ready.is_ok_and(|result| result.is_ok()), "it is read again");
    task.abort();
}

#[test]
fn reloads_after_kubernetes_symlink_swap() {
    let dir = tempfile::tempdir().expect("a folder");
    let (old, new) = (Ca::new("old"), Ca::new("new"));
    for (name, ca) in [("..1", &old), ("..2", &new)] {
        let version = dir.path().join(name);
        fs::create_dir(&version).expect("a folder");
        write_bundle(&version, ca);
        let pair = ca.issue(WORKLOAD_X);
        write_pair(&version, &pair, &pair);
    }
    symlink("..1", dir.path().join("..data")).expect("a link");
    for name in ["bundle.pem", "x.t.crt", "x.t.key"] {
        symlink(Path::new("..data").join(name), dir.path().join(name)).expect("a link");
    }
    let source = open(dir.path());
    let svids = source.subscribe(request(WORKLOAD_X, "x"));
    let before = current_svid(&svids);

    symlink("..2", dir.path().join("..data_tmp")).expect("a link");
    fs::rename(dir.path().join("..data_tmp"), dir.path().join("..data")).expect("the swap");
    assert_eq!(current_svid(&svids).serial, before.serial);
    assert!(source.reload(ReloadReason::Changed), "the new files are good");
    let after = current_svid(&svids);
    assert_ne!(after.serial, before.serial);
    assert_eq!(source.trust_bundles().borrow().local_roots().fingerprint(), new.roots().fingerprint());
}

#[test]
fn rejects_invalid_trust_configuration() {
    let (ca, other) = (Ca::new("own"), Ca::new("other"));
    let leaf = RootSet::from_der("partner.pem", ca.issue(WORKLOAD_X).chain).expect_err("a leaf is no root");
    assert!(leaf.to_string().contains("partner.pem: certificate 1"), "{leaf}");
    assert!(RootSet::from_der("nothing", vec![]).is_err());
    let no_sign = Ca::with("ca", |p| p.key_usages = vec![KeyUsagePurpose::CrlSign]);
    assert!(RootSet::from_der("ca", vec![no_sign.der()]).is_err());

    let own = TrustBundles::new(TrustDomain::new("nova.test").expect("a domain"), ca.roots());
    let duplicates = [("a".to_owned(), other.roots()), ("b".to_owned(), other.roots())];
    let error = own.with_external(duplicates.into()).expect_err("one CA, two names");
    assert!(error.to_string().contains("external CAs a and b"), "{error}");
    for bad in ["", "a/b", "NOVA", "spiffe://x", "a:1"] {
        assert!(TrustDomain::new(bad).is_err(), "{bad}");
    }
}

fn open(dir: &Path) -> FilesSource {
    FilesSource::open(dir, TrustDomain::new("nova.test").expect("a domain")).expect("a usable bundle")
}

/// The SVID that is in force.
fn current_svid(svids: &Subscription) -> Svid {
    match &*svids.borrow() {
        SvidState::Ready { svid, update_error: None } => svid.clone(),
        other => panic!("no good SVID: {other:?}"),
    }
}

fn write_bundle(dir: &Path, ca: &Ca) {
    fs::write(dir.join("bundle.pem"), ca.pem()).expect("write");
}

/// `x.t.crt` of one credential and `x.t.key` of the other.
fn write_pair(dir: &Path, certificate: &Credential, key: &Credential) {
    let pem: String = certificate.chain.iter().map(|der| pem("CERTIFICATE", der)).collect();
    fs::write(dir.join("x.t.crt"), pem).expect("write");
    let path = dir.join("x.t.key");
    fs::write(&path, key.key.serialize_pem()).expect("write");
    fs::set_permissions(&path, fs::Permissions::from_mode(0o600)).expect("chmod");
}

fn pem(label: &str, der: &[u8]) -> String {
    use base64::Engine;
    let text = base64::engine::general_purpose::STANDARD.encode(der);
    format!("-----BEGIN {label}-----\n{text}\n-----END {label}-----\n")
}

/// A descriptor as a parent hands it over: the read end of a pipe whose writer is another thread.
fn pipe_with(text: &str) -> OwnedFd {
    let (reader, mut writer) = std::io::pipe().expect("a pipe");
    let text = text.to_owned();
    // The reader may close early (too long); that is its right.
    std::thread::spawn(move || drop(writer.write_all(text.as_bytes())));
    reader.into()
}
