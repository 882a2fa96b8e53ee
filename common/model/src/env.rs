//! Variables of an app that hold a secret. Whoever reads placements would know it, and so would the app: it stands in the store of the
//! supervisor instead, and a placeholder in the variable.
//!
//! Refused is what is certain: a value that has the form of a secret, or a name that says that its value is one. A path, a reference
//! into a store, a switch or an expression in such a variable is no secret.

use std::collections::BTreeSet;

use nova_daemon::report::InvalidFieldError;

/// How the placeholder of a credential starts; its name follows.
pub const PLACEHOLDER: &str = "nova_credential_";

/// What tokens of well-known services start with, of at least [`TOKEN_LENGTH`] characters in all.
const TOKEN_PREFIXES: [&str; 12] =
    ["ghp_", "gho_", "ghs_", "ghu_", "github_pat_", "glpat-", "hvs.", "npm_", "rk_live_", "sk_live_", "xoxb-", "xoxp-"];
/// Shorter ones are words that happen to start so.
const MIN_TOKEN_LENGTH: usize = 20;
/// What a name ends with whose value is a secret.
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
/// How values start that say where a secret is.
const REFERENCE_PREFIXES: [&str; 6] = ["/", "./", "$", "arn:", "vault:", "file:"];
/// Values of switches such as `ALLOW_EMPTY_PASSWORD`.
const BOOLEAN_VALUES: [&str; 8] = ["true", "false", "yes", "no", "on", "off", "0", "1"];

/// What is wrong with a variable, never with its value in the words. `credentials` are those that the pod may use, if they are known.
pub(super) fn check_variable(name: &str, value: &str, credentials: Option<&BTreeSet<String>>) -> Option<InvalidFieldError> {
    let display_name: String = name.chars().take(64).collect();
    if let Some(credential) = placeholder_credential(value) {
        let is_listed = credentials.is_none_or(|credentials| credentials.contains(credential));
        let message = || format!("variable {display_name} stands for credential {credential:?}, which the pod may not use");
        return (!is_listed).then(|| InvalidFieldError::new("env", message(), "write its name under credentials as well"));
    }
    let kind = classify_by_value(value).or_else(|| classify_by_name(name, value, credentials))?;
    let message = format!("variable {display_name} holds {kind}");
    let remedy = format!(
        "put the value into the credential store, its name under credentials, and write {display_name}: {PLACEHOLDER}<name>; if it is no secret, \
         name the variable for what it is"
    );
    Some(InvalidFieldError::new("env", message, remedy))
}

/// The credential of the first placeholder.
fn placeholder_credential(value: &str) -> Option<&str> {
    let (_, rest) = value.split_once(PLACEHOLDER)?;
    let is_name_char = |c: char| c.is_ascii_lowercase() || c.is_ascii_digit() || c == '-';
    rest.split(|c| !is_name_char(c)).next()
}

/// What a value is that can be nothing but a secret.
fn classify_by_value(value: &str) -> Option<&'static str> {
    if value.contains("-----BEGIN ") && value.contains("PRIVATE KEY-----") {
        return Some("a private key");
    }
    if has_password(value) {
        return Some("a URL with a password");
    }
    let value = value.trim();
    let is_token = |prefix: &&str| value.starts_with(*prefix) && value.len() >= MIN_TOKEN_LENGTH && !value.contains(' ');
    TOKEN_PREFIXES.iter().any(is_token).then_some("a token of a well-known service")
}

/// `scheme://user:password@host`
fn has_password(value: &str) -> bool {
    let Some((_, rest)) = value.split_once("://") else { return false };
    let authority = rest.split(['/', '?', '#', ' ']).next().unwrap_or_default();
    let Some((user, _)) = authority.rsplit_once('@') else { return false };
    user.split_once(':').is_some_and(|(_, password)| !password.is_empty() && !password.starts_with(['$', '<']))
}

/// What a variable is said to hold, by its name.
fn classify_by_name(name: &str, value: &str, credentials: Option<&BTreeSet<String>>) -> Option<&'static str> {
    let is_reference = REFERENCE_PREFIXES.iter().any(|prefix| value.starts_with(*prefix)) || value.contains("://");
    if value.is_empty() || is_reference || BOOLEAN_VALUES.contains(&value.to_ascii_lowercase().as_str()) {
        return None;
    }
    let credential_name = name.to_ascii_lowercase().replace('_', "-");
    if credentials.is_some_and(|credentials| credentials.contains(&credential_name)) {
        return Some("the value of a credential that the pod may use by its name");
    }
    let upper = name.to_ascii_uppercase().replace(['-', '.'], "_");
    let suffix = SECRET_NAME_SUFFIXES.iter().find(|suffix| upper.ends_with(**suffix))?;
    // MAX_TOKEN=4096 is a number of tokens; a password may well be a number.
    let is_count = *suffix == "TOKEN" && value.bytes().all(|byte| byte.is_ascii_digit());
    (!is_count).then_some("a secret, as its name says")
}

#[cfg(test)]
mod tests {
    use super::*;

    fn check(name: &str, value: &str) -> Option<InvalidFieldError> {
        check_variable(name, value, Some(&BTreeSet::from(["stripe-live".to_owned()])))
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
        let text = check("KEY", "nova_credential_other").expect("not listed").to_string();
        assert!(text.contains("\"other\"") && text.contains("credentials"), "{text}");
        assert_eq!(check_variable("KEY", "nova_credential_other", None), None, "nobody knows which it may use");
    }
}
