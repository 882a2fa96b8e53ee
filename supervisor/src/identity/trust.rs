//! What we trust: the roots of our own trust domain, and the external CAs that the policy names.

use std::collections::{BTreeMap, BTreeSet};
use std::path::Path;
use std::sync::Arc;
use std::time::{Duration, SystemTime, UNIX_EPOCH};

use nova_proto::ids::{InvalidIdError, SpiffeId};
use rustls::pki_types::{CertificateDer, TrustAnchor, UnixTime};
use webpki::anchor_from_trusted_cert;

use super::crl::CrlSet;
use super::disk::{FileAccess, display_path, read};
use super::leaf::{parse_certificate, system_time};
use super::path::Root;
use super::{IdentityError, pem};

/// A trust domain, without `spiffe://`.
#[derive(Debug, Clone, PartialEq, Eq, PartialOrd, Ord, Hash)]
pub struct TrustDomain(String);

impl TrustDomain {
    /// Validates `name`.
    ///
    /// # Errors
    /// When no SPIFFE ID can have this trust domain.
    pub fn new(name: &str) -> Result<Self, IdentityError> {
        // The rule lives in one place: a name is valid exactly if an ID with it is. `a/b` would be domain `a`, path `b/x`.
        match SpiffeId::new(format!("spiffe://{name}/x")) {
            Ok(id) if id.trust_domain() == name => Ok(Self(name.to_owned())),
            Ok(_) => Err(IdentityError::TrustDomain(InvalidIdError {
                kind: "trust domain",
                value: name.chars().take(128).collect(),
                rule: "it has no path",
            })),
            Err(error) => Err(IdentityError::TrustDomain(error)),
        }
    }

    /// The name.
    #[must_use]
    pub fn as_str(&self) -> &str {
        &self.0
    }
}

impl std::fmt::Display for TrustDomain {
    fn fmt(&self, f: &mut std::fmt::Formatter<'_>) -> std::fmt::Result {
        f.write_str(&self.0)
    }
}

/// CA certificates that are trusted together. Without any, nobody is.
#[derive(Debug, Clone, Default)]
pub struct RootSet {
    anchors: Vec<TrustAnchor<'static>>,
    /// First and last moment of each anchor: an anchor itself has none, so an expired CA would be trusted for ever.
    validity: Vec<(u64, u64)>,
    certificates: Vec<CertificateDer<'static>>,
    /// Self-signed server certificates that are not CAs. Each vouches only for itself.
    servers: Vec<CertificateDer<'static>>,
    fingerprint: String,
}

impl RootSet {
    /// Reads a PEM text with one or more CA certificates. `what` names it in errors.
    ///
    /// # Errors
    /// When the text holds no certificate, or one that is not a CA.
    pub fn from_pem(origin: &str, text: &[u8]) -> Result<Self, IdentityError> {
        Self::from_der(origin, pem::certificates(origin, text)?)
    }

    /// Reads a PEM file with one or more CA certificates.
    ///
    /// # Errors
    /// When it cannot be read, or as [`RootSet::from_pem`].
    pub fn read(path: &Path) -> Result<Self, IdentityError> {
        Self::from_pem(&display_path(path), &read(path, FileAccess::Public)?)
    }

    /// Takes CA certificates as DER. `what` names them in errors.
    ///
    /// # Errors
    /// When there is none, or one is not a CA.
    pub fn from_der(origin: &str, certificates: Vec<CertificateDer<'static>>) -> Result<Self, IdentityError> {
        let root_error = |index, reason| IdentityError::Root { origin: origin.to_owned(), index, reason };
        if certificates.is_empty() {
            return Err(root_error(0, "there is none".to_owned()));
        }
        let mut set = Self { fingerprint: fingerprint(&certificates), certificates, ..Self::default() };
        for (index, der) in set.certificates.iter().enumerate() {
            let (anchor, validity) = parse_root(der).map_err(|reason| root_error(index + 1, reason))?;
            set.anchors.push(anchor);
            set.validity.push(validity);
        }
        Ok(set)
    }

    /// Builds the set for an entry of a policy's `external_cas`, which may include self-signed server certificates.
    ///
    /// # Errors
    /// Fails if a certificate is neither self-signed nor a CA.
    pub fn from_policy(name: &str, certificates: Vec<CertificateDer<'static>>) -> Result<Self, IdentityError> {
        let is_self_issued =
            |der: &CertificateDer<'_>| parse_certificate(der).is_ok_and(|fields| fields.subject() == fields.issuer());
        let (servers, cas): (Vec<_>, Vec<_>) =
            certificates.into_iter().partition(|der| is_self_issued(der) && parse_root(der).is_err());
        let set = if cas.is_empty() && !servers.is_empty() { Self::default() } else { Self::from_der(name, cas)? };
        Ok(Self { servers, ..set })
    }

    /// Returns whether `certificate` is itself a member of the set.
    #[must_use]
    pub fn contains(&self, certificate: &CertificateDer<'_>) -> bool {
        self.certificates.iter().chain(&self.servers).any(|member| member == certificate)
    }

    /// Whether there is none.
    #[must_use]
    pub fn is_empty(&self) -> bool {
        self.certificates.is_empty()
    }

    /// SHA-256 over all certificates, hex: the "trust roots" of a connection pool's key.
    #[must_use]
    pub fn fingerprint(&self) -> &str {
        &self.fingerprint
    }

    /// The certificates as PEM. Public material.
    #[must_use]
    pub fn to_pem(&self) -> String {
        self.certificates.iter().map(|der| pem::encode("CERTIFICATE", der).to_string()).collect()
    }

    /// Returns whether any CA is valid at `now`, or the set pins a server, whose validity is checked in the handshake.
    #[must_use]
    pub fn has_valid_root(&self, now: UnixTime) -> bool {
        self.validity.iter().any(|validity| is_within(*validity, now)) || !self.servers.is_empty()
    }

    /// When other anchors will be valid than at `now`; never, when nothing begins or ends after it.
    #[must_use]
    pub fn next_change(&self, now: UnixTime) -> Option<UnixTime> {
        let changes = self.validity.iter().flat_map(|(not_before, not_after)| [*not_before, not_after.saturating_add(1)]);
        let next = changes.filter(|time| *time > now.as_secs()).min()?;
        Some(UnixTime::since_unix_epoch(Duration::from_secs(next)))
    }

    pub(super) fn roots(&self) -> impl Iterator<Item = Root<'_>> {
        self.anchors.iter().zip(&self.certificates).map(|(anchor, der)| Root { anchor, certificate: Some(der) })
    }
}

/// Everything a peer can be verified with. Immutable: a change makes a new value.
#[derive(Debug, Clone)]
pub struct TrustBundles {
    trust_domain: TrustDomain,
    local_roots: Arc<RootSet>,
    federated: BTreeMap<String, FederatedBundle>,
    external: BTreeMap<String, Arc<RootSet>>,
    /// External CAs whose certificates may name their holder otherwise than by a SPIFFE ID.
    named_peer_cas: BTreeSet<String>,
    crls: Arc<CrlSet>,
}

/// Another trust domain whose bundle we have.
#[derive(Debug, Clone)]
pub struct FederatedBundle {
    /// What rules call it: the name of an external CA.
    pub name: String,
    /// Its roots, the only ones that count for its IDs.
    pub roots: Arc<RootSet>,
}

impl FederatedBundle {
    /// What rules call a trust domain that was given no other name.
    #[must_use]
    pub fn default_name(trust_domain: &str) -> String {
        trust_domain.replace(['.', '_'], "-")
    }
}

impl TrustBundles {
    /// The own trust domain alone.
    #[must_use]
    pub fn new(trust_domain: TrustDomain, local_roots: Arc<RootSet>) -> Self {
        Self {
            trust_domain,
            local_roots,
            federated: BTreeMap::new(),
            external: BTreeMap::new(),
            named_peer_cas: BTreeSet::new(),
            crls: Arc::default(),
        }
    }

    /// The same own trust domain with exactly these external CAs, by the name that rules use.
    ///
    /// # Errors
    /// When two of them share a CA, so that the name of a peer's CA would depend on their order.
    pub fn with_external(&self, external: BTreeMap<String, Arc<RootSet>>) -> Result<Self, IdentityError> {
        reject_shared_cas(&external)?;
        Ok(Self { external, ..self.clone() })
    }

    /// The same with exactly these other trust domains, by their names.
    #[must_use]
    pub fn with_federated(&self, federated: BTreeMap<String, FederatedBundle>) -> Self {
        Self { federated, ..self.clone() }
    }

    /// All other trust domains, by their names.
    #[must_use]
    pub fn all_federated(&self) -> &BTreeMap<String, FederatedBundle> {
        &self.federated
    }

    /// The same, where these external CAs may name their peers by DNS and common names.
    #[must_use]
    pub fn with_named_peer_cas(&self, named_peer_cas: BTreeSet<String>) -> Self {
        Self { named_peer_cas, ..self.clone() }
    }

    /// The same with these revocation lists.
    #[must_use]
    pub fn with_crls(&self, crls: Arc<CrlSet>) -> Self {
        Self { crls, ..self.clone() }
    }

    /// Our own trust domain.
    #[must_use]
    pub fn trust_domain(&self) -> &TrustDomain {
        &self.trust_domain
    }

    /// Its roots.
    #[must_use]
    pub fn local_roots(&self) -> &RootSet {
        &self.local_roots
    }

    /// The bundle of another trust domain.
    #[must_use]
    pub fn federated(&self, trust_domain: &str) -> Option<&FederatedBundle> {
        self.federated.get(trust_domain)
    }

    /// Whether rules look at other names than SPIFFE IDs in certificates of the external CA `ca`.
    #[must_use]
    pub fn has_named_peers(&self, ca: &str) -> bool {
        self.named_peer_cas.contains(ca)
    }

    /// The revocation lists.
    #[must_use]
    pub fn crls(&self) -> &CrlSet {
        &self.crls
    }

    /// Whether both trust the same.
    #[must_use]
    pub fn same_as(&self, other: &Self) -> bool {
        let domains = |bundles: &Self| -> Vec<_> {
            let entry = |(domain, federated): (&String, &FederatedBundle)| {
                (domain.clone(), federated.name.clone(), federated.roots.fingerprint().to_owned())
            };
            bundles.federated.iter().map(entry).collect()
        };
        let external = |bundles: &Self| -> Vec<_> {
            bundles.external.iter().map(|(name, roots)| (name.clone(), roots.fingerprint().to_owned())).collect()
        };
        self.trust_domain == other.trust_domain
            && self.local_roots.fingerprint() == other.local_roots.fingerprint()
            && self.named_peer_cas == other.named_peer_cas
            && domains(self) == domains(other)
            && external(self) == external(other)
            && self.crls.same_as(&other.crls)
    }

    /// The external CAs by name, in the order of their names.
    pub fn external(&self) -> impl Iterator<Item = (&str, &RootSet)> {
        self.external.iter().map(|(name, roots)| (name.as_str(), roots.as_ref()))
    }
}

fn parse_root(der: &CertificateDer<'static>) -> Result<(TrustAnchor<'static>, (u64, u64)), String> {
    let certificate = parse_certificate(der).map_err(|error| error.to_string())?;
    let constraints = certificate.basic_constraints().map_err(|error| error.to_string())?;
    if !constraints.is_some_and(|extension| extension.value.ca) {
        return Err("it is not a CA (BasicConstraints CA:TRUE is missing)".to_owned());
    }
    let usage = certificate.key_usage().map_err(|error| error.to_string())?;
    if usage.is_some_and(|usage| !usage.value.key_cert_sign()) {
        return Err("its keyUsage does not allow it to sign certificates".to_owned());
    }
    let anchor = anchor_from_trusted_cert(der).map_err(|error| error.to_string())?.to_owned();
    let validity = certificate.validity();
    Ok((anchor, (unix_seconds(system_time(validity.not_before)), unix_seconds(system_time(validity.not_after)))))
}

fn reject_shared_cas(external: &BTreeMap<String, Arc<RootSet>>) -> Result<(), IdentityError> {
    for (first, roots) in external {
        for (second, others) in external.range::<String, _>(first..).skip(1) {
            if roots.anchors.iter().any(|a| others.anchors.iter().any(|b| same_key(a, b))) {
                return Err(IdentityError::AmbiguousCa { first: first.clone(), second: second.clone() });
            }
        }
    }
    Ok(())
}

fn same_key(a: &TrustAnchor<'_>, b: &TrustAnchor<'_>) -> bool {
    a.subject == b.subject && a.subject_public_key_info == b.subject_public_key_info
}

fn is_within((not_before, not_after): (u64, u64), now: UnixTime) -> bool {
    (not_before..=not_after).contains(&now.as_secs())
}

fn unix_seconds(time: SystemTime) -> u64 {
    time.duration_since(UNIX_EPOCH).unwrap_or_default().as_secs()
}

fn fingerprint(certificates: &[CertificateDer<'_>]) -> String {
    let mut hash = aws_lc_rs::digest::Context::new(&aws_lc_rs::digest::SHA256);
    for der in certificates {
        hash.update(&(der.len() as u64).to_be_bytes());
        hash.update(der);
    }
    hex::encode(hash.finish())
}
