//! Grants. They are displayed in the syntax of `--allow`.

use std::collections::BTreeSet;
use std::fmt;

use ipnet::IpNet;
use nova_proto::container::HOST_ALIAS;
use serde::{Deserialize, Serialize};

const WORKLOAD_SUFFIX: &str = ".local.nova";
/// The host of a grant for every public host.
pub const ANY_HOST: &str = "*";
/// The default port of `http://`.
pub const HTTP_PORT: u16 = 80;
/// The default port of `https://`.
pub const HTTPS_PORT: u16 = 443;

/// Permission for a workload to reach a destination.
#[derive(Debug, Clone, PartialEq, Eq, Serialize, Deserialize)]
#[serde(deny_unknown_fields)]
pub struct Grant {
    /// The protocol.
    pub scheme: Scheme,
    /// The destination.
    pub to: Destination,
    /// `None` stands for all exposed ports of a workload, or for ports 443 and 80 of a host.
    pub port: Option<u16>,
    /// Empty for all methods.
    #[serde(default, skip_serializing_if = "BTreeSet::is_empty")]
    pub methods: BTreeSet<String>,
    /// A pattern in the rule language.
    pub path: Option<String>,
    /// Changes to the handling of requests.
    #[serde(default, skip_serializing_if = "BTreeSet::is_empty")]
    pub options: BTreeSet<GrantOption>,
    /// Private ranges that the host may resolve to.
    #[serde(default, skip_serializing_if = "BTreeSet::is_empty")]
    pub addresses: BTreeSet<IpNet>,
    /// The MCP tools that may be called, or `*`.
    #[serde(default, skip_serializing_if = "BTreeSet::is_empty")]
    pub tools: BTreeSet<String>,
    /// The allowed MCP methods, besides those that every session needs.
    #[serde(default, skip_serializing_if = "BTreeSet::is_empty")]
    pub mcp_methods: BTreeSet<String>,
}

/// The protocol of a [`Grant`].
#[derive(Debug, Clone, Copy, PartialEq, Eq, Serialize, Deserialize)]
#[serde(rename_all = "snake_case")]
pub enum Scheme {
    /// Any protocol over TCP.
    Tcp,
    /// Any protocol over UDP.
    Udp,
    /// Echo requests.
    Icmp,
    /// HTTP without TLS.
    Http,
    /// HTTP over TLS.
    Https,
}

/// The destination of a [`Grant`].
#[derive(Debug, Clone, PartialEq, Eq, Serialize, Deserialize)]
#[serde(rename_all = "snake_case")]
pub enum Destination {
    /// A workload of this node.
    Workload(WorkloadRef),
    /// A canonical DNS name, which may start with `*.`, or [`ANY_HOST`].
    Host(String),
    /// An IP address or range.
    Range(IpNet),
}

/// A workload as a grant names it. It need not exist.
#[derive(Debug, Clone, Default, PartialEq, Eq, Serialize, Deserialize)]
pub struct WorkloadRef {
    /// Its [short name](crate::WorkloadSpec::short_name).
    pub name: String,
    /// Whether it is written as `NAME.local.nova`, which no alias can take.
    pub is_qualified: bool,
}

/// An option of a [`Grant`].
#[derive(Debug, Clone, Copy, PartialEq, Eq, PartialOrd, Ord, Serialize, Deserialize)]
#[serde(rename_all = "snake_case")]
pub enum GrantOption {
    /// Paths may have empty segments.
    EmptySegments,
    /// Paths may contain `%25`.
    EncodedPercent,
    /// Paths may contain `%2F`.
    EncodedSlash,
    /// Each request is checked, even though all are allowed.
    Inspect,
    /// Paths may have dot segments and unsafe escapes.
    LiteralPaths,
    /// The app's own credentials are removed from requests.
    NoCredentials,
    /// GET and HEAD requests with a body are denied.
    NoGetBody,
    /// A ClientHello needs no server name.
    SniOptional,
    /// Requests may upgrade to a WebSocket.
    Websocket,
}

impl GrantOption {
    /// Every option.
    pub const ALL: [Self; 9] = [
        Self::EmptySegments,
        Self::EncodedPercent,
        Self::EncodedSlash,
        Self::Inspect,
        Self::LiteralPaths,
        Self::NoCredentials,
        Self::NoGetBody,
        Self::SniOptional,
        Self::Websocket,
    ];
    /// The options under which a rule accepts any request that stock clients send.
    pub const ANY_REQUEST: [Self; 4] = [Self::EmptySegments, Self::EncodedPercent, Self::EncodedSlash, Self::Websocket];

    /// Returns its name in `--allow`.
    pub fn as_str(self) -> &'static str {
        match self {
            Self::EmptySegments => "empty_segments",
            Self::EncodedPercent => "encoded_percent",
            Self::EncodedSlash => "encoded_slash",
            Self::Inspect => "inspect",
            Self::LiteralPaths => "literal_paths",
            Self::NoCredentials => "no_credentials",
            Self::NoGetBody => "no_get_body",
            Self::SniOptional => "sni_optional",
            Self::Websocket => "websocket",
        }
    }
}

impl WorkloadRef {
    /// Parses a canonical host name. Returns `None` for an external host.
    pub fn parse(host: &str) -> Option<Self> {
        let qualified = host.strip_suffix(WORKLOAD_SUFFIX);
        let name = qualified.unwrap_or(host);
        if name.contains('.') {
            return None;
        }

        Some(Self { name: name.to_owned(), is_qualified: qualified.is_some() })
    }
}

impl Grant {
    /// Creates a grant for all traffic to a destination.
    pub fn new(scheme: Scheme, to: Destination, port: Option<u16>) -> Self {
        Self {
            scheme,
            to,
            port,
            methods: BTreeSet::new(),
            path: None,
            options: BTreeSet::new(),
            addresses: BTreeSet::new(),
            tools: BTreeSet::new(),
            mcp_methods: BTreeSet::new(),
        }
    }

    /// Returns whether the supervisor decides each request, instead of copying the connection's bytes.
    pub fn is_inspected(&self) -> bool {
        // Plain HTTP has no SNI. Without inspection, the Host header could select any other site at that address.
        let is_plain_site = self.scheme == Scheme::Http && matches!(self.to, Destination::Host(_));
        let has_request_option = self.options.iter().any(|option| *option != GrantOption::SniOptional);
        is_plain_site || has_request_option || !self.methods.is_empty() || self.path.is_some()
    }

    /// Returns whether the supervisor terminates the app's TLS.
    pub fn intercepts(&self) -> bool {
        self.scheme == Scheme::Https && self.is_inspected()
    }

    /// Returns whether the grant allows only MCP messages.
    pub fn is_mcp(&self) -> bool {
        !self.tools.is_empty() || !self.mcp_methods.is_empty()
    }

    /// Returns whether the grant limits what its requests may carry.
    pub fn is_filtered(&self) -> bool {
        self.options.contains(&GrantOption::NoCredentials) || self.options.contains(&GrantOption::NoGetBody)
    }

    /// Returns whether this grant's name or wildcard includes all of `other`'s, on the same port and transport.
    pub fn covers(&self, other: &Self) -> bool {
        let is_same_transport = (self.scheme == Scheme::Udp) == (other.scheme == Scheme::Udp);
        let Destination::Host(name) = &other.to else { return false };
        is_same_transport && self.port == other.port && self.to.includes(name)
    }
}

impl Destination {
    /// Returns whether this name or wildcard matches `name`, which may be a narrower wildcard. [`ANY_HOST`] names no
    /// host or domain, so it includes only itself.
    pub fn includes(&self, name: &str) -> bool {
        let Self::Host(own) = self else { return false };
        own == name || own.strip_prefix('*').is_some_and(|suffix| !suffix.is_empty() && name.ends_with(suffix))
    }

    /// Returns whether this is exactly the host `name`.
    pub fn is_host(&self, name: &str) -> bool {
        matches!(self, Self::Host(own) if own == name)
    }

    /// Returns whether this is [`ANY_HOST`].
    pub fn is_any_host(&self) -> bool {
        self.is_host(ANY_HOST)
    }

    /// Returns whether this is [`HOST_ALIAS`].
    pub fn is_host_alias(&self) -> bool {
        self.is_host(HOST_ALIAS)
    }
}

impl fmt::Display for GrantOption {
    fn fmt(&self, f: &mut fmt::Formatter<'_>) -> fmt::Result {
        f.write_str(self.as_str())
    }
}

impl fmt::Display for WorkloadRef {
    fn fmt(&self, f: &mut fmt::Formatter<'_>) -> fmt::Result {
        let suffix = if self.is_qualified { WORKLOAD_SUFFIX } else { "" };
        write!(f, "{}{suffix}", self.name)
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

        if !self.tools.is_empty() {
            write!(f, " tools={}", join(&self.tools, ","))?;
        }
        if !self.mcp_methods.is_empty() {
            write!(f, " mcp_methods={}", join(&self.mcp_methods, ","))?;
        }
        for option in &self.options {
            write!(f, " {option}")?;
        }
        if !self.addresses.is_empty() {
            write!(f, " addresses={}", join(&self.addresses, ","))?;
        }

        Ok(())
    }
}

fn join(items: impl IntoIterator<Item = impl ToString>, separator: &str) -> String {
    items.into_iter().map(|item| item.to_string()).collect::<Vec<_>>().join(separator)
}
