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

/// Unlike a header, a parameter that ends in `token` is usually a cursor, and APIs have many names for those.
#[rustfmt::skip]
const PARAMETER_SUFFIXES: [&str; 22] = [
    "accounttoken", "actortoken", "admintoken", "apptoken", "assertion", "authenticationtoken", "authorizationtoken",
    "bottoken", "consumerkey", "deploytoken", "identitytoken", "idtoken", "idtokenhint", "jwttoken", "logintoken",
    "passwd", "personaltoken", "refreshtoken", "secrettoken", "servicetoken", "subjecttoken", "usertoken",
];
/// Google's APIs read headers from `$httpHeaders`.
const PARAMETERS: [&str; 3] = ["auth", "httpheaders", "key"];
const SIGNED_URL_PARAMETERS: [&str; 7] =
    ["awsaccesskeyid", "googleaccessid", "jwt", "sig", "token", "xamzcredential", "xgoogcredential"];

/// Words that mark a credential in `Sec-WebSocket-Protocol`, the only header that browsers let an app set.
const SUBPROTOCOL_WORDS: [&str; 5] = ["auth", "bearer", "jwt", "key", "token"];

/// Reduces a name to its letters and digits, in lower case.
pub fn fold(name: impl IntoIterator<Item = u8>) -> String {
    name.into_iter().filter(u8::is_ascii_alphanumeric).map(|byte| char::from(byte.to_ascii_lowercase())).collect()
}

/// Decodes and folds a parameter's name, and returns whether any reading of it satisfies `is_match`. PHP stops at a NUL,
/// and many frameworks nest names, so `user[key][0]` is read as `user`, `userkey` and `userkey0`.
pub fn any_reading(name: &str, is_match: impl Fn(&str) -> bool) -> bool {
    let decoded: Vec<u8> = percent_decode_str(name).collect();
    let parts = decoded.split(|byte| matches!(byte, b'\0' | b'[')).map(|part| fold(part.iter().copied()));

    let mut reading = String::new();
    for part in parts.filter(|part| !part.is_empty()) {
        reading += &part;
        if is_match(&reading) {
            return true;
        }
    }

    false
}

/// Returns whether a header with this folded name usually holds a credential.
pub fn is_header(name: &str) -> bool {
    let is_protocol_token = name.strip_suffix("token").is_some_and(|rest| ends_with_any(rest, &PROTOCOL_TOKENS));
    let is_listed = ends_with_any(name, &SUFFIXES) || ends_with_any(name, &HEADER_SUFFIXES) || HEADERS.contains(&name);
    is_listed && !is_protocol_token
}

/// Returns whether a query parameter with this folded name usually holds a credential.
pub fn is_parameter(name: &str) -> bool {
    ends_with_any(name, &SUFFIXES) || ends_with_any(name, &PARAMETER_SUFFIXES) || PARAMETERS.contains(&name)
}

/// Returns whether a parameter authorizes a signed URL, such as those that registries redirect downloads to.
pub fn is_signed_url_parameter(name: &str) -> bool {
    SIGNED_URL_PARAMETERS.contains(&name)
}

/// Returns whether a value of `Sec-WebSocket-Protocol` appears to hold a credential.
pub fn is_subprotocol(list: &[u8]) -> bool {
    let list = fold(list.iter().copied());
    SUBPROTOCOL_WORDS.iter().any(|word| list.contains(word))
}

fn ends_with_any(name: &str, suffixes: &[&str]) -> bool {
    suffixes.iter().any(|suffix| name.ends_with(suffix))
}
