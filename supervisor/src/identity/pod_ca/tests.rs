use rcgen::{
    BasicConstraints, CertificateParams, DnType, GeneralSubtree, IsCa, KeyPair, KeyUsagePurpose, NameConstraints,
    date_time_ymd,
};
use rustls::pki_types::UnixTime;

use super::*;

fn names(list: &[&str]) -> BTreeSet<String> {
    list.iter().map(|name| (*name).to_owned()).collect()
}

fn ca(list: &[&str]) -> PodCa {
    PodCas::self_signed(Duration::from_secs(3600)).make("x", &names(list), SystemTime::now()).expect("made")
}

/// As a client verifies that trusts this CA.
fn verify(ca: &PodCa, leaf: &PodLeaf) -> Result<(), webpki::Error> {
    let (leaf, between) = leaf.certified_key.cert.split_first().expect("a leaf");
    let anchor = webpki::anchor_from_trusted_cert(&ca.trust).expect("an anchor");
    let usage = webpki::KeyUsage::server_auth();
    let leaf = webpki::EndEntityCert::try_from(leaf).expect("a certificate");
    let algorithms = webpki::ALL_VERIFICATION_ALGS;
    leaf.verify_for_usage(algorithms, &[anchor], between, UnixTime::now(), usage, None, None).map(|_| ())
}

#[test]
fn a_pod_ca_signs_for_no_other_name_and_nobody_believes_it_for_one() {
    let made = ca(&["api.test", "*.files.test"]);
    for (host, covered) in [
        ("api.test", true),
        ("v1.api.test", true),
        ("a.b.files.test", true),
        ("xapi.test", false),
        ("test", false),
        ("evil.test", false),
        ("", false),
    ] {
        assert_eq!(made.covers(host), covered, "{host}");
        assert_eq!(made.issue(host).is_ok_and(|leaf| verify(&made, &leaf).is_ok()), covered, "{host}");
    }
    // The certificate says it as well: a leaf that the key signed all the same is refused.
    let wider = PodCa { names: names(&["test"]), ..ca(&["api.test"]) };
    assert!(verify(&wider, &wider.issue("api.test").expect("a leaf")).is_ok());
    let stray = wider.issue("evil.test").expect("the key would sign it");
    assert!(matches!(verify(&wider, &stray), Err(webpki::Error::NameConstraintViolation)));
}

#[test]
fn no_more_names_than_needed_stand_in_the_certificate() {
    let made = ca(&["api.test", "v1.api.test", "*.api.test", "*.a.api.test", "other.test"]);
    assert_eq!(made.names, names(&["api.test", "other.test"]));
}

#[test]
fn a_pod_ca_that_is_over_signs_nothing() {
    let over = PodCas::self_signed(Duration::ZERO).make("x", &names(&["api.test"]), SystemTime::now()).expect("made");
    assert!(over.issue("api.test").is_err());
}

#[test]
fn a_long_name_of_a_workload_fits() {
    let made =
        PodCas::self_signed(Duration::from_secs(60)).make(&"w".repeat(63), &names(&["api.test"]), SystemTime::now());
    assert!(made.expect("made").issue("api.test").is_ok());
}

#[test]
fn the_end_of_a_ca_is_spoken_of_before_it_comes() {
    const HOUR: Duration = Duration::from_secs(3600);
    let made = PodCas::self_signed(90 * 24 * HOUR).make("x", &names(&["api.test"]), SystemTime::now()).expect("made");
    let now = SystemTime::now();
    assert!(!made.ends_soon(now + 82 * 24 * HOUR));
    assert!(made.ends_soon(now + 84 * 24 * HOUR));
    let made = PodCas::self_signed(8 * HOUR).make("x", &names(&["api.test"]), SystemTime::now()).expect("made");
    assert!(!made.ends_soon(now + 6 * HOUR));
    assert!(made.ends_soon(now + 8 * HOUR));
}

/// A CA, and what it signs with.
fn above(name: &str, by: Option<&Issuer<'static, KeyPair>>, length: BasicConstraints) -> Made {
    sign(params(name, length), by, KeyPair::generate().expect("a key"))
}

fn params(name: &str, length: BasicConstraints) -> CertificateParams {
    let mut params = CertificateParams::default();
    params.distinguished_name.push(DnType::CommonName, name);
    params.is_ca = IsCa::Ca(length);
    params.key_usages = vec![KeyUsagePurpose::KeyCertSign];
    params
}

fn sign(params: CertificateParams, by: Option<&Issuer<'static, KeyPair>>, key: KeyPair) -> Made {
    let signed = by.map_or_else(|| params.self_signed(&key), |issuer| params.signed_by(&key, issuer));
    Made { pem: signed.expect("signed").pem(), key: key.serialize_pem(), issuer: Issuer::new(params, key) }
}

struct Made {
    pem: String,
    key: String,
    issuer: Issuer<'static, KeyPair>,
}

impl Made {
    /// A root with the same name and key that ends in another year.
    fn until(&self, year: i32) -> Self {
        let mut params = params("root", BasicConstraints::Unconstrained);
        params.not_after = date_time_ymd(year, 1, 1);
        sign(params, None, KeyPair::from_pem(&self.key).expect("a key"))
    }
}

/// The files of an intermediate.
struct Pair(tempfile::TempDir);

impl Pair {
    fn new(chain: &[&Made], key: &str, mode: u32) -> Self {
        let pair = Self(tempfile::tempdir().expect("a folder"));
        pair.put(chain, key, mode);
        pair
    }

    fn put(&self, chain: &[&Made], key: &str, mode: u32) {
        use std::os::unix::fs::PermissionsExt;
        let [chain_file, key_file] = self.files();
        let _ = std::fs::remove_file(&key_file);
        std::fs::write(&chain_file, chain.iter().map(|made| made.pem.as_str()).collect::<String>()).expect("written");
        std::fs::write(&key_file, key).expect("written");
        std::fs::set_permissions(&key_file, std::fs::Permissions::from_mode(mode)).expect("changed");
    }

    fn files(&self) -> [PathBuf; 2] {
        ["chain.pem", "key.pem"].map(|file| self.0.path().join(file))
    }

    fn open(&self) -> Result<PodCas, String> {
        let [chain, key] = self.files();
        PodCas::signed_by(&chain, &key, Duration::from_secs(3600)).map_err(|error| error.to_string())
    }
}

fn open(chain: &[&Made], key: &str, mode: u32) -> Result<PodCas, String> {
    Pair::new(chain, key, mode).open()
}

#[test]
fn an_intermediate_that_cannot_sign_is_refused_with_what_is_wrong() {
    let root = above("root", None, BasicConstraints::Unconstrained);
    let good = above("good", Some(&root.issuer), BasicConstraints::Constrained(1));
    let short = above("short", Some(&root.issuer), BasicConstraints::Constrained(0));
    let stranger = above("stranger", None, BasicConstraints::Unconstrained);
    let over = root.until(2021);
    for (chain, key, mode, problem) in [
        (&[&good][..], &good.key, 0o400, "one certificate only"),
        (&[&good, &good], &good.key, 0o400, "not a root"),
        (&[&good, &root], &root.key, 0o400, "the key is not the certificate's"),
        (&[&good, &stranger], &good.key, 0o400, "does not verify"),
        (&[&short, &root], &short.key, 0o400, "does not verify"),
        (&[&good, &over], &good.key, 0o400, "has ended"),
        (&[&good, &root], &good.key, 0o444, "chmod 0400"),
    ] {
        let error = open(chain, key, mode).map(|_| ()).expect_err(problem);
        assert!(error.contains(problem), "{problem}: {error}");
    }
    assert!(open(&[&good, &root], &good.key, 0o400).is_ok_and(|cas| cas.has_operator_root()));
}

#[test]
fn an_intermediate_that_may_vouch_for_some_names_only_signs_for_those() {
    let root = above("root", None, BasicConstraints::Unconstrained);
    let mut params = params("corp", BasicConstraints::Constrained(1));
    let permitted_subtrees = vec![GeneralSubtree::DnsName("corp.test".to_owned())];
    params.name_constraints = Some(NameConstraints { permitted_subtrees, excluded_subtrees: Vec::new() });
    let corp = sign(params, Some(&root.issuer), KeyPair::generate().expect("a key"));
    let cas = open(&[&corp, &root], &corp.key, 0o400).expect("a good pair");
    for (host, is_believed) in [("api.corp.test", true), ("api.test", false)] {
        let made = cas.make("x", &names(&[host]), SystemTime::now()).expect("made");
        assert_eq!(verify(&made, &made.issue(host).expect("a leaf")).is_ok(), is_believed, "{host}");
    }
}

#[test]
fn a_pair_that_cannot_sign_leaves_the_old_one_in_force_and_is_reported() {
    let root = above("root", None, BasicConstraints::Unconstrained);
    let good = above("good", Some(&root.issuer), BasicConstraints::Constrained(1));
    let short = above("short", Some(&root.issuer), BasicConstraints::Constrained(0));
    let pair = Pair::new(&[&good, &root], &good.key, 0o400);
    let cas = pair.open().expect("a good pair");
    let now = SystemTime::now();
    for (chain, key, mode) in [
        (&[&short, &root][..], &short.key, 0o400),
        (&[&good, &root], &short.key, 0o400),
        (&[&good, &root], &good.key, 0o444),
    ] {
        pair.put(chain, key, mode);
        let told = cas.reload().expect_err("refused");
        assert!(told.contains("the old pair stays in force"), "{told}");
        let made = cas.make("x", &names(&["api.test"]), SystemTime::now()).expect("made");
        assert!(verify(&made, &made.issue("api.test").expect("a leaf")).is_ok());
    }
    pair.put(&[&good, &root], &good.key, 0o400);
    assert!(cas.reload().is_ok() && cas.warnings(now).is_empty());
}

#[test]
fn the_next_intermediate_of_a_root_signs_at_once_and_one_of_another_root_when_the_guest_has_that() {
    let root = above("root", None, BasicConstraints::Unconstrained);
    let [one, two] = ["one", "two"].map(|name| above(name, Some(&root.issuer), BasicConstraints::Constrained(1)));
    let other = above("other root", None, BasicConstraints::Unconstrained);
    let three = above("three", Some(&other.issuer), BasicConstraints::Constrained(1));
    let pair = Pair::new(&[&one, &root], &one.key, 0o400);
    let (cas, cell, hosts) = (pair.open().expect("a good pair"), PodCaCell::default(), names(&["api.test"]));
    let now = SystemTime::now();
    let renew = || cell.renew(&cas, "x", &hosts, now).expect("made");
    let below = || cell.signer("api.test", now).expect("a signer");
    renew();
    let first = below();
    pair.put(&[&two, &root], &two.key, 0o400);
    cas.reload().expect("a good pair");
    assert!(!cell.is_of_now(&cas));
    renew();
    let second = below();
    assert!(second.chain[1] != first.chain[1] && second.trust == first.trust && cell.is_of_now(&cas));
    pair.put(&[&three, &other], &three.key, 0o400);
    cas.reload().expect("a good pair");
    renew();
    assert!(Arc::ptr_eq(&below(), &second), "apps know the old root only");
    let told = cell.told(now);
    assert_eq!(told.pem().matches("BEGIN CERTIFICATE").count(), 2, "both roots");
    cell.confirm(&told);
    assert!(Arc::ptr_eq(&below(), &second), "as long as it can");
    assert!(cell.signer("api.test", second.not_after()).is_none_or(|next| next.trust != second.trust));
}

/// Two roots, and an intermediate below each.
fn two_roots() -> [[Made; 2]; 2] {
    ["root", "other root"].map(|name| {
        let root = above(name, None, BasicConstraints::Unconstrained);
        [above("intermediate", Some(&root.issuer), BasicConstraints::Constrained(1)), root]
    })
}

#[test]
fn programs_that_know_no_root_but_the_first_are_served_when_that_comes_back() {
    let [[one, root], [two, other]] = two_roots();
    let pair = Pair::new(&[&one, &root], &one.key, 0o400);
    let (cas, cell, now) = (pair.open().expect("a good pair"), PodCaCell::default(), SystemTime::now());
    let signers = [(&one, &root), (&two, &other), (&one, &root)].map(|(above, root)| {
        pair.put(&[above, root], &above.key, 0o400);
        cas.reload().expect("a good pair");
        cell.renew(&cas, "x", &names(&["api.test"]), now).expect("made");
        cell.confirm(&cell.told(now));
        assert!(cell.is_of_now(&cas));
        cell.signer("api.test", now).expect("a signer")
    });
    assert!(signers.iter().all(|signer| signer.trust == signers[0].trust));
}

#[test]
fn names_that_come_while_the_guest_installs_a_root_are_covered_once_it_has_that() {
    let [[one, root], [two, other]] = two_roots();
    let pair = Pair::new(&[&one, &root], &one.key, 0o400);
    let (cas, cell, now) = (pair.open().expect("a good pair"), PodCaCell::default(), SystemTime::now());
    let renew = |hosts: &[&str]| cell.renew(&cas, "x", &names(hosts), now).expect("made");
    renew(&["api.test"]);
    pair.put(&[&two, &other], &two.key, 0o400);
    cas.reload().expect("a good pair");
    renew(&["api.test"]);
    let told = cell.told(now);
    renew(&["api.test", "later.test"]);
    assert!(cell.signer("later.test", now).is_none(), "the guest knows the old root only");
    cell.confirm(&told);
    assert!(cell.signer("later.test", now).is_some());
}

#[test]
fn a_root_that_was_issued_again_is_told_to_guests_and_those_that_have_the_old_one_are_served() {
    let root = above("root", None, BasicConstraints::Unconstrained);
    let good = above("good", Some(&root.issuer), BasicConstraints::Constrained(1));
    let pair = Pair::new(&[&good, &root.until(2090)], &good.key, 0o400);
    let cas = pair.open().expect("a good pair");
    let make = || cas.make("x", &names(&["api.test"]), SystemTime::now()).expect("made");
    let before = make();
    pair.put(&[&good, &root.until(2095)], &good.key, 0o400);
    cas.reload().expect("a good pair");
    let after = make();
    assert!(after.trust != before.trust && after.version > before.version);
    assert!(verify(&before, &after.issue("api.test").expect("a leaf")).is_ok());
}
