//! Variables of an app that hold a secret. Whoever reads placements would know it, and so would the app: it stands in the store of the
//! supervisor instead, and a placeholder in the variable.
//!
//! Refused is what is certain: a value that has the form of a secret, or a name that says that its value is one. A path, a reference
//! into a store, a switch or an expression in such a variable is no secret.

use std::collections::BTreeSet;

use nova_daemon::report::Mistake;

/// How the placeholder of a credential starts; its name follows.
pub const PLACEHOLDER: &str = "nova_credential_";

/// What tokens of well-known services start with, of at least [`TOKEN_LENGTH`] characters in all.
const TOKENS: [&str; 12] =
    ["ghp_", "gho_", "ghs_", "ghu_", "github_pat_", "glpat-", "hvs.", "npm_", "rk_live_", "sk_live_", "xoxb-", "xoxp-"];
/// Shorter ones are words that happen to start so.
const TOKEN_LENGTH: usize = 20;
/// What a name ends with whose value is a secret.
const SECRET_NAMES: [&str; 12] = [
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
const REFERENCES: [&str; 6] = ["/", "./", "$", "arn:", "vault:", "file:"];
/// Values of switches such as `ALLOW_EMPTY_PASSWORD`.
const SWITCHES: [&str; 8] = ["true", "false", "yes", "no", "on", "off", "0", "1"];

/// What is wrong with a variable, never with its value in the words. `credentials` are those that the pod may use, if they are known.
pub(super) fn secret_in_variable(name: &str, value: &str, credentials: Option<&BTreeSet<String>>) -> Option<Mistake> {
    let shown: String = name.chars().take(64).collect();
    if let Some(named) = named_credential(value) {
        let is_listed = credentials.is_none_or(|credentials| credentials.contains(named));
        let problem = || format!("variable {shown} stands for credential {named:?}, which the pod may not use");
        return (!is_listed).then(|| Mistake::new("env", problem(), "write its name under credentials as well"));
    }
    let kind = secret_form(value).or_else(|| secret_name(name, value, credentials))?;
    let problem = format!("variable {shown} holds {kind}");
    let remedy = format!(
        "put the value into the credential store, its name under credentials, and write {shown}: {PLACEHOLDER}<name>; if it is no secret, \
         name the variable for what it is"
    );
    Some(Mistake::new("env", problem, remedy))
}

/// The credential of the first placeholder.
fn named_credential(value: &str) -> Option<&str> {
    let (_, rest) = value.split_once(PLACEHOLDER)?;
    let is_letter = |letter: char| letter.is_ascii_lowercase() || letter.is_ascii_digit() || letter == '-';
    rest.split(|letter| !is_letter(letter)).next()
}

/// What a value is that can be nothing but a secret.
fn secret_form(value: &str) -> Option<&'static str> {
    if value.contains("-----BEGIN ") && value.contains("PRIVATE KEY-----") {
        return Some("a private key");
    }
    if has_password(value) {
        return Some("a URL with a password");
    }
    let value = value.trim();
    let is_token = |start: &&str| value.starts_with(*start) && value.len() >= TOKEN_LENGTH && !value.contains(' ');
    TOKENS.iter().any(is_token).then_some("a token of a well-known service")
}

/// `scheme://user:password@host`
fn has_password(value: &str) -> bool {
    let Some((_, rest)) = value.split_once("://") else { return false };
    let authority = rest.split(['/', '?', '#', ' ']).next().unwrap_or_default();
    let Some((user, _)) = authority.rsplit_once('@') else { return false };
    user.split_once(':').is_some_and(|(_, password)| !password.is_empty() && !password.starts_with(['$', '<']))
}

/// What a variable is said to hold, by its name.
fn secret_name(name: &str, value: &str, credentials: Option<&BTreeSet<String>>) -> Option<&'static str> {
    let is_elsewhere = REFERENCES.iter().any(|start| value.starts_with(*start)) || value.contains("://");
    if value.is_empty() || is_elsewhere || SWITCHES.contains(&value.to_ascii_lowercase().as_str()) {
        return None;
    }
    let plain = name.to_ascii_lowercase().replace('_', "-");
    if credentials.is_some_and(|credentials| credentials.contains(&plain)) {
        return Some("the value of a credential that the pod may use by its name");
    }
    let upper = name.to_ascii_uppercase().replace(['-', '.'], "_");
    let end = SECRET_NAMES.iter().find(|end| upper.ends_with(**end))?;
    // MAX_TOKEN=4096 is a number of tokens; a password may well be a number.
    let is_count = *end == "TOKEN" && value.bytes().all(|byte| byte.is_ascii_digit());
    (!is_count).then_some("a secret, as its name says")
}

#[cfg(test)]
mod tests {
    use super::*;

    fn mistake(name: &str, value: &str) -> Option<Mistake> {
        secret_in_variable(name, value, Some(&BTreeSet::from(["stripe-live".to_owned()])))
    }

    #[test]
    fn a_secret_in_a_variable_is_refused_and_never_repeated() {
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
            let mistake = mistake(name, value).expect(name);
            let text = mistake.to_string();
            assert!(text.contains(name) && text.contains("nova_credential_<name>"), "{text}");
            assert!(!text.contains(value), "{text}");
        }
    }

    #[test]
    fn what_is_no_secret_passes_whatever_it_is_called() {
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
            assert_eq!(mistake(name, value), None, "{name}={value}");
        }
    }

    #[test]
    fn a_placeholder_of_a_credential_that_the_pod_may_not_use_is_a_mistake() {
        let text = mistake("KEY", "nova_credential_other").expect("not listed").to_string();
        assert!(text.contains("\"other\"") && text.contains("credentials"), "{text}");
        assert_eq!(secret_in_variable("KEY", "nova_credential_other", None), None, "nobody knows which it may use");
    }
}
