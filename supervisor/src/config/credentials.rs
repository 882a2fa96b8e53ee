//! `[credentials]`: where the values of credentials are.

use std::path::PathBuf;
use std::time::Duration;

use nova_daemon::config::{Document, InvalidValueError, Section};
use toml::de::DeValue;

use super::value::{self, ParseResult};
use super::{ServiceUrl, ServiceTransport};

/// A thousand nodes with ten credentials each ask a store 330 times a second.
const DEFAULT_REFRESH_INTERVAL: Duration = Duration::from_secs(30);
/// Long enough to repair a store, and short beside the life of a secret that somebody has to take back.
const DEFAULT_MAX_STALE: Duration = Duration::from_hours(1);
/// Where the value of a credential is, each workload's in a folder of its own.
const DEFAULT_PATH_TEMPLATE: &str = "secret/data/nova/{tenant}/{workload}/{name}";

/// `[credentials]`
#[derive(Debug, Clone)]
pub enum CredentialConfig {
    /// Files, the same values for all workloads.
    Files {
        /// A folder with one file per credential.
        dir: PathBuf,
    },
    /// A store that is asked for each workload's own.
    Vault(VaultConfig),
}

/// HashiCorp's Vault, OpenBao, or who answers as they do.
#[derive(Debug, Clone)]
pub struct VaultConfig {
    /// The server; its path is `/`.
    pub url: ServiceUrl,
    /// The user that must serve its Unix socket, unless root does; default: ours.
    pub uid: Option<u32>,
    /// The CA that must vouch for it, PEM; default: the system's.
    pub ca: Option<PathBuf>,
    /// Path of a value in the API of KV version 2, with `{tenant}`, `{workload}` and `{name}`.
    pub path: String,
    /// As whom it is asked.
    pub login: VaultLogin,
    /// How often it is asked.
    pub refresh: Duration,
    /// How long values are used while it does not answer.
    pub max_stale: Duration,
}

/// As whom a store is asked.
#[derive(Debug, Clone, PartialEq, Eq)]
pub enum VaultLogin {
    /// As whoever may open its Unix socket.
    Socket,
    /// With the token in this file.
    Token(PathBuf),
    /// With a JWT-SVID of the supervisor itself.
    Svid {
        /// Where the method `jwt` is mounted: `jwt`.
        mount: String,
        /// Its role.
        role: String,
    },
}

pub(super) fn parse_credentials(document: &Document<'_>, dev: bool) -> Option<CredentialConfig> {
    let mut section = document.optional_section("credentials");
    let config = if section.has("vault") {
        if section.has("dir") {
            section.reject("dir", "stands beside vault", "keep exactly one of dir and vault");
        }
        section.ignore(&["dir"]);
        parse_vault(&mut section, dev).map(CredentialConfig::Vault)
    } else {
        section.reject_without(&["vault_uid", "ca", "path", "token_file", "login", "refresh", "max_stale"], "vault");
        section.ignore(&["vault"]);
        let remedy = "write the path of a folder with one file per credential, each of mode 0400, or add vault";
        section.file("dir", remedy).map(|dir| CredentialConfig::Files { dir })
    };
    section.finish();
    config
}

fn parse_vault(section: &mut Section<'_>, dev: bool) -> Option<VaultConfig> {
    let url = section.optional("vault", value::server_url);
    let uid = section.optional("vault_uid", value::id(0..=u32::MAX - 1));
    let ca = section.optional_file("ca");
    let path = section.optional("path", parse_path_template).unwrap_or_else(|| DEFAULT_PATH_TEMPLATE.to_owned());
    let token = section.optional_file("token_file").map(VaultLogin::Token);
    let login = section.optional("login", parse_login).or(token).unwrap_or(VaultLogin::Socket);
    let refresh = section.optional("refresh", value::duration).unwrap_or(DEFAULT_REFRESH_INTERVAL);
    let max_stale = section.optional("max_stale", value::duration).unwrap_or(DEFAULT_MAX_STALE);
    // The next answer comes a little more than `refresh` after the last one.
    if max_stale < refresh * 2 {
        section.reject("max_stale", "is shorter than twice refresh", "write a longer one, such as \"1h\"");
    }
    if section.has("login") && section.has("token_file") {
        section.reject("login", "stands beside token_file", "keep exactly one of login and token_file");
    }
    let url = url?;
    let has_login = section.has("login") || section.has("token_file");
    if !has_login && !matches!(url.transport, ServiceTransport::Unix(_)) {
        let remedy = "add login = \"jwt/<role>\" or token_file; only a Unix socket knows by itself who asks";
        section.reject("vault", "is asked by nobody in particular", remedy);
    }
    if matches!(url.transport, ServiceTransport::Plain { .. }) && !dev {
        section.reject("vault", "is plaintext", "write https://host:port or unix:///run/x.sock");
    }
    if ca.is_some() && !matches!(url.transport, ServiceTransport::Tls { .. }) {
        section.reject("ca", "has no meaning without https://", "remove it, or write an https:// address into vault");
    }
    if uid.is_some() && !matches!(url.transport, ServiceTransport::Unix(_)) {
        section.reject(
            "vault_uid",
            "has no meaning without unix://",
            "remove it: the store's certificate says who it is",
        );
    }
    Some(VaultConfig { url, uid, ca, path, login, refresh, max_stale })
}

/// Each of the three is a whole segment, so no two credentials have one path.
fn parse_path_template(value: &DeValue<'_>) -> ParseResult<String> {
    let text = value::text(value)?;
    let invalid = |message: String| Err(InvalidValueError::new(message, format!("write a path such as {DEFAULT_PATH_TEMPLATE:?}")));
    let segments: Vec<&str> = text.split('/').collect();
    let placeholders = ["{tenant}", "{workload}", "{name}"];
    if let Some(missing) = placeholders.iter().find(|placeholder| !segments.contains(placeholder)) {
        return invalid(format!("{text:?} has no segment {missing}, so others would get the same value"));
    }
    if !segments.iter().all(|segment| placeholders.contains(segment) || is_segment(segment)) {
        return invalid(format!("{text:?} is not a path without a leading slash"));
    }
    // `vault kv get` leaves it out, so it is forgotten first.
    if !segments.iter().skip(1).any(|segment| *segment == "data") {
        return invalid(format!("{text:?} has no \"data\" behind the mount, as the API of KV version 2 wants it"));
    }
    Ok(text.to_owned())
}

fn parse_login(value: &DeValue<'_>) -> ParseResult<VaultLogin> {
    let text = value::text(value)?;
    let parts = text.rsplit_once('/').filter(|(mount, role)| mount.split('/').all(is_segment) && is_segment(role));
    let login = parts.map(|(mount, role)| VaultLogin::Svid { mount: mount.to_owned(), role: role.to_owned() });
    let remedy = "write the mount of the method jwt and the name of the role: \"jwt/nova-supervisor\"";
    login.ok_or_else(|| InvalidValueError::new(format!("{text:?} is not a mount and a role"), remedy))
}

/// One part of a path that every server reads in the same way.
fn is_segment(text: &str) -> bool {
    let is_allowed = |byte: u8| byte.is_ascii_alphanumeric() || matches!(byte, b'-' | b'_' | b'.');
    !matches!(text, "" | "." | "..") && text.bytes().all(is_allowed)
}

#[cfg(test)]
mod tests {
    use std::path::Path;

    use super::*;

    /// What is read of the section, or what is wrong with it.
    fn read(section: &str) -> Result<Option<CredentialConfig>, String> {
        let text = format!("[credentials]\n{section}");
        let document = Document::new(&text, Path::new("supervisor.toml"));
        let config = parse_credentials(&document, false);
        document.finish().map(|()| config).map_err(|report| report.to_string())
    }

    #[test]
    fn validates_vault_settings() {
        let https = "vault = \"https://vault.example:8200\"\n";
        let token = format!("{https}token_file = \"t\"\n");
        for (section, expected) in [
            (https.to_owned(), "asked by nobody in particular"),
            ("vault = \"http://127.0.0.1:8200\"\ntoken_file = \"t\"".to_owned(), "plaintext"),
            ("vault = \"https://robot:hunter2@vault.example\"\ntoken_file = \"t\"".to_owned(), "holds a user"),
            ("vault = \"https://vault.example/v1\"\ntoken_file = \"t\"".to_owned(), "has a path"),
            (format!("{token}login = \"jwt/x\""), "keep exactly one of login and token_file"),
            (format!("{token}dir = \"secrets\""), "keep exactly one of dir and vault"),
            (format!("{https}login = \"jwt\""), "not a mount and a role"),
            (format!("{token}path = \"secret/data/nova/{{tenant}}/{{name}}\""), "has no segment {workload}"),
            (format!("{token}path = \"secret/data/{{tenant}}-{{workload}}/{{name}}\""), "has no segment {tenant}"),
            (format!("{token}path = \"secret/{{tenant}}/{{workload}}/{{name}}\""), "has no \"data\""),
            (format!("{token}path = \"secret/data/../{{tenant}}/{{workload}}/{{name}}\""), "is not a path"),
            (format!("{token}max_stale = \"59s\""), "shorter than twice refresh"),
            ("vault = \"unix:///run/x.sock\"\nca = \"ca.pem\"".to_owned(), "no meaning without https://"),
            (format!("{token}vault_uid = 100"), "no meaning without unix://"),
            ("dir = \"secrets\"\nlogin = \"jwt/x\"".to_owned(), "no meaning without vault"),
        ] {
            let report = read(&section).expect_err(&section);
            assert!(report.contains(expected) && !report.contains("hunter2"), "{section}: {report}");
        }
        let vault = |section: &str| match read(section) {
            Ok(Some(CredentialConfig::Vault(config))) => Some(config),
            _ => None,
        };
        let config = vault("vault = \"unix:///run/x.sock\"").expect("a Unix socket needs no token");
        assert_eq!((config.url.path.as_str(), config.path.as_str(), config.login), ("/", DEFAULT_PATH_TEMPLATE, VaultLogin::Socket));
        let config = vault(&format!("{https}login = \"team/jwt/nova\"")).expect("a mount may have a folder");
        assert_eq!(config.login, VaultLogin::Svid { mount: "team/jwt".to_owned(), role: "nova".to_owned() });
    }
}
