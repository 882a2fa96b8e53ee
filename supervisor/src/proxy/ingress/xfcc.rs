//! How the app learns who calls: `X-Forwarded-Client-Cert` as Envoy forms it.

use http::HeaderValue;

use crate::conn::Identified;
use crate::identity::PeerIdentity;

/// Longest header, in bytes. Servers take 8 KiB for a line, or for the whole head, and the caller's own fields need room beside it.
const MAX_HEADER_LEN: usize = 4096;

/// `By;Hash;URI` for a caller with a SPIFFE ID: all three are canonical, so nothing needs quoting. For a caller that an
/// external CA names otherwise it is `By;Hash;Subject;URI;DNS`, without those that the caller lacks. If that is longer
/// than [`MOST`], the subject or the last names are left out: an app that looks for a missing name lets nobody in.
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
    // A host is lower-case letters, digits, dots and hyphens: nothing that a parser could take for the next part.
    for name in names.into_iter().flat_map(|names| &names.dns) {
        let element = format!(";DNS={name}");
        if value.len() + element.len() > MAX_HEADER_LEN {
            break;
        }
        value.push_str(&element);
    }
    value
}

/// Inside of quotes only the quote and the backslash are special.
fn escape(text: &str) -> String {
    text.replace('\\', "\\\\").replace('"', "\\\"")
}

#[cfg(test)]
mod tests {
    use std::sync::Arc;
    use std::time::SystemTime;

    use nova_model::host::Host;
    use rustls::pki_types::UnixTime;

    use super::*;
    use crate::identity::CertificateNames;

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
            dns: vec![Host::parse("gw.partner.example").expect("a host")],
            cn: Some("gw".to_owned()),
            subject: Some(r#"CN=gw\";URI=spiffe://evil/x"#.to_owned()),
        });
        let expected = r#"By=spiffe://t/a;Hash=ab;Subject="CN=gw\\\";URI=spiffe://evil/x";DNS=gw.partner.example"#;
        assert_eq!(format_xfcc("spiffe://t/a", &peer), expected);
    }

    #[test]
    fn truncates_at_element_boundary() {
        let label = "x".repeat(60);
        let name = |n: usize| Host::parse(&format!("n{n}.{label}.{label}.{label}.example")).expect("a host");
        let peer_with_many_names = |subject_len: usize| {
            peer(CertificateNames { dns: (0..64).map(name).collect(), cn: None, subject: Some(r#"""#.repeat(subject_len)) })
        };
        let header = format_xfcc("spiffe://t/a", &peer_with_many_names(8));
        assert!((MAX_HEADER_LEN - 300..=MAX_HEADER_LEN).contains(&header.len()), "{}", header.len());
        let last = header.rsplit(";DNS=").next().expect("names");
        assert!(header.contains(";Subject=") && last.starts_with('n') && last.ends_with(".example"), "{last}");
        // A subject without room is left out before any name.
        let header = format_xfcc("spiffe://t/a", &peer_with_many_names(2047));
        assert!(header.starts_with("By=spiffe://t/a;Hash=ab;DNS=n0.") && header.len() <= MAX_HEADER_LEN, "{}", header.len());
    }
}
