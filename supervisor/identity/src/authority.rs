//! The restrictions that a CA certificate places on the certificates below it.
//!
//! As in OpenSSL and Go, trusted roots are checked like intermediates: an operator that trusts a constrained CA expects
//! its constraints to be enforced.

use std::time::Duration;

use rustls::pki_types::{TrustAnchor, UnixTime};
use webpki::{Error, KeyUsage, RequiredEkuNotFoundContext};
use x509_parser::prelude::{ParsedExtension, PolicyConstraints, X509Certificate};
use x509_parser::time::ASN1Time;

use crate::constraints::NameConstraints;

/// A CA that has been validated for a given purpose and time.
pub(crate) struct ValidatedCa<'a> {
    pub(crate) constraints: NameConstraints<'a>,
    /// Maximum number of subordinate intermediates, not counting self-issued ones.
    pub(crate) path_length: Option<u32>,
    pub(crate) signs_crls: bool,
}

impl<'a> ValidatedCa<'a> {
    /// Checks everything about a CA except its signature. It must be valid at one of `times`.
    ///
    /// A root of the web PKI has no `certificate`, only name constraints.
    pub(crate) fn new(
        anchor: &'a TrustAnchor<'_>,
        certificate: Option<&X509Certificate<'_>>,
        usage: KeyUsage,
        times: &[UnixTime],
    ) -> Result<Self, Error> {
        let constraints = anchor.name_constraints.as_deref().map(NameConstraints::parse).transpose()?;
        let constraints = constraints.unwrap_or_default();
        let Some(certificate) = certificate else {
            return Ok(Self { constraints, path_length: None, signs_crls: true });
        };

        let validity = times.iter().map(|time| check_validity(certificate, *time));
        validity.reduce(Result::or).unwrap_or(Err(Error::InvalidCertValidity))?;
        check_critical_extensions(certificate)?;
        check_purpose(certificate, usage)?;
        let basic = certificate.basic_constraints().map_err(|_| Error::BadDer)?;
        let basic = basic.filter(|basic| basic.value.ca).ok_or(Error::EndEntityUsedAsCa)?;

        let key_usage = certificate.key_usage().map_err(|_| Error::BadDer)?.map(|extension| extension.value);
        if key_usage.is_some_and(|usage| !usage.key_cert_sign()) {
            return Err(Error::EndEntityUsedAsCa);
        }

        let signs_crls = key_usage.is_none_or(|usage| usage.crl_sign());
        Ok(Self { constraints, path_length: basic.value.path_len_constraint, signs_crls })
    }
}

fn check_validity(certificate: &X509Certificate<'_>, time: UnixTime) -> Result<(), Error> {
    let unix =
        |time: ASN1Time| UnixTime::since_unix_epoch(Duration::from_secs(time.timestamp().try_into().unwrap_or(0)));
    let not_before = unix(certificate.validity().not_before);
    let not_after = unix(certificate.validity().not_after);

    if time < not_before {
        return Err(Error::CertNotValidYet { time, not_before });
    }

    if time > not_after { Err(Error::CertExpired { time, not_after }) } else { Ok(()) }
}

/// Rejects a critical extension that may restrict the CA in a way that is not enforced (RFC 5280, Section 4.2).
fn check_critical_extensions(certificate: &X509Certificate<'_>) -> Result<(), Error> {
    let mut critical = certificate.extensions().iter().filter(|extension| extension.critical);
    let all_known = critical.all(|extension| {
        matches!(
            extension.parsed_extension(),
            ParsedExtension::BasicConstraints(_)
                | ParsedExtension::KeyUsage(_)
                | ParsedExtension::ExtendedKeyUsage(_)
                | ParsedExtension::NameConstraints(_)
                | ParsedExtension::SubjectAlternativeName(_)
                | ParsedExtension::CRLDistributionPoints(_)
                // Any policy is acceptable here, so these restrict nothing unless an explicit one is required.
                | ParsedExtension::CertificatePolicies(_)
                | ParsedExtension::PolicyMappings(_)
                | ParsedExtension::InhibitAnyPolicy(_)
                | ParsedExtension::PolicyConstraints(PolicyConstraints { require_explicit_policy: None, .. })
        )
    });
    if all_known { Ok(()) } else { Err(Error::UnsupportedCriticalExtension) }
}

fn check_purpose(certificate: &X509Certificate<'_>, required: KeyUsage) -> Result<(), Error> {
    let Some(extension) = certificate.extended_key_usage().map_err(|_| Error::BadDer)? else { return Ok(()) };
    let is_listed =
        if required == KeyUsage::client_auth() { extension.value.client_auth } else { extension.value.server_auth };
    if is_listed || extension.value.any {
        return Ok(());
    }
    Err(Error::RequiredEkuNotFoundContext(RequiredEkuNotFoundContext { required, present: Vec::new() }))
}
