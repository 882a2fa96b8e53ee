//! Certificate revocation lists. A CRL applies to a certificate if the same key signed both.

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

use crate::IdentityError;
use crate::disk::{FileAccess, display_path, read};
use crate::leaf::system_time;
use crate::signature::is_signed_by;

/// OID of authorityKeyIdentifier, which tells apart the keys of CAs that share a name.
const AUTHORITY_KEY_ID_OID: Oid<'static> = oid!(2.5.29.35);

/// An immutable set of loaded CRLs. Reloading produces a new set.
#[derive(Default)]
pub struct CrlSet {
    lists: Vec<Arc<Crl>>,
    /// Per CRL, whether it applies only until its `nextUpdate` because it was superseded or its file was removed.
    superseded: Vec<bool>,
    grace: Duration,
}

/// Issuer name, authority key identifier and issuing distribution point.
type CrlScope<'a> = (&'a [u8], &'a [u8], Option<&'a [u8]>);
/// `thisUpdate` and `nextUpdate`.
type CrlDates = (SystemTime, SystemTime);

struct Crl {
    list: CertRevocationList<'static>,
    der: Vec<u8>,
    /// The signing key, cached once a CA's key has verified the signature.
    signer: OnceLock<Vec<u8>>,
    /// The unverified authorityKeyIdentifier from the CRL.
    authority_key_id: Vec<u8>,
    this_update: SystemTime,
    next_update: SystemTime,
    origin: String,
    digest: String,
}

impl CrlSet {
    /// Loads PEM or DER CRLs from files, and from the `.crl` and `.pem` files in directories.
    ///
    /// An expired CRL remains usable for `grace`. After that, all peers that it may cover are rejected.
    ///
    /// # Errors
    /// Returns the error for the first file that is not a valid CRL.
    pub fn read(paths: &[impl AsRef<Path>], grace: Duration) -> Result<Self, IdentityError> {
        let (crls, errors) = Self::default().reload(paths, grace);
        errors.into_iter().next().map_or(Ok(crls), Err)
    }

    /// Reloads the CRLs, returning the new set and any errors.
    ///
    /// An unusable file keeps its previous CRLs in force. A removed CRL applies until it expires, so that losing a file
    /// or directory does not reinstate revoked certificates.
    pub fn reload(&self, paths: &[impl AsRef<Path>], grace: Duration) -> (Self, Vec<IdentityError>) {
        let mut crls = Self { grace, ..Self::default() };
        let mut errors = Vec::new();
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

    /// Returns our unexpired CRLs for which `lists` has no equally recent CRL of the same scope.
    fn missing_from(&self, lists: &[Arc<Crl>]) -> Vec<Arc<Crl>> {
        let newest = newest_by_scope(lists);
        let now = SystemTime::now();
        let is_missing = |crl: &&Arc<Crl>| newest.get(&crl.scope()).is_none_or(|newest| *newest < crl.dates());
        self.lists.iter().filter(|crl| now < crl.next_update).filter(is_missing).cloned().collect()
    }

    /// Carries over the CRLs that `old` loaded from the file or directory `path`.
    fn carry_over(&mut self, old: &Self, path: &Path) {
        self.lists.extend(old.lists.iter().filter(|crl| Path::new(&crl.origin).starts_with(path)).cloned());
    }

    /// Iterates over all CRLs except those that are both expired and superseded, which operators often leave in the
    /// directory.
    fn in_force(&self, now: SystemTime) -> impl Iterator<Item = &Arc<Crl>> {
        let all = self.lists.iter().zip(&self.superseded);
        all.filter(move |(crl, superseded)| now < crl.next_update || !**superseded).map(|(crl, _)| crl)
    }

    /// Rejects a revoked certificate. `signer` is the issuing CA's key, if that CA may sign CRLs.
    ///
    /// CAs may share a name, and a CA may have several CRLs. All CRLs signed by `signer` apply. If the only CRLs for
    /// this issuer name have other signers, the status is unknown and the certificate is rejected.
    pub(crate) fn check(
        &self,
        certificate: &Cert<'_>,
        signer: Option<&SubjectPublicKeyInfoDer<'_>>,
        now: SystemTime,
    ) -> Result<(), webpki::Error> {
        let same_issuer: Vec<_> = self.in_force(now).filter(|crl| crl.list.issuer() == certificate.issuer()).collect();
        let applicable: Vec<_> =
            same_issuer.iter().filter(|crl| signer.is_some_and(|key| crl.is_signed_by(key))).collect();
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

    /// Returns an operator warning for each expired CRL.
    pub fn warnings(&self, now: SystemTime) -> Vec<String> {
        let expired = self.in_force(now).filter(|crl| crl.next_update <= now);
        expired.map(|crl| self.expiry_warning(crl, now)).collect()
    }

    fn expiry_warning(&self, crl: &Crl, now: SystemTime) -> String {
        let effect = if crl.next_update + self.grace > now {
            "but is still used during the grace period"
        } else {
            "so peers issued by its CA are rejected"
        };
        format!("{}: the revocation list has expired, {effect}; publish a fresh one", crl.origin)
    }

    /// Returns whether both sets have the same CRLs and grace period.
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

    /// Returns the CA and certificate range that this CRL covers. The newest CRL of a scope supersedes the others.
    fn scope(&self) -> CrlScope<'_> {
        (self.list.issuer(), &self.authority_key_id, self.list.issuing_distribution_point())
    }

    /// Returns the ordering key. `thisUpdate` comes first because an older CRL may have a later `nextUpdate`.
    fn dates(&self) -> CrlDates {
        (self.this_update, self.next_update)
    }
}

fn superseded_flags(lists: &[Arc<Crl>]) -> Vec<bool> {
    let newest = newest_by_scope(lists);
    lists.iter().map(|crl| newest.get(&crl.scope()).is_some_and(|newest| crl.dates() < *newest)).collect()
}

/// Returns the dates of the newest CRL in each scope.
fn newest_by_scope(lists: &[Arc<Crl>]) -> HashMap<CrlScope<'_>, CrlDates> {
    let mut newest = HashMap::new();
    for crl in lists {
        let latest = newest.entry(crl.scope()).or_insert(crl.dates());
        *latest = crl.dates().max(*latest);
    }
    newest
}

/// Lists the CRL files in `path` if it is a directory, or returns `path` itself. Fails if the directory is unreadable.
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
            .map_err(|_| crl_error("neither PEM ('BEGIN X509 CRL') nor DER"))?
    };

    if ders.is_empty() {
        return Err(crl_error("no 'BEGIN X509 CRL' section"));
    }

    ders.iter().map(|der| parse_der(origin, der).map_err(|reason| crl_error(&reason))).collect()
}

fn parse_der(origin: &str, der: &[u8]) -> Result<Crl, String> {
    let list = OwnedCertRevocationList::from_der(der).map_err(|error| error.to_string())?;
    let (_, parsed) = CertificateRevocationList::from_der(der).map_err(|_| "malformed DER".to_owned())?;
    let authority_key_id = parsed.extensions().iter().find(|extension| extension.oid == AUTHORITY_KEY_ID_OID);
    let next_update = parsed.next_update().ok_or("nextUpdate is missing")?;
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
