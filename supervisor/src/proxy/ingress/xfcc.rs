//! The `X-Forwarded-Client-Cert` header, in Envoy's format, which gives the app the caller's identity.

use http::HeaderValue;
use nova_identity::PeerIdentity;

use crate::conn::Identified;

/// Maximum header length in bytes. Servers commonly allow 8 KiB per line or for the whole header section, and the
/// caller's own headers also need room.
const MAX_HEADER_LEN: usize = 4096;

/// Builds the header value, or returns `None` for an anonymous caller.
///
/// A SPIFFE caller gets `By;Hash;URI`, all of which are canonical and need no quoting. A caller named by an external CA
/// gets `By;Hash;Subject;URI;DNS`, without any absent elements. To stay within [`MAX_HEADER_LEN`], the subject or
/// trailing DNS names are omitted. This fails closed: an app that requires an omitted name denies the caller.
pub(super) fn header(conn: &Identified) -> Option<HeaderValue> {
    let peer = conn.caller.identity.as_ref()?;
    HeaderValue::from_str(&format_xfcc(conn.spec.workload.spiffe_id.as_str(), peer)).ok()
}

fn format_xfcc(by: &str, peer: &PeerIdentity) -> String {
    let names = peer.names.as_deref();
    let prefix = format!("By={by};Hash={}", peer.cert_sha256);
    let id = peer.spiffe_id.as_ref().map(|id| format!(";URI={id}")).unwrap_or_default();
    let subject = names.and_then(|names| names.subject.as_ref()).filter(|subject| !subject.is_empty());
    let subject = subject.map(|subject| format!(";Subject=\"{}\"", escape(subject))).unwrap_or_default();
    let subject_fits = prefix.len() + id.len() + subject.len() <= MAX_HEADER_LEN;
    let mut value = format!("{prefix}{}{id}", if subject_fits { &subject } else { "" });

    // Hosts contain only lowercase letters, digits, dots and hyphens, so they cannot inject a delimiter.
    for name in names.into_iter().flat_map(|names| &names.dns) {
        let element = format!(";DNS={name}");
        if value.len() + element.len() > MAX_HEADER_LEN {
            break;
        }
        value.push_str(&element);
    }

    value
}

/// Escapes backslashes and double quotes for use in a quoted string.
fn escape(text: &str) -> String {
    text.replace('\\', "\\\\").replace('"', "\\\"")
}

#[cfg(test)]
mod tests {
    use std::sync::Arc;
    use std::time::SystemTime;

    use nova_identity::CertificateNames;
    use nova_model::host::Host;
    use rustls::pki_types::UnixTime;

    use super::*;

    fn peer(names: CertificateNames) -> PeerIdentity {
        PeerIdentity {
            spiffe_id: None,
            names: Some(Arc::new(names)),
            ca: Some("partner-ca".to_owned()),
            cert_sha256: "ab".to_owned(),
            not_before: SystemTime::UNIX_EPOCH,
            not_after: SystemTime::UNIX_EPOCH,
            chain: Arc::from([]),
            accepted: UnixTime::now(),
        }
    }

    #[test]
    fn escapes_delimiters_in_subject() {
        let peer = peer(CertificateNames {
            dns: vec![Host::parse("gw.partner.example").unwrap()],
            cn: Some("gw".to_owned()),
            subject: Some(r#"CN=gw\";URI=spiffe://evil/x"#.to_owned()),
        });
        let expected = r#"By=spiffe://t/a;Hash=ab;Subject="CN=gw\\\";URI=spiffe://evil/x";DNS=gw.partner.example"#;
        assert_eq!(format_xfcc("spiffe://t/a", &peer), expected);
    }

    #[test]
    fn truncates_at_element_boundary() {
        let label = "x".repeat(60);
        let name = |n: usize| Host::parse(&format!("n{n}.{label}.{label}.{label}.example")).unwrap();
        let peer_with_many_names = |subject_len: usize| {
            let subject = Some(r#"""#.repeat(subject_len));
            peer(CertificateNames { dns: (0..64).map(name).collect(), cn: None, subject })
        };

        let header = format_xfcc("spiffe://t/a", &peer_with_many_names(8));
        assert!((MAX_HEADER_LEN - 300..=MAX_HEADER_LEN).contains(&header.len()), "{}", header.len());

        let last = header.rsplit(";DNS=").next().unwrap();
        assert!(header.contains(";Subject=") && last.starts_with('n') && last.ends_with(".example"), "{last}");

        // An oversized subject is dropped before any DNS name.
        let header = format_xfcc("spiffe://t/a", &peer_with_many_names(2047));
        assert!(header.starts_with("By=spiffe://t/a;Hash=ab;DNS=n0."), "{header}");
        assert!(header.len() <= MAX_HEADER_LEN, "{}", header.len());
    }
}
