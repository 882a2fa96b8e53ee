//! Reads the trace ID of a request for its audit record ([W3C Trace Context], section 3.2).
//!
//! The supervisor creates no spans, so it forwards `traceparent` and `tracestate` unchanged, even if they are invalid.
//!
//! [W3C Trace Context]: https://www.w3.org/TR/trace-context/#traceparent-header

use std::fmt;
use std::num::NonZeroU128;

use http::HeaderName;

use super::message::Headers;

const TRACEPARENT: HeaderName = HeaderName::from_static("traceparent");

/// A trace ID, displayed as 32 lowercase hexadecimal digits. The client chooses it, so it proves nothing.
#[derive(Debug, Clone, Copy, PartialEq, Eq)]
pub struct TraceId(NonZeroU128);

impl TraceId {
    /// Returns the trace ID if there is exactly one `traceparent` field and it is valid.
    pub fn from_headers(headers: &impl Headers) -> Option<Self> {
        let mut values = headers.values_of(TRACEPARENT);
        let (Some(only), None) = (values.next(), values.next()) else { return None };
        Self::parse(only)
    }

    /// Parses `version-traceid-parentid-flags`. Versions after 00 may append fields.
    fn parse(value: &[u8]) -> Option<Self> {
        let mut fields = value.split(|byte| *byte == b'-');
        let mut next = |digits| parse_hex(fields.next().filter(|field| field.len() == digits)?);
        let version = next(2)?;
        let trace_id = next(32)?;
        let parent_id = next(16)?;
        let _flags = next(2)?;
        let is_valid = version != 0xff && parent_id != 0 && (version != 0 || fields.next().is_none());
        if is_valid { NonZeroU128::new(trace_id).map(Self) } else { None }
    }
}

/// Unlike `from_str_radix`, rejects upper case and a sign.
fn parse_hex(digits: &[u8]) -> Option<u128> {
    digits.iter().try_fold(0, |value: u128, digit| {
        if digit.is_ascii_uppercase() {
            return None;
        }

        let digit = char::from(*digit).to_digit(16)?;
        Some((value << 4) | u128::from(digit))
    })
}

impl fmt::Display for TraceId {
    fn fmt(&self, f: &mut fmt::Formatter<'_>) -> fmt::Result {
        write!(f, "{:032x}", self.0)
    }
}

#[cfg(test)]
mod tests {
    use super::*;

    const ID: &str = "0af7651916cd43dd8448eb211c80319c";

    fn parse(values: &[&str]) -> Option<String> {
        let field = |value: &&str| (TRACEPARENT, value.replace("ID", ID).parse().unwrap());
        TraceId::from_headers(&values.iter().map(field).collect::<http::HeaderMap>()).map(|id| id.to_string())
    }

    #[test]
    fn accepts_any_flags_and_later_versions() {
        for value in ["00-ID-b7ad6b7169203331-01", "00-ID-0000000000000001-ff", "cc-ID-b7ad6b7169203331-00-More"] {
            assert_eq!(parse(&[value]).as_deref(), Some(ID), "{value}");
        }
    }

    #[test]
    fn rejects_invalid_values() {
        for value in [
            "",
            "ff-ID-b7ad6b7169203331-01",
            "0-ID-b7ad6b7169203331-01",
            "00-00000000000000000000000000000000-b7ad6b7169203331-01",
            "00-0AF7651916CD43DD8448EB211C80319C-b7ad6b7169203331-01",
            "00-+af7651916cd43dd8448eb211c80319c-b7ad6b7169203331-01",
            "00-ID0-b7ad6b7169203331-01",
            "00-ID-0000000000000000-01",
            "00-ID-B7AD6B7169203331-01",
            "00-ID-b7ad6b7169203331",
            "00-ID-b7ad6b7169203331-0g",
            "00-ID-b7ad6b7169203331-01-",
            "00-ID-b7ad6b7169203331-01,00-ID-b7ad6b7169203331-01",
            "cc-ID-b7ad6b7169203331-01.more",
        ] {
            assert_eq!(parse(&[value]), None, "{value}");
        }
    }

    #[test]
    fn rejects_duplicates() {
        assert_eq!(parse(&["00-ID-b7ad6b7169203331-01"; 2]), None);
    }
}
