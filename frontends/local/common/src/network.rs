//! The host's proxy settings, which the node takes from the environment of the command that starts it.
//!
//! They reach the daemon through a file, since its children would inherit a password in its environment. There is no
//! standard for the variables, so they are read as curl reads them.

use std::collections::BTreeSet;
use std::fmt;
use std::str::Utf8Error;

use ipnet::IpNet;
use nova_model::host::{Authority, Host, HostError};
use percent_encoding::percent_decode_str;
use serde::{Deserialize, Serialize};
use url::Url;

use crate::home::{Home, StateError, write_private};

/// Set to `1` if the proxy or VPN itself keeps `'*'` away from the intranet.
pub const TRUST_VARIABLE: &str = "NOVA_TRUST_PROXY";
/// The variables that name the proxy, in order of precedence.
const PROXY_VARIABLES: [&str; 2] = ["https_proxy", "HTTPS_PROXY"];
const NO_PROXY_VARIABLES: [&str; 2] = ["no_proxy", "NO_PROXY"];
const RECORD: &str = "node/network.json";
/// The supervisor's limit on `user:password`, in bytes.
const MAX_LOGIN_LEN: usize = 512;

/// The way in which a node reaches external hosts.
#[derive(Default, PartialEq, Eq, Serialize, Deserialize)]
pub struct NetworkSettings {
    /// The parent proxy.
    pub proxy: Option<Proxy>,
    /// The hosts, wildcards and ranges that bypass it.
    pub direct: BTreeSet<String>,
    /// Whether [`TRUST_VARIABLE`] is set.
    pub trusts_proxy: bool,
    /// The variables that select the root certificates. They are kept only to detect a change.
    cert_file: Option<String>,
    cert_dir: Option<String>,
}

/// An HTTP proxy. It is displayed as a URL without the login.
#[derive(PartialEq, Eq, Serialize, Deserialize)]
pub struct Proxy {
    is_tls: bool,
    /// A canonical name or IP address.
    pub host: String,
    /// The TCP port.
    pub port: u16,
    /// `user:password`. Commands and the daemon use an allocator that wipes freed memory.
    pub login: Option<String>,
}

/// A failure to take the network settings from the environment.
#[derive(Debug, thiserror::Error)]
pub enum NetworkError {
    #[error("cannot use HTTPS_PROXY: {0}; set it to http://[USER:PASSWORD@]HOST:PORT, or unset it to connect directly")]
    Proxy(ProxyError),
    #[error(transparent)]
    State(#[from] StateError),
}

/// A proxy's URL is invalid. No variant quotes it, since it may have a password.
#[derive(Debug, thiserror::Error)]
pub enum ProxyError {
    #[error("only HTTP proxies are supported")]
    UnsupportedScheme,
    #[error("it has a path, or a password that is not percent-encoded")]
    HasPath,
    #[error("the port is invalid")]
    InvalidPort,
    #[error("the login is too long, or has invalid characters")]
    InvalidLogin,
    #[error(transparent)]
    Url(#[from] url::ParseError),
    #[error(transparent)]
    Host(#[from] HostError),
    #[error(transparent)]
    Encoding(#[from] Utf8Error),
}

impl NetworkSettings {
    /// Reads the environment of this process.
    ///
    /// # Errors
    /// Fails if the proxy's URL is invalid or unsupported.
    pub fn from_env() -> Result<Self, NetworkError> {
        let mut settings = Self {
            trusts_proxy: variable(TRUST_VARIABLE).is_some_and(|value| value == "1"),
            cert_file: variable("SSL_CERT_FILE"),
            cert_dir: variable("SSL_CERT_DIR"),
            ..Self::default()
        };

        let no_proxy = NO_PROXY_VARIABLES.into_iter().find_map(variable).unwrap_or_default();
        if let Some(url) = PROXY_VARIABLES.into_iter().find_map(variable)
            && no_proxy.trim() != "*"
        {
            let proxy = Proxy::parse(&url).map_err(NetworkError::Proxy)?;

            settings.proxy = Some(proxy);
            settings.direct = parse_no_proxy(&no_proxy);
        }

        Ok(settings)
    }

    /// Returns the settings with which the node was last started.
    pub fn load(home: &Home) -> Result<Self, StateError> {
        home.read_json(RECORD)
    }

    /// Saves the settings of this process for a daemon that is about to start.
    pub(crate) fn capture(home: &Home) -> Result<(), NetworkError> {
        let json = serde_json::to_vec(&Self::from_env()?).map_err(StateError::Json)?;
        write_private(&home.join(RECORD), &json)?;
        Ok(())
    }

    /// Returns the name of a variable whose value differs in `other`.
    pub fn difference(&self, other: &Self) -> Option<&'static str> {
        let Self { proxy, direct, trusts_proxy, cert_file, cert_dir } = other;
        let variables = [
            ("HTTPS_PROXY", self.proxy != *proxy),
            ("NO_PROXY", self.direct != *direct),
            (TRUST_VARIABLE, self.trusts_proxy != *trusts_proxy),
            ("SSL_CERT_FILE", self.cert_file != *cert_file),
            ("SSL_CERT_DIR", self.cert_dir != *cert_dir),
        ];

        variables.into_iter().find_map(|(name, differs)| differs.then_some(name))
    }
}

impl Proxy {
    /// Parses `[SCHEME://][USER[:PASSWORD]@]HOST[:PORT]`. Errors never quote `text`.
    pub fn parse(text: &str) -> Result<Self, ProxyError> {
        let scheme = if text.contains("://") { "" } else { "http://" };
        let url = Url::parse(&format!("{scheme}{}", text.trim()))?;
        if !matches!(url.scheme(), "http" | "https") {
            return Err(ProxyError::UnsupportedScheme);
        }

        // Otherwise, part of a password with `/`, `?` or `#` would be taken for the host, and displayed.
        let has_only_authority = url.path() == "/" && url.query().is_none() && url.fragment().is_none();
        if !has_only_authority {
            return Err(ProxyError::HasPath);
        }

        let authority = Authority::parse(url.host_str().unwrap_or_default())?;
        let port = url.port_or_known_default().filter(|port| *port != 0).ok_or(ProxyError::InvalidPort)?;
        Ok(Self { is_tls: url.scheme() == "https", host: authority.host().to_string(), port, login: login(&url)? })
    }
}

impl fmt::Display for Proxy {
    fn fmt(&self, f: &mut fmt::Formatter<'_>) -> fmt::Result {
        let Self { host, port, .. } = self;
        let scheme = if self.is_tls { "https" } else { "http" };
        if host.contains(':') { write!(f, "{scheme}://[{host}]:{port}") } else { write!(f, "{scheme}://{host}:{port}") }
    }
}

fn variable(name: &str) -> Option<String> {
    std::env::var(name).ok().filter(|value| !value.is_empty())
}

fn login(url: &Url) -> Result<Option<String>, ProxyError> {
    if url.username().is_empty() {
        return Ok(None);
    }

    let encoded = format!("{}:{}", url.username(), url.password().unwrap_or_default());
    let login = percent_decode_str(&encoded).decode_utf8()?;
    let is_valid = login.len() <= MAX_LOGIN_LEN && !login.starts_with(':') && !login.contains(char::is_control);
    if !is_valid {
        return Err(ProxyError::InvalidLogin);
    }

    Ok(Some(login.into_owned()))
}

/// Converts `NO_PROXY` to the supervisor's `direct` list. Entries for other programs, such as `<local>`, match nothing.
fn parse_no_proxy(text: &str) -> BTreeSet<String> {
    let mut direct = BTreeSet::new();
    for entry in text.split([',', ' ']) {
        if let Ok(range) = entry.parse::<IpNet>() {
            direct.insert(range.trunc().to_string());
            continue;
        }

        let Some(host) = parse_no_proxy_host(entry) else { continue };
        match host.address() {
            Some(address) => direct.extend([IpNet::from(address).to_string()]),
            None => direct.extend([host.to_string(), format!("*.{host}")]),
        }
    }

    direct
}

fn parse_no_proxy_host(entry: &str) -> Option<Host> {
    if let Ok(address) = entry.parse::<std::net::IpAddr>() {
        return Some(address.into());
    }

    let authority = Authority::parse(entry.trim_start_matches(['*', '.'])).ok()?;
    Some(authority.host().clone())
}

#[cfg(test)]
mod tests {
    use super::*;

    #[test]
    fn parses_proxy_urls() {
        let cases = [
            ("proxy.test:3128", "http://proxy.test:3128", None),
            ("HTTP://Proxy/", "http://proxy:80", None),
            ("https://corp%5Cme:p%40ss@[::1]", "https://[::1]:443", Some(r"corp\me:p@ss")),
        ];

        for (text, url, login) in cases {
            let proxy = Proxy::parse(text).unwrap();
            assert_eq!(proxy.to_string(), url);
            assert_eq!(proxy.login.as_deref(), login);
        }
    }

    #[test]
    fn errors_hide_password() {
        for text in ["socks5://me:4711@a.test:1", "http://me:4711/x@a.test", "me:4711@a.test:0", "me:4711%0a@a.test"] {
            let error = format!("{:#}", Proxy::parse(text).err().unwrap());
            assert!(!error.contains("4711"), "{error}");
        }
    }

    #[test]
    fn no_proxy_covers_subdomains() {
        let direct = parse_no_proxy(".a.test, *.B.test:8080,,10.1.2.3/8,::1,<local>,10.*");
        assert_eq!(Vec::from_iter(direct), ["*.a.test", "*.b.test", "10.0.0.0/8", "::1/128", "a.test", "b.test"]);
    }
}
