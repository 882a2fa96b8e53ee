//! The headers and query parameters in which servers usually accept credentials.
//!
//! Names are compared in their [`fold`]ed form, which covers every spelling that some server treats as equivalent.

use percent_encoding::percent_decode_str;

/// Endings of both header and parameter names.
#[rustfmt::skip]
const SUFFIXES: [&str; 24] = [
    "accesskey", "accesstoken", "apikey", "apitoken", "appkey", "applicationkey", "authentication", "authkey",
    "authorization", "authtoken", "bearertoken", "functionskey", "jobtoken", "licensekey", "masterkey", "password",
    "privatekey", "privatetoken", "secret", "secretkey", "sentrykey", "subscriptionkey", "userkey", "writekey",
];
const HEADER_SUFFIXES: [&str; 6] = ["assertion", "auth", "credential", "credentials", "jwt", "token"];
const HEADERS: [&str; 5] = ["fastlykey", "key", "xhoneycombteam", "xinsertkey", "xkey"];
/// Words in the names of tokens that select no account.
const PROTOCOL_TOKENS: [&str; 9] =
    ["amzclient", "continuation", "csrf", "idempotency", "lock", "next", "page", "sync", "xsrf"];

/// Google's APIs read headers from `$httpHeaders`.
const PARAMETERS: [&str; 3] = ["auth", "httpheaders", "key"];
const SIGNED_URL_PARAMETERS: [&str; 7] =
    ["awsaccesskeyid", "googleaccessid", "jwt", "sig", "token", "xamzcredential", "xgoogcredential"];

/// Words that mark a credential in `Sec-WebSocket-Protocol`, the only header that browsers let an app set.
const SUBPROTOCOL_WORDS: [&str; 5] = ["auth", "bearer", "jwt", "key", "token"];

/// Reduces a name to its letters and digits, in lower case.
pub(super) fn fold(name: impl IntoIterator<Item = u8>) -> String {
    name.into_iter().filter(u8::is_ascii_alphanumeric).map(|byte| char::from(byte.to_ascii_lowercase())).collect()
}

/// Decodes and folds a parameter's name. PHP stops at a NUL, and many frameworks read `name[0]` as `name`.
pub(super) fn fold_parameter(name: &str) -> String {
    let decoded = percent_decode_str(name).skip_while(|byte| !byte.is_ascii_alphanumeric());
    fold(decoded.take_while(|byte| !matches!(byte, b'\0' | b'[')))
}

pub(super) fn is_header(name: &str) -> bool {
    let is_protocol_token = name.strip_suffix("token").is_some_and(|rest| ends_with_any(rest, &PROTOCOL_TOKENS));
    let is_listed = ends_with_any(name, &SUFFIXES) || ends_with_any(name, &HEADER_SUFFIXES) || HEADERS.contains(&name);
    is_listed && !is_protocol_token
}

pub(super) fn is_parameter(name: &str) -> bool {
    ends_with_any(name, &SUFFIXES) || PARAMETERS.contains(&name)
}

/// Returns whether a parameter authorizes a signed URL, such as those that registries redirect downloads to.
pub(super) fn is_signed_url_parameter(name: &str) -> bool {
    SIGNED_URL_PARAMETERS.contains(&name)
}

pub(super) fn is_subprotocol(list: &[u8]) -> bool {
    let list = fold(list.iter().copied());
    SUBPROTOCOL_WORDS.iter().any(|word| list.contains(word))
}

fn ends_with_any(name: &str, suffixes: &[&str]) -> bool {
    suffixes.iter().any(|suffix| name.ends_with(suffix))
}
