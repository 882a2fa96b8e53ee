//! DNS resolution for host names that the policy has already allowed.

use std::io;
use std::net::{IpAddr, SocketAddr};
use std::sync::Arc;
use std::time::Duration;

use futures_util::StreamExt;
use futures_util::stream::FuturesUnordered;
use hickory_resolver::config::{ConnectionConfig, NameServerConfig, ResolverConfig as HickoryConfig, ResolverOpts};
use hickory_resolver::lookup::Lookup;
use hickory_resolver::net::{DnsError, NetError};
use hickory_resolver::proto::rr::{Name, RData, Record, RecordType};
use nova_audit::DetailCode;
use nova_supervisor_config::{DnsSource, ResolverConfig};
use tokio::sync::watch;

use super::dns_health::DnsHealth;
use super::dns_sockets::ServerSockets;
use super::hosts::StaticHosts;
use super::name_servers::NameServers;
use crate::cause::log_cause;

/// How long to wait for the second address family once the first has resolved.
///
/// RFC 8305, section 3 recommends 50 ms, but a busy server may take longer on a cache miss.
const RESOLUTION_DELAY: Duration = Duration::from_millis(500);
/// Maximum TTL when the query for one family failed or timed out, since that family may be the only one that works on
/// this node.
const MAX_PARTIAL_TTL: Duration = Duration::from_secs(1);
/// The next server is also queried after the lookup timeout divided by this value.
///
/// Slow servers are not remembered. Otherwise one guest's slow name would divert all other guests' queries to a server
/// that may not know their names.
const STAGGER_DIVISOR: u32 = 10;

type Client = hickory_resolver::Resolver<ServerSockets>;

/// The node's static names and DNS settings. It has no cache: endpoints cache their own results.
pub struct Resolver {
    hosts: Arc<StaticHosts>,
    health: Arc<DnsHealth>,
    servers: watch::Receiver<Arc<[SocketAddr]>>,
    bind: Option<DnsSource>,
    timeout: Duration,
}

/// DNS clients for one workload, with the servers that were current at their creation.
#[derive(Clone)]
pub struct WorkloadResolver {
    health: Arc<DnsHealth>,
    /// One client per server, in configured order. A shared hickory client would query two servers at once and take the
    /// first response, even a failure.
    servers: Vec<Client>,
    timeout: Duration,
}

/// The address families to query, which are those in which the workload has an address.
#[derive(Debug, Clone, Copy, PartialEq, Eq)]
pub struct AddressFamilies {
    /// A records.
    pub v4: bool,
    /// AAAA records.
    pub v6: bool,
}

/// The result of a successful lookup.
#[derive(Debug, Default)]
pub struct ResolvedAddrs {
    /// Never empty.
    pub addresses: Vec<IpAddr>,
    /// The final CNAME target, if any, as sent by the server.
    pub canonical: Option<String>,
    /// How long the result may be cached.
    pub ttl: Duration,
}

/// The reason a lookup returned no addresses.
#[derive(Debug, Clone, Copy, PartialEq, Eq)]
pub enum LookupError {
    /// The name does not exist (NXDOMAIN).
    NoName,
    /// The name exists but has no records for the requested families.
    NoAddress,
    /// The server returned an error or could not be reached.
    ServerFailed,
    /// The response was malformed or unusable.
    BadResponse,
    TimedOut,
    /// No server is configured, and the name is not in `hosts`.
    NoServer,
}

impl LookupError {
    /// Returns the label used in logs and health reports.
    pub fn as_str(self) -> &'static str {
        self.detail().as_str()
    }

    /// Returns the detail for the audit record.
    pub fn detail(self) -> DetailCode {
        match self {
            Self::NoName => DetailCode::DnsNoName,
            Self::NoAddress => DetailCode::DnsNoAddress,
            Self::ServerFailed => DetailCode::DnsServerFailed,
            Self::BadResponse => DetailCode::DnsBadAnswer,
            Self::TimedOut => DetailCode::DnsTimeout,
            Self::NoServer => DetailCode::DnsNoServer,
        }
    }

    /// Returns whether the error concerns the server rather than the name, so that another server or a retry may
    /// succeed.
    fn is_server_error(self) -> bool {
        !matches!(self, Self::NoName | Self::NoAddress)
    }
}

impl Resolver {
    pub fn new(
        config: &ResolverConfig,
        servers: &NameServers,
        hosts: Arc<StaticHosts>,
        health: Arc<DnsHealth>,
    ) -> Self {
        Self { hosts, health, servers: servers.subscribe(), bind: config.bind, timeout: config.timeout }
    }

    /// Returns the resolver for one workload. `source` returns the workload's address in the family of a server.
    pub fn for_workload(&self, source: impl Fn(IpAddr) -> Option<IpAddr>) -> WorkloadResolver {
        let addresses = Arc::clone(&self.servers.borrow());
        let servers = addresses.iter().filter_map(|server| self.client(*server, source(server.ip()))).collect();
        WorkloadResolver { health: Arc::clone(&self.health), servers, timeout: self.timeout }
    }

    fn client(&self, server: SocketAddr, workload_ip: Option<IpAddr>) -> Option<Client> {
        let bind = match self.bind {
            None => None,
            Some(DnsSource::Address(source)) => Some(source),
            Some(DnsSource::Workload) => Some(workload_ip?),
        };

        let client = build_client(server, bind, self.timeout);
        client.inspect_err(|error| log_cause!(error, %server, "failed to create a DNS client")).ok()
    }

    pub(crate) fn has_servers(&self) -> bool {
        !self.servers.borrow().is_empty()
    }

    /// Returns the statically configured addresses for `name`, which take the place of a DNS lookup.
    pub(crate) fn static_addresses(&self, name: &str) -> Option<Vec<IpAddr>> {
        self.hosts.get(name)
    }
}

impl WorkloadResolver {
    /// Resolves `name` with one query per address family and no search domains.
    ///
    /// Fails only if neither family yields an address.
    pub async fn lookup(&self, name: &str, families: AddressFamilies) -> Result<ResolvedAddrs, LookupError> {
        let query = async |record_type: RecordType, enabled: bool| {
            if !enabled {
                return Err(LookupError::NoAddress);
            }
            to_addresses(name, &self.query(name, record_type).await?)
        };

        let (v4, v6) = join_families(query(RecordType::A, families.v4), query(RecordType::AAAA, families.v6)).await;
        let result = match (v4, v6) {
            (Ok(v4), Ok(v6)) => {
                let addresses = [v6.addresses, v4.addresses].concat();
                Ok(ResolvedAddrs { addresses, canonical: v4.canonical.or(v6.canonical), ttl: v4.ttl.min(v6.ttl) })
            }
            (Ok(partial), Err(error)) | (Err(error), Ok(partial)) if error.is_server_error() => {
                Ok(ResolvedAddrs { ttl: partial.ttl.min(MAX_PARTIAL_TTL), ..partial })
            }
            (Ok(partial), Err(_)) | (Err(_), Ok(partial)) => Ok(partial),
            (Err(v4), Err(v6)) => Err(if families.v4 { v4 } else { v6 }),
        };

        let failure = result.as_ref().err().copied().filter(|error| error.is_server_error());
        self.health.record(name, failure.map(LookupError::as_str));
        result
    }

    /// Returns the records of `name` that have `record_type`, without aliases or additional records.
    pub(crate) async fn lookup_records(&self, name: &str, record_type: RecordType) -> Result<Vec<Record>, LookupError> {
        let lookup = self.query(name, record_type).await?;
        Ok(lookup.answers().iter().filter(|record| record.record_type() == record_type).cloned().collect())
    }

    async fn query(&self, name: &str, record_type: RecordType) -> Result<Lookup, LookupError> {
        let result = tokio::time::timeout(self.timeout, self.query_servers(name, record_type)).await;
        result.unwrap_or(Err(LookupError::TimedOut))
    }

    /// Queries the servers in order, with staggered starts, until one gives a definitive answer.
    async fn query_servers(&self, name: &str, record_type: RecordType) -> Result<Lookup, LookupError> {
        let mut remaining = self.servers.iter();
        let mut in_flight = FuturesUnordered::new();
        let mut last_error = LookupError::NoServer;
        loop {
            if let Some(server) = remaining.next() {
                in_flight.push(query_server(server, name, record_type));
            }
            tokio::select! {
                result = in_flight.next() => match result {
                    None => return Err(last_error),
                    Some(Err(error)) if error.is_server_error() => last_error = error,
                    Some(result) => return result,
                },
                () = tokio::time::sleep(self.timeout / STAGGER_DIVISOR), if remaining.len() > 0 => {}
            }
        }
    }
}

async fn query_server(dns: &Client, name: &str, record_type: RecordType) -> Result<Lookup, LookupError> {
    // The trailing dot makes the name absolute, so a search domain cannot turn an allowed name into another.
    let absolute = Name::from_ascii(format!("{name}.")).map_err(|_| LookupError::NoName)?;
    dns.lookup(absolute, record_type).await.map_err(|error| {
        log_cause!(&error, name, %record_type, "DNS lookup failed");
        classify_error(&error)
    })
}

fn to_addresses(name: &str, lookup: &Lookup) -> LookupResult {
    let addresses: Vec<_> = lookup.answers().iter().filter_map(|record| record.data.ip_addr()).collect();
    if addresses.is_empty() {
        return Err(LookupError::NoAddress);
    }

    let canonical = canonical_name(lookup);
    tracing::debug!(name, alias_of = canonical, ?addresses, "name resolved");
    let ttl = lookup.answers().iter().map(|record| record.ttl).min().unwrap_or(0);
    Ok(ResolvedAddrs { addresses, canonical, ttl: Duration::from_secs(ttl.into()) })
}

/// Returns the final CNAME target in ASCII, without the trailing dot. DNS limits it to 255 bytes.
fn canonical_name(lookup: &Lookup) -> Option<String> {
    lookup.answers().iter().rev().find_map(|record| match &record.data {
        RData::CNAME(target) => Some(target.to_ascii().trim_end_matches('.').to_owned()),
        _ => None,
    })
}

fn classify_error(error: &NetError) -> LookupError {
    match error {
        NetError::Timeout => LookupError::TimedOut,
        NetError::Dns(DnsError::NoRecordsFound(_)) if error.is_nx_domain() => LookupError::NoName,
        NetError::Dns(DnsError::NoRecordsFound(_)) => LookupError::NoAddress,
        NetError::Dns(DnsError::ResponseCode(_)) | NetError::Io(_) | NetError::NoConnections | NetError::Busy => {
            LookupError::ServerFailed
        }
        _ => LookupError::BadResponse,
    }
}

type LookupResult = Result<ResolvedAddrs, LookupError>;

/// Runs the A and AAAA queries concurrently.
///
/// Once one has succeeded, the other has [`RESOLUTION_DELAY`] to finish. A later result is discarded.
async fn join_families(
    v4: impl Future<Output = LookupResult>,
    v6: impl Future<Output = LookupResult>,
) -> (LookupResult, LookupResult) {
    let mut v4 = std::pin::pin!(v4);
    let mut v6 = std::pin::pin!(v6);
    tokio::select! {
        v4_result = &mut v4 => {
            let v6_result = await_second_family(v4_result.is_ok(), v6).await;
            (v4_result, v6_result)
        }
        v6_result = &mut v6 => {
            let v4_result = await_second_family(v6_result.is_ok(), v4).await;
            (v4_result, v6_result)
        }
    }
}

async fn await_second_family(has_addresses: bool, other: impl Future<Output = LookupResult>) -> LookupResult {
    if !has_addresses {
        return other.await;
    }
    tokio::time::timeout(RESOLUTION_DELAY, other).await.unwrap_or(Err(LookupError::TimedOut))
}

fn build_client(server: SocketAddr, bind: Option<IpAddr>, timeout: Duration) -> io::Result<Client> {
    let mut connections = vec![ConnectionConfig::udp(), ConnectionConfig::tcp()];
    for connection in &mut connections {
        connection.port = server.port();
        connection.bind_addr = bind.map(|ip| SocketAddr::new(ip, 0));
    }

    let name_server = NameServerConfig::new(server.ip(), true, connections);
    let mut options = ResolverOpts::default();
    options.timeout = timeout / 2;
    options.attempts = 1;
    options.ndots = 0;

    // Each endpoint has its own bounded cache.
    options.cache_size = 0;
    options.use_hosts_file = hickory_resolver::config::ResolveHosts::Never;

    let hickory = HickoryConfig::from_parts(None, Vec::new(), vec![name_server]);
    Client::builder_with_config(hickory, ServerSockets::new(server))
        .with_options(options)
        .build()
        .map_err(io::Error::other)
}
