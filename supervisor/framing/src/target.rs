//! Request target validation. The target must use the form that its method requires (RFC 9112, section 3.2).

use crate::RejectReason;
use crate::line::classify_bad_byte;
use crate::uri::ESCAPES;

/// Schemes allowed in an absolute-form target.
const SCHEMES: [&[u8]; 2] = [b"http://", b"https://"];
/// Schemes that some WebSocket clients send to a proxy.
const WEBSOCKET_SCHEMES: [&[u8]; 2] = [b"ws://", b"wss://"];

#[derive(Debug, Clone, Copy, PartialEq, Eq)]
pub(crate) enum TargetForm {
    Origin,
    Absolute,
    Authority,
    Asterisk,
}

/// Validates `target` for `method`. `allow_ws` permits `ws://` and `wss://`.
pub(crate) fn check_target(method: &[u8], target: &[u8], allow_ws: bool) -> Result<TargetForm, RejectReason> {
    if method == b"CONNECT" {
        check_bytes(target)?;
        return if is_authority(target, true) { Ok(TargetForm::Authority) } else { Err(RejectReason::BadTarget) };
    }
    match target {
        [b'/', rest @ ..] => check_bytes(rest).map(|()| TargetForm::Origin),
        b"*" if method == b"OPTIONS" => Ok(TargetForm::Asterisk),
        _ => check_absolute(target, allow_ws).map(|()| TargetForm::Absolute),
    }
}

fn check_absolute(target: &[u8], allow_ws: bool) -> Result<(), RejectReason> {
    check_bytes(target)?;
    let websocket_schemes = if allow_ws { &WEBSOCKET_SCHEMES[..] } else { &[] };
    let mut schemes = SCHEMES.iter().chain(websocket_schemes);
    let rest = schemes.find_map(|scheme| strip_scheme(target, scheme)).ok_or(RejectReason::BadTarget)?;
    let end = rest.iter().position(|&byte| byte == b'/' || byte == b'?').unwrap_or(rest.len());
    if is_authority(&rest[..end], false) { Ok(()) } else { Err(RejectReason::BadTarget) }
}

fn strip_scheme<'a>(target: &'a [u8], scheme: &[u8]) -> Option<&'a [u8]> {
    let (prefix, rest) = target.split_at_checked(scheme.len())?;
    prefix.eq_ignore_ascii_case(scheme).then_some(rest)
}

/// Requires visible characters without a fragment. Quotes, backslashes, UTF-8 and the like, which clients such as curl do
/// not encode, pass here and are left to the rules.
fn check_bytes(target: &[u8]) -> Result<(), RejectReason> {
    let valid = target.iter().fold(true, |valid, &byte| valid & (byte > b' ' && byte < 0x7f && byte != b'#'));
    if valid {
        return Ok(());
    }
    let is_visible = |ch: char| ch.is_ascii() || !(ch.is_control() || ch.is_whitespace() || ESCAPES.contains(&ch));
    let has_valid_text = str::from_utf8(target).is_ok_and(|text| text.chars().all(is_visible));
    let mut suspects = target.iter().filter(|byte| byte.is_ascii() || !has_valid_text);
    if let Some(reason) = suspects.find_map(|&byte| classify_bad_byte(byte)) {
        return Err(reason);
    }

    if target.contains(&b'#') {
        return Err(RejectReason::FragmentInTarget);
    }
    if target.contains(&b' ') { Err(RejectReason::BadTarget) } else { Ok(()) }
}

/// Returns whether `text` is `host` or `host:port`.
///
/// The host consists of letters, digits, `-`, `.` and `_`, or is a bracketed IPv6 address. Userinfo, percent-encoding
/// and zone IDs are not allowed.
pub(crate) fn is_authority(text: &[u8], require_port: bool) -> bool {
    let host_end = if text.first() == Some(&b'[') {
        let Some(close) = text.iter().position(|&byte| byte == b']') else { return false };
        let address = &text[1..close];
        if !address.contains(&b':') || !address.iter().all(|&byte| byte.is_ascii_hexdigit() || b":.".contains(&byte)) {
            return false;
        }
        close + 1
    } else {
        let is_host_byte = |byte: &u8| byte.is_ascii_alphanumeric() || b"-._".contains(byte);
        text.iter().position(|byte| !is_host_byte(byte)).unwrap_or(text.len())
    };

    let port = match &text[host_end..] {
        [] => return host_end > 0 && !require_port,
        [b':', port @ ..] => port,
        _ => return false,
    };
    host_end > 0 && (1..=5).contains(&port.len()) && port.iter().all(u8::is_ascii_digit)
}

#[cfg(test)]
mod tests {
    use super::*;

    #[test]
    fn rejects_invalid_targets() {
        for (method, target) in [
            ("GET", "*"),
            ("GET", "a.test:443"),
            ("GET", "a.test"),
            ("GET", "ftp://a.test/"),
            ("GET", "wss://u@a.test/"),
            ("GET", "ws://u@a.test/"),
            ("GET", "http:///x"),
            ("GET", "http://u@a.test/"),
            ("GET", "http://a.test:99x/"),
            ("OPTIONS", "*x"),
            ("CONNECT", "/"),
            ("CONNECT", "*"),
            ("CONNECT", "a.test"),
            ("CONNECT", "a.test:"),
            ("CONNECT", ":443"),
            ("CONNECT", "a.test:443/"),
            ("CONNECT", "http://a.test:443"),
            ("CONNECT", "u@a.test:443"),
            ("CONNECT", "2001:db8::7:443"),
            ("CONNECT", "::1:443"),
            ("CONNECT", "[a.test]:443"),
            ("CONNECT", "[[a.test]]:443"),
            ("CONNECT", "[10.0.0.1]:443"),
            ("CONNECT", "[fe80::1%25eth0]:443"),
        ] {
            let checked = check_target(method.as_bytes(), target.as_bytes(), true);
            assert_eq!(checked, Err(RejectReason::BadTarget), "{method} {target}");
        }

        assert_eq!(check_target(b"GET", b"ws://a.test/", false), Err(RejectReason::BadTarget));
        assert_eq!(check_target(b"GET", b"/a#b", true), Err(RejectReason::FragmentInTarget));
        for target in [&b"/a\xc3"[..], b"/a\xc0\xaf", "/a\u{85}".as_bytes(), "/a\u{fdd0}".as_bytes()] {
            assert_eq!(check_target(b"GET", target, true), Err(RejectReason::NonAscii));
        }
    }

    #[test]
    fn classifies_target_forms() {
        for (method, target, form) in [
            ("GET", "/a/\"b\"<`>?c=[d]|{e}\"<`>", TargetForm::Origin),
            ("GET", "//a", TargetForm::Origin),
            ("GET", "HTTP://a.test:80?x", TargetForm::Absolute),
            ("GET", "https://[2001:db8::7]/", TargetForm::Absolute),
            ("GET", "ws://a.test/chat", TargetForm::Absolute),
            ("OPTIONS", "*", TargetForm::Asterisk),
            ("CONNECT", "a_b.test:443", TargetForm::Authority),
            ("CONNECT", "[::1]:443", TargetForm::Authority),
        ] {
            assert_eq!(check_target(method.as_bytes(), target.as_bytes(), true), Ok(form), "{method} {target}");
        }
    }
}
