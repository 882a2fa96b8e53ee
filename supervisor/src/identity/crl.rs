//! Certificate revocation lists. A list is about a certificate if the same key has signed both.

use std::collections::HashMap;
use std::fmt;
use std::path::{Path, PathBuf};
use std::sync::{Arc, OnceLock};
use std::time::{Duration, SystemTime};

use rustls::pki_types::pem::PemObject;
use rustls::pki_types::{CertificateRevocationListDer, SubjectPublicKeyInfoDer};
use webpki::{Cert, CertRevocationList, OwnedCertRevocationList};
use x509_parser::asn1_rs::{Oid, oid};
use x509_parser::prelude::{CertificateRevocationList, FromDer};

use super::IdentityError;
use super::disk::{FileAccess, display_path, read};
use super::leaf::system_time;
use super::signature::is_signed_by;

/// authorityKeyIdentifier: which key of its CA's name has signed a list.
const AUTHORITY_KEY_ID_OID: Oid<'static> = oid!(2.5.29.35);

/// All lists that were found. Immutable: a change makes a new value.
#[derive(Default)]
pub struct CrlSet {
    lists: Vec<Arc<Crl>>,
    /// For each of them, whether it counts no longer than until its end: a later one replaces it, or its file is gone.
    superseded: Vec<bool>,
    grace: Duration,
}

/// Issuer, its key, and the distribution point.
type CrlScope<'a> = (&'a [u8], &'a [u8], Option<&'a [u8]>);
/// When a list was issued, and when the next one is due.
type CrlDates = (SystemTime, SystemTime);

struct Crl {
    list: CertRevocationList<'static>,
    der: Vec<u8>,
    /// The key that has signed it, once a CA was seen whose key has.
    signer: OnceLock<Vec<u8>>,
    /// What it says itself of that key.
    authority_key_id: Vec<u8>,
    this_update: SystemTime,
    next_update: SystemTime,
    origin: String,
    digest: String,
}

impl CrlSet {
    /// Reads lists, PEM or DER, from files, and from all `.crl` and `.pem` files of folders. An expired list is used
    /// for another `grace`; then all peers that it may be about are refused.
    ///
    /// # Errors
    /// The first file that is no list.
    pub fn read(paths: &[impl AsRef<Path>], grace: Duration) -> Result<Self, IdentityError> {
        let (crls, errors) = Self::default().reload(paths, grace);
        errors.into_iter().next().map_or(Ok(crls), Err)
    }

    /// Reads the lists again. While a file cannot be used, its old lists stay in force, and the error is returned. A list that is there no
    /// more counts until it ends: who loses a file, or a whole folder, gives nobody his certificate back.
    #[must_use]
    pub fn reload(&self, paths: &[impl AsRef<Path>], grace: Duration) -> (Self, Vec<IdentityError>) {
        let (mut crls, mut errors) = (Self { grace, ..Self::default() }, Vec::new());
        for path in paths {
            let crl_files = files(path.as_ref()).unwrap_or_else(|error| {
                errors.push(error);
                crls.carry_over(self, path.as_ref());
                Vec::new()
            });
            for file in crl_files {
                let origin = display_path(&file);
                match read(&file, FileAccess::Public).and_then(|bytes| parse(&origin, &bytes)) {
                    Ok(lists) => crls.lists.extend(lists.into_iter().map(Arc::new)),
                    Err(error) => {
                        errors.push(error);
                        crls.carry_over(self, &file);
                    }
                }
            }
        }
        crls.superseded = superseded_flags(&crls.lists);
        let missing = self.missing_from(&crls.lists);
        errors.extend(missing.iter().map(|crl| IdentityError::CrlRemoved { origin: crl.origin.clone() }));
        crls.superseded.extend(missing.iter().map(|_| true));
        crls.lists.extend(missing);
        (crls, errors)
    }

    /// The lists that have not ended and are newer than all of `lists` that are about the same.
    fn missing_from(&self, lists: &[Arc<Crl>]) -> Vec<Arc<Crl>> {
        let newest = newest_by_scope(lists);
        let now = SystemTime::now();
        let is_missing = |crl: &&Arc<Crl>| newest.get(&crl.scope()).is_none_or(|newest| *newest < crl.dates());
        self.lists.iter().filter(|crl| now < crl.next_update).filter(is_missing).cloned().collect()
    }

    /// Takes over what `old` has of a file, or of the files of a folder.
    fn carry_over(&mut self, old: &Self, path: &Path) {
        self.lists.extend(old.lists.iter().filter(|crl| Path::new(&crl.origin).starts_with(path)).cloned());
    }

    /// All lists but those past their end that a later one replaces: many leave the old ones in the folder.
    fn in_force(&self, now: SystemTime) -> impl Iterator<Item = &Arc<Crl>> {
        let all = self.lists.iter().zip(&self.superseded);
        all.filter(move |(crl, superseded)| now < crl.next_update || !**superseded).map(|(crl, _)| crl)
    }

    /// Refuses a certificate that its CA has taken back. `signer` is the key of that CA, if it may sign lists.
    ///
    /// CAs may share a name, and one may have several lists. All count that this key has signed; if there are only lists of others by that
    /// name, nobody knows.
    pub(super) fn check(
        &self,
        certificate: &Cert<'_>,
        signer: Option<&SubjectPublicKeyInfoDer<'_>>,
        now: SystemTime,
    ) -> Result<(), webpki::Error> {
        let same_issuer: Vec<_> = self.in_force(now).filter(|crl| crl.list.issuer() == certificate.issuer()).collect();
        let applicable: Vec<_> = same_issuer.iter().filter(|crl| signer.is_some_and(|key| crl.is_signed_by(key))).collect();
        for crl in &applicable {
            if crl.list.find_serial(certificate.serial())?.is_some() {
                return Err(webpki::Error::CertRevoked);
            }
        }
        if applicable.is_empty() && !same_issuer.is_empty() {
            return Err(webpki::Error::InvalidCrlSignatureForPublicKey);
        }
        let is_stale = applicable.iter().any(|crl| crl.next_update + self.grace <= now);
        if is_stale { Err(webpki::Error::UnknownRevocationStatus) } else { Ok(()) }
    }

    /// What an operator should know of them.
    #[must_use]
    pub fn warnings(&self, now: SystemTime) -> Vec<String> {
        let expired = self.in_force(now).filter(|crl| crl.next_update <= now);
        expired.map(|crl| {
            let is_past_grace = crl.next_update + self.grace <= now;
            let effect = if is_past_grace { "peers of its CA are refused" } else { "it is still used, and not for long" };
            format!("{}: the revocation list has expired, {effect}; publish a fresh one", crl.origin)
        })
        .collect()
    }

    /// Whether both hold the same lists.
    #[must_use]
    pub fn same_as(&self, other: &Self) -> bool {
        let digests = |crls: &Self| crls.lists.iter().map(|crl| crl.digest.clone()).collect::<Vec<_>>();
        self.grace == other.grace && digests(self) == digests(other)
    }
}

impl fmt::Debug for CrlSet {
    fn fmt(&self, f: &mut fmt::Formatter<'_>) -> fmt::Result {
        f.debug_list().entries(self.lists.iter().map(|crl| &crl.origin)).finish()
    }
}

impl Crl {
    fn is_signed_by(&self, key: &SubjectPublicKeyInfoDer<'_>) -> bool {
        if let Some(signer) = self.signer.get() {
            return signer[..] == **key;
        }
        let is_signer = is_signed_by(&self.der, key);
        if is_signer {
            self.signer.get_or_init(|| key.to_vec());
        }
        is_signer
    }

    /// Which CA's list it is, and about which certificates: of all that have this in common, the last one replaces the others.
    fn scope(&self) -> CrlScope<'_> {
        (self.list.issuer(), &self.authority_key_id, self.list.issuing_distribution_point())
    }

    /// By when it was issued first: an older list may be good for longer.
    fn dates(&self) -> CrlDates {
        (self.this_update, self.next_update)
    }
}

fn superseded_flags(lists: &[Arc<Crl>]) -> Vec<bool> {
    let newest = newest_by_scope(lists);
    lists.iter().map(|crl| newest.get(&crl.scope()).is_some_and(|newest| crl.dates() < *newest)).collect()
}

/// The age of the newest list for each scope.
fn newest_by_scope(lists: &[Arc<Crl>]) -> HashMap<CrlScope<'_>, CrlDates> {
    let mut newest = HashMap::new();
    for crl in lists {
        let latest = newest.entry(crl.scope()).or_insert(crl.dates());
        *latest = crl.dates().max(*latest);
    }
    newest
}

/// The files that `path` stands for: itself, or what a folder holds.
///
/// # Errors
/// When the folder cannot be read.
pub fn files(path: &Path) -> Result<Vec<PathBuf>, IdentityError> {
    if !path.is_dir() {
        return Ok(vec![path.to_owned()]);
    }
    let read_error = |source| IdentityError::Read { path: path.to_owned(), source };
    let is_crl_file = |path: &Path| path.extension().is_some_and(|kind| kind == "crl" || kind == "pem");
    let entries = std::fs::read_dir(path).map_err(read_error)?;
    let mut paths: Vec<_> = entries.flatten().map(|entry| entry.path()).filter(|path| is_crl_file(path)).collect();
    paths.sort();
    Ok(paths)
}

fn parse(origin: &str, bytes: &[u8]) -> Result<Vec<Crl>, IdentityError> {
    let crl_error = |reason: &str| IdentityError::Crl { origin: origin.to_owned(), reason: reason.to_owned() };
    let ders: Vec<Vec<u8>> = if bytes.starts_with(b"0") {
        vec![bytes.to_vec()]
    } else {
        CertificateRevocationListDer::pem_slice_iter(bytes)
            .map(|der| der.map(|der| der.to_vec()))
            .collect::<Result<_, _>>()
            .map_err(|_| crl_error("it is neither PEM ('BEGIN X509 CRL') nor DER"))?
    };
    if ders.is_empty() {
        return Err(crl_error("no 'BEGIN X509 CRL' section"));
    }
    ders.iter().map(|der| parse_der(origin, der).map_err(|reason| crl_error(&reason))).collect()
}

fn parse_der(origin: &str, der: &[u8]) -> Result<Crl, String> {
    let list = OwnedCertRevocationList::from_der(der).map_err(|error| error.to_string())?;
    let (_, parsed) = CertificateRevocationList::from_der(der).map_err(|_| "it is not well-formed".to_owned())?;
    let authority_key_id = parsed.extensions().iter().find(|extension| extension.oid == AUTHORITY_KEY_ID_OID);
    let next_update = parsed.next_update().ok_or("it says no nextUpdate")?;
    Ok(Crl {
        list: list.into(),
        der: der.to_vec(),
        signer: OnceLock::new(),
        authority_key_id: authority_key_id.map(|extension| extension.value.to_vec()).unwrap_or_default(),
        this_update: system_time(parsed.last_update()),
        next_update: system_time(next_update),
        origin: origin.to_owned(),
        digest: hex::encode(aws_lc_rs::digest::digest(&aws_lc_rs::digest::SHA256, der)),
    })
}
