//! Resolves names to addresses, and only names that a decision allowed.

use std::collections::HashMap;
use std::io;
use std::net::{IpAddr, SocketAddr};
use std::time::Duration;

use futures_util::StreamExt;
use futures_util::stream::FuturesUnordered;
use hickory_resolver::TokioResolver;
use hickory_resolver::config::{ConnectionConfig, NameServerConfig, ResolverConfig as HickoryConfig, ResolverOpts};
use hickory_resolver::lookup::Lookup;
use hickory_resolver::net::runtime::TokioRuntimeProvider;
use hickory_resolver::net::{DnsError, NetError};
use hickory_resolver::proto::rr::{Name, RData, RecordType};

use crate::config::ResolverConfig;

/// When one family has addresses, those of the other are waited for this long at most (RFC 8305, section 3, asks for 50 ms;
/// a busy server may take longer for a name that it must ask for itself).
const RESOLUTION_DELAY: Duration = Duration::from_millis(500);
/// An answer without the other family, whose server failed or was late, is used for this long at most: that family may be the one that
/// works here.
const MAX_PARTIAL_TTL: Duration = Duration::from_secs(1);
/// The next server is asked as well when one has said nothing for this part of a lookup's time. None is remembered as silent: one slow
/// name of a guest would then send the names of all others to a server that may not know them.
const STAGGER_DIVISOR: u32 = 10;

/// A resolver. Each data-plane thread has its own; what it learns is remembered by the endpoints.
pub struct Resolver {
    hosts: HashMap<String, Vec<IpAddr>>,
    /// A client for each server, in their order. One for all would ask two at a time and take the first answer, be it a failure.
    servers: Vec<TokioResolver>,
    timeout: Duration,
}

/// Which address families are asked for: those in which the workload has an address of its own.
#[derive(Debug, Clone, Copy, PartialEq, Eq)]
pub struct AddressFamilies {
    /// A records.
    pub v4: bool,
    /// AAAA records.
    pub v6: bool,
}

/// What a server answered.
#[derive(Debug, Default)]
pub struct ResolvedAddrs {
    /// At least one.
    pub addresses: Vec<IpAddr>,
    /// The name at the end of a chain of aliases (CNAME), if there is one; the server's own words.
    pub canonical: Option<String>,
    /// How long the answer may be used.
    pub ttl: Duration,
}

/// Why there are no addresses.
#[derive(Debug, Clone, Copy, PartialEq, Eq)]
pub enum LookupError {
    /// The name does not exist.
    NoName,
    /// It exists, without addresses of these families.
    NoAddress,
    /// The server said that it failed, or will not answer.
    ServerFailed,
    /// What it answered is no DNS message, or leads nowhere.
    BadResponse,
    /// It did not answer in time.
    TimedOut,
    /// No server is configured, and the name is not in `hosts`.
    NoServer,
}

impl LookupError {
    /// For the record's detail.
    #[must_use]
    pub fn as_str(self) -> &'static str {
        match self {
            Self::NoName => "dns_no_name",
            Self::NoAddress => "dns_no_address",
            Self::ServerFailed => "dns_server_failed",
            Self::BadResponse => "dns_bad_answer",
            Self::TimedOut => "dns_timeout",
            Self::NoServer => "dns_no_server",
        }
    }

    /// Whether nothing was said about the name: another server may know it, or the same one later.
    fn is_server_error(self) -> bool {
        !matches!(self, Self::NoName | Self::NoAddress)
    }
}

impl Resolver {
    /// Builds the resolver; it must be used on the runtime that is current now.
    ///
    /// # Errors
    /// When the DNS client cannot be built.
    pub fn new(config: &ResolverConfig) -> io::Result<Self> {
        let hosts = config.hosts.iter().cloned().collect();
        let servers = config.servers.iter().map(|server| build_client(*server, config)).collect::<io::Result<_>>()?;
        Ok(Self { hosts, servers, timeout: config.timeout })
    }

    /// Whether there is a server to ask.
    #[must_use]
    pub fn has_servers(&self) -> bool {
        !self.servers.is_empty()
    }

    /// The addresses that the configuration gives a name. No server is asked about such a name.
    #[must_use]
    pub fn static_addresses(&self, name: &str) -> Option<&[IpAddr]> {
        self.hosts.get(name).map(Vec::as_slice)
    }

    /// Asks for the addresses of `name`, without search domains: one question per family.
    ///
    /// # Errors
    /// When neither family has any. If only one family fails, the addresses of the other count.
    pub async fn lookup(&self, name: &str, families: AddressFamilies) -> Result<ResolvedAddrs, LookupError> {
        let query = async |record_type: RecordType, enabled: bool| {
            if !enabled {
                return Err(LookupError::NoAddress);
            }
            let result = tokio::time::timeout(self.timeout, self.query_servers(name, record_type)).await;
            result.unwrap_or(Err(LookupError::TimedOut))
        };
        let (v4, v6) = join_families(query(RecordType::A, families.v4), query(RecordType::AAAA, families.v6)).await;
        match (v4, v6) {
            (Ok(v4), Ok(v6)) => {
                let addresses = [v6.addresses, v4.addresses].concat();
                Ok(ResolvedAddrs { addresses, canonical: v4.canonical.or(v6.canonical), ttl: v4.ttl.min(v6.ttl) })
            }
            (Ok(partial), Err(error)) | (Err(error), Ok(partial)) if error.is_server_error() => {
                Ok(ResolvedAddrs { ttl: partial.ttl.min(MAX_PARTIAL_TTL), ..partial })
            }
            (Ok(partial), Err(_)) | (Err(_), Ok(partial)) => Ok(partial),
            (Err(v4), Err(v6)) => Err(if families.v4 { v4 } else { v6 }),
        }
    }

    /// Asks the servers in their order, until one says what there is.
    async fn query_servers(&self, name: &str, record_type: RecordType) -> LookupResult {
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

async fn query_server(dns: &TokioResolver, name: &str, record_type: RecordType) -> LookupResult {
    // The final dot makes it absolute: no search domain may turn an allowed name into another one.
    let absolute = Name::from_ascii(format!("{name}.")).map_err(|_| LookupError::NoName)?;
    let lookup = dns.lookup(absolute, record_type).await.map_err(|error| {
        tracing::debug!(name, %record_type, %error, "name does not resolve");
        classify_error(&error)
    })?;
    let addresses: Vec<_> = lookup.answers().iter().filter_map(|record| record.data.ip_addr()).collect();
    if addresses.is_empty() {
        return Err(LookupError::NoAddress);
    }
    let canonical = canonical_name(&lookup);
    tracing::debug!(name, alias_of = canonical, ?addresses, "name resolved");
    let ttl = lookup.answers().iter().map(|record| record.ttl).min().unwrap_or(0);
    Ok(ResolvedAddrs { addresses, canonical, ttl: Duration::from_secs(ttl.into()) })
}

/// The end of a chain of CNAMEs, in ASCII and without the final dot. DNS bounds a name to 255 bytes.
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

/// Both answers. When one has addresses, the other is waited for a moment only; if it comes later it is ignored, and
/// its addresses are not dialled.
async fn join_families(v4: impl Future<Output = LookupResult>, v6: impl Future<Output = LookupResult>) -> (LookupResult, LookupResult) {
    let (mut v4, mut v6) = (std::pin::pin!(v4), std::pin::pin!(v6));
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

fn build_client(server: SocketAddr, config: &ResolverConfig) -> io::Result<TokioResolver> {
    let mut connections = vec![ConnectionConfig::udp(), ConnectionConfig::tcp()];
    for connection in &mut connections {
        connection.port = server.port();
        connection.bind_addr = config.bind.map(|ip| SocketAddr::new(ip, 0));
    }
    let server = NameServerConfig::new(server.ip(), true, connections);
    let mut options = ResolverOpts::default();
    options.timeout = config.timeout / 2;
    options.attempts = 1;
    options.ndots = 0;
    // Endpoints remember answers, each within a bound of its own.
    options.cache_size = 0;
    options.use_hosts_file = hickory_resolver::config::ResolveHosts::Never;
    let hickory = HickoryConfig::from_parts(None, Vec::new(), vec![server]);
    TokioResolver::builder_with_config(hickory, TokioRuntimeProvider::default())
        .with_options(options)
        .build()
        .map_err(io::Error::other)
}
