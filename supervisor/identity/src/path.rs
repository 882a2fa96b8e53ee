//! Certification path building and validation (RFC 5280, Section 6).
//!
//! The search starts at a trusted root and moves down, so a key verifies signatures only after a trusted key has signed
//! it. Names and key identifiers select the candidates. An attacker can copy those, so the search also gives up after a
//! few bad signatures.
//!
//! webpki parses every certificate and checks the leaf against its issuer. Its own path builder is not used: it starts
//! at the leaf, tries every order of CAs that share a name, ignores most constraints of a root, and rejects every SVID
//! below a URI name constraint.

use std::cell::Cell;
use std::time::{Duration, UNIX_EPOCH};

use rustls::pki_types::{CertificateDer, TrustAnchor, UnixTime};
use webpki::{ALL_VERIFICATION_ALGS, EndEntityCert, Error, KeyUsage, anchor_from_trusted_cert, spki_for_anchor};
use x509_parser::prelude::{ParsedExtension, X509Certificate};

use crate::authority::ValidatedCa;
use crate::crl::CrlSet;
use crate::leaf::parse_certificate;
use crate::signature::is_signed_by;
use crate::subject;

/// Maximum signature checks per peer. A chain needs one per certificate, and more if some are expired or cross-signed.
const MAX_SIGNATURES: usize = 16;
/// Maximum failed signature checks per peer. A valid chain has failures only if its CAs share a name and lack key
/// identifiers.
const MAX_BAD_SIGNATURES: usize = 6;

/// A trusted root.
#[derive(Clone, Copy)]
pub(crate) struct Root<'a> {
    pub(crate) anchor: &'a TrustAnchor<'static>,
    /// Absent for the built-in roots of the web PKI.
    pub(crate) certificate: Option<&'a CertificateDer<'static>>,
}

/// The time at which a chain must have been valid, and the current time, which applies to CRLs.
#[derive(Clone, Copy)]
pub(crate) struct ValidationTime {
    pub(crate) accepted: UnixTime,
    pub(crate) now: UnixTime,
}

/// The result of validating a path.
pub(crate) struct VerifiedPath {
    /// Whether the name constraints on the path permit the leaf's common name.
    pub(crate) permits_common_name: bool,
}

/// The certificates that a peer has presented, and the budget for verifying them.
pub(crate) struct PeerChain<'a> {
    /// The leaf, then the certificates that are linked to it by name, nearest first.
    certificates: Vec<PresentedCert<'a>>,
    /// The error from an unparsable certificate, which may be the missing link.
    parse_error: Option<Error>,
    usage: KeyUsage,
    time: ValidationTime,
    crls: &'a CrlSet,
    signatures: Cell<usize>,
    bad_signatures: Cell<usize>,
}

struct PresentedCert<'a> {
    certificate: EndEntityCert<'a>,
    fields: X509Certificate<'a>,
    anchor: TrustAnchor<'a>,
}

/// A CA whose certificate is trusted or has a verified signature, and the path above it.
struct Issuer<'a> {
    anchor: &'a TrustAnchor<'a>,
    fields: Option<&'a X509Certificate<'a>>,
    parent: Option<(&'a Issuer<'a>, &'a ValidatedCa<'a>)>,
}

impl<'a> PeerChain<'a> {
    /// Parses and orders the certificates without checking a signature. Fails if `leaf` is malformed.
    pub(crate) fn new(
        leaf: &'a CertificateDer<'a>,
        others: &'a [CertificateDer<'a>],
        usage: KeyUsage,
        time: ValidationTime,
        crls: &'a CrlSet,
    ) -> Result<Self, Error> {
        let mut certificates = vec![PresentedCert::parse(leaf)?];
        let mut unlinked = Vec::<PresentedCert<'_>>::new();
        let mut parse_error = None;
        for der in others {
            match PresentedCert::parse(der) {
                Ok(new) if unlinked.iter().any(|known| known.tbs_bytes() == new.tbs_bytes()) => {}
                Ok(new) => unlinked.push(new),
                Err(error) => parse_error = Some(error),
            }
        }

        let mut index = 0;
        while let Some(child) = certificates.get(index) {
            let is_parent = |other: &mut PresentedCert<'_>| other.certificate.subject() == child.certificate.issuer();
            let parents: Vec<_> = unlinked.extract_if(.., is_parent).collect();
            certificates.extend(parents);
            index += 1;
        }

        Ok(Self {
            certificates,
            parse_error,
            usage,
            time,
            crls,
            signatures: Cell::default(),
            bad_signatures: Cell::default(),
        })
    }

    /// Finds a valid path from one of `roots` to the leaf. All calls share one budget.
    pub(crate) fn verify<'r>(&self, roots: impl Iterator<Item = Root<'r>>) -> Result<VerifiedPath, Error> {
        let mut error = Error::UnknownIssuer;
        let is_candidate = |root: &Root<'_>| {
            self.certificates.iter().any(|presented| *presented.certificate.issuer() == *root.anchor.subject)
        };
        for Root { anchor, certificate } in roots.filter(is_candidate) {
            let fields = certificate.map(parse_certificate).transpose().map_err(|_| Error::BadDer)?;
            match self.descend(&Issuer { anchor, fields: fields.as_ref(), parent: None }) {
                Ok(verified) => return Ok(verified),
                Err(other) => error = most_specific(error, other),
            }
        }

        match &self.parse_error {
            Some(parse_error) if error == Error::UnknownIssuer => Err(parse_error.clone()),
            _ => Err(error),
        }
    }

    /// Tries each certificate that `issuer` may have signed, the leaf first.
    fn descend(&self, issuer: &Issuer<'_>) -> Result<VerifiedPath, Error> {
        // The root of a connected peer may have expired or been renewed since the handshake.
        let times = [self.time.accepted, self.time.now];
        let times = if issuer.parent.is_none() { &times[..] } else { &times[..1] };
        let mut error = Error::UnknownIssuer;
        for (index, child) in self.certificates.iter().enumerate() {
            let is_leaf = index == 0;
            if !issuer.may_have_signed(child) || (!is_leaf && issuer.has_on_path(child)) {
                continue;
            }

            let outcome = match self.check_signature(issuer, child, is_leaf) {
                // Checked after a signature, so that an unknown peer is not blamed for the expiry of one of our roots.
                Ok(()) => match ValidatedCa::new(issuer.anchor, issuer.fields, self.usage, times) {
                    Ok(authority) => self.extend_path(issuer, &authority, child, is_leaf),
                    Err(other) => return Err(most_specific(error, other)),
                },
                Err(other) => Err(other),
            };

            match outcome {
                Ok(verified) => return Ok(verified),
                Err(other) => error = most_specific(error, other),
            }
        }

        Err(error)
    }

    /// Checks the signature of `child` and, for the leaf, also its validity period and purpose.
    fn check_signature(&self, issuer: &Issuer<'_>, child: &PresentedCert<'_>, is_leaf: bool) -> Result<(), Error> {
        if self.signatures.get() >= MAX_SIGNATURES || self.bad_signatures.get() >= MAX_BAD_SIGNATURES {
            return Err(Error::UnknownIssuer);
        }

        self.signatures.update(|count| count + 1);
        let checked = if is_leaf {
            let anchors = [TrustAnchor { name_constraints: None, ..issuer.anchor.clone() }];
            let leaf = &child.certificate;
            let accepted_at = self.time.accepted;
            leaf.verify_for_usage(ALL_VERIFICATION_ALGS, &anchors, &[], accepted_at, self.usage, None, None).map(drop)
        } else if is_signed_by(&child.certificate.der(), &spki_for_anchor(issuer.anchor)) {
            Ok(())
        } else {
            Err(Error::UnknownIssuer)
        };
        checked.inspect_err(|_| self.bad_signatures.update(|count| count + 1))
    }

    /// Applies the constraints of every CA on the path to `child`, which `issuer` has signed, and continues below it.
    fn extend_path(
        &self,
        issuer: &Issuer<'_>,
        authority: &ValidatedCa<'_>,
        child: &PresentedCert<'_>,
        is_leaf: bool,
    ) -> Result<VerifiedPath, Error> {
        let signer = authority.signs_crls.then(|| spki_for_anchor(issuer.anchor));
        let now = UNIX_EPOCH + Duration::from_secs(self.time.now.as_secs());
        self.crls.check(&child.certificate, signer.as_ref(), now)?;
        let parent = Some((issuer, authority));
        let path = || std::iter::successors(parent, |(issuer, _)| issuer.parent);

        // A self-issued intermediate only changes the key of its CA (RFC 5280, Sections 6.1.3 and 6.1.4).
        if is_leaf || !is_self_issued(&child.fields) {
            let mut intermediates = u32::from(!is_leaf);
            for (issuer, authority) in path() {
                authority.constraints.check(&child.fields)?;
                if authority.path_length.is_some_and(|max| intermediates > max) {
                    return Err(Error::PathLenConstraintViolated);
                }
                intermediates += u32::from(!issuer.fields.is_some_and(is_self_issued));
            }
        }

        if !is_leaf {
            return self.descend(&Issuer { anchor: &child.anchor, fields: Some(&child.fields), parent });
        }

        let permits = |name: String| path().all(|(_, authority)| authority.constraints.permits_common_name(&name));
        Ok(VerifiedPath { permits_common_name: subject::common_name(child.fields.subject()).is_none_or(permits) })
    }
}

impl<'a> PresentedCert<'a> {
    fn parse(der: &'a CertificateDer<'a>) -> Result<Self, Error> {
        Ok(Self {
            certificate: EndEntityCert::try_from(der)?,
            fields: parse_certificate(der).map_err(|_| Error::BadDer)?,
            anchor: anchor_from_trusted_cert(der)?,
        })
    }

    fn tbs_bytes(&self) -> &[u8] {
        self.fields.tbs_certificate.as_ref()
    }
}

impl Issuer<'_> {
    /// Compares the names, and the key identifiers if both certificates have one.
    fn may_have_signed(&self, child: &PresentedCert<'_>) -> bool {
        let subject_key_id = self.fields.iter().flat_map(|fields| fields.extensions()).find_map(|extension| {
            let ParsedExtension::SubjectKeyIdentifier(id) = extension.parsed_extension() else { return None };
            Some(id.0)
        });

        let authority_key_id = child.fields.extensions().iter().find_map(|extension| {
            let ParsedExtension::AuthorityKeyIdentifier(id) = extension.parsed_extension() else { return None };
            Some(id.key_identifier.as_ref()?.0)
        });

        let key_ids_match = subject_key_id.zip(authority_key_id).is_none_or(|(ours, theirs)| ours == theirs);
        *child.certificate.issuer() == *self.anchor.subject && key_ids_match
    }

    /// Detects a loop (RFC 4158, Section 5.2).
    fn has_on_path(&self, child: &PresentedCert<'_>) -> bool {
        std::iter::successors(Some(self), |issuer| Some(issuer.parent?.0)).any(|Issuer { anchor, .. }| {
            anchor.subject == child.anchor.subject
                && anchor.subject_public_key_info == child.anchor.subject_public_key_info
        })
    }
}

/// Picks the more specific error, so that extra certificates cannot hide a revocation.
pub(crate) fn most_specific(first: Error, second: Error) -> Error {
    let rank = |error: &Error| match error {
        Error::UnknownIssuer | Error::InvalidSignatureForPublicKey => 0,
        Error::UnsupportedSignatureAlgorithmForPublicKeyContext(_) => 1,
        Error::CertExpired { .. } | Error::CertNotValidYet { .. } => 2,
        Error::CertRevoked => 4,
        _ => 3,
    };
    if rank(&second) > rank(&first) { second } else { first }
}

fn is_self_issued(certificate: &X509Certificate<'_>) -> bool {
    certificate.subject().as_raw() == certificate.issuer().as_raw()
}
