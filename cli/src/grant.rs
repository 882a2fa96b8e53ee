//! The syntax of `--allow`: `[METHOD[,METHOD] ][SCHEME://]DESTINATION[:PORT][/PATH][ OPTION]...`.

use std::collections::BTreeSet;
use std::fmt;
use std::net::IpAddr;
use std::str::FromStr;

use anyhow::{Context, bail, ensure};
use ipnet::IpNet;
use nova_engine::path::Ambiguity;
use nova_model::host::{Host, parse_port};
use serde::{Deserialize, Serialize};

/// The option that allows requests to upgrade to a WebSocket.
pub(crate) const WEBSOCKET: &str = "websocket";
/// The option that accepts a ClientHello without a server name.
pub(crate) const SNI_OPTIONAL: &str = "sni_optional";
/// The option that checks each request, even though all are allowed.
pub(crate) const INSPECT: &str = "inspect";
/// The option that removes the app's own credentials from requests.
pub(crate) const NO_CREDENTIALS: &str = "no_credentials";
/// The option that denies GET and HEAD requests with a body.
pub(crate) const NO_GET_BODY: &str = "no_get_body";
const OPTIONS: [&str; 5] = [WEBSOCKET, SNI_OPTIONAL, INSPECT, NO_CREDENTIALS, NO_GET_BODY];
/// The options under which an `http` block accepts any request that stock clients send.
pub(crate) const ANY_REQUEST: [&str; 4] = ["empty_segments", "encoded_percent", "encoded_slash", WEBSOCKET];
const ADDRESSES: &str = "addresses=";
/// The names of the host under Docker and Podman.
const HOST_ALIASES: [&str; 2] = ["host.docker.internal", "host.containers.internal"];
const WORKLOAD_SUFFIX: &str = ".local.nova";
pub(crate) const HTTP_PORT: u16 = 80;
pub(crate) const HTTPS_PORT: u16 = 443;

/// Permission for a workload to reach a destination. Records store it in the syntax of the flag.
#[derive(Debug, Clone, PartialEq, Eq, Serialize, Deserialize)]
#[serde(try_from = "String", into = "String")]
pub(crate) struct Grant {
    pub(crate) scheme: Scheme,
    pub(crate) to: Destination,
    /// `None` stands for all exposed ports of a workload, or for ports 443 and 80 of a host.
    pub(crate) port: Option<u16>,
    /// Empty for all methods.
    pub(crate) methods: BTreeSet<String>,
    /// A pattern in the rule language.
    pub(crate) path: Option<String>,
    /// [`OPTIONS`] and the rule language's options for ambiguous paths.
    pub(crate) options: BTreeSet<&'static str>,
    /// Private ranges that the host may resolve to.
    pub(crate) addresses: BTreeSet<IpNet>,
}

#[derive(Debug, Clone, Copy, PartialEq, Eq)]
pub(crate) enum Scheme {
    Tcp,
    Udp,
    Icmp,
    Http,
    Https,
}

#[derive(Debug, Clone, PartialEq, Eq)]
pub(crate) enum Destination {
    Workload(WorkloadRef),
    /// A canonical DNS name, which may start with `*.`.
    Host(String),
    Range(IpNet),
}

/// A workload as a grant names it. It need not exist.
#[derive(Debug, Clone, Default, PartialEq, Eq)]
pub(crate) struct WorkloadRef {
    /// The name of a service, or of a workload of `nova run`.
    pub(crate) name: String,
    pub(crate) scope: Scope,
}

/// The workloads among which a name is looked up.
#[derive(Debug, Clone, Default, PartialEq, Eq)]
pub(crate) enum Scope {
    /// `NAME`: the caller's project, or the workloads of `nova run` if it has none.
    #[default]
    Own,
    /// `NAME.local.nova`: the workloads of `nova run`.
    Standalone,
    /// `NAME.PROJECT.local.nova`.
    Project(String),
}

impl WorkloadRef {
    /// Parses a canonical host name. Returns `None` for an external host.
    pub(crate) fn parse(host: &str) -> Option<Self> {
        let labels: Vec<_> = host.strip_suffix(WORKLOAD_SUFFIX).unwrap_or(host).split('.').collect();
        let scope = match (labels.as_slice(), host.ends_with(WORKLOAD_SUFFIX)) {
            ([_], false) => Scope::Own,
            ([_], true) => Scope::Standalone,
            ([_, project], true) => Scope::Project((*project).to_owned()),
            _ => return None,
        };
        Some(Self { name: labels[0].to_owned(), scope })
    }

    /// Returns the project that this refers to for a caller in the project `own`.
    pub(crate) fn project<'a>(&'a self, own: Option<&'a str>) -> Option<&'a str> {
        match &self.scope {
            Scope::Own => own,
            Scope::Standalone => None,
            Scope::Project(project) => Some(project),
        }
    }
}

impl Grant {
    pub(crate) fn new(scheme: Scheme, to: Destination, port: Option<u16>) -> Self {
        Self {
            scheme,
            to,
            port,
            methods: BTreeSet::new(),
            path: None,
            options: BTreeSet::new(),
            addresses: BTreeSet::new(),
        }
    }

    /// Returns whether the supervisor decides each request, instead of copying the connection's bytes.
    pub(crate) fn is_inspected(&self) -> bool {
        // Plain HTTP has no SNI. Without inspection, the Host header could select any other site at that address.
        let is_plain_site = self.scheme == Scheme::Http && matches!(self.to, Destination::Host(_));
        let has_request_option = self.options.iter().any(|option| *option != SNI_OPTIONAL);
        is_plain_site || has_request_option || !self.methods.is_empty() || self.path.is_some()
    }

    pub(crate) fn intercepts(&self) -> bool {
        self.scheme == Scheme::Https && self.is_inspected()
    }

    /// Returns whether the grant limits what its requests may carry.
    pub(crate) fn is_filtered(&self) -> bool {
        self.options.contains(NO_CREDENTIALS) || self.options.contains(NO_GET_BODY)
    }

    /// Returns whether this grant's name or wildcard includes all of `other`'s, on the same port and transport.
    pub(crate) fn covers(&self, other: &Self) -> bool {
        let is_same_transport = (self.scheme == Scheme::Udp) == (other.scheme == Scheme::Udp);
        let Destination::Host(name) = &other.to else { return false };
        is_same_transport && self.port == other.port && self.to.includes(name)
    }

    fn read_option(&mut self, word: &str) -> anyhow::Result<()> {
        if let Some(list) = word.strip_prefix(ADDRESSES) {
            for text in list.split(',') {
                let range = parse_range(text).with_context(|| format!("{text:?} is not an IP range"))?;
                self.addresses.insert(range);
            }
            return Ok(());
        }

        let known = [OPTIONS.as_slice(), &Ambiguity::ALL.map(Ambiguity::option)].concat();
        let Some(option) = known.iter().find(|option| **option == word) else {
            bail!("unknown option {word:?}; the options are {ADDRESSES}CIDR, {}", known.join(", "));
        };

        self.options.insert(option);
        Ok(())
    }

    /// Rejects the combinations that have no rule. The compiler checks the rest.
    fn check(&self) -> anyhow::Result<()> {
        let is_http = matches!(self.scheme, Scheme::Http | Scheme::Https);
        let is_host = matches!(self.to, Destination::Host(_));
        ensure!(is_http || !self.is_inspected(), "methods, paths and request options need http:// or https://");
        ensure!(is_host || self.addresses.is_empty(), "addresses apply only to a host name");
        ensure!(is_host || !self.is_filtered(), "{NO_CREDENTIALS} and {NO_GET_BODY} apply only to a host name");
        ensure!(
            !self.options.contains(SNI_OPTIONAL) || is_host && self.scheme != Scheme::Udp && !self.is_inspected(),
            "{SNI_OPTIONAL} applies only to TCP connections to a host name, without a method or path"
        );

        match (&self.to, self.scheme, self.port) {
            (Destination::Range(IpNet::V4(_)), Scheme::Icmp, None) => Ok(()),
            (_, Scheme::Icmp, _) => bail!("icmp:// takes an IPv4 address or range, without a port"),
            (Destination::Workload(_), Scheme::Https, _) => {
                bail!("call workloads with http://; nova adds mutual TLS. For an app with its own TLS, allow NAME:PORT")
            }
            (Destination::Workload(_), Scheme::Udp, _) => bail!("UDP between workloads is not supported"),
            (Destination::Range(_), _, None) | (_, Scheme::Udp, None) => bail!("the port is missing"),
            (Destination::Range(_), ..) if self.intercepts() => bail!("inspecting HTTPS needs a host name"),
            _ => Ok(()),
        }
    }
}

impl Destination {
    /// Classifies a literal host. A name with a single label is a workload.
    pub(crate) fn from_host(host: &Host) -> anyhow::Result<Self> {
        ensure!(
            !host.is_special_name() && !HOST_ALIASES.contains(&host.as_str()),
            "{host} cannot be granted, since workloads cannot reach this machine or a metadata service; run a local \
             server as a workload, and allow it by name"
        );

        Ok(match (host.address(), WorkloadRef::parse(host.as_str())) {
            (Some(address), _) => Self::Range(address.into()),
            (None, Some(workload)) => Self::Workload(workload),
            (None, None) => Self::Host(host.to_string()),
        })
    }

    /// Returns whether this name or wildcard matches `name`, which may be a narrower wildcard.
    pub(crate) fn includes(&self, name: &str) -> bool {
        let Self::Host(own) = self else { return false };
        own == name || own.strip_prefix('*').is_some_and(|suffix| name.ends_with(suffix))
    }
}

impl FromStr for Destination {
    type Err = anyhow::Error;

    fn from_str(text: &str) -> anyhow::Result<Self> {
        if let Some(range) = parse_range(text) {
            return Ok(Self::Range(range));
        }

        ensure!(!text.contains('/'), "{text:?} is not an IP range, and a path needs http:// or https://");
        match text.strip_prefix("*.") {
            Some(domain) => Ok(Self::Host(format!("*.{}", Host::parse(domain)?))),
            None => Self::from_host(&Host::parse(text)?),
        }
    }
}

impl FromStr for Grant {
    type Err = anyhow::Error;

    fn from_str(text: &str) -> anyhow::Result<Self> {
        let words: Vec<&str> = text.split_whitespace().collect();
        let (methods, target, options) = match words.as_slice() {
            [methods, target, options @ ..] if target.contains("://") => (Some(*methods), *target, options),
            [method, _, ..] if method.bytes().all(|byte| byte.is_ascii_uppercase() || byte == b',') => {
                bail!("a method needs a URL that starts with http:// or https://")
            }
            [target, options @ ..] => (None, *target, options),
            [] => bail!("the destination is missing"),
        };

        let mut grant = parse_target(target)?;
        grant.methods = methods.iter().flat_map(|list| list.split(',')).map(str::to_ascii_uppercase).collect();
        for word in options {
            grant.read_option(word)?;
        }

        grant.check()?;
        Ok(grant)
    }
}

fn parse_target(target: &str) -> anyhow::Result<Grant> {
    let (name, rest) = target.split_once("://").unwrap_or(("tcp", target));
    let (scheme, default_port) = match name {
        "tcp" => (Scheme::Tcp, None),
        "udp" => (Scheme::Udp, None),
        "icmp" => (Scheme::Icmp, None),
        "http" | "ws" => (Scheme::Http, Some(HTTP_PORT)),
        "https" | "wss" => (Scheme::Https, Some(HTTPS_PORT)),
        _ => bail!("unknown scheme {name:?}; write HOST:PORT for any protocol over TCP"),
    };

    let (authority, path) = match rest.find('/') {
        Some(slash) if default_port.is_some() => rest.split_at(slash),
        _ => (rest, ""),
    };
    ensure!(!path.contains(['?', '#']), "rules do not match a query or fragment, so remove it");

    let (host, port) = match authority.rsplit_once(':') {
        Some((host, port)) if !authority.ends_with(']') => (host, Some(parse_port(port)?)),
        _ => (authority, default_port),
    };

    let bracketed = host.strip_prefix('[').and_then(|rest| rest.strip_suffix(']'));
    ensure!(bracketed.is_some() || !host.contains(':'), "an IPv6 address needs brackets");

    let destination = bracketed.unwrap_or(host).parse()?;
    ensure!(port.is_some() || name != "tcp" || target == rest, "the port is missing");

    let mut grant = Grant::new(scheme, destination, port);
    if !path.is_empty() {
        grant.path = Some(path.to_owned());
    }
    if Ambiguity::EscapedSlash.is_in(path) {
        grant.options.insert(Ambiguity::EscapedSlash.option());
    }
    if name.starts_with("ws") {
        grant.options.insert(WEBSOCKET);
    }

    Ok(grant)
}

fn parse_range(text: &str) -> Option<IpNet> {
    text.parse().ok().or_else(|| text.parse::<IpAddr>().ok().map(IpNet::from))
}

impl fmt::Display for WorkloadRef {
    fn fmt(&self, f: &mut fmt::Formatter<'_>) -> fmt::Result {
        match &self.scope {
            Scope::Own => f.write_str(&self.name),
            Scope::Standalone => write!(f, "{}{WORKLOAD_SUFFIX}", self.name),
            Scope::Project(project) => write!(f, "{}.{project}{WORKLOAD_SUFFIX}", self.name),
        }
    }
}

impl fmt::Display for Destination {
    fn fmt(&self, f: &mut fmt::Formatter<'_>) -> fmt::Result {
        match self {
            Self::Workload(workload) => workload.fmt(f),
            Self::Host(name) => f.write_str(name),
            Self::Range(range) => {
                let is_address = range.prefix_len() == range.max_prefix_len();
                let text = if is_address { range.addr().to_string() } else { range.to_string() };
                if range.addr().is_ipv6() { write!(f, "[{text}]") } else { f.write_str(&text) }
            }
        }
    }
}

impl fmt::Display for Grant {
    fn fmt(&self, f: &mut fmt::Formatter<'_>) -> fmt::Result {
        if !self.methods.is_empty() {
            write!(f, "{} ", join(&self.methods, ","))?;
        }

        let (prefix, default_port) = match self.scheme {
            Scheme::Tcp => ("", None),
            Scheme::Udp => ("udp://", None),
            Scheme::Icmp => ("icmp://", None),
            Scheme::Http => ("http://", Some(HTTP_PORT)),
            Scheme::Https => ("https://", Some(HTTPS_PORT)),
        };

        write!(f, "{prefix}{}", self.to)?;
        if let Some(port) = self.port
            && self.port != default_port
        {
            write!(f, ":{port}")?;
        }
        f.write_str(self.path.as_deref().unwrap_or_default())?;

        for option in &self.options {
            write!(f, " {option}")?;
        }
        if !self.addresses.is_empty() {
            write!(f, " {ADDRESSES}{}", join(&self.addresses, ","))?;
        }

        Ok(())
    }
}

pub(crate) fn join(items: impl IntoIterator<Item = impl ToString>, separator: &str) -> String {
    items.into_iter().map(|item| item.to_string()).collect::<Vec<_>>().join(separator)
}

impl TryFrom<String> for Grant {
    type Error = anyhow::Error;

    fn try_from(text: String) -> anyhow::Result<Self> {
        text.parse()
    }
}

impl From<Grant> for String {
    fn from(grant: Grant) -> Self {
        grant.to_string()
    }
}
