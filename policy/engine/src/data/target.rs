//! Dial targets of egress rules.

use ipnet::IpNet;
use nova_model::host::Host;
use nova_model::protocol::{Mode, Protocol};
use nova_proto::ids::SpiffeId;
use serde::{Deserialize, Serialize};

/// The host pattern for any public host.
pub const ANY_HOST: &str = "*";

/// The destination and connection settings granted by an egress rule.
#[derive(Debug, Clone, PartialEq, Eq, Serialize, Deserialize)]
#[serde(tag = "kind", rename_all = "lowercase", deny_unknown_fields)]
pub enum EgressTarget {
    /// Another workload, reached over mTLS.
    Workload {
        /// ID of the callee.
        workload: String,
        /// Fully qualified name, `<workload>.<tenant>.nova`.
        host: String,
        /// Other host names that refer to the callee.
        aliases: Vec<String>,
        /// The exact SPIFFE ID that the callee must present.
        spiffe_id: SpiffeId,
        /// Port number on the workload's IP.
        port: u16,
        /// Port name in the callee's endpoint.
        port_name: String,
        /// TLS termination mode of the callee's port.
        mode: Mode,
        /// Application protocol of the callee's port.
        protocol: Protocol,
        /// Whether the supervisor terminates TLS initiated by the app.
        #[serde(default, skip_serializing_if = "std::ops::Not::not")]
        intercept: bool,
    },
    /// An external host.
    External {
        /// An exact host name, a wildcard starting with `*.`, or [`ANY_HOST`].
        host: String,
        /// Destination port.
        port: u16,
        /// TLS mode for the upstream connection.
        tls: UpstreamTls,
        /// External CA that must have issued the server certificate. Defaults to the web PKI roots.
        #[serde(default, skip_serializing_if = "Option::is_none")]
        ca: Option<String>,
        /// The SPIFFE ID that the server must present instead of its DNS name. Without `ca`, the node's own trust
        /// bundle verifies it.
        #[serde(default, skip_serializing_if = "Option::is_none")]
        spiffe_id: Option<SpiffeId>,
        /// Private address ranges that the name may resolve to.
        #[serde(default, skip_serializing_if = "Vec::is_empty")]
        addresses: Vec<IpNet>,
        /// Whether the supervisor terminates TLS initiated by the app. `tls` still governs the upstream side.
        #[serde(default, skip_serializing_if = "std::ops::Not::not")]
        intercept: bool,
        /// Whether the app's TLS may omit SNI. If present, SNI must still match the host.
        #[serde(default, skip_serializing_if = "std::ops::Not::not")]
        sni_optional: bool,
        /// Whether the traffic is gRPC, which requires HTTP/2 upstream.
        #[serde(default, skip_serializing_if = "std::ops::Not::not")]
        grpc: bool,
        /// Parent proxy that all traffic must use.
        #[serde(default, skip_serializing_if = "Option::is_none")]
        via: Option<String>,
        /// Treatment of the credentials that the app itself sends.
        #[serde(default, skip_serializing_if = "AppCredentials::is_allow")]
        app_credentials: AppCredentials,
        /// Credentials that requests may use besides the rule's `credential`.
        #[serde(default, skip_serializing_if = "Vec::is_empty")]
        additional_credentials: Vec<String>,
        /// Whether GET and HEAD requests with a body are denied.
        #[serde(default, skip_serializing_if = "std::ops::Not::not")]
        deny_get_body: bool,
        /// Whether the port is a UDP port.
        #[serde(default, skip_serializing_if = "std::ops::Not::not")]
        udp: bool,
    },
    /// An IP literal within a range.
    Cidr {
        /// Range that must contain the address.
        cidr: IpNet,
        /// Destination port.
        port: u16,
        /// Whether the port is a UDP port.
        #[serde(default, skip_serializing_if = "std::ops::Not::not")]
        udp: bool,
    },
}

impl EgressTarget {
    /// Returns whether the supervisor originates TLS to this target and verifies the server.
    pub fn originates_tls(&self) -> bool {
        match self {
            Self::Workload { .. } => true,
            Self::External { tls, .. } => *tls == UpstreamTls::Originate,
            Self::Cidr { .. } => false,
        }
    }

    /// Returns the SPIFFE ID that the server must present, unless it is verified by its DNS name or not at all.
    pub fn spiffe_id(&self) -> Option<&SpiffeId> {
        match self {
            Self::Workload { spiffe_id, .. } => Some(spiffe_id),
            Self::External { spiffe_id, .. } => spiffe_id.as_ref(),
            Self::Cidr { .. } => None,
        }
    }

    /// Returns whether the supervisor terminates the app's own TLS.
    pub fn intercepts(&self) -> bool {
        match self {
            Self::Workload { intercept, .. } | Self::External { intercept, .. } => *intercept,
            Self::Cidr { .. } => false,
        }
    }

    /// Returns how this target's rule treats the app's own credentials.
    pub fn app_credentials(&self) -> AppCredentials {
        match self {
            Self::External { app_credentials, .. } => *app_credentials,
            Self::Workload { .. } | Self::Cidr { .. } => AppCredentials::Allow,
        }
    }

    /// Returns whether this is a workload's port with protocol `tcp`. Its supervisor parses nothing, so the apps can use
    /// their own TLS inside the mTLS connection.
    pub fn is_opaque_port(&self) -> bool {
        matches!(self, Self::Workload { protocol: Protocol::Tcp, .. })
    }

    /// Returns whether this target stands for any public host.
    pub fn is_any_host(&self) -> bool {
        matches!(self, Self::External { host, .. } if host == ANY_HOST)
    }

    /// Returns how closely the target's rule names its hosts.
    pub fn specificity(&self) -> Specificity {
        match self {
            Self::External { host, .. } => Specificity::new(host),
            Self::Workload { .. } | Self::Cidr { .. } => Specificity::Exact,
        }
    }

    /// Returns the credentials that requests may use besides the rule's `credential`.
    pub fn additional_credentials(&self) -> &[String] {
        match self {
            Self::External { additional_credentials, .. } => additional_credentials,
            Self::Workload { .. } | Self::Cidr { .. } => &[],
        }
    }

    /// Returns whether this target is reached over UDP.
    pub fn is_udp(&self) -> bool {
        matches!(self, Self::External { udp: true, .. } | Self::Cidr { udp: true, .. })
    }

    /// Returns whether a connection made for `self` remains valid under `next`.
    ///
    /// The name or domain that matched is irrelevant, and the allowed addresses may grow. All other fields must be
    /// equal, including any added in the future.
    pub fn is_preserved_by(&self, next: &Self) -> bool {
        // The connection may lead to an address that a proxy or VPN hides, to which only a name consents.
        if next.is_any_host() && !self.is_any_host() {
            return false;
        }

        let mut next = next.clone();
        match (self, &mut next) {
            (Self::Workload { aliases, .. }, Self::Workload { aliases: next_aliases, .. }) => {
                next_aliases.clone_from(aliases)
            }
            (
                Self::External { host, tls, addresses, sni_optional, app_credentials, deny_get_body, .. },
                Self::External {
                    host: next_host,
                    tls: next_tls,
                    addresses: next_addresses,
                    sni_optional: still_optional,
                    app_credentials: next_credentials,
                    deny_get_body: still_denied,
                    ..
                },
            ) => {
                // Relaxing a check revokes nothing.
                *still_optional &= *sni_optional;
                *next_credentials = (*next_credentials).max(*app_credentials);
                *still_denied |= *deny_get_body;
                next_host.clone_from(host);

                // Whether the connection may go without TLS also depends on other rules, so the caller checks that.
                if tls.passes_app_tls() && next_tls.passes_app_tls() {
                    *next_tls = *tls;
                }
                if addresses.iter().all(|range| next_addresses.iter().any(|wider| wider.contains(range))) {
                    next_addresses.clone_from(addresses);
                }
            }
            (Self::Cidr { cidr, .. }, Self::Cidr { cidr: next_cidr, .. }) => *next_cidr = *cidr,
            _ => {}
        }

        *self == next
    }

    /// Returns whether this target matches `host` and `port`.
    pub fn covers(&self, host: &Host, port: u16) -> bool {
        let (Self::Workload { port: own, .. } | Self::External { port: own, .. } | Self::Cidr { port: own, .. }) = self;
        port == *own && self.covers_host(host)
    }

    /// Returns whether this target matches `host` on some port. [`ANY_HOST`] names no host, so it matches none.
    pub fn covers_host(&self, host: &Host) -> bool {
        match self {
            Self::Workload { host: name, aliases, .. } => {
                host.as_str() == name || aliases.iter().any(|alias| alias == host.as_str())
            }
            Self::External { host: name, .. } => match name.strip_prefix('*') {
                Some(suffix) => !suffix.is_empty() && host.as_str().ends_with(suffix),
                None => host.as_str() == name,
            },
            Self::Cidr { cidr, .. } => host.address().is_some_and(|address| cidr.contains(&address)),
        }
    }
}

/// How closely a rule names its hosts, from the least to the most specific.
#[derive(Debug, Clone, Copy, PartialEq, Eq, PartialOrd, Ord)]
pub enum Specificity {
    /// A wildcard, with the length of its suffix. That of [`ANY_HOST`] is empty.
    Wildcard(usize),
    /// A host name, a workload or an address range.
    Exact,
}

impl Specificity {
    /// The specificity of [`ANY_HOST`].
    pub const ANY_HOST: Self = Self::Wildcard(0);

    pub(crate) fn new(host_pattern: &str) -> Self {
        host_pattern.strip_prefix('*').map_or(Self::Exact, |suffix| Self::Wildcard(suffix.len()))
    }
}

/// The supervisor's TLS behaviour towards an external host.
#[derive(Debug, Clone, Copy, PartialEq, Eq, Serialize, Deserialize)]
#[serde(rename_all = "lowercase")]
pub enum UpstreamTls {
    /// The app sends plaintext, and the supervisor originates TLS to the host.
    Originate,
    /// Bytes are copied unchanged. [`plaintext_handling`](crate::transport::plaintext_handling) says whether they must
    /// be the app's own TLS.
    Passthrough,
    /// Bytes are copied unchanged, with or without the app's own TLS. This is `tls: none` without an `http` block.
    Optional,
    /// Plaintext HTTP on both sides.
    None,
}

impl UpstreamTls {
    /// Returns whether the app's own TLS is forwarded unread.
    pub fn passes_app_tls(self) -> bool {
        matches!(self, Self::Passthrough | Self::Optional)
    }
}

/// The treatment of credentials that an app puts in its own requests, from the most to the least permissive.
#[derive(Debug, Clone, Copy, Default, PartialEq, Eq, PartialOrd, Ord, Serialize, Deserialize, strum::IntoStaticStr)]
#[serde(rename_all = "lowercase")]
#[strum(serialize_all = "lowercase")]
pub enum AppCredentials {
    /// They are forwarded.
    #[default]
    Allow,
    /// The request is forwarded without them.
    Remove,
    /// The rule does not match the request.
    Deny,
}

impl AppCredentials {
    /// Returns whether requests are forwarded unchecked.
    pub fn is_allow(&self) -> bool {
        *self == Self::Allow
    }
}
