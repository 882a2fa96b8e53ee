//! Detects secrets in an app's environment variables.
//!
//! Such a secret is exposed to the app and to every reader of the placements file. It belongs in the supervisor's
//! credential store, with a placeholder in the variable.
//!
//! Only clear cases are rejected: a value in a known secret format, or a name that marks its value as a secret. Paths,
//! references to a secret store, booleans and expressions are accepted under any name.

use std::collections::BTreeSet;

use nova_daemon::report::InvalidFieldError;

/// Prefix of a credential placeholder, followed by the credential's name.
pub const PLACEHOLDER: &str = "nova_credential_";

/// Prefixes of tokens issued by well-known services.
const TOKEN_PREFIXES: [&str; 12] =
    ["ghp_", "gho_", "ghs_", "ghu_", "github_pat_", "glpat-", "hvs.", "npm_", "rk_live_", "sk_live_", "xoxb-", "xoxp-"];
/// Shorter values are assumed to match a token prefix by coincidence.
const MIN_TOKEN_LENGTH: usize = 20;
/// Suffixes of variable names that denote a secret.
const SECRET_NAME_SUFFIXES: [&str; 12] = [
    "PASSWORD",
    "PASSWD",
    "PASSPHRASE",
    "SECRET",
    "TOKEN",
    "API_KEY",
    "APIKEY",
    "ACCESS_KEY",
    "ACCOUNT_KEY",
    "PRIVATE_KEY",
    "SECRET_KEY",
    "SIGNING_KEY",
];
/// Prefixes of values that refer to a secret stored elsewhere.
const REFERENCE_PREFIXES: [&str; 6] = ["/", "./", "$", "arn:", "vault:", "file:"];
/// Values of flags such as `ALLOW_EMPTY_PASSWORD`.
const BOOLEAN_VALUES: [&str; 8] = ["true", "false", "yes", "no", "on", "off", "0", "1"];

/// Describes the secret that an environment variable holds, such as "a private key", without quoting it. Returns `None`
/// for other values, including credential placeholders.
pub fn classify_secret(name: &str, value: &str) -> Option<&'static str> {
    if placeholder_credential(value).is_some() {
        return None;
    }

    classify_by_value(value).or_else(|| classify_by_name(name, value, &BTreeSet::new()))
}

/// Returns a diagnostic if a variable holds a secret, or a placeholder that the pod may not use. The diagnostic never
/// includes the secret.
///
/// `credentials` lists the credentials that the pod may use.
pub(super) fn check_variable(name: &str, value: &str, credentials: &BTreeSet<String>) -> Option<InvalidFieldError> {
    if placeholder_credential(value).is_some() {
        return check_placeholder(name, value, credentials);
    }

    let display_name: String = name.chars().take(64).collect();
    let kind = classify_by_value(value).or_else(|| classify_by_name(name, value, credentials))?;
    let message = format!("variable {display_name} holds {kind}");

    let remedy = format!(
        "put the value in the credential store, list its name under credentials, and write {display_name}: \
         {PLACEHOLDER}<name>; if it is not a secret, rename the variable"
    );
    Some(InvalidFieldError::new("env", message, remedy))
}

/// Returns whether a credential may have the placeholder `name`: its own name, or the part of it before a hyphen.
pub fn is_placeholder_for(name: &str, credential: &str) -> bool {
    credential.strip_prefix(name).is_some_and(|rest| rest.is_empty() || rest.starts_with('-'))
}

/// Returns a diagnostic if a variable holds a placeholder of a credential that is not in `credentials`.
pub(super) fn check_placeholder(name: &str, value: &str, credentials: &BTreeSet<String>) -> Option<InvalidFieldError> {
    let credential = placeholder_credential(value)?;
    if credentials.iter().any(|listed| is_placeholder_for(credential, listed)) {
        return None;
    }

    let name: String = name.chars().take(64).collect();
    let message = format!("variable {name} refers to credential {credential:?}, which the pod may not use");
    Some(InvalidFieldError::new("env", message, "add its name under credentials"))
}

/// Returns the credential named by the first placeholder in `value`.
fn placeholder_credential(value: &str) -> Option<&str> {
    let (_, rest) = value.split_once(PLACEHOLDER)?;
    let is_name_char = |c: char| c.is_ascii_lowercase() || c.is_ascii_digit() || c == '-';
    rest.split(|c| !is_name_char(c)).next()
}

/// Describes `value` if its format is unambiguously that of a secret.
fn classify_by_value(value: &str) -> Option<&'static str> {
    if value.contains("-----BEGIN ") && value.contains("PRIVATE KEY-----") {
        return Some("a private key");
    }
    if has_password(value) {
        return Some("a URL with a password");
    }

    let value = value.trim();
    let is_token =
        |prefix: &&str| value.starts_with(*prefix) && value.len() >= MIN_TOKEN_LENGTH && !value.contains(' ');
    TOKEN_PREFIXES.iter().any(is_token).then_some("a token of a well-known service")
}

/// Returns whether `value` has the form `scheme://user:password@host`.
fn has_password(value: &str) -> bool {
    let Some((_, rest)) = value.split_once("://") else { return false };
    let authority = rest.split(['/', '?', '#', ' ']).next().unwrap_or_default();
    let Some((user, _)) = authority.rsplit_once('@') else { return false };
    user.split_once(':').is_some_and(|(_, password)| !password.is_empty() && !password.starts_with(['$', '<']))
}

/// Describes the value if the variable's name marks it as a secret.
fn classify_by_name(name: &str, value: &str, credentials: &BTreeSet<String>) -> Option<&'static str> {
    let is_reference = REFERENCE_PREFIXES.iter().any(|prefix| value.starts_with(*prefix)) || value.contains("://");
    if value.is_empty() || is_reference || BOOLEAN_VALUES.contains(&value.to_ascii_lowercase().as_str()) {
        return None;
    }

    let credential_name = name.to_ascii_lowercase().replace('_', "-");
    if credentials.contains(&credential_name) {
        return Some("the value of the pod's credential of the same name");
    }

    let upper = name.to_ascii_uppercase().replace(['-', '.'], "_");
    let suffix = SECRET_NAME_SUFFIXES.iter().find(|suffix| upper.ends_with(**suffix))?;

    // `MAX_TOKEN=4096` is a count, but a numeric password is still a password.
    let is_count = *suffix == "TOKEN" && value.bytes().all(|byte| byte.is_ascii_digit());
    (!is_count).then_some("a secret, according to its name")
}

#[cfg(test)]
mod tests {
    use super::*;

    fn check(name: &str, value: &str) -> Option<InvalidFieldError> {
        check_variable(name, value, &BTreeSet::from(["stripe-live".to_owned()]))
    }

    #[test]
    fn rejects_secret_without_echoing_it() {
        let key = "-----BEGIN EC PRIVATE KEY-----\nMHcCAQEE\n-----END EC PRIVATE KEY-----";
        for (name, value) in [
            ("DB_PASSWORD", "hunter2"),
            ("PGPASSWORD", "12345678"),
            ("aws.secret-access-key", "wJalrXUtnFEMI+K7MDENG"),
            ("SESSION_SECRET", "correct horse"),
            ("DATABASE_URL", "postgres://app:hunter2@db.t.nova/app"),
            ("TLS", key),
            ("CI", "ghp_0123456789abcdef0123456789abcdef0123"),
            ("STRIPE_LIVE", "whatever"),
        ] {
            let diagnostic = check(name, value).expect(name);
            let text = diagnostic.to_string();
            assert!(text.contains(name) && text.contains("nova_credential_<name>"), "{text}");
            assert!(!text.contains(value), "{text}");
        }
    }

    #[test]
    fn accepts_non_secret_values() {
        for (name, value) in [
            ("DB_PASSWORD_FILE", "/run/secrets/db"),
            ("DB_PASSWORD", "/run/secrets/db"),
            ("DB_PASSWORD", ""),
            ("MYSQL_ALLOW_EMPTY_PASSWORD", "yes"),
            ("MAX_TOKEN", "4096"),
            ("TOKENIZER", "bpe"),
            ("AWS_ACCESS_KEY_ID", "AKIAIOSFODNN7EXAMPLE"),
            ("PUBLIC_KEY", "MFkwEwYHKoZIzj0CAQ"),
            ("API_TOKEN", "$(FROM_ELSEWHERE)"),
            ("OAUTH_TOKEN", "https://issuer.example/token"),
            ("DATABASE_URL", "postgres://app@db.t.nova/app"),
            ("DATABASE_URL", "postgres://app:$(DB_PASSWORD)@db.t.nova/app"),
            ("PROXY", "http://proxy.example:3128"),
            ("STRIPE_KEY", "nova_credential_stripe-live"),
            ("AUTHORIZATION", "Bearer nova_credential_stripe-live"),
        ] {
            assert_eq!(check(name, value), None, "{name}={value}");
        }
    }

    #[test]
    fn rejects_unlisted_placeholder() {
        let text = check("KEY", "nova_credential_other").unwrap().to_string();
        assert!(text.contains("\"other\"") && text.contains("credentials"), "{text}");
    }
}
