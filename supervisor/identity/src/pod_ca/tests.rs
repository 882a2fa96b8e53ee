use rcgen::{
    BasicConstraints, CertificateParams, DnType, GeneralSubtree, IsCa, KeyPair, KeyUsagePurpose, NameConstraints,
    date_time_ymd,
};
use rustls::pki_types::UnixTime;

use super::*;

pub(super) fn names(list: &[&str]) -> BTreeSet<String> {
    list.iter().map(|name| (*name).to_owned()).collect()
}

fn ca(list: &[&str]) -> PodCa {
    PodCaIssuer::self_signed(Duration::from_secs(3600)).create_ca("x", &names(list), SystemTime::now()).unwrap()
}

/// Verifies `leaf` as a client that trusts `ca` would.
fn verify(ca: &PodCa, leaf: &PodLeaf) -> Result<(), webpki::Error> {
    let (leaf, intermediates) = leaf.certified_key.cert.split_first().unwrap();
    let anchor = webpki::anchor_from_trusted_cert(&ca.trust_anchor).unwrap();
    let usage = webpki::KeyUsage::server_auth();
    let leaf = webpki::EndEntityCert::try_from(leaf).unwrap();
    let algorithms = webpki::ALL_VERIFICATION_ALGS;
    leaf.verify_for_usage(algorithms, &[anchor], intermediates, UnixTime::now(), usage, None, None).map(|_| ())
}

#[test]
fn enforces_name_constraints() {
    let pod_ca = ca(&["api.test", "*.files.test"]);
    let covered = ["api.test", "v1.api.test", "a.b.files.test"].map(|host| (host, true));
    let uncovered = ["xapi.test", "test", "evil.test", ""].map(|host| (host, false));
    for (host, covered) in covered.into_iter().chain(uncovered) {
        assert_eq!(pod_ca.covers(host), covered, "{host}");
        assert_eq!(
            pod_ca.issue(host, SystemTime::now()).is_ok_and(|leaf| verify(&pod_ca, &leaf).is_ok()),
            covered,
            "{host}"
        );
    }

    // The certificate enforces the constraints too, so clients reject a leaf that bypassed our own check.
    let wider = PodCa { names: names(&["test"]), ..ca(&["api.test"]) };
    assert!(verify(&wider, &wider.issue("api.test", SystemTime::now()).unwrap()).is_ok());

    let forged = wider.issue("evil.test", SystemTime::now()).unwrap();
    assert!(matches!(verify(&wider, &forged), Err(webpki::Error::NameConstraintViolation)));
}

#[test]
fn minimizes_name_constraints() {
    let pod_ca = ca(&["api.test", "v1.api.test", "*.api.test", "*.a.api.test", "other.test"]);
    assert_eq!(pod_ca.names, names(&["api.test", "other.test"]));
}

#[test]
fn expired_ca_cannot_issue() {
    let expired =
        PodCaIssuer::self_signed(Duration::ZERO).create_ca("x", &names(&["api.test"]), SystemTime::now()).unwrap();
    assert!(expired.issue("api.test", SystemTime::now()).is_err());
}

#[test]
fn accepts_long_workload_name() {
    let issuer = PodCaIssuer::self_signed(Duration::from_secs(60));
    let pod_ca = issuer.create_ca(&"w".repeat(63), &names(&["api.test"]), SystemTime::now());
    assert!(pod_ca.unwrap().issue("api.test", SystemTime::now()).is_ok());
}

#[test]
fn warns_before_expiry() {
    const HOUR: Duration = Duration::from_secs(3600);
    let pod_ca =
        PodCaIssuer::self_signed(90 * 24 * HOUR).create_ca("x", &names(&["api.test"]), SystemTime::now()).unwrap();
    let now = SystemTime::now();
    assert!(!pod_ca.expires_soon(now + 82 * 24 * HOUR));
    assert!(pod_ca.expires_soon(now + 84 * 24 * HOUR));

    let pod_ca = PodCaIssuer::self_signed(8 * HOUR).create_ca("x", &names(&["api.test"]), SystemTime::now()).unwrap();
    assert!(!pod_ca.expires_soon(now + 6 * HOUR));
    assert!(pod_ca.expires_soon(now + 8 * HOUR));
}

/// Creates a CA signed by `parent`, or a self-signed one.
fn test_ca(name: &str, parent: Option<&Issuer<'static, KeyPair>>, path_len: BasicConstraints) -> TestCa {
    sign(params(name, path_len), parent, KeyPair::generate().unwrap())
}

fn params(name: &str, path_len: BasicConstraints) -> CertificateParams {
    let mut params = CertificateParams::default();
    params.distinguished_name.push(DnType::CommonName, name);
    params.is_ca = IsCa::Ca(path_len);
    params.key_usages = vec![KeyUsagePurpose::KeyCertSign];
    params
}

fn sign(params: CertificateParams, parent: Option<&Issuer<'static, KeyPair>>, key: KeyPair) -> TestCa {
    let signed = parent.map_or_else(|| params.self_signed(&key), |issuer| params.signed_by(&key, issuer));
    TestCa { pem: signed.unwrap().pem(), key: key.serialize_pem(), issuer: Issuer::new(params, key) }
}

struct TestCa {
    pem: String,
    key: String,
    issuer: Issuer<'static, KeyPair>,
}

impl TestCa {
    /// Reissues the root with the same name and key, expiring in `year`.
    fn reissued_until(&self, year: i32) -> Self {
        let mut params = params("root", BasicConstraints::Unconstrained);
        params.not_after = date_time_ymd(year, 1, 1);
        sign(params, None, KeyPair::from_pem(&self.key).unwrap())
    }
}

/// Chain and key files for an intermediate.
struct IntermediateFiles(tempfile::TempDir);

impl IntermediateFiles {
    fn new(chain: &[&TestCa], key: &str, mode: u32) -> Self {
        let files = Self(tempfile::tempdir().unwrap());
        files.write(chain, key, mode);
        files
    }

    fn write(&self, chain: &[&TestCa], key: &str, mode: u32) {
        use std::os::unix::fs::PermissionsExt;
        let [chain_file, key_file] = self.paths();
        let _ = std::fs::remove_file(&key_file);
        std::fs::write(&chain_file, chain.iter().map(|ca| ca.pem.as_str()).collect::<String>()).unwrap();
        std::fs::write(&key_file, key).unwrap();
        std::fs::set_permissions(&key_file, std::fs::Permissions::from_mode(mode)).unwrap();
    }

    fn paths(&self) -> [PathBuf; 2] {
        ["chain.pem", "key.pem"].map(|file| self.0.path().join(file))
    }

    fn open(&self) -> Result<PodCaIssuer, String> {
        let [chain, key] = self.paths();
        PodCaIssuer::signed_by(&chain, &key, Duration::from_secs(3600)).map_err(|error| error.to_string())
    }
}

fn open(chain: &[&TestCa], key: &str, mode: u32) -> Result<PodCaIssuer, String> {
    IntermediateFiles::new(chain, key, mode).open()
}

#[test]
fn rejects_unusable_intermediate() {
    let root = test_ca("root", None, BasicConstraints::Unconstrained);
    let good = test_ca("good", Some(&root.issuer), BasicConstraints::Constrained(1));
    let short = test_ca("short", Some(&root.issuer), BasicConstraints::Constrained(0));

    let unrelated = test_ca("unrelated", None, BasicConstraints::Unconstrained);
    let expired = root.reissued_until(2021);
    for (chain, key, mode, expected) in [
        (&[&good][..], &good.key, 0o400, "only one certificate"),
        (&[&good, &good], &good.key, 0o400, "not a root"),
        (&[&good, &root], &root.key, 0o400, "the key does not match the certificate"),
        (&[&good, &unrelated], &good.key, 0o400, "does not verify"),
        (&[&short, &root], &short.key, 0o400, "does not verify"),
        (&[&good, &expired], &good.key, 0o400, "has expired"),
        (&[&good, &root], &good.key, 0o444, "chmod 0400"),
    ] {
        let error = open(chain, key, mode).map(|_| ()).expect_err(expected);
        assert!(error.contains(expected), "{expected}: {error}");
    }

    assert!(open(&[&good, &root], &good.key, 0o400).is_ok_and(|ca_issuer| ca_issuer.has_operator_root()));
}

#[test]
fn honors_intermediate_name_constraints() {
    let root = test_ca("root", None, BasicConstraints::Unconstrained);
    let mut params = params("corp", BasicConstraints::Constrained(1));
    let permitted_subtrees = vec![GeneralSubtree::DnsName("corp.test".to_owned())];
    params.name_constraints = Some(NameConstraints { permitted_subtrees, excluded_subtrees: Vec::new() });

    let corp = sign(params, Some(&root.issuer), KeyPair::generate().unwrap());
    let ca_issuer = open(&[&corp, &root], &corp.key, 0o400).unwrap();
    for (host, is_trusted) in [("api.corp.test", true), ("api.test", false)] {
        let pod_ca = ca_issuer.create_ca("x", &names(&[host]), SystemTime::now()).unwrap();
        assert_eq!(verify(&pod_ca, &pod_ca.issue(host, SystemTime::now()).unwrap()).is_ok(), is_trusted, "{host}");
    }
}

#[test]
fn keeps_intermediate_after_failed_reload() {
    let root = test_ca("root", None, BasicConstraints::Unconstrained);
    let good = test_ca("good", Some(&root.issuer), BasicConstraints::Constrained(1));
    let short = test_ca("short", Some(&root.issuer), BasicConstraints::Constrained(0));

    let files = IntermediateFiles::new(&[&good, &root], &good.key, 0o400);
    let ca_issuer = files.open().unwrap();
    let now = SystemTime::now();
    for (chain, key, mode) in [
        (&[&short, &root][..], &short.key, 0o400),
        (&[&good, &root], &short.key, 0o400),
        (&[&good, &root], &good.key, 0o444),
    ] {
        files.write(chain, key, mode);
        let error = ca_issuer.reload().unwrap_err().to_string();
        assert!(error.contains("keeping the previous intermediate"), "{error}");
        let pod_ca = ca_issuer.create_ca("x", &names(&["api.test"]), SystemTime::now()).unwrap();
        assert!(verify(&pod_ca, &pod_ca.issue("api.test", SystemTime::now()).unwrap()).is_ok());
    }

    files.write(&[&good, &root], &good.key, 0o400);
    assert!(ca_issuer.reload().is_ok() && ca_issuer.warnings(now).is_empty());
}

#[test]
fn rotates_intermediate_and_root() {
    let root = test_ca("root", None, BasicConstraints::Unconstrained);
    let [one, two] = ["one", "two"].map(|name| test_ca(name, Some(&root.issuer), BasicConstraints::Constrained(1)));
    let other = test_ca("other root", None, BasicConstraints::Unconstrained);
    let three = test_ca("three", Some(&other.issuer), BasicConstraints::Constrained(1));
    let files = IntermediateFiles::new(&[&one, &root], &one.key, 0o400);
    let ca_issuer = files.open().unwrap();
    let cell = PodCaCell::default();
    let hosts = names(&["api.test"]);
    let now = SystemTime::now();
    let renew = || cell.renew(&ca_issuer, "x", &hosts, now).unwrap();
    let signer = || cell.signer("api.test", now).unwrap();
    renew();
    let first = signer();
    files.write(&[&two, &root], &two.key, 0o400);
    ca_issuer.reload().unwrap();
    assert!(!cell.uses_current_intermediate(&ca_issuer));

    renew();
    let second = signer();
    assert!(second.chain[1] != first.chain[1] && second.trust_anchor == first.trust_anchor);
    assert!(cell.uses_current_intermediate(&ca_issuer));

    files.write(&[&three, &other], &three.key, 0o400);
    ca_issuer.reload().unwrap();
    renew();
    assert!(Arc::ptr_eq(&signer(), &second), "apps trust only the old root");

    let snapshot = cell.snapshot(now);
    assert_eq!(snapshot.pem().matches("BEGIN CERTIFICATE").count(), 2, "the guest should trust both roots");

    cell.confirm(&snapshot);
    assert!(Arc::ptr_eq(&signer(), &second), "the old CA should sign until it expires");
    assert!(cell.signer("api.test", second.not_after()).is_none_or(|next| next.trust_anchor != second.trust_anchor));
}

/// Returns two (intermediate, root) pairs.
fn two_roots() -> [[TestCa; 2]; 2] {
    ["root", "other root"].map(|name| {
        let root = test_ca(name, None, BasicConstraints::Unconstrained);
        [test_ca("intermediate", Some(&root.issuer), BasicConstraints::Constrained(1)), root]
    })
}

#[test]
fn keeps_first_root_after_rollback() {
    let [[one, root], [two, other]] = two_roots();
    let files = IntermediateFiles::new(&[&one, &root], &one.key, 0o400);
    let ca_issuer = files.open().unwrap();

    let cell = PodCaCell::default();
    let now = SystemTime::now();
    let signers = [(&one, &root), (&two, &other), (&one, &root)].map(|(intermediate, root)| {
        files.write(&[intermediate, root], &intermediate.key, 0o400);
        ca_issuer.reload().unwrap();
        cell.renew(&ca_issuer, "x", &names(&["api.test"]), now).unwrap();
        cell.confirm(&cell.snapshot(now));
        assert!(cell.uses_current_intermediate(&ca_issuer));
        cell.signer("api.test", now).unwrap()
    });
    assert!(signers.iter().all(|signer| signer.trust_anchor == signers[0].trust_anchor));
}

#[test]
fn covers_names_added_during_root_install() {
    let [[one, root], [two, other]] = two_roots();
    let files = IntermediateFiles::new(&[&one, &root], &one.key, 0o400);
    let ca_issuer = files.open().unwrap();
    let cell = PodCaCell::default();
    let now = SystemTime::now();
    let renew = |hosts: &[&str]| cell.renew(&ca_issuer, "x", &names(hosts), now).unwrap();
    renew(&["api.test"]);
    files.write(&[&two, &other], &two.key, 0o400);
    ca_issuer.reload().unwrap();
    renew(&["api.test"]);
    let snapshot = cell.snapshot(now);
    renew(&["api.test", "later.test"]);
    assert!(cell.signer("later.test", now).is_none(), "the guest trusts only the old root");

    cell.confirm(&snapshot);
    assert!(cell.signer("later.test", now).is_some());
}

#[test]
fn reissued_root_stays_compatible() {
    let root = test_ca("root", None, BasicConstraints::Unconstrained);
    let good = test_ca("good", Some(&root.issuer), BasicConstraints::Constrained(1));
    let files = IntermediateFiles::new(&[&good, &root.reissued_until(2090)], &good.key, 0o400);
    let ca_issuer = files.open().unwrap();
    let create_ca = || ca_issuer.create_ca("x", &names(&["api.test"]), SystemTime::now()).unwrap();
    let before = create_ca();
    files.write(&[&good, &root.reissued_until(2095)], &good.key, 0o400);
    ca_issuer.reload().unwrap();
    let after = create_ca();
    assert!(after.trust_anchor != before.trust_anchor && after.version > before.version);
    assert!(verify(&before, &after.issue("api.test", SystemTime::now()).unwrap()).is_ok());
}
