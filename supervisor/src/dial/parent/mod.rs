//! Parent proxies, through which the node reaches hosts outside: by rule (`via`), or for all hosts.
//!
//! ```text
//! permit --> rule says via? --> that proxy, or none at all: such a rule never goes out directly
//!        \-> [egress] proxy, unless `direct` covers the host
//! proxy: resolve, guard, connect, TLS if it is https:// --> CONNECT host:port --> 2xx: the stream is the host's
//! ```
//! The proxy resolves the name, so our guard cannot check where it leads; a destination given as an address is checked
//! as always. If a proxy refuses, the app sees a failed upstream, never a refusal that looks like ours.

mod connect;
mod login;

use std::collections::BTreeMap;
use std::net::{IpAddr, SocketAddr};
use std::path::PathBuf;
use std::sync::Arc;
use std::sync::atomic::{AtomicU64, Ordering};

use arc_swap::ArcSwap;
use ipnet::IpNet;
use nova_daemon::part::Component;
use nova_daemon::{causes, file_watch};
use nova_engine::data::EgressTarget;
use nova_model::host::Host;
use rustls::ClientConfig;

use super::resolve::SourceAddrs;
use super::{DialFailure, Dialer};
use crate::config::{ProxyBypass, EgressConfig, ProxyConfig, ProxyUrl};
use crate::endpoint::Endpoint;
use crate::identity::{IdentityError, RootSet};
use crate::reason::Reason;
use crate::tls::{ALPN_HTTP1, ExternalRoots, TlsVersions, client_config_for_external};

pub(super) use self::connect::open_tunnel;
use self::login::ProxyLogin;

/// Why a proxy cannot be used as configured.
#[derive(Debug, thiserror::Error)]
pub enum ParentProxyError {
    /// One of its files cannot be used.
    #[error("proxy {name}")]
    File {
        /// The proxy.
        name: String,
        /// What is wrong with the file.
        #[source]
        source: IdentityError,
    },
    /// The credential file holds no login.
    #[error("proxy {name}: {} does not hold one line user:password of visible characters", path.display())]
    Login {
        /// The proxy.
        name: String,
        /// Its file.
        path: PathBuf,
    },
    /// No CA certificate that is valid now vouches for the proxy.
    #[error("proxy {name}: no CA certificate that is valid now vouches for it")]
    Roots {
        /// The proxy.
        name: String,
        /// What the library says.
        #[source]
        source: rustls::Error,
    },
}

/// All proxies of the node.
#[derive(Default)]
pub struct ParentProxies {
    by_name: BTreeMap<String, Arc<ParentProxy>>,
    default: Option<Arc<ParentProxy>>,
    direct: Vec<ProxyBypass>,
}

/// One proxy. When its files change, they are read again.
pub struct ParentProxy {
    config: ProxyConfig,
    current: ArcSwap<ProxyFiles>,
    /// Grows with every change of the files, so that older connections are not used again.
    version: AtomicU64,
}

/// What a proxy's files say.
struct ProxyFiles {
    tls: Option<Arc<ClientConfig>>,
    login: Option<ProxyLogin>,
}

impl ParentProxies {
    /// Reads the files of all proxies.
    ///
    /// # Errors
    /// That of the first proxy that cannot be used.
    pub fn open(config: &EgressConfig) -> Result<Self, ParentProxyError> {
        let open = |config: &ProxyConfig| Ok((config.name.clone(), Arc::new(ParentProxy::open(config)?)));
        let by_name: BTreeMap<_, _> = config.proxies.iter().map(open).collect::<Result<_, _>>()?;
        let default = config.proxy.as_ref().and_then(|name| by_name.get(name).cloned());
        Ok(Self { by_name, default, direct: config.direct.clone() })
    }

    /// What a supervisor with these proxies can do for rules.
    #[must_use]
    pub fn features(&self) -> Vec<Arc<str>> {
        if self.by_name.is_empty() { Vec::new() } else { vec!["via".into()] }
    }

    /// All proxies.
    pub fn iter(&self) -> impl Iterator<Item = &Arc<ParentProxy>> {
        self.by_name.values()
    }

    /// The proxy on the way to a destination, if there is one.
    pub(super) fn next_hop(&self, target: &EgressTarget, host: &str) -> NextHop<'_> {
        let default_hop = || self.default.as_ref().filter(|_| !self.is_direct(host)).map_or(NextHop::Direct, NextHop::Proxy);
        match target {
            EgressTarget::Workload { .. } => NextHop::Direct,
            EgressTarget::External { via: Some(name), .. } => {
                self.by_name.get(name).map_or(NextHop::Unknown, NextHop::Proxy)
            }
            EgressTarget::External { via: None, .. } | EgressTarget::Cidr { .. } => default_hop(),
        }
    }

    fn is_direct(&self, host: &str) -> bool {
        Host::parse(host).is_ok_and(|host| self.direct.iter().any(|direct| direct.matches(&host)))
    }
}

impl Dialer {
    /// The addresses of `parent`. The destination is checked first, since the proxy would dial whatever it is told: an
    /// address as always, but of a name only the name itself, not the addresses that it leads to.
    pub(super) async fn resolve_proxy(
        &self,
        parent: &ParentProxy,
        (host, port): (&str, u16),
        target: &EgressTarget,
        caller: &Endpoint,
        sources: SourceAddrs,
    ) -> Result<Vec<SocketAddr>, DialFailure> {
        if host.trim_matches(['[', ']']).parse::<IpAddr>().is_ok() {
            self.resolve_addresses(host, port, target, caller, sources, &mut None).await?;
        } else {
            Self::check_proxied_name(parent.name(), host, target, caller).await?;
        }
        let url = parent.url();
        // A proxy of the configuration may have a private address, like one that a rule names; never an own listener.
        let any_address = EgressTarget::Cidr { cidr: IpNet::default(), port: url.port };
        let resolved = self.resolve_addresses(url.host.as_str(), url.port, &any_address, caller, sources, &mut None).await;
        resolved.map_err(|failure| match failure.reason {
            Reason::ResolveFailed => DialFailure::from_detail(Reason::UpstreamProxy, UNRESOLVED),
            Reason::AddressForbidden => DialFailure { reason: Reason::UpstreamProxy, detail: FORBIDDEN, ..failure },
            _ => failure,
        })
    }
}

/// The proxy's name does not resolve.
const UNRESOLVED: &str = "proxy_unresolved";
/// The proxy is where nothing outside may be: on loopback, at an own listener.
const FORBIDDEN: &str = "proxy_forbidden_address";
/// The proxy does not accept connections.
const UNREACHABLE: &str = "proxy_unreachable";
/// The rule names a proxy that the node does not have.
const UNKNOWN: &str = "proxy_unknown";

/// The failure to record when a proxy could not be connected to.
pub(super) fn unreachable(failure: DialFailure) -> DialFailure {
    let reason = if failure.reason == Reason::UpstreamRefused { Reason::UpstreamProxy } else { failure.reason };
    DialFailure { reason, detail: UNREACHABLE, ..failure }
}

/// How a destination is reached.
pub(super) enum NextHop<'a> {
    Direct,
    Proxy(&'a Arc<ParentProxy>),
    /// Its rule names a proxy that this node does not have.
    Unknown,
}

impl<'a> NextHop<'a> {
    /// The proxy, if the way leads through one.
    pub(super) fn parent(self) -> Result<Option<&'a Arc<ParentProxy>>, DialFailure> {
        match self {
            Self::Direct => Ok(None),
            Self::Proxy(parent) => Ok(Some(parent)),
            Self::Unknown => Err(DialFailure::from_detail(Reason::UpstreamProxy, UNKNOWN)),
        }
    }
}

impl ParentProxy {
    fn open(config: &ProxyConfig) -> Result<Self, ParentProxyError> {
        let current = ArcSwap::from_pointee(ProxyFiles::read(config)?);
        Ok(Self { config: config.clone(), current, version: AtomicU64::new(0) })
    }

    /// Its name.
    #[must_use]
    pub fn name(&self) -> &str {
        &self.config.name
    }

    pub(super) fn version(&self) -> u64 {
        self.version.load(Ordering::Acquire)
    }

    fn url(&self) -> &ProxyUrl {
        &self.config.url
    }
}

impl Component for ParentProxy {
    fn name(&self) -> String {
        format!("proxy {}", self.config.name)
    }

    fn watched_files(&self) -> file_watch::FileVersions {
        file_watch::versions(self.config.ca.iter().chain(&self.config.credential).cloned())
    }

    fn reload(&self) -> Result<(), String> {
        let result = ProxyFiles::read(&self.config);
        let new =
            result.map_err(|error| format!("what was read before stays in force: {}", causes::format_error_chain(&error)))?;
        self.current.store(Arc::new(new));
        self.version.fetch_add(1, Ordering::Release);
        Ok(())
    }
}

impl ProxyFiles {
    fn read(config: &ProxyConfig) -> Result<Self, ParentProxyError> {
        let name = || config.name.clone();
        let file_error = |source| ParentProxyError::File { name: name(), source };
        let tls = if config.url.tls {
            let roots = match &config.ca {
                None => ExternalRoots::Web,
                Some(path) => ExternalRoots::Custom(Arc::new(RootSet::read(path).map_err(file_error)?)),
            };
            let config = client_config_for_external(&roots, &[ALPN_HTTP1], TlsVersions::Tls12And13);
            Some(config.map_err(|source| ParentProxyError::Roots { name: name(), source })?)
        } else {
            None
        };
        let login = match &config.credential {
            None => None,
            Some(path) => {
                let text = crate::identity::read_secret(path).map_err(file_error)?;
                let login = ProxyLogin::parse(&text);
                Some(login.ok_or_else(|| ParentProxyError::Login { name: name(), path: path.clone() })?)
            }
        };
        Ok(Self { tls, login })
    }
}
