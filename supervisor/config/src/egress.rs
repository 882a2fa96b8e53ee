//! The `[egress]` and `[[proxies]]` sections, which control connections to external hosts.

use std::collections::BTreeSet;
use std::path::PathBuf;

use ipnet::IpNet;
use nova_daemon::config::{Document, InvalidValueError};
use nova_model::host::{Authority, Host};
use toml::de::DeValue;

use crate::url::strip_http_scheme;
use crate::value;

/// The `[egress]` section, with the parent proxies that it and rules can reference.
#[derive(Debug, Clone)]
pub struct EgressConfig {
    /// Whether external hosts may use TLS 1.2.
    pub tls12: bool,
    /// The default parent proxy, for external hosts whose rule has no `via`.
    pub proxy: Option<String>,
    /// Destinations that bypass the default proxy.
    pub direct: Vec<ProxyBypass>,
    pub proxies: Vec<ProxyConfig>,
}

/// A pattern for destinations that bypass the default proxy.
#[derive(Debug, Clone, PartialEq, Eq)]
pub enum ProxyBypass {
    Host(Host),
    /// Every name with this suffix, which starts with a dot.
    Suffix(String),
    /// IP address literals in this range.
    Net(IpNet),
}

impl ProxyBypass {
    /// Returns whether `host` is dialed directly.
    pub fn matches(&self, host: &Host) -> bool {
        match self {
            Self::Host(name) => name == host,
            Self::Suffix(suffix) => host.address().is_none() && host.as_str().ends_with(suffix.as_str()),
            Self::Net(net) => host.address().is_some_and(|address| net.contains(&address)),
        }
    }
}

/// A `[[proxies]]` entry: a parent proxy.
#[derive(Debug, Clone)]
pub struct ProxyConfig {
    /// The name that rules use in `via`.
    pub name: String,
    pub url: ProxyUrl,
    /// PEM file of the CA that issued the proxy's certificate. Defaults to the system roots.
    pub ca: Option<PathBuf>,
    /// A file that contains `user:password`.
    pub credential: Option<PathBuf>,
    /// Whether the proxy may be asked for hosts that no rule names, which it might resolve to private addresses.
    pub allow_any_host: bool,
}

/// The address of a parent proxy.
#[derive(Debug, Clone, PartialEq, Eq)]
pub struct ProxyUrl {
    pub tls: bool,
    pub host: Host,
    pub port: u16,
}

pub(crate) fn parse_egress(document: &Document<'_>) -> EgressConfig {
    let proxies = parse_proxies(document);
    let mut section = document.optional_section("egress");
    let tls12 = section.optional("tls12", value::flag).unwrap_or(true);

    let proxy = section.optional("proxy", value::dns_name);
    if let Some(name) = proxy.as_ref().filter(|name| proxies.iter().all(|proxy| proxy.name != **name)) {
        section.reject("proxy", format!("no [[proxies]] entry is named {name:?}"), "add it, or correct the name");
    }

    let direct = if section.has("proxy") {
        section.list("direct", parse_bypass)
    } else {
        section.reject_without(&["direct"], "proxy");
        Vec::new()
    };

    section.finish();
    EgressConfig { tls12, proxy, direct, proxies }
}

fn parse_proxies(document: &Document<'_>) -> Vec<ProxyConfig> {
    let mut names = BTreeSet::new();
    let mut proxies = Vec::new();
    for mut section in document.tables("proxies") {
        let name = section.required("name", value::dns_name, "set the name that rules use in `via`");
        let url = section.required("url", parse_proxy_url, "use http://host:port or https://host:port");
        let ca = section.optional_file("ca");
        let credential = section.optional_file("credential");
        let allow_any_host = section.optional("allow_any_host", value::flag).unwrap_or(false);

        if ca.is_some() && url.as_ref().is_some_and(|url| !url.tls) {
            section.reject("ca", "has no effect without https://", "remove it, or use an https:// address");
        }
        if let Some(name) = name.as_ref().filter(|name| !names.insert((*name).clone())) {
            section.reject("name", format!("{name:?} is defined twice"), "rename one");
        }

        section.finish();
        if let (Some(name), Some(url)) = (name, url) {
            proxies.push(ProxyConfig { name, url, ca, credential, allow_any_host });
        }
    }

    proxies
}

fn parse_proxy_url(value: &DeValue<'_>) -> Result<ProxyUrl, InvalidValueError> {
    let remedy = "use http://host:port or https://host:port, and put the user and password in the `credential` file";
    let text = value::owned_text(value)?;

    // Do not echo the text, since it may contain a password.
    let (tls, rest) =
        strip_http_scheme(&text).ok_or_else(|| InvalidValueError::new("is neither http:// nor https://", remedy))?;
    let rest = rest.strip_suffix('/').unwrap_or(rest);
    if rest.contains('@') {
        return Err(InvalidValueError::new("contains user information: passwords do not belong in this file", remedy));
    }

    let authority = Authority::parse(rest).ok();
    let host_and_port = authority.and_then(|authority| Some((authority.host().clone(), authority.port()?)));
    let (host, port) = host_and_port
        .ok_or_else(|| InvalidValueError::new(format!("{text:?} does not name a host and a port"), remedy))?;
    Ok(ProxyUrl { tls, host, port })
}

fn parse_bypass(value: &DeValue<'_>) -> Result<ProxyBypass, InvalidValueError> {
    let text = value::owned_text(value)?;
    if text.contains('/') {
        return value::subnet(value).map(ProxyBypass::Net);
    }

    let parse = |name: &str| Host::parse(name).ok();
    let parsed = match text.strip_prefix("*.") {
        Some(suffix) => {
            parse(suffix).filter(|host| host.address().is_none()).map(|host| ProxyBypass::Suffix(format!(".{host}")))
        }
        None => parse(&text).map(ProxyBypass::Host),
    };

    let remedy = "use \"host.example\", \"*.example\" or \"10.0.0.0/8\"";
    parsed.ok_or_else(|| InvalidValueError::new(format!("{text:?} is neither a host nor a network"), remedy))
}
