//! The HTTP client of a pull.
//!
//! A registry chooses the URLs of its token service and of its redirects. Each must use HTTPS and a public address,
//! or a private one if the registry is on another private host. A registry on this host gets no such trust, because
//! workloads and other users can listen here. A name is resolved once, so connections use the checked addresses.

use std::collections::HashMap;
use std::error::Error;
use std::io::{self, ErrorKind};
use std::net::{IpAddr, SocketAddr, ToSocketAddrs};
use std::sync::atomic::{AtomicBool, Ordering};
use std::sync::{Arc, Mutex, MutexGuard, PoisonError};
use std::time::Duration;

use nix::ifaddrs::{InterfaceAddress, getifaddrs};
use nix::sys::socket::SockaddrStorage;
use nova_daemon::error_chain::BoxError;
use nova_model::ssrf_guard::{AddressGuard, DestinationKind, ForbiddenReason};
use reqwest::blocking::{Client, RequestBuilder, Response};
use reqwest::dns::{Addrs, Name, Resolve, Resolving};
use reqwest::header::{ACCEPT, CONTENT_TYPE, LOCATION, RANGE};
use reqwest::{NoProxy, Proxy, Url, redirect};
use zeroize::Zeroizing;

use crate::tls;

const CONNECT_TIMEOUT: Duration = Duration::from_secs(30);
const READ_TIMEOUT: Duration = Duration::from_secs(60);
/// The limit of Go's HTTP client, and so of Docker.
const MAX_REDIRECTS: usize = 10;
/// Lists the hosts that are exempt from the checks, separated by commas.
const TRUSTED_HOSTS_VARIABLE: &str = "NOVA_PULL_HOSTS";

/// A client for one registry and the servers that it refers to.
pub(crate) struct Transport {
    client: Client,
    resolver: Arc<PinningResolver>,
    registry: Url,
    /// The most private zone that the registry may refer to.
    max_zone: AddressZone,
    has_connected: AtomicBool,
}

/// The kinds of requests in a pull.
#[derive(Clone, Copy)]
pub(crate) enum Request<'a> {
    Get,
    /// Accepts these media types.
    GetAs(&'a str),
    /// Asks for the bytes from this offset on.
    GetFrom(u64),
    Head,
    /// Sends a URL-encoded form. It holds a credential, so redirects are not followed.
    PostForm(&'a str),
}

/// The contents of an `Authorization` header.
#[derive(Clone)]
pub(crate) enum Authorization {
    Anonymous,
    Basic { user: String, password: Zeroizing<String> },
    Bearer(Zeroizing<String>),
}

/// A class of addresses, from the least private to the most.
#[derive(Debug, Clone, Copy, PartialEq, Eq, PartialOrd, Ord)]
enum AddressZone {
    Public,
    Private,
    Host,
    /// Includes the metadata services of clouds.
    LinkLocal,
}

/// The system's resolver, with the first result for each name kept.
#[derive(Default)]
struct PinningResolver(Mutex<HashMap<String, Vec<IpAddr>>>);

/// A request that has no response. Messages omit the URL, which may contain a signature.
#[derive(Debug, thiserror::Error)]
pub enum TransportError {
    #[error("failed to create an HTTP client; check HTTPS_PROXY and SSL_CERT_FILE: {cause}")]
    Client { cause: BoxError },
    #[error("invalid redirect: {cause}")]
    InvalidRedirect { cause: url::ParseError },
    #[error("the registry redirected more than {MAX_REDIRECTS} times")]
    TooManyRedirects,
    #[error("the registry refers to a URL without a host")]
    NoHost,
    #[error(
        "the registry refers to {host}, whose address is not public; if that is expected, set \
         {TRUSTED_HOSTS_VARIABLE}={host}"
    )]
    PrivateAddress { host: String },
    #[error("the registry refers to {host} without HTTPS; if that is expected, set {TRUSTED_HOSTS_VARIABLE}={host}")]
    Insecure { host: String },
    #[error("failed to list the host's addresses: {cause}")]
    Interfaces { cause: nix::Error },
    #[error("failed to reach {host}: {}; set SSL_CERT_FILE to its CA", root_cause(.cause))]
    Certificate { host: String, cause: reqwest::Error },
    #[error("failed to reach {host}: {}", root_cause(.cause))]
    Interrupted { host: String, cause: reqwest::Error },
    #[error("failed to reach {host}: {}; check the network and HTTPS_PROXY", root_cause(.cause))]
    Unreachable { host: String, cause: reqwest::Error },
}

impl Transport {
    pub(crate) fn new(registry: &Url) -> Result<Self, TransportError> {
        Self::with_resolver(registry, Arc::default())
    }

    fn with_resolver(registry: &Url, resolver: Arc<PinningResolver>) -> Result<Self, TransportError> {
        let client = build_client(Arc::clone(&resolver)).map_err(|cause| TransportError::Client { cause })?;

        let zones = zones(registry, &resolver.lookup(bare_host(registry)))?;
        let is_private = zones.iter().all(|zone| matches!(zone, AddressZone::Private | AddressZone::LinkLocal));
        let max_zone = if is_private && !zones.is_empty() { AddressZone::Private } else { AddressZone::Public };

        Ok(Self { client, resolver, registry: registry.clone(), max_zone, has_connected: AtomicBool::new(false) })
    }

    /// Sends a request and follows redirects. Only the origin of `first` receives `authorization`.
    pub(crate) fn send(
        &self,
        first: &Url,
        kind: Request<'_>,
        authorization: &Authorization,
    ) -> Result<Response, TransportError> {
        let mut url = first.clone();
        for _ in 0..=MAX_REDIRECTS {
            self.check(&url)?;

            let request = self.prepare(url.clone(), kind);
            let request = match authorization {
                _ if url.origin() != first.origin() => request,
                Authorization::Anonymous => request,
                Authorization::Basic { user, password } => request.basic_auth(user, Some(password.as_str())),
                Authorization::Bearer(token) => request.bearer_auth(token.as_str()),
            };
            let response = request.send().map_err(|error| self.explain(&url, error))?;
            self.has_connected.store(true, Ordering::Relaxed);

            let is_followed = response.status().is_redirection() && !matches!(kind, Request::PostForm(_));
            let location = response.headers().get(LOCATION).filter(|_| is_followed);
            let Some(location) = location else { return Ok(response) };
            url = url
                .join(&String::from_utf8_lossy(location.as_bytes()))
                .map_err(|cause| TransportError::InvalidRedirect { cause })?;
        }

        Err(TransportError::TooManyRedirects)
    }

    fn prepare(&self, url: Url, kind: Request<'_>) -> RequestBuilder {
        match kind {
            Request::Get => self.client.get(url),
            Request::GetAs(types) => self.client.get(url).header(ACCEPT, types),
            Request::GetFrom(offset) => self.client.get(url).header(RANGE, format!("bytes={offset}-")),
            Request::Head => self.client.head(url),
            Request::PostForm(form) => {
                self.client.post(url).header(CONTENT_TYPE, "application/x-www-form-urlencoded").body(form.to_owned())
            }
        }
    }

    /// Describes a failed request without its URL, which may contain a signature.
    fn explain(&self, url: &Url, error: reqwest::Error) -> TransportError {
        // A registry that has never been reachable is more likely a wrong name or a missing proxy than an outage.
        let was_reachable = self.has_connected.load(Ordering::Relaxed) || !error.is_connect();
        let is_transient = !error.is_builder() && (was_reachable || causes(&error).any(is_disconnect));
        let is_untrusted = causes(&error).any(is_certificate_error);

        let host = url.host_str().unwrap_or_default().to_owned();
        let cause = error.without_url();
        if is_untrusted {
            TransportError::Certificate { host, cause }
        } else if is_transient {
            TransportError::Interrupted { host, cause }
        } else {
            TransportError::Unreachable { host, cause }
        }
    }

    fn check(&self, url: &Url) -> Result<(), TransportError> {
        let host = url.host_str().ok_or(TransportError::NoHost)?;
        let trusted = std::env::var(TRUSTED_HOSTS_VARIABLE).unwrap_or_default();
        if self.is_registry(url) || trusted.split(',').any(|name| name.trim() == host) {
            return Ok(());
        }

        let addresses = self.resolver.peek(bare_host(url));
        let is_within_zone = zones(url, &addresses)?.iter().all(|zone| *zone <= self.max_zone);
        if !is_within_zone {
            return Err(TransportError::PrivateAddress { host: host.to_owned() });
        }
        if url.scheme() != "https" {
            return Err(TransportError::Insecure { host: host.to_owned() });
        }

        self.resolver.pin(bare_host(url), addresses);
        Ok(())
    }

    /// Returns whether the URL has the registry's origin. A loopback registry may use plain HTTP.
    fn is_registry(&self, url: &Url) -> bool {
        let is_same_server = url.host() == self.registry.host() && url.port() == self.registry.port();
        url.origin() == self.registry.origin() || (is_same_server && is_loopback(url))
    }
}

/// Returns whether the URL names this machine regardless of DNS.
pub(crate) fn is_loopback(url: &Url) -> bool {
    let host = url.host_str().unwrap_or_default();
    host == "localhost" || host.parse::<IpAddr>().is_ok_and(|address| address.is_loopback())
}

/// Returns a client that uses the proxy variables as Go does: loopback is direct, and `*.example` means `.example`.
fn build_client(resolver: Arc<PinningResolver>) -> Result<Client, BoxError> {
    // The blocking client applies its timeout to each read.
    let mut builder = Client::builder()
        .user_agent(concat!("nova/", env!("CARGO_PKG_VERSION")))
        .connect_timeout(CONNECT_TIMEOUT)
        .timeout(READ_TIMEOUT)
        .redirect(redirect::Policy::none())
        .tls_backend_preconfigured(tls::client_config()?)
        .dns_resolver(resolver);

    let direct = format!("localhost,127.0.0.0/8,{}", variable("NO_PROXY").unwrap_or_default().replace("*.", "."));
    let proxies = [
        variable("HTTPS_PROXY").map(Proxy::https),
        variable("HTTP_PROXY").map(Proxy::http),
        variable("ALL_PROXY").map(Proxy::all),
    ];
    for proxy in proxies.into_iter().flatten() {
        builder = builder.proxy(proxy?.no_proxy(NoProxy::from_string(&direct)));
    }

    Ok(builder.build()?)
}

/// Returns a proxy variable, which may also be in lower case.
fn variable(name: &str) -> Option<String> {
    [name, &name.to_lowercase()].into_iter().flat_map(std::env::var).find(|value| !value.is_empty())
}

/// Returns the last source of an error. The outer ones of reqwest and hyper say little.
pub(crate) fn root_cause<'a>(error: &'a (dyn Error + 'static)) -> &'a (dyn Error + 'static) {
    error.source().map_or(error, root_cause)
}

/// Also looks inside I/O errors, whose `source` skips the error that they wrap.
fn causes<'a>(error: &'a (dyn Error + 'static)) -> impl Iterator<Item = &'a (dyn Error + 'static)> {
    std::iter::successors(Some(error), |&error| match error.downcast_ref().and_then(io::Error::get_ref) {
        Some(inner) => Some(inner),
        None => error.source(),
    })
}

fn is_certificate_error(error: &(dyn Error + 'static)) -> bool {
    matches!(error.downcast_ref(), Some(rustls::Error::InvalidCertificate(_) | rustls::Error::NoCertificatesPresented))
}

fn is_disconnect(error: &(dyn Error + 'static)) -> bool {
    let kind = error.downcast_ref().map(io::Error::kind);
    matches!(kind, Some(ErrorKind::ConnectionReset | ErrorKind::BrokenPipe | ErrorKind::UnexpectedEof))
}

fn bare_host(url: &Url) -> &str {
    url.host_str().unwrap_or_default().trim_matches(['[', ']'])
}

/// Returns the zone of each address of the URL's host. Only a proxy can reach a name that has none.
fn zones(url: &Url, addresses: &[IpAddr]) -> Result<Vec<AddressZone>, TransportError> {
    // A proxy may resolve these names even if the system does not (RFC 6761, section 6.3).
    if bare_host(url).trim_end_matches('.').rsplit('.').next() == Some("localhost") && addresses.is_empty() {
        return Ok(vec![AddressZone::Host]);
    }

    let interfaces: Vec<_> = getifaddrs().map_err(|cause| TransportError::Interfaces { cause })?.collect();
    let is_name = url.domain().is_some();
    Ok(addresses.iter().map(|address| AddressZone::classify(*address, is_name, &interfaces)).collect())
}

impl AddressZone {
    fn classify(address: IpAddr, is_from_name: bool, interfaces: &[InterfaceAddress]) -> Self {
        let address = address.to_canonical();
        match AddressGuard::default().check(address, DestinationKind::External) {
            _ if interfaces.iter().any(|interface| ip_of(interface.address) == Some(address)) => Self::Host,
            Err(ForbiddenReason::Loopback | ForbiddenReason::Unspecified) => Self::Host,
            Err(ForbiddenReason::LinkLocal | ForbiddenReason::Metadata) => Self::LinkLocal,
            // Some VPN clients resolve every name into this range.
            Err(ForbiddenReason::FakeIp) if is_from_name => Self::Public,
            Err(_) => Self::Private,
            Ok(()) if interfaces.iter().any(|interface| is_ipv6_neighbour(address, interface)) => Self::Private,
            Ok(()) => Self::Public,
        }
    }
}

/// Returns whether `address` is on the interface's IPv6 network, whose addresses are global even in a home.
fn is_ipv6_neighbour(address: IpAddr, interface: &InterfaceAddress) -> bool {
    match (address, ip_of(interface.address), ip_of(interface.netmask)) {
        (IpAddr::V6(address), Some(IpAddr::V6(own)), Some(IpAddr::V6(mask))) => address & mask == own & mask,
        _ => false,
    }
}

fn ip_of(address: Option<SockaddrStorage>) -> Option<IpAddr> {
    let address = address?;
    match address.as_sockaddr_in() {
        Some(v4) => Some(v4.ip().into()),
        None => Some(address.as_sockaddr_in6()?.ip().into()),
    }
}

impl PinningResolver {
    fn lookup(&self, host: &str) -> Vec<IpAddr> {
        self.lock().entry(host.to_owned()).or_insert_with(|| resolve(host)).clone()
    }

    /// Repeats a lookup that has failed. Connections use the result only after [`Self::pin`].
    fn peek(&self, host: &str) -> Vec<IpAddr> {
        let pinned = self.lock().get(host).cloned().unwrap_or_default();
        if pinned.is_empty() { resolve(host) } else { pinned }
    }

    fn pin(&self, host: &str, addresses: Vec<IpAddr>) {
        self.lock().insert(host.to_owned(), addresses);
    }

    fn lock(&self) -> MutexGuard<'_, HashMap<String, Vec<IpAddr>>> {
        self.0.lock().unwrap_or_else(PoisonError::into_inner)
    }
}

#[expect(clippy::disallowed_methods, reason = "a pull blocks, and checks the addresses")]
fn resolve(host: &str) -> Vec<IpAddr> {
    let mut addresses: Vec<_> = (host, 0).to_socket_addrs().into_iter().flatten().map(|address| address.ip()).collect();

    // The fake IPv6 addresses of such a VPN cannot be told from private ones.
    if addresses.iter().any(is_fake_ip) {
        addresses.retain(is_fake_ip);
    }
    addresses
}

fn is_fake_ip(address: &IpAddr) -> bool {
    matches!(AddressGuard::default().check(*address, DestinationKind::External), Err(ForbiddenReason::FakeIp))
}

impl Resolve for PinningResolver {
    fn resolve(&self, name: Name) -> Resolving {
        let addresses = self.lookup(name.as_str());
        Box::pin(async move {
            if addresses.is_empty() {
                return Err(format!("failed to resolve {}", name.as_str()).into());
            }

            let addresses: Addrs = Box::new(addresses.into_iter().map(|address| SocketAddr::new(address, 0)));
            Ok(addresses)
        })
    }
}

#[cfg(test)]
mod tests {
    use super::*;

    fn allows(registry: &str, url: &str) -> bool {
        let resolver = PinningResolver::default();
        for (name, addresses) in [
            ("mixed.test", "11.0.0.3 10.9.9.9"),
            ("local.test", "127.0.0.1 10.9.9.9"),
            ("vpn.test", "198.19.7.7"),
            ("auth.vpn.test", "198.19.7.8"),
        ] {
            resolver.pin(name, addresses.split(' ').map(|address| address.parse().unwrap()).collect());
        }

        let transport = Transport::with_resolver(&registry.parse().unwrap(), resolver.into()).unwrap();
        transport.check(&url.parse().unwrap()).is_ok()
    }

    #[test]
    fn registry_cannot_refer_inward() {
        for host in ["localhost", "0x7f.1", "0.0.0.0", "[::1]", "[::ffff:127.0.0.1]", "10.9.9.9", "mixed.test"] {
            assert!(!allows("https://11.0.0.2", &format!("https://{host}")), "{host}");
        }
        assert!(!allows("https://11.0.0.2", "http://11.0.0.2"));
        assert!(!allows("https://10.9.9.8", "https://127.0.0.1"));
        assert!(!allows("https://localhost:5000", "http://169.254.169.254"));

        assert!(allows("https://11.0.0.2", "https://11.0.0.3"));
        assert!(allows("https://10.9.9.8", "https://mixed.test"));
    }

    #[test]
    fn loopback_registry_has_only_own_origin() {
        for url in ["http://localhost:8200", "https://127.0.0.1:8200", "https://10.9.9.9", "http://11.0.0.3"] {
            assert!(!allows("https://localhost:5000", url), "{url}");
            assert!(!allows("https://local.test:5000", url), "{url}");
        }

        assert!(allows("https://localhost:5000", "http://localhost:5000/token"));
        assert!(allows("https://localhost:5000", "https://11.0.0.3"));
    }

    #[test]
    fn fake_ip_registry_is_public() {
        assert!(allows("https://vpn.test", "https://auth.vpn.test"));
        assert!(!allows("https://vpn.test", "https://10.9.9.9"));
        assert!(!allows("https://vpn.test", "https://198.19.7.9"));
    }
}
