//! X.509 name constraints (RFC 5280, Section 4.2.1.10).
//!
//! webpki rejects every URI below a URI constraint, and so every SVID, and it cannot check a common name. DNS, URI and
//! IP constraints are implemented here. A constraint of any other form rejects every name of that form.

use std::net::IpAddr;

use webpki::Error;
use x509_parser::asn1_rs::{Any, Class, FromDer};
use x509_parser::oid_registry::OID_X509_EXT_SUBJECT_ALT_NAME;
use x509_parser::prelude::X509Certificate;

// GeneralName tags.
const DNS: u32 = 2;
const DIRECTORY: u32 = 4;
const URI: u32 = 6;
const IP: u32 = 7;

/// Bounds the product of subtrees and names in one check, since a CA chooses both.
const MAX_COMPARISONS: usize = 250_000;

/// The name constraints of one CA certificate. The default permits every name.
#[derive(Default)]
pub(crate) struct NameConstraints<'a> {
    permitted: Vec<GeneralName<'a>>,
    excluded: Vec<GeneralName<'a>>,
}

/// A GeneralName: its tag and contents.
#[derive(Clone, Copy)]
struct GeneralName<'a> {
    form: u32,
    value: &'a [u8],
}

impl<'a> NameConstraints<'a> {
    /// Parses the contents of the extension's SEQUENCE. x509-parser is not used because it skips a malformed list.
    pub(crate) fn parse(der: &'a [u8]) -> Result<Self, Error> {
        let lists = elements(der)?;
        let tags: Vec<_> = lists.iter().map(context_tag).collect::<Result<_, _>>()?;
        let (permitted, excluded) = match (tags.as_slice(), lists.as_slice()) {
            ([0], [permitted]) => (subtrees(permitted)?, Vec::new()),
            ([1], [excluded]) => (Vec::new(), subtrees(excluded)?),
            ([0, 1], [permitted, excluded]) => (subtrees(permitted)?, subtrees(excluded)?),
            _ => return Err(Error::MalformedNameConstraint),
        };
        Ok(Self { permitted, excluded })
    }

    /// Checks the subject and the alternative names of a certificate below this CA.
    pub(crate) fn check(&self, certificate: &X509Certificate<'_>) -> Result<(), Error> {
        let subtrees = self.permitted.len() + self.excluded.len();
        if subtrees == 0 {
            return Ok(());
        }

        let mut names = vec![GeneralName { form: DIRECTORY, value: certificate.subject().as_raw() }];
        let extensions = certificate.extensions().iter();
        for extension in extensions.filter(|extension| extension.oid == OID_X509_EXT_SUBJECT_ALT_NAME) {
            for name in elements(only_element(extension.value)?.data)? {
                names.push(GeneralName { form: context_tag(&name)?, value: name.data });
            }
        }

        if subtrees * names.len() > MAX_COMPARISONS {
            return Err(Error::MaximumNameConstraintComparisonsExceeded);
        }

        if names.into_iter().all(|name| self.permits(name)) { Ok(()) } else { Err(Error::NameConstraintViolation) }
    }

    /// Returns whether this CA could have issued `name` as a DNS name and, if it is an address, as an IP address.
    pub(crate) fn permits_common_name(&self, name: &str) -> bool {
        let permits = |form, value: &[u8]| self.permits(GeneralName { form, value });
        let as_address = match name.parse() {
            Ok(IpAddr::V4(address)) => permits(IP, &address.octets()),
            Ok(IpAddr::V6(address)) => permits(IP, &address.octets()),
            Err(_) => true,
        };

        // Free text such as "Jane Doe" is in no subtree: it passes exclusions and fails a list of permitted names.
        let host = name.trim().trim_end_matches('.').as_bytes();
        let is_text = !is_host(host.strip_prefix(b"*.").unwrap_or(host));
        as_address && permits(DNS, if is_text { b"_" } else { host })
    }

    fn permits(&self, name: GeneralName<'_>) -> bool {
        let same_form = |base: &&GeneralName<'_>| base.form == name.form;
        let mut permitted = self.permitted.iter().filter(same_form).peekable();
        let is_permitted = permitted.peek().is_none() || permitted.any(|base| name.is_within(base.value) == Some(true));
        is_permitted && !self.excluded.iter().filter(same_form).any(|base| name.may_overlap(base.value))
    }
}

impl GeneralName<'_> {
    /// Returns whether the subtree `base` contains this name, or `None` if the name is malformed or unsupported.
    fn is_within(self, base: &[u8]) -> Option<bool> {
        match self.form {
            DNS => {
                let host = self.value.strip_prefix(b"*.").unwrap_or(self.value);
                is_host(host).then(|| self.value.eq_ignore_ascii_case(base) || is_subdomain(self.value, base))
            }
            URI => {
                // Unlike a DNS constraint, this one covers subdomains only if it starts with a dot.
                let host = uri_host(self.value)?;
                let is_domain = base.first().is_none_or(|first| *first == b'.');
                Some(if is_domain { is_subdomain(host, base) } else { host.eq_ignore_ascii_case(base) })
            }
            IP if matches!(self.value.len(), 4 | 16) => {
                let (network, mask) = base.split_at(base.len() / 2);
                let mut bytes = self.value.iter().zip(network).zip(mask);
                Some(self.value.len() == network.len() && bytes.all(|((a, b), mask)| (a ^ b) & mask == 0))
            }
            _ => None,
        }
    }

    /// Returns whether this name could stand for one in the subtree `base`, as `*.example.com` does for
    /// `admin.example.com`.
    fn may_overlap(self, base: &[u8]) -> bool {
        let parent = base.iter().position(|byte| *byte == b'.').map(|dot| &base[dot..]);
        let wildcard = if self.form == DNS { self.value.strip_prefix(b"*") } else { None };
        self.is_within(base) != Some(false) || wildcard.zip(parent).is_some_and(|(a, b)| a.eq_ignore_ascii_case(b))
    }

    fn is_valid_base(self) -> bool {
        match self.form {
            DNS | URI => self.value.is_empty() || is_host(self.value.strip_prefix(b".").unwrap_or(self.value)),
            IP => {
                let mask = &self.value[self.value.len() / 2..];
                let bits = mask.iter().flat_map(|byte| (0..8).rev().map(move |bit| byte >> bit & 1));
                matches!(self.value.len(), 8 | 32) && bits.is_sorted_by(|a, b| a >= b)
            }
            _ => true,
        }
    }
}

fn subtrees<'a>(list: &Any<'a>) -> Result<Vec<GeneralName<'a>>, Error> {
    let base = |subtree: &Any<'a>| {
        // RFC 5280 forbids the `minimum` and `maximum` fields.
        let base = only_element(subtree.data)?;
        let name = GeneralName { form: context_tag(&base)?, value: base.data };
        if name.is_valid_base() { Ok(name) } else { Err(Error::MalformedNameConstraint) }
    };

    let bases: Vec<_> = elements(list.data)?.iter().map(base).collect::<Result<_, _>>()?;
    if bases.is_empty() { Err(Error::MalformedNameConstraint) } else { Ok(bases) }
}

fn elements(mut der: &[u8]) -> Result<Vec<Any<'_>>, Error> {
    let mut parsed = Vec::new();
    while !der.is_empty() {
        let (rest, element) = Any::from_der(der).map_err(|_| Error::BadDer)?;
        parsed.push(element);
        der = rest;
    }
    Ok(parsed)
}

fn only_element(der: &[u8]) -> Result<Any<'_>, Error> {
    match Any::from_der(der) {
        Ok(([], element)) => Ok(element),
        _ => Err(Error::BadDer),
    }
}

fn context_tag(element: &Any<'_>) -> Result<u32, Error> {
    if element.class() == Class::ContextSpecific { Ok(element.tag().0) } else { Err(Error::BadDer) }
}

fn is_host(name: &[u8]) -> bool {
    let is_allowed = |byte: &u8| byte.is_ascii_alphanumeric() || matches!(byte, b'-' | b'_');
    name.split(|byte| *byte == b'.').all(|label| !label.is_empty() && label.iter().all(is_allowed))
}

/// Returns whether `host` is a proper subdomain of `domain`. The empty domain contains every host.
fn is_subdomain(host: &[u8], domain: &[u8]) -> bool {
    let domain = domain.strip_prefix(b".").unwrap_or(domain);
    let Some((labels, suffix)) = host.split_at_checked(host.len().wrapping_sub(domain.len())) else { return false };
    domain.is_empty() || (labels.ends_with(b".") && suffix.eq_ignore_ascii_case(domain))
}

/// Returns the host of a URI, unless it has none or an IP address: RFC 5280 rejects both under a URI constraint.
fn uri_host(uri: &[u8]) -> Option<&[u8]> {
    let (_, rest) = str::from_utf8(uri).ok()?.split_once(':')?;
    let authority = rest.strip_prefix("//")?.split(['/', '?', '#']).next()?;
    let host = authority.rsplit('@').next()?.split(':').next()?;
    (is_host(host.as_bytes()) && host.parse::<IpAddr>().is_err()).then_some(host.as_bytes())
}

#[cfg(test)]
mod tests {
    use super::*;

    fn tlv(tag: u8, value: &[u8]) -> Vec<u8> {
        [&[tag, u8::try_from(value.len()).unwrap()], value].concat()
    }

    /// Encodes one subtree in the permitted (0) or excluded (1) list.
    fn encode(list: u8, form: u32, base: &[u8]) -> Vec<u8> {
        tlv(0xa0 | list, &tlv(0x30, &tlv(0x80 | u8::try_from(form).unwrap(), base)))
    }

    #[test]
    fn matches_subtrees() {
        // Expected results when the base is a permitted subtree and when it is an excluded one.
        let inside = (true, false);
        let outside = (false, true);
        let neither = (false, false);
        let cases: &[(u32, &[u8], &[u8], _)] = &[
            (DNS, b"example.com", b"EXAMPLE.com", inside),
            (DNS, b"example.com", b"a.b.example.com", inside),
            (DNS, b"example.com", b"*.example.com", inside),
            (DNS, b"example.com", b"badexample.com", outside),
            (DNS, b"example.com", b"com", outside),
            (DNS, b".example.com", b"example.com", outside),
            (DNS, b".example.com", b"a.example.com", inside),
            (DNS, b"", b"example.com", inside),
            (DNS, b"admin.example.com", b"*.example.com", neither),
            (DNS, b"example.com", b"example.com.", neither),
            (DNS, b"example.com", b"evil.test\0.example.com", neither),
            (URI, b"example.com", b"spiffe://example.com/a", inside),
            (URI, b"example.com", b"spiffe://example.com", inside),
            (URI, b"example.com", b"spiffe://a.example.com/a", outside),
            (URI, b".example.com", b"spiffe://a.example.com/a", inside),
            (URI, b".example.com", b"spiffe://example.com/a", outside),
            (URI, b"example.com", b"spiffe://evil.test/example.com", outside),
            (URI, b"example.com", b"https://example.com:1@evil.test/", outside),
            (URI, b"example.com", b"spiffe://example.com./a", neither),
            (URI, b"example.com", b"spiffe://10.0.0.1/a", neither),
            (URI, b"example.com", b"urn:example.com", neither),
            (IP, &[10, 0, 0, 0, 255, 0, 0, 0], &[10, 1, 2, 3], inside),
            (IP, &[10, 0, 0, 0, 255, 0, 0, 0], &[11, 1, 2, 3], outside),
            (IP, &[0; 8], &[0; 16], outside),
            (IP, &[0; 8], &[0; 5], neither),
            (DIRECTORY, b"", b"", neither),
        ];

        for &(form, base, value, expected) in cases {
            let permits =
                |list| NameConstraints::parse(&encode(list, form, base)).unwrap().permits(GeneralName { form, value });
            assert_eq!((permits(0), permits(1)), expected, "{} in {}", value.escape_ascii(), base.escape_ascii());
        }
    }

    #[test]
    fn rejects_malformed_constraints() {
        let good = |list| encode(list, DNS, b"example.com");
        for der in [
            vec![],
            tlv(0xa0, &[]),
            [good(1), good(0)].concat(),
            [good(0), vec![0xa1]].concat(),
            encode(1, DNS, b"*.example.com"),
            encode(1, URI, b"spiffe://example.com"),
            encode(1, IP, &[10, 0, 0, 0]),
            encode(1, IP, &[10, 0, 0, 0, 255, 0, 255, 0]),
        ] {
            assert!(NameConstraints::parse(&der).is_err(), "{der:02x?}");
        }
    }
}
