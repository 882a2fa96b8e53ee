//! Rejects forbidden HTTP methods before policy is evaluated, and finds method overrides.

use std::borrow::Cow;
use std::ops::Deref;

use thiserror::Error;

/// Methods that are never proxied. CONNECT requests a tunnel; TRACE and TRACK echo the request, including credentials.
///
/// Compared case-insensitively, because some servers accept lower case.
pub(crate) const FORBIDDEN_METHODS: [&str; 3] = ["CONNECT", "TRACE", "TRACK"];

/// The normalized names of the headers that [`is_override_header`] accepts.
pub const OVERRIDE_HEADERS: [&str; 3] = ["x-http-method-override", "x-http-method", "x-method-override"];

/// Methods that an override may name. A closed list keeps arbitrary header and query values out of the audit log.
const OVERRIDABLE: [&str; 8] = ["GET", "HEAD", "POST", "PUT", "PATCH", "DELETE", "OPTIONS", "MERGE"];

/// The `method_override` that the policy sees after [`MethodError::Override`]. Only a rule that restricts no method
/// matches it.
pub const INVALID_OVERRIDE: &str = "(invalid)";

/// The reason that a request's method is rejected.
#[derive(Debug, Clone, Copy, PartialEq, Eq, Error)]
pub enum MethodError {
    /// The method is CONNECT, TRACE or TRACK.
    #[error("CONNECT, TRACE and TRACK are rejected regardless of the rules")]
    Forbidden,
    /// A method override names an unknown method, or several.
    #[error("a method override (x-http-method-override, _method) must name one of {}", OVERRIDABLE.join(", "))]
    Override,
}

impl MethodError {
    /// Returns the machine-readable error code.
    pub fn code(self) -> &'static str {
        match self {
            Self::Forbidden => "method_never_carried",
            Self::Override => "method_override",
        }
    }
}

/// Rejects a forbidden method, or an invalid method override in the query string.
pub fn check(method: &str, query: Option<&str>) -> Result<(), MethodError> {
    if FORBIDDEN_METHODS.iter().any(|forbidden| method.eq_ignore_ascii_case(forbidden)) {
        return Err(MethodError::Forbidden);
    }
    query.map_or(Ok(()), |query| method_override(method, [], query).map(drop))
}

/// Returns the method, in upper case, that a framework may execute instead of `method`.
///
/// It is taken from the [override headers](is_override_header) or from a query parameter such as `_method`.
///
/// # Errors
/// Returns [`MethodError::Override`] if the overrides disagree, or one names an unknown method.
pub fn method_override<'a>(
    method: &str,
    headers: impl IntoIterator<Item = &'a [u8]>,
    query: &str,
) -> Result<Option<&'static str>, MethodError> {
    let parameters = query.split(['&', ';']).filter(|parameter| !parameter.is_empty()).filter_map(|parameter| {
        let (name, value) = parameter.split_once('=').unwrap_or((parameter, ""));
        if !may_be_override(name) {
            return None;
        }

        let name = percent_decode(name).to_ascii_lowercase();
        // PHP skips leading spaces and stops at a NUL.
        let name = name.split('\0').next().unwrap_or_default().trim_start_matches([' ', '+']);
        is_override_parameter(&NormalizedName::new(name)).then(|| percent_decode(value))
    });

    let values = headers.into_iter().map(|value| String::from_utf8_lossy(value).into_owned()).chain(parameters);
    let mut overrides = values.filter(|value| !value.eq_ignore_ascii_case(method));
    let Some(first) = overrides.next() else { return Ok(None) };
    let known = OVERRIDABLE.into_iter().find(|known| first.eq_ignore_ascii_case(known));
    let unanimous = known.filter(|known| overrides.all(|value| value.eq_ignore_ascii_case(known)));
    unanimous.map(Some).ok_or(MethodError::Override)
}

/// A lowercase name with every non-alphanumeric character replaced by `-`.
///
/// CGI, WSGI, Rack and PHP map `-` and `_` to the same variable, and some servers do so for all such characters.
pub struct NormalizedName<'a>(Cow<'a, str>);

impl<'a> NormalizedName<'a> {
    /// Normalizes `name`, which must already be lowercase.
    pub fn new(name: &'a str) -> Self {
        let is_separator = |c: char| !c.is_ascii_alphanumeric() && c != '-';
        let has_separator = name.bytes().fold(false, |any, byte| any | is_separator(char::from(byte)));
        Self(if has_separator { name.replace(is_separator, "-").into() } else { name.into() })
    }
}

impl Deref for NormalizedName<'_> {
    type Target = str;

    fn deref(&self) -> &str {
        &self.0
    }
}

/// Returns whether a header, given as a [`NormalizedName`], makes frameworks execute a method other than the authorized
/// one.
pub fn is_override_header(name: &str) -> bool {
    OVERRIDE_HEADERS.contains(&name)
}

/// Returns whether a normalized query parameter is an override: `_method`, `_HttpMethod`, `$httpMethod` or an override
/// header name.
fn is_override_parameter(name: &str) -> bool {
    matches!(name, "-method" | "-httpmethod") || is_override_header(name)
}

/// Rules out most parameter names before they are decoded, which allocates.
fn may_be_override(name: &str) -> bool {
    const WORD: &[u8] = b"method";
    name.contains('%') || name.as_bytes().windows(WORD.len()).any(|part| part.eq_ignore_ascii_case(WORD))
}

/// Percent-decodes once, leaving invalid escapes unchanged.
fn percent_decode(text: &str) -> String {
    percent_encoding::percent_decode_str(text).decode_utf8_lossy().into_owned()
}

#[cfg(test)]
mod tests {
    use super::*;

    #[test]
    fn rejects_methods_in_any_case() {
        for method in ["TRACE", "track", "Connect"] {
            assert_eq!(check(method, None), Err(MethodError::Forbidden));
        }
    }

    #[test]
    fn finds_override_in_every_spelling() {
        for query in [
            "_method=PUT",
            "a&_METHOD=put",
            "%5Fmethod=%50UT",
            "_m%65thod=PUT",
            "a=1&%20+.method=PUT",
            "_method%00x=PUT",
            "_HttpMethod=PUT",
            "a;$httpMethod=PUT",
            "X-HTTP-Method-Override=PUT",
            "_method=GET&_method=PUT&_method=PUT",
        ] {
            assert_eq!(method_override("GET", [], query), Ok(Some("PUT")), "{query}");
        }
        for query in ["", "_method=get", "method=PUT", "my_method=PUT", "a=_method", "%255Fmethod=PUT", "%5", "%zz=%"] {
            assert_eq!(method_override("GET", [], query), Ok(None), "{query}");
        }
    }

    #[test]
    fn rejects_ambiguous_override() {
        for (header, query) in [
            ("PUT", "_method=DELETE"),
            ("PUT, DELETE", ""),
            ("", ""),
            ("trace", ""),
            ("GET", "_method"),
            ("PUT", "_method=+PUT"),
        ] {
            let result = method_override("GET", [header.as_bytes()], query);
            assert_eq!(result, Err(MethodError::Override), "{header} {query}");
        }
    }
}
