//! Validation of already parsed heads, such as those from HTTP/2.
//!
//! Applies the HTTP/1 rules that the parser does not already enforce. A head that passes can be serialized as an HTTP/1
//! head that passes the validator.

use http::uri::Scheme;
use http::{HeaderMap, HeaderName, HeaderValue, Method, header, request};

use crate::head::{MAX_METHOD_LEN, parse_decimal};
use crate::line::{Field, check_text};
use crate::target::check_target;
use crate::{MessageLimits, RejectReason};

/// Validates a request head, returning the violated rule on failure.
pub fn check_request(head: &request::Parts, limits: &MessageLimits) -> Result<(), RejectReason> {
    if head.method.as_str().len() > MAX_METHOD_LEN {
        return Err(RejectReason::BadRequestLine);
    }

    // Cookies may be split across fields (RFC 9113, section 8.2.3) but are forwarded as one.
    let cookie_count = head.headers.get_all(header::COOKIE).iter().count();
    if head.headers.len() - cookie_count.saturating_sub(1) > limits.fields {
        return Err(RejectReason::TooManyHeaders);
    }
    if head.uri.scheme().is_some_and(|scheme| *scheme != Scheme::HTTP && *scheme != Scheme::HTTPS) {
        return Err(RejectReason::BadTarget);
    }
    if let Some(target) = head.uri.path_and_query()
        && head.method != Method::CONNECT
    {
        check_target(head.method.as_str().as_bytes(), target.as_str().as_bytes(), false)?;
    }

    for (name, value) in &head.headers {
        check_field(name, value, true)?;
    }

    check_at_most_once(&head.headers, header::HOST, RejectReason::DuplicateHost)?;
    check_content_length(&head.headers)?;
    check_at_most_once(&head.headers, header::EXPECT, RejectReason::BadExpect)?;

    if head.headers.get(header::EXPECT).is_some_and(|value| !value.as_bytes().eq_ignore_ascii_case(b"100-continue")) {
        return Err(RejectReason::BadExpect);
    }

    Ok(())
}

/// Validates a response head, returning the violated rule on failure.
pub fn check_response(headers: &HeaderMap, limits: &MessageLimits) -> Result<(), RejectReason> {
    if serialized_len(headers) > limits.head_bytes {
        return Err(RejectReason::HeadTooLarge);
    }
    if headers.len() > limits.max_fields(false) {
        return Err(RejectReason::TooManyHeaders);
    }

    for (name, value) in headers {
        check_field(name, value, false)?;
    }

    check_content_length(headers)
}

/// Validates request or response trailers, returning the violated rule on failure.
pub fn check_trailers(trailers: &HeaderMap, is_request: bool, limits: &MessageLimits) -> Result<(), RejectReason> {
    if trailers.len() > limits.max_fields(is_request) || serialized_len(trailers) > limits.head_bytes {
        return Err(RejectReason::BadTrailer);
    }

    for (name, value) in trailers {
        check_field(name, value, is_request)?;
        let field = Field { name: name.as_str().as_bytes(), value: value.as_bytes() };
        if !field.is_allowed_trailer() {
            return Err(RejectReason::BadTrailer);
        }
    }

    Ok(())
}

/// Returns the size of `fields` when serialized as `name: value` lines with CRLF.
pub fn serialized_len(fields: &HeaderMap) -> usize {
    fields.iter().map(|(name, value)| name.as_str().len() + value.len() + 4).sum()
}

pub(crate) fn check_field(name: &HeaderName, value: &HeaderValue, is_request: bool) -> Result<(), RejectReason> {
    // Apps that treat `_` as `-` would use these to frame the message.
    if matches!(name.as_str(), "content_length" | "transfer_encoding") {
        return Err(RejectReason::BadHeaderName);
    }
    check_text(value.as_bytes(), false)?;
    let field = Field { name: name.as_str().as_bytes(), value: value.as_bytes() };
    if is_request && !field.value.is_ascii() && field.is_interpreted() { Err(RejectReason::NonAscii) } else { Ok(()) }
}

fn check_content_length(headers: &HeaderMap) -> Result<(), RejectReason> {
    check_at_most_once(headers, header::CONTENT_LENGTH, RejectReason::DuplicateContentLength)?;
    let Some(value) = headers.get(header::CONTENT_LENGTH) else { return Ok(()) };
    parse_decimal(value.as_bytes()).map(drop).ok_or(RejectReason::BadContentLength)
}

fn check_at_most_once(headers: &HeaderMap, name: HeaderName, reason: RejectReason) -> Result<(), RejectReason> {
    if headers.get_all(name).iter().nth(1).is_some() { Err(reason) } else { Ok(()) }
}

#[cfg(test)]
mod tests {
    use super::*;

    fn check(method: &str, target: &str, fields: &[(&str, &str)]) -> Result<(), RejectReason> {
        let mut request = http::Request::builder().method(method).uri(target);
        for (name, value) in fields {
            request = request.header(*name, HeaderValue::from_bytes(value.as_bytes()).unwrap());
        }
        check_request(&request.body(()).unwrap().into_parts().0, &MessageLimits::default())
    }

    #[test]
    fn rejects_heads_invalid_in_http1() {
        let rejection = |fields: &[(&str, &str)]| check("POST", "/a", fields).unwrap_err();
        assert_eq!(rejection(&[("host", "a"), ("host", "a")]), RejectReason::DuplicateHost);
        assert_eq!(rejection(&[("content-length", "1"); 2]), RejectReason::DuplicateContentLength);

        for length in ["+1", "0x1", "01", "1, 1", "", "1 ", "9999999999999999999"] {
            assert_eq!(rejection(&[("content-length", length)]), RejectReason::BadContentLength, "{length:?}");
        }

        assert_eq!(rejection(&[("content_length", "1")]), RejectReason::BadHeaderName);
        assert_eq!(rejection(&[("transfer_encoding", "chunked")]), RejectReason::BadHeaderName);
        assert_eq!(rejection(&[("expect", "200-ok")]), RejectReason::BadExpect);
        assert_eq!(rejection(&[("expect", "100-continue"), ("expect", "100-continue")]), RejectReason::BadExpect);
        assert_eq!(rejection(&[("te", "caf\u{e9}")]), RejectReason::NonAscii);
        assert_eq!(rejection(&[("x", "y"); 101]), RejectReason::TooManyHeaders);
        assert_eq!(check("POST", "*", &[]), Err(RejectReason::BadTarget));
        assert_eq!(check("GET", "ftp://a/b", &[]), Err(RejectReason::BadTarget));
        assert_eq!(check(&"M".repeat(33), "/a", &[]), Err(RejectReason::BadRequestLine));
    }

    #[test]
    fn accepts_ordinary_heads() {
        assert_eq!(check("POST", "/a?b=c", &[("content-length", "0"), ("expect", "100-continue")]), Ok(()));
        assert_eq!(check("GET", "/a", &[("te", "trailers"), ("x_y", "z\tz"), ("x", "caf\u{e9}")]), Ok(()));
        assert_eq!(check("GET", "/a", &[("content-length", "4")]), Ok(()));
        assert_eq!(check("OPTIONS", "*", &[]), Ok(()));
        for target in ["http://a/b", "https://a/b", "HTTPS://a/b"] {
            assert_eq!(check("GET", target, &[]), Ok(()), "{target}");
        }
    }

    #[test]
    fn rejects_forbidden_or_oversized_trailers() {
        let trailers = |name: &str, value: &str| {
            let name = HeaderName::from_bytes(name.as_bytes()).unwrap();
            let map = HeaderMap::from_iter([(name, HeaderValue::from_str(value).unwrap())]);
            check_trailers(&map, true, &MessageLimits::default())
        };

        for name in ["host", "content-length", "content_length", "authorization", "x-forwarded-client-cert", "te"] {
            assert!(trailers(name, "x").is_err(), "{name}");
        }

        assert_eq!(trailers("x", &"y".repeat(64 * 1024)), Err(RejectReason::BadTrailer));
        assert_eq!(trailers("grpc-message", &"y".repeat(60_000)), Ok(()));
    }
}
