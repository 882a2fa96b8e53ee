//! The node's bundle signing key, its CAs and the workloads' SVIDs.

use std::path::Path;
use std::time::Duration;
use std::{fs, io};

use nova_bundle::{KeyError, VerifyKeys};
use nova_local::home::{Home, StateError, write_private};
use nova_local::pki::{ca_params, params};
use nova_local::pod::{KEY_ID, TRUST_DOMAIN, host_name};
use nova_local_api::TENANT;
use rcgen::{BasicConstraints, ExtendedKeyUsagePurpose, IsCa, Issuer, KeyPair, KeyUsagePurpose, SanType};
use zeroize::Zeroizing;

use crate::config::{GUEST_ROOTS_FILE, INTERCEPTION_CHAIN_FILE, INTERCEPTION_KEY_FILE};
use crate::roots;

/// The name of the CA certificate in an identity directory.
pub(crate) const ROOTS_FILE: &str = "bundle.pem";
const INTERCEPTION_ROOT_FILE: &str = "interception-root.pem";

const DAY: Duration = Duration::from_secs(24 * 3600);
/// A connection between workloads ends when its client's SVID expires, so this is also the longest connection.
const SVID_LIFETIME: Duration = DAY.saturating_mul(7);
const SVID_RENEWAL_INTERVAL: Duration = DAY;

/// A failure to create a key or a certificate.
#[derive(Debug, thiserror::Error)]
pub(crate) enum PkiError {
    #[error(transparent)]
    Key(#[from] KeyError),
    #[error(transparent)]
    Certificate(#[from] rcgen::Error),
    #[error(transparent)]
    State(#[from] StateError),
    #[error(transparent)]
    Io(#[from] io::Error),
}

/// Creates the signing key and the CA, unless they exist. The public half of each is written last and marks it as
/// complete.
pub(crate) fn create(home: &Home) -> Result<(), PkiError> {
    if !home.join("node/policy/keys.json").exists() {
        let pair = nova_bundle::KeyPair::es256()?;
        let mut keys = VerifyKeys::default();
        keys.insert(KEY_ID, pair.algorithm, &pair.public_pem);
        write_private(&home.join("node/key.pem"), pair.private_pem.as_bytes())?;
        write_private(&home.join("node/policy/keys.json"), keys.to_json().as_bytes())?;
    }
    if !home.join("node/ca.pem").exists() {
        let key = KeyPair::generate()?;
        let params = ca_params("nova local CA");
        write_private(&home.join("node/ca.key"), Zeroizing::new(key.serialize_pem()).as_bytes())?;
        write_private(&home.join("node/ca.pem"), params.self_signed(&key)?.pem().as_bytes())?;
    }
    Ok(())
}

/// Gives one supervisor a lasting intermediate CA in `dir`, and lists its root among those of its guests. Running
/// programs then trust the hosts of later grants, and a restarted supervisor.
pub(crate) fn prepare_interception(home: &Home, dir: &Path) -> Result<(), PkiError> {
    let root = dir.join(INTERCEPTION_ROOT_FILE);
    if !root.exists() {
        create_interception_ca(dir)?;
    }

    let private = fs::read(home.join(roots::PRIVATE_ROOTS_FILE))?;
    write_private(&dir.join(GUEST_ROOTS_FILE), &[fs::read(root)?, private].concat())?;
    Ok(())
}

/// Discards the root's key. Its certificate is written last, and marks the files as complete.
fn create_interception_ca(dir: &Path) -> Result<(), PkiError> {
    let root_key = KeyPair::generate()?;
    let mut root = ca_params("nova interception root");
    root.is_ca = IsCa::Ca(BasicConstraints::Constrained(2));
    let root_pem = root.self_signed(&root_key)?.pem();

    let key = KeyPair::generate()?;
    let mut intermediate = ca_params("nova interception intermediate");
    intermediate.is_ca = IsCa::Ca(BasicConstraints::Constrained(1));
    intermediate.use_authority_key_identifier_extension = true;
    let chain = intermediate.signed_by(&key, &Issuer::new(root, root_key))?.pem() + &root_pem;

    write_private(&dir.join(INTERCEPTION_KEY_FILE), Zeroizing::new(key.serialize_pem()).as_bytes())?;
    write_private(&dir.join(INTERCEPTION_CHAIN_FILE), chain.as_bytes())?;
    write_private(&dir.join(INTERCEPTION_ROOT_FILE), root_pem.as_bytes())?;
    Ok(())
}

/// Copies the CA certificate to an identity directory.
pub(crate) fn install_roots(home: &Home, dir: &Path) -> Result<bool, StateError> {
    write_private(&dir.join(ROOTS_FILE), &fs::read(home.join("node/ca.pem"))?)
}

/// Issues the workload's SVID into `dir` if it is missing or due for renewal. Returns whether it did.
pub(crate) fn renew_svid(home: &Home, dir: &Path, workload: &str) -> Result<bool, PkiError> {
    let [certificate_path, key_path] = svid_files(workload).map(|name| dir.join(name));
    if is_fresh(&certificate_path, SVID_RENEWAL_INTERVAL) {
        return Ok(false);
    }

    let ca_key = KeyPair::from_pem(&Zeroizing::new(read_pem(home, "node/ca.key")?))?;
    let issuer = Issuer::from_ca_cert_pem(&read_pem(home, "node/ca.pem")?, ca_key)?;

    let key = KeyPair::generate()?;
    let mut params = params(workload, SVID_LIFETIME);
    let id = format!("spiffe://{TRUST_DOMAIN}/t/{TENANT}/w/{workload}");
    params.subject_alt_names = vec![SanType::URI(id.try_into()?), SanType::DnsName(host_name(workload).try_into()?)];
    params.is_ca = IsCa::ExplicitNoCa;
    params.key_usages = vec![KeyUsagePurpose::DigitalSignature];
    params.extended_key_usages = vec![ExtendedKeyUsagePurpose::ServerAuth, ExtendedKeyUsagePurpose::ClientAuth];
    write_private(&key_path, Zeroizing::new(key.serialize_pem()).as_bytes())?;
    Ok(write_private(&certificate_path, params.signed_by(&key, &issuer)?.pem().as_bytes())?)
}

fn read_pem(home: &Home, name: &str) -> Result<String, StateError> {
    fs::read_to_string(home.join(name)).map_err(StateError::file("read", Path::new(name)))
}

/// Returns the names of a workload's certificate and key files.
pub(crate) fn svid_files(workload: &str) -> [String; 2] {
    ["crt", "key"].map(|extension| format!("{workload}.{TENANT}.{extension}"))
}

/// Returns whether `path` was written within `max_age`. A time in the future means that the clock was set back.
fn is_fresh(path: &Path, max_age: Duration) -> bool {
    let modified = fs::metadata(path).and_then(|metadata| metadata.modified());
    modified.is_ok_and(|modified| modified.elapsed().is_ok_and(|age| age < max_age))
}
