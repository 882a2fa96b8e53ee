//! Parent proxies for reaching external hosts, selected per rule (`via`) or for the whole node.
//!
//! A rule with `via` uses that proxy or fails, and never connects directly. Other rules use `[egress] proxy` unless
//! `direct` covers the host.
//!
//! ```text
//! resolve proxy --> SSRF guard --> connect --> TLS if https:// --> CONNECT host:port --> 2xx
//! ```
//!
//! The proxy resolves the destination name, so the SSRF guard cannot check its addresses. IP literals are checked as
//! usual. A rejection by the proxy appears to the app as an upstream failure, never as a denial by the supervisor.

mod connect;
mod login;

use std::collections::BTreeMap;
use std::net::IpAddr;
use std::path::PathBuf;
use std::sync::Arc;
use std::sync::atomic::{AtomicU64, Ordering};

use arc_swap::ArcSwap;
use nova_audit::{DetailCode, Reason};
use nova_daemon::component::{Component, ReloadError};
use nova_daemon::error_chain::BoxError;
use nova_daemon::file_watch;
use nova_engine::data::EgressTarget;
use nova_identity::{IdentityError, RootSet};
use nova_model::host::{Host, HostKind};
use nova_supervisor_config::{EgressConfig, ProxyBypass, ProxyConfig, ProxyUrl};
use rustls::ClientConfig;

pub(super) use self::connect::open_tunnel;
use self::login::ProxyLogin;
use super::resolve::{CheckedAddrs, MAX_DIAL_ADDRESSES, SourceAddrs};
use super::service::any_address;
use super::{Dialer, UpstreamDialError};
use crate::endpoint::Endpoint;
use crate::net::addressing::Addressing;
use crate::tls::{ALPN_HTTP1, ExternalRoots, TlsVersions, client_config_for_external};

/// An error from loading a parent proxy's configuration.
#[derive(Debug, thiserror::Error)]
pub enum ParentProxyError {
    /// The CA or credential file is unusable.
    #[error("proxy {name}")]
    File { name: String, source: IdentityError },
    #[error("proxy {name}: {} must contain one line of the form user:password, without control characters", path.display())]
    Login { name: String, path: PathBuf },
    #[error("proxy {name}: no currently valid CA certificate to verify it with")]
    Roots { name: String, source: rustls::Error },
}

/// The node's parent proxies.
#[derive(Default)]
pub struct ParentProxies {
    by_name: BTreeMap<String, Arc<ParentProxy>>,
    default: Option<Arc<ParentProxy>>,
    direct: Vec<ProxyBypass>,
}

/// One parent proxy. Its files are reloaded when they change.
pub struct ParentProxy {
    config: ProxyConfig,
    current: ArcSwap<ProxyFiles>,
    /// Incremented on every reload, so that older pooled connections are not reused.
    version: AtomicU64,
}

/// The TLS configuration and login loaded from a proxy's files.
struct ProxyFiles {
    tls: Option<Arc<ClientConfig>>,
    login: Option<ProxyLogin>,
}

impl ParentProxies {
    /// Loads the files of all configured proxies, failing on the first that is unusable.
    pub fn open(config: &EgressConfig) -> Result<Self, ParentProxyError> {
        let open = |config: &ProxyConfig| Ok((config.name.clone(), Arc::new(ParentProxy::open(config)?)));
        let by_name: BTreeMap<_, _> = config.proxies.iter().map(open).collect::<Result<_, _>>()?;
        let default = config.proxy.as_ref().and_then(|name| by_name.get(name).cloned());
        Ok(Self { by_name, default, direct: config.direct.clone() })
    }

    pub fn iter(&self) -> impl Iterator<Item = &Arc<ParentProxy>> {
        self.by_name.values()
    }

    pub(super) fn next_hop(&self, target: &EgressTarget, host: &str) -> NextHop<'_> {
        match target {
            EgressTarget::Workload { .. } => NextHop::Direct,
            EgressTarget::External { via: Some(name), .. } => {
                self.by_name.get(name).map_or(NextHop::Unknown, NextHop::Proxy)
            }
            EgressTarget::External { via: None, .. } | EgressTarget::Cidr { .. } => match &self.default {
                Some(proxy) if !self.is_direct(host) => NextHop::Proxy(proxy),
                _ => NextHop::Direct,
            },
        }
    }

    fn is_direct(&self, host: &str) -> bool {
        let Ok(host) = Host::parse(host) else { return false };
        // Only this node knows the addresses of these names.
        matches!(host.kind(), HostKind::Service { .. } | HostKind::HostService(_))
            || self.direct.iter().any(|direct| direct.matches(&host))
    }
}

impl Dialer {
    /// Resolves the addresses of `parent`. The destination is checked first, since the proxy would dial anything: an IP
    /// literal as usual, but a host name only by its name.
    pub(super) async fn resolve_proxy(
        &self,
        parent: &ParentProxy,
        host: &str,
        port: u16,
        target: &EgressTarget,
        caller: &Endpoint,
        sources: SourceAddrs,
    ) -> Result<CheckedAddrs, UpstreamDialError> {
        // This includes IP literals, since some proxies route a tunnel by the SNI inside it.
        if target.is_any_host() && !parent.config.allow_any_host {
            return Err(UpstreamDialError::from_detail(Reason::NameForbidden, DetailCode::ProxyAnyHost));
        }

        if host.trim_matches(['[', ']']).parse::<IpAddr>().is_ok() {
            let literal = self.resolve_addresses(host, port, target, caller, sources, &mut None).await?.allowed;
            self.wait_for_owners(&literal, target).await?;
            literal.into_iter().try_for_each(|addr| self.ensure_not_workload(addr))?;
        } else {
            Self::check_proxied_name(parent.name(), host, target, caller).await?;
        }

        let resolved = self.resolve_proxy_url(&parent.config.url, caller, sources).await;
        resolved.map_err(|failure| match failure.reason {
            Reason::ResolveFailed => UpstreamDialError::from_detail(Reason::UpstreamProxy, DetailCode::ProxyUnresolved),
            Reason::AddressForbidden => UpstreamDialError {
                reason: Reason::UpstreamProxy,
                detail: Some(DetailCode::ProxyForbiddenAddress),
                ..failure
            },
            _ => failure,
        })
    }

    /// A proxy may have a private address, but never that of one of our own listeners. With loopback routes, calls come
    /// from the host's own address, so the proxy may also run on the host.
    async fn resolve_proxy_url(
        &self,
        ProxyUrl { host, port, .. }: &ProxyUrl,
        caller: &Endpoint,
        sources: SourceAddrs,
    ) -> Result<CheckedAddrs, UpstreamDialError> {
        if self.addressing == Addressing::Routed {
            return self.resolve_addresses(host.as_str(), *port, &any_address(*port), caller, sources, &mut None).await;
        }

        let mut ips = match host.address() {
            Some(ip) => vec![ip],
            None => self.lookup(host.as_str(), caller, sources).await?.addresses.to_vec(),
        };
        ips.truncate(MAX_DIAL_ADDRESSES);
        self.check_configured(&ips, *port)
    }
}

/// Attributes a connection failure to the proxy.
pub(super) fn unreachable(failure: UpstreamDialError) -> UpstreamDialError {
    let reason = if failure.reason == Reason::UpstreamRefused { Reason::UpstreamProxy } else { failure.reason };
    UpstreamDialError { reason, detail: Some(DetailCode::ProxyUnreachable), ..failure }
}

/// How a destination is reached.
pub(super) enum NextHop<'a> {
    Direct,
    Proxy(&'a Arc<ParentProxy>),
    /// The rule names a proxy that is not configured on this node.
    Unknown,
}

impl<'a> NextHop<'a> {
    /// Returns the proxy to use, or `None` for a direct connection.
    pub(super) fn parent(self) -> Result<Option<&'a Arc<ParentProxy>>, UpstreamDialError> {
        match self {
            Self::Direct => Ok(None),
            Self::Proxy(parent) => Ok(Some(parent)),
            Self::Unknown => Err(UpstreamDialError::from_detail(Reason::UpstreamProxy, DetailCode::ProxyUnknown)),
        }
    }
}

impl ParentProxy {
    fn open(config: &ProxyConfig) -> Result<Self, ParentProxyError> {
        let current = ArcSwap::from_pointee(ProxyFiles::read(config)?);
        Ok(Self { config: config.clone(), current, version: AtomicU64::new(0) })
    }

    pub fn name(&self) -> &str {
        &self.config.name
    }

    pub(super) fn version(&self) -> u64 {
        self.version.load(Ordering::Acquire)
    }
}

impl Component for ParentProxy {
    fn name(&self) -> String {
        format!("proxy {}", self.config.name)
    }

    fn watched_files(&self) -> file_watch::FileVersions {
        file_watch::versions(self.config.ca.iter().chain(&self.config.credential).cloned())
    }

    fn reload(&self) -> Result<(), BoxError> {
        let new = ProxyFiles::read(&self.config).map_err(|error| ReloadError::keeping("configuration", error))?;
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
                let text = nova_identity::read_secret(path).map_err(file_error)?;
                let login = ProxyLogin::parse(&text);
                Some(login.ok_or_else(|| ParentProxyError::Login { name: name(), path: path.clone() })?)
            }
        };
        Ok(Self { tls, login })
    }
}
