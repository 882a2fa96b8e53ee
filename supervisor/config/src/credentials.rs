//! The `[credentials]` section, which selects the source of credential values.

use std::path::PathBuf;
use std::time::Duration;

use nova_daemon::config::{Document, InvalidValueError, Section};
use toml::de::DeValue;

use crate::value::{self, ParseResult};
use crate::{ServiceTransport, ServiceUrl};

/// At this interval, a thousand nodes with ten credentials each send the store 330 requests per second.
const DEFAULT_REFRESH_INTERVAL: Duration = Duration::from_secs(30);
/// Long enough to repair a store, but short compared with the lifetime of a secret that must be revoked.
const DEFAULT_MAX_STALE: Duration = Duration::from_hours(1);
/// The default path template, which gives each workload its own directory.
const DEFAULT_PATH_TEMPLATE: &str = "secret/data/nova/{tenant}/{workload}/{name}";

/// The source of credential values.
#[derive(Debug, Clone)]
pub enum CredentialConfig {
    /// Files, whose values are shared by all workloads.
    Files {
        /// A directory with one file per credential.
        dir: PathBuf,
    },
    /// A remote store, with separate values for each workload.
    Vault(VaultConfig),
}

/// Settings for HashiCorp Vault, OpenBao or a compatible store.
#[derive(Debug, Clone)]
pub struct VaultConfig {
    /// The server's URL, with path `/`.
    pub url: ServiceUrl,
    /// The UID that must serve the Unix socket, unless root does. Defaults to our own.
    pub uid: Option<u32>,
    /// PEM file of the CA that issued the server's certificate. Defaults to the system roots.
    pub ca: Option<PathBuf>,
    /// KV version 2 API path of a value, with `{tenant}`, `{workload}` and `{name}` placeholders.
    pub path: String,
    pub login: VaultLogin,
    /// Interval at which values are fetched.
    pub refresh: Duration,
    /// How long cached values are used while the store is unavailable.
    pub max_stale: Duration,
}

/// The method of authenticating to the store.
#[derive(Debug, Clone, PartialEq, Eq)]
pub enum VaultLogin {
    /// Implicit: access to the Unix socket authenticates the client.
    Socket,
    /// A token read from this file.
    Token(PathBuf),
    /// The supervisor's own JWT-SVID.
    Svid {
        /// Mount path of the JWT auth method, such as `jwt`.
        mount: String,
        role: String,
    },
}

pub(crate) fn parse_credentials(document: &Document<'_>, dev: bool) -> Option<CredentialConfig> {
    let mut section = document.optional_section("credentials");
    let config = if section.has("vault") {
        if section.has("dir") {
            section.reject("dir", "conflicts with vault", "keep exactly one of dir and vault");
        }
        section.ignore(&["dir"]);
        parse_vault(&mut section, dev).map(CredentialConfig::Vault)
    } else {
        section.reject_without(&["vault_uid", "ca", "path", "token_file", "login", "refresh", "max_stale"], "vault");
        section.ignore(&["vault"]);
        let remedy = "specify a directory with one file per credential, each with mode 0400, or add vault";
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

    // Successive responses arrive slightly more than `refresh` apart.
    if max_stale < refresh * 2 {
        section.reject("max_stale", "is shorter than twice refresh", "use a longer duration, such as \"1h\"");
    }
    if section.has("login") && section.has("token_file") {
        section.reject("login", "conflicts with token_file", "keep exactly one of login and token_file");
    }

    let url = url?;
    let has_login = section.has("login") || section.has("token_file");
    if !has_login && !matches!(url.transport, ServiceTransport::Unix(_)) {
        let remedy = "add login = \"jwt/<role>\" or token_file; only a Unix socket identifies its client implicitly";
        section.reject("vault", "has no authentication method", remedy);
    }

    if matches!(url.transport, ServiceTransport::Plain { .. }) && !dev {
        section.reject("vault", "is plaintext", "use https://host:port or unix:///run/x.sock");
    }
    if ca.is_some() && !matches!(url.transport, ServiceTransport::Tls { .. }) {
        section.reject("ca", "has no effect without https://", "remove it, or set vault to an https:// address");
    }

    if uid.is_some() && !matches!(url.transport, ServiceTransport::Unix(_)) {
        let remedy = "remove it: the store is authenticated by its certificate";
        section.reject("vault_uid", "has no effect without unix://", remedy);
    }

    Some(VaultConfig { url, uid, ca, path, login, refresh, max_stale })
}

/// Parses a path template. Each placeholder must be a whole segment, so that no two credentials share a path.
fn parse_path_template(value: &DeValue<'_>) -> ParseResult<String> {
    let text = value::text(value)?;
    let invalid =
        |message: String| Err(InvalidValueError::new(message, format!("use a path such as {DEFAULT_PATH_TEMPLATE:?}")));

    let segments: Vec<&str> = text.split('/').collect();
    let placeholders = ["{tenant}", "{workload}", "{name}"];
    if let Some(missing) = placeholders.iter().find(|placeholder| !segments.contains(placeholder)) {
        return invalid(format!("{text:?} has no segment {missing}, so different credentials would share a value"));
    }
    if !segments.iter().all(|segment| placeholders.contains(segment) || is_segment(segment)) {
        return invalid(format!("{text:?} is not a path without a leading slash"));
    }

    // A common error, because `vault kv get` omits this segment.
    if !segments.iter().skip(1).any(|segment| *segment == "data") {
        return invalid(format!("{text:?} has no \"data\" after the mount, which the KV version 2 API requires"));
    }

    Ok(text.to_owned())
}

fn parse_login(value: &DeValue<'_>) -> ParseResult<VaultLogin> {
    let text = value::text(value)?;
    let parts = text.rsplit_once('/').filter(|(mount, role)| mount.split('/').all(is_segment) && is_segment(role));
    let login = parts.map(|(mount, role)| VaultLogin::Svid { mount: mount.to_owned(), role: role.to_owned() });
    let remedy = "use the mount of the jwt auth method and the role name: \"jwt/nova-supervisor\"";
    login.ok_or_else(|| InvalidValueError::new(format!("{text:?} is not a mount and a role"), remedy))
}

/// Returns whether `text` is a path segment that every server interprets the same way.
fn is_segment(text: &str) -> bool {
    let is_allowed = |byte: u8| byte.is_ascii_alphanumeric() || matches!(byte, b'-' | b'_' | b'.');
    !matches!(text, "" | "." | "..") && text.bytes().all(is_allowed)
}

#[cfg(test)]
mod tests {
    use std::path::Path;

    use super::*;

    /// Parses `section` as the body of `[credentials]`.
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
            (https.to_owned(), "has no authentication method"),
            ("vault = \"http://127.0.0.1:8200\"\ntoken_file = \"t\"".to_owned(), "plaintext"),
            (
                "vault = \"https://robot:hunter2@vault.example\"\ntoken_file = \"t\"".to_owned(),
                "contains user information",
            ),
            ("vault = \"https://vault.example/v1\"\ntoken_file = \"t\"".to_owned(), "has a path"),
            (format!("{token}login = \"jwt/x\""), "keep exactly one of login and token_file"),
            (format!("{token}dir = \"secrets\""), "keep exactly one of dir and vault"),
            (format!("{https}login = \"jwt\""), "not a mount and a role"),
            (format!("{token}path = \"secret/data/nova/{{tenant}}/{{name}}\""), "has no segment {workload}"),
            (format!("{token}path = \"secret/data/{{tenant}}-{{workload}}/{{name}}\""), "has no segment {tenant}"),
            (format!("{token}path = \"secret/{{tenant}}/{{workload}}/{{name}}\""), "has no \"data\""),
            (format!("{token}path = \"secret/data/../{{tenant}}/{{workload}}/{{name}}\""), "is not a path"),
            (format!("{token}max_stale = \"59s\""), "shorter than twice refresh"),
            ("vault = \"unix:///run/x.sock\"\nca = \"ca.pem\"".to_owned(), "no effect without https://"),
            (format!("{token}vault_uid = 100"), "no effect without unix://"),
            ("dir = \"secrets\"\nlogin = \"jwt/x\"".to_owned(), "no effect without vault"),
        ] {
            let report = read(&section).expect_err(&section);
            assert!(report.contains(expected) && !report.contains("hunter2"), "{section}: {report}");
        }

        let vault = |section: &str| match read(section) {
            Ok(Some(CredentialConfig::Vault(config))) => Some(config),
            _ => None,
        };

        let config = vault("vault = \"unix:///run/x.sock\"").expect("a Unix socket needs no token");
        assert_eq!((config.url.path.as_str(), config.path.as_str()), ("/", DEFAULT_PATH_TEMPLATE));
        assert_eq!(config.login, VaultLogin::Socket);

        let config = vault(&format!("{https}login = \"team/jwt/nova\"")).unwrap();
        assert_eq!(config.login, VaultLogin::Svid { mount: "team/jwt".to_owned(), role: "nova".to_owned() });
    }
}
