//! Trust anchors: the roots of the local and federated trust domains, and the external CAs named by the policy.

use std::collections::{BTreeMap, BTreeSet};
use std::path::Path;
use std::sync::Arc;
use std::time::{Duration, SystemTime, UNIX_EPOCH};

use nova_proto::ids::{InvalidIdError, SpiffeId};
use rustls::pki_types::{CertificateDer, TrustAnchor, UnixTime};
use webpki::anchor_from_trusted_cert;

use crate::crl::CrlSet;
use crate::disk::{FileAccess, display_path, read};
use crate::leaf::{parse_certificate, system_time};
use crate::path::Root;
use crate::{IdentityError, pem};

/// A SPIFFE trust domain name, without `spiffe://`.
#[derive(Debug, Clone, PartialEq, Eq, PartialOrd, Ord, Hash)]
pub struct TrustDomain(String);

impl TrustDomain {
    /// Validates that `name` can be the trust domain of a SPIFFE ID.
    pub fn new(name: &str) -> Result<Self, IdentityError> {
        // Reuse the SPIFFE ID parser. Compare the result, because `a/b` would parse as domain `a` with path `b/x`.
        match SpiffeId::new(format!("spiffe://{name}/x")) {
            Ok(id) if id.trust_domain() == name => Ok(Self(name.to_owned())),
            Ok(_) => Err(IdentityError::TrustDomain(InvalidIdError {
                kind: "trust domain",
                value: name.chars().take(128).collect(),
                rule: "it must not contain a path",
            })),
            Err(error) => Err(IdentityError::TrustDomain(error)),
        }
    }

    /// Returns the name, without `spiffe://`.
    pub fn as_str(&self) -> &str {
        &self.0
    }
}

impl std::fmt::Display for TrustDomain {
    fn fmt(&self, f: &mut std::fmt::Formatter<'_>) -> std::fmt::Result {
        f.write_str(&self.0)
    }
}

/// A set of trusted CA certificates. The empty set trusts nothing.
#[derive(Debug, Clone, Default)]
pub struct RootSet {
    anchors: Vec<TrustAnchor<'static>>,
    /// Each anchor's validity period in Unix seconds. `TrustAnchor` has none, so an expired CA would otherwise be
    /// trusted forever.
    validity: Vec<(u64, u64)>,
    certificates: Vec<CertificateDer<'static>>,
    /// Pinned self-signed server certificates that are not CAs. Each is trusted only as itself.
    servers: Vec<CertificateDer<'static>>,
    fingerprint: String,
}

impl RootSet {
    /// Parses one or more CA certificates from PEM. `origin` names the input in errors.
    ///
    /// # Errors
    /// Fails if there is no certificate, or one is not a CA.
    pub fn from_pem(origin: &str, text: &[u8]) -> Result<Self, IdentityError> {
        Self::from_der(origin, pem::certificates(origin, text)?)
    }

    /// Loads one or more CA certificates from a PEM file.
    ///
    /// # Errors
    /// Fails if the file cannot be read, or as [`RootSet::from_pem`] does.
    pub fn read(path: &Path) -> Result<Self, IdentityError> {
        Self::from_pem(&display_path(path), &read(path, FileAccess::Public)?)
    }

    /// Builds a set from DER CA certificates. `origin` names the input in errors.
    ///
    /// # Errors
    /// Fails if `certificates` is empty, or one is not a CA.
    pub fn from_der(origin: &str, certificates: Vec<CertificateDer<'static>>) -> Result<Self, IdentityError> {
        let root_error = |index, reason| IdentityError::Root { origin: origin.to_owned(), index, reason };
        if certificates.is_empty() {
            return Err(root_error(0, "the list is empty".to_owned()));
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
    /// Fails if a certificate is neither self-signed nor a CA.
    pub fn from_policy(name: &str, certificates: Vec<CertificateDer<'static>>) -> Result<Self, IdentityError> {
        let (servers, cas): (Vec<_>, Vec<_>) =
            certificates.into_iter().partition(|der| is_self_issued(der) && parse_root(der).is_err());
        let set = if cas.is_empty() && !servers.is_empty() { Self::default() } else { Self::from_der(name, cas)? };
        Ok(Self { servers, ..set })
    }

    /// Builds a set from the system's store, or returns `None` if nothing in it is usable. A certificate that is not a
    /// CA is trusted only as itself.
    pub fn from_system(mut certificates: Vec<CertificateDer<'static>>) -> Option<Self> {
        certificates.retain(|der| parse_root(der).is_ok() || is_self_issued(der));
        Self::from_policy("the system's CA certificates", certificates).ok()
    }

    /// Returns whether `certificate` is itself a member of the set.
    pub fn contains(&self, certificate: &CertificateDer<'_>) -> bool {
        self.certificates.iter().chain(&self.servers).any(|member| member == certificate)
    }

    /// Returns whether the set has no CA certificates.
    pub fn is_empty(&self) -> bool {
        self.certificates.is_empty()
    }

    /// Returns a hex SHA-256 over all CA certificates. Part of the connection pool key.
    pub fn fingerprint(&self) -> &str {
        &self.fingerprint
    }

    /// Encodes all certificates as one PEM bundle.
    pub fn to_pem(&self) -> String {
        self.certificates.iter().map(|der| pem::encode("CERTIFICATE", der).to_string()).collect()
    }

    /// Returns whether any CA is valid at `now`, or the set pins a server, whose validity is checked in the handshake.
    pub fn has_valid_root(&self, now: UnixTime) -> bool {
        let now = now.as_secs();
        let has_valid_ca = self.validity.iter().any(|&(not_before, not_after)| (not_before..=not_after).contains(&now));
        has_valid_ca || !self.servers.is_empty()
    }

    /// Returns the next time after `now` at which an anchor becomes valid or expires, if any.
    pub fn next_change(&self, now: UnixTime) -> Option<UnixTime> {
        let changes =
            self.validity.iter().flat_map(|(not_before, not_after)| [*not_before, not_after.saturating_add(1)]);
        let next = changes.filter(|time| *time > now.as_secs()).min()?;
        Some(UnixTime::since_unix_epoch(Duration::from_secs(next)))
    }

    pub(crate) fn roots(&self) -> impl Iterator<Item = Root<'_>> {
        self.anchors.iter().zip(&self.certificates).map(|(anchor, der)| Root { anchor, certificate: Some(der) })
    }
}

/// An immutable snapshot of all roots and CRLs used to verify peers.
#[derive(Debug, Clone)]
pub struct TrustBundles {
    trust_domain: TrustDomain,
    local_roots: Arc<RootSet>,
    federated: BTreeMap<String, FederatedBundle>,
    external: BTreeMap<String, Arc<RootSet>>,
    /// External CAs whose peers may be identified by DNS or common name instead of a SPIFFE ID.
    named_peer_cas: BTreeSet<String>,
    crls: Arc<CrlSet>,
}

/// The bundle of a federated trust domain.
#[derive(Debug, Clone)]
pub struct FederatedBundle {
    /// The name that rules use for this domain, as for an external CA.
    pub name: String,
    /// The only roots trusted for this domain's IDs.
    pub roots: Arc<RootSet>,
}

impl TrustBundles {
    /// Creates bundles that trust only the local domain.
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

    /// Returns a copy with the external CAs replaced. They are keyed by their name in rules.
    ///
    /// # Errors
    /// Fails if two entries share a CA, which would make the name of a peer's CA depend on their order.
    pub fn with_external(&self, external: BTreeMap<String, Arc<RootSet>>) -> Result<Self, IdentityError> {
        reject_shared_cas(&external)?;
        Ok(Self { external, ..self.clone() })
    }

    /// Returns a copy with the federated bundles replaced. They are keyed by trust domain.
    pub fn with_federated(&self, federated: BTreeMap<String, FederatedBundle>) -> Self {
        Self { federated, ..self.clone() }
    }

    /// Returns all federated bundles, keyed by trust domain.
    pub fn all_federated(&self) -> &BTreeMap<String, FederatedBundle> {
        &self.federated
    }

    /// Returns a copy in which these external CAs may identify peers by DNS or common name.
    pub fn with_named_peer_cas(&self, named_peer_cas: BTreeSet<String>) -> Self {
        Self { named_peer_cas, ..self.clone() }
    }

    /// Returns a copy that checks revocation against `crls`.
    pub fn with_crls(&self, crls: Arc<CrlSet>) -> Self {
        Self { crls, ..self.clone() }
    }

    /// Returns the node's own trust domain.
    pub fn trust_domain(&self) -> &TrustDomain {
        &self.trust_domain
    }

    /// Returns the roots of the node's own trust domain.
    pub fn local_roots(&self) -> &RootSet {
        &self.local_roots
    }

    /// Returns the bundle of a foreign trust domain, if the node federates with it.
    pub fn federated(&self, trust_domain: &str) -> Option<&FederatedBundle> {
        self.federated.get(trust_domain)
    }

    /// Returns whether rules match on DNS or common names for peers of the external CA `ca`.
    pub(crate) fn has_named_peers(&self, ca: &str) -> bool {
        self.named_peer_cas.contains(ca)
    }

    /// Returns the revocation lists in effect.
    pub fn crls(&self) -> &CrlSet {
        &self.crls
    }

    /// Returns whether both snapshots have the same roots, names and CRLs.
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

    /// Iterates over the external CAs, sorted by name.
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

fn is_self_issued(der: &CertificateDer<'_>) -> bool {
    parse_certificate(der).is_ok_and(|fields| fields.subject() == fields.issuer())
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
