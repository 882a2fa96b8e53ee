//! Finds and removes the credentials that an app chose itself, without I/O. With such a credential, an app could store
//! data in an attacker's account at a granted host.
//!
//! A credential's header or parameter may hold a placeholder and nothing else that a server could take for a key. The
//! placeholder's name is not checked here, because injection then either replaces or rejects it.

use std::borrow::Cow;
use std::fmt;

use http::request::Parts;
use http::{HeaderName, HeaderValue, header};
use nova_engine::credential_names::{self as names, any_reading, fold};
use nova_engine::data::CredentialForm;

use super::error::InjectionError;
use super::{forms, placeholder, sigv4};

/// API keys are longer than this, so a scheme or user name that fits cannot be one.
const MAX_WORD_LEN: usize = 19;
/// The longest part of a name such as `first-middle-last`. The random part of a key is longer, or is not all letters.
const MAX_NAME_PART_LEN: usize = 14;
/// The fixed strings that APIs expect in the unused half of Basic credentials.
const BASIC_FILLERS: [&str; 8] = ["", "X", "api_token", "git", "oauth2", "x", "x-access-token", "x-oauth-basic"];
/// Some servers also split a query at semicolons.
const SEPARATORS: [char; 2] = ['&', ';'];

/// A filter for the app's own credentials in requests to one host.
pub struct CredentialFilter<'a> {
    /// The forms of the rule's credentials. Their headers and parameters are checked besides the usual ones.
    pub declared: &'a [&'a CredentialForm],
    /// The form that will be injected. The values that it overwrites are ignored.
    pub injected: Option<&'a CredentialForm>,
}

/// The name of a header or query parameter that holds the app's own credential.
#[derive(Debug, PartialEq, Eq)]
pub enum CredentialLocation {
    Header(HeaderName),
    /// The user name of Basic credentials whose password is a placeholder.
    BasicUser,
    Parameter(String),
}

impl CredentialFilter<'_> {
    /// Returns the first of the app's own credentials. Cookies are not reported, since clients return those that a CDN
    /// sets without being asked to.
    pub fn find(&self, head: &Parts) -> Option<CredentialLocation> {
        if let Some((name, value)) = head.headers.iter().find(|(name, value)| self.is_own_header(name, value)) {
            if has_placeholder_password(name, value) {
                return Some(CredentialLocation::BasicUser);
            }
            return Some(CredentialLocation::Header(name.clone()));
        }

        let query = self.forwarded_query(head.uri.query()?);
        let mut names = query.split(SEPARATORS).filter_map(name_if_app_value);
        let name = names.find(|name| self.is_parameter(name) || any_reading(name, names::is_signed_url_parameter))?;
        Some(CredentialLocation::Parameter(name.to_owned()))
    }

    /// Removes the app's own credentials and cookies, and returns whether there were any. Signed URLs stay intact.
    ///
    /// # Errors
    /// Fails if the remaining target is invalid.
    pub fn remove(&self, head: &mut Parts) -> Result<bool, InjectionError> {
        let own = head.headers.iter().filter(|(name, value)| is_cookie(name, value) || self.is_own_header(name, value));
        let names: Vec<HeaderName> = own.map(|(name, _)| name.clone()).collect();
        for name in &names {
            head.headers.remove(name);
        }

        let query = head.uri.query().unwrap_or_default();
        if !self.has_own_parameter(query) {
            return Ok(!names.is_empty());
        }

        let kept: Vec<&str> = query.split('&').filter(|pair| !self.has_own_parameter(pair)).collect();
        let query = kept.join("&");
        let path = head.uri.path().to_owned();
        forms::set_target(head, &[&path, if query.is_empty() { "" } else { "?" }, &query])?;
        Ok(true)
    }

    fn is_own_header(&self, name: &HeaderName, value: &HeaderValue) -> bool {
        let folded = fold(name.as_str().bytes());
        let is_credential = names::is_header(&folded)
            || self.declared.iter().any(|form| declares_header(form, &folded))
            || (folded == "secwebsocketprotocol" && names::is_subprotocol(value.as_bytes()));
        is_credential && !self.overwrites(name) && !holds_only_placeholder(name, value)
    }

    fn has_own_parameter(&self, query: &str) -> bool {
        query.split(SEPARATORS).filter_map(name_if_app_value).any(|name| self.is_parameter(name))
    }

    fn is_parameter(&self, name: &str) -> bool {
        any_reading(name, |folded| {
            names::is_parameter(folded) || self.declared.iter().any(|form| declares_parameter(form, folded))
        })
    }

    fn overwrites(&self, name: &HeaderName) -> bool {
        match self.injected {
            Some(CredentialForm::Header { header }) => name.as_str() == header,
            Some(CredentialForm::Bearer | CredentialForm::Basic) => name == header::AUTHORIZATION,
            Some(CredentialForm::Sigv4 { .. }) => sigv4::REPLACED_HEADERS.contains(name),
            Some(
                CredentialForm::Query { .. }
                | CredentialForm::Placeholder(_)
                | CredentialForm::Svid
                | CredentialForm::Certificate,
            )
            | None => false,
        }
    }

    /// Returns `query` without the parameters that injection removes.
    fn forwarded_query<'q>(&self, query: &'q str) -> Cow<'q, str> {
        match self.injected {
            Some(CredentialForm::Query { parameter }) => {
                let others: Vec<&str> = query.split('&').filter(|pair| !forms::is_parameter(pair, parameter)).collect();
                Cow::Owned(others.join("&"))
            }
            Some(CredentialForm::Sigv4 { .. }) => {
                sigv4::without_presignature(query).map_or(Cow::Borrowed(query), Cow::Owned)
            }
            _ => Cow::Borrowed(query),
        }
    }
}

fn declares_header(form: &CredentialForm, folded: &str) -> bool {
    form.headers().any(|name| fold(name.bytes()) == folded)
}

fn declares_parameter(form: &CredentialForm, folded: &str) -> bool {
    form.parameters().any(|name| fold(name.bytes()) == folded)
}

/// A cookie with a placeholder is left for injection to reject, so that the attempt is logged.
fn is_cookie(name: &HeaderName, value: &HeaderValue) -> bool {
    name == header::COOKIE && placeholder::first_name(value.as_bytes()).is_none()
}

/// Returns the name in `name=value`, unless the value is empty or a placeholder.
fn name_if_app_value(pair: &str) -> Option<&str> {
    let (name, value) = pair.split_once('=')?;
    if value.is_empty() || is_placeholder(value) { None } else { Some(name) }
}

/// Accepts `[SCHEME ][token=|key=]PLACEHOLDER`, Basic credentials with a placeholder, and values without a key.
fn holds_only_placeholder(name: &HeaderName, value: &HeaderValue) -> bool {
    if let Some(decoded) = placeholder::decode_basic(name, value) {
        return str::from_utf8(&decoded).is_ok_and(is_basic_placeholder);
    }

    let Ok(text) = value.to_str() else { return false };
    if text.is_empty() || is_common_scheme(text) {
        return true;
    }

    let has_schemes = name.as_str().ends_with("authorization");
    let token = match text.split_once(' ') {
        Some((scheme, rest)) if is_common_scheme(scheme) || (has_schemes && is_short_word(scheme)) => rest.trim_start(),
        _ => text,
    };
    let token = token.strip_prefix("token=").or(token.strip_prefix("key=")).unwrap_or(token);
    is_placeholder(token.trim_matches('"'))
}

/// Servers differ in which half they take for the key, so the half without the placeholder must not be one.
fn is_basic_placeholder(text: &str) -> bool {
    let (user, password) = text.split_once(':').unwrap_or((text, ""));
    if is_placeholder(password) {
        return is_placeholder(user)
            || is_short_word(user)
            || is_email_address(user)
            || is_compound_name(user)
            || is_twilio_sid(user);
    }

    BASIC_FILLERS.contains(&password) && (is_placeholder(user) || BASIC_FILLERS.contains(&user))
}

fn has_placeholder_password(name: &HeaderName, value: &HeaderValue) -> bool {
    let Some(decoded) = placeholder::decode_basic(name, value) else { return false };
    String::from_utf8_lossy(&decoded).split_once(':').is_some_and(|(_, password)| is_placeholder(password))
}

/// Accepts short words that are joined by punctuation, and up to four final digits.
fn is_compound_name(text: &str) -> bool {
    let words = text.trim_end_matches(|c: char| c.is_ascii_digit());
    text.len() - words.len() <= 4 && words.split(['-', '.', '_']).all(is_name_part)
}

fn is_name_part(text: &str) -> bool {
    let rest = text.strip_prefix(|c: char| c.is_ascii_uppercase()).unwrap_or(text);
    text.len() <= MAX_NAME_PART_LEN && rest.bytes().all(|byte| byte.is_ascii_lowercase())
}

/// Accepts the identifier of a Twilio account or API key, which is useless without its password.
fn is_twilio_sid(text: &str) -> bool {
    let Some(("AC" | "SK", digits)) = text.split_at_checked(2) else { return false };
    digits.len() == 32 && digits.bytes().all(|byte| matches!(byte, b'0'..=b'9' | b'a'..=b'f'))
}

fn is_placeholder(text: &str) -> bool {
    text.strip_prefix(placeholder::PREFIX).is_some_and(|name| placeholder::first_name(text.as_bytes()) == Some(name))
}

fn is_common_scheme(text: &str) -> bool {
    text.eq_ignore_ascii_case("bearer") || text.eq_ignore_ascii_case("token")
}

fn is_short_word(text: &str) -> bool {
    text.len() <= MAX_WORD_LEN && is_word(text)
}

fn is_email_address(text: &str) -> bool {
    text.split_once('@').is_some_and(|(local, domain)| is_word(local) && is_word(domain))
}

fn is_word(text: &str) -> bool {
    text.bytes().all(|byte| byte.is_ascii_alphanumeric() || b"$+-./_".contains(&byte))
}

impl fmt::Display for CredentialLocation {
    /// Truncates the name, which the app chose.
    fn fmt(&self, f: &mut fmt::Formatter<'_>) -> fmt::Result {
        match self {
            Self::Header(name) => write!(f, "the header {:.64}", name.as_str()),
            Self::BasicUser => f.write_str("the Basic user name, which looks like a key"),
            Self::Parameter(name) => write!(f, "the parameter {name:.64}"),
        }
    }
}
