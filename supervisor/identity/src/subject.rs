//! Formats certificate subjects as text.

use x509_parser::asn1_rs::{Tag, ToDer};
use x509_parser::objects::{oid_registry, oid2abbrev};
use x509_parser::x509::{AttributeTypeAndValue, RelativeDistinguishedName, X509Name};

/// Longer common names are ignored. In bytes.
const MAX_COMMON_NAME_LEN: usize = 256;
/// Maximum length of a formatted subject in bytes, since it is sent in a header of every request.
const MAX_SUBJECT_LEN: usize = 2048;

/// Returns the common name if there is exactly one and it is plain text.
pub(crate) fn common_name(name: &X509Name<'_>) -> Option<String> {
    let mut common_names = name.iter_common_name();
    let text = common_names.next()?.as_str().ok()?;
    let plain = !text.is_empty() && text.len() <= MAX_COMMON_NAME_LEN && !text.chars().any(char::is_control);
    (plain && common_names.next().is_none()).then(|| text.to_owned())
}

/// Formats `name` as an ASCII RFC 4514 string, last RDN first. Returns `None` if it is too long.
pub(crate) fn to_rfc4514(name: &X509Name<'_>) -> Option<String> {
    let rdn = |rdn: &RelativeDistinguishedName<'_>| {
        rdn.iter().map(attribute).collect::<Option<Vec<_>>>().map(|attributes| attributes.join("+"))
    };
    let mut parts = name.iter_rdn().map(rdn).collect::<Option<Vec<_>>>()?;
    parts.reverse();
    Some(parts.join(",")).filter(|text| text.len() <= MAX_SUBJECT_LEN)
}

/// Formats one attribute, using hex DER if the value is not text or the type has no short name. Returns `None` if DER
/// encoding fails.
fn attribute(attribute: &AttributeTypeAndValue<'_>) -> Option<String> {
    let value = attribute.attr_value();
    let der = || value.to_der_vec().ok().map(|der| format!("#{}", hex::encode(der)));
    let Ok(kind) = oid2abbrev(attribute.attr_type(), oid_registry()) else {
        return Some(format!("{}={}", attribute.attr_type(), der()?));
    };

    let text = match value.tag() {
        Tag::BmpString => decode_utf16(value.data),
        _ => attribute.as_str().ok().map(str::to_owned),
    };
    Some(format!("{kind}={}", text.map_or_else(der, |text| Some(escape(&text)))?))
}

fn decode_utf16(bytes: &[u8]) -> Option<String> {
    let (pairs, rest) = bytes.as_chunks::<2>();
    let units: Vec<u16> = pairs.iter().map(|pair| u16::from_be_bytes(*pair)).collect();
    if rest.is_empty() { String::from_utf16(&units).ok() } else { None }
}

/// Backslash-escapes special characters, and hex-escapes UTF-8 bytes that are not printable ASCII.
fn escape(value: &str) -> String {
    let mut text = String::with_capacity(value.len());
    for (index, byte) in value.bytes().enumerate() {
        let is_first_or_last = index == 0 || index + 1 == value.len();
        match byte {
            b',' | b'+' | b'"' | b'\\' | b'<' | b'>' | b';' => text.extend(['\\', char::from(byte)]),
            b' ' if is_first_or_last => text.push_str("\\ "),
            b'#' if index == 0 => text.push_str("\\#"),
            b' '..=b'~' => text.push(char::from(byte)),
            _ => text.push_str(&format!("\\{byte:02X}")),
        }
    }

    text
}

#[cfg(test)]
mod tests {
    use x509_parser::prelude::FromDer;

    use super::*;

    /// An attribute: the contents of its type OID, the value's tag, and the value's bytes.
    type Attribute<'a> = (&'a [u8], u8, &'a [u8]);

    const CN: &[u8] = &[0x55, 4, 3];
    const O: &[u8] = &[0x55, 4, 10];

    fn tlv(tag: u8, inner: &[u8]) -> Vec<u8> {
        let length = u16::try_from(inner.len()).unwrap().to_be_bytes();
        let head: &[u8] = if inner.len() < 128 { &[tag, length[1]] } else { &[tag, 0x82, length[0], length[1]] };
        [head, inner].concat()
    }

    fn subject(rdns: &[&[Attribute<'_>]]) -> Option<String> {
        let encode_attribute = |(oid, tag, value): &Attribute<'_>| tlv(0x30, &[tlv(6, oid), tlv(*tag, value)].concat());
        let rdn = |parts: &&[Attribute<'_>]| tlv(0x31, &parts.iter().flat_map(encode_attribute).collect::<Vec<_>>());
        let der = tlv(0x30, &rdns.iter().flat_map(rdn).collect::<Vec<_>>());
        to_rfc4514(&X509Name::from_der(&der).unwrap().1)
    }

    fn cn(tag: u8, value: &[u8]) -> String {
        subject(&[&[(CN, tag, value)]]).unwrap()
    }

    #[test]
    fn escapes_values_per_rfc_4514() {
        assert_eq!(cn(0x0c, "Zo\u{eb} \u{1f600}".as_bytes()), r"CN=Zo\C3\AB \F0\9F\98\80");
        assert_eq!(cn(0x0c, b"a\r\nb\0\x7f"), r"CN=a\0D\0Ab\00\7F");
        assert_eq!(cn(0x0c, br#" #,+"\<>;= "#), r#"CN=\ #\,\+\"\\\<\>\;=\ "#);
        assert_eq!(cn(0x0c, b"#"), r"CN=\#");
        assert_eq!(cn(0x0c, b" "), r"CN=\ ");
        assert_eq!(cn(0x13, b"plain"), "CN=plain");

        // UTF-16, then values whose character set is unknown.
        assert_eq!(cn(0x1e, &[0, b'Z', 0, 0xeb]), r"CN=Z\C3\AB");
        assert_eq!(cn(0x1e, &[0xd8, 0]), "CN=#1e02d800");
        assert_eq!(cn(0x14, &[b'Z', 0xeb]), "CN=#14025aeb");
        assert_eq!(cn(0x04, &[1, 2]), "CN=#04020102");
    }

    #[test]
    fn reverses_rdns_and_uses_numeric_oids() {
        let private: &[u8] = &[0x2b, 6, 1, 4, 1, 0x84, 0x59, 1];
        let formatted = subject(&[&[(O, 0x0c, b"Partner")], &[(CN, 0x0c, b"gw"), (private, 0x0c, b"x")]]);
        assert_eq!(formatted.as_deref(), Some("CN=gw+1.3.6.1.4.1.601.1=#0c0178,O=Partner"));
        assert_eq!(subject(&[]).as_deref(), Some(""));
        assert_eq!(subject(&[&[(CN, 0x0c, &[b'x'; 3000])]]), None);
    }
}
