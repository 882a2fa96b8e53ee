//! Parses queries such as `x -> service-a GET /v1/orders` and expands them into the policy inputs of one node.
//!
//! A query can involve two decisions: egress on the caller's supervisor and ingress on the callee's. Only the ends that
//! run on the bundle's node are evaluated.

use std::net::{IpAddr, Ipv4Addr};
use std::str::FromStr;

use nova_model::host::{Host, HostError, parse_port};
use nova_proto::ids::SpiffeId;
use thiserror::Error;

use crate::data::{EgressTarget, NodeData};
use crate::engine::Policy;
use crate::explain::hints;
use crate::input::{Input, Peer};
use crate::method_guard::MethodError;
use crate::path::{CanonicalPath, PathError};
use crate::{method_guard, reference, suggest};

/// Default port for external destinations.
const DEFAULT_PORT: u16 = 443;
const HTTP_PORT: u16 = 80;
/// Placeholder for the caller's address when no rule depends on it.
const ANY_ADDRESS: IpAddr = IpAddr::V4(Ipv4Addr::UNSPECIFIED);

/// A parsed query that has not yet been resolved against a bundle.
#[derive(Debug, Clone, PartialEq, Eq)]
pub struct Query {
    from: Caller,
    /// The caller's IP address, if given.
    source_ip: Option<IpAddr>,
    to: String,
    /// A port number or name.
    port: Option<String>,
    operation: Operation,
    /// Whether the app starts TLS itself, if the destination was given as a URL.
    uses_tls: Option<bool>,
}

#[derive(Debug, Clone, PartialEq, Eq)]
enum Caller {
    Workload(String),
    Identity(SpiffeId),
    Address(IpAddr),
}

#[derive(Debug, Clone, PartialEq, Eq)]
enum Operation {
    Connect,
    Opaque,
    Udp,
    Lookup,
    Request(String, CanonicalPath),
}

/// An error parsing a query or resolving it on this node.
#[derive(Debug, Error)]
pub enum QueryError {
    /// The syntax is invalid.
    #[error(
        "expected a pair such as \"x -> service-a GET /v1/orders\", \"x -> GET https://api.example.com/v1\" or \"x -> \
         db:5432 opaque\""
    )]
    Syntax,
    /// The request path is invalid.
    #[error("the path is rejected before policy is evaluated")]
    Path(#[source] PathError),
    /// The method or method override is rejected before policy evaluation.
    #[error(transparent)]
    Method(#[from] MethodError),
    /// The destination is neither a workload nor a valid host.
    #[error("{0:?} is neither a workload nor a host")]
    Host(String, #[source] HostError),
    /// An `https://` URL names a workload whose rules do not intercept TLS.
    #[error("the supervisor refuses the app's TLS to workload {0}: call http://, or set `tls: intercept`")]
    TlsToWorkload(String),
    /// The caller is not a workload, SPIFFE ID or IP address.
    #[error("{0:?} is not a workload, SPIFFE ID or IP address")]
    Caller(String),
    /// The destination port is ambiguous or unknown.
    #[error("specify the port of {to}: {}", format_choices(.known))]
    Port {
        /// The destination as written in the query.
        to: String,
        /// The destination's ports in the bundle.
        known: Vec<String>,
    },
    /// The decision depends on the caller's address, which is unknown.
    #[error(
        "rules for {to} depend on the caller's address, and the address of {from} is unknown: use \
         \"{from}@ADDRESS -> ...\""
    )]
    Address {
        /// The caller as written in the query.
        from: String,
        /// The destination as written in the query.
        to: String,
    },
    /// Neither the caller nor the callee runs on this node.
    #[error("neither end of the pair is in the bundle of node {0:?}: query a node that runs one of them")]
    NotOnNode(String),
    /// Neither end runs on this node, but a similarly named workload does.
    #[error("there is no workload {name} in the bundle of node {node:?}: did you mean {suggestion}?")]
    Unknown {
        /// The unknown workload name.
        name: String,
        /// The most similar workload name on the node.
        suggestion: String,
        /// ID of the bundle's node.
        node: String,
    },
}

fn format_choices(known: &[String]) -> String {
    if known.is_empty() { "the bundle lists none".to_owned() } else { format!("one of {}", known.join(", ")) }
}

impl FromStr for Query {
    type Err = QueryError;

    fn from_str(text: &str) -> Result<Self, QueryError> {
        let (from, rest) = text.split_once("->").ok_or(QueryError::Syntax)?;
        let words: Vec<&str> = rest.split_whitespace().collect();
        if let Some(url) = words.last().filter(|word| word.contains("://") && words.len() <= 2) {
            return Self::from_url(from, if words.len() == 2 { words[0] } else { "GET" }, url);
        }
        let (to, operation) = match words.as_slice() {
            [to] => to.strip_suffix("/udp").map_or((*to, Operation::Connect), |to| (to, Operation::Udp)),
            [to, word] if word.eq_ignore_ascii_case("dns") => (*to, Operation::Lookup),
            [to, word] if word.eq_ignore_ascii_case("opaque") => (*to, Operation::Opaque),
            [to, method, target] => {
                method_guard::check(method, target.split_once('?').map(|(_, query)| query))?;
                let path = match *target {
                    "*" => CanonicalPath::asterisk(),
                    target => CanonicalPath::parse(target.as_bytes())
                        .or_else(|error| CanonicalPath::literal(target.as_bytes()).ok_or(error))
                        .map_err(QueryError::Path)?,
                };
                (*to, Operation::Request((*method).to_owned(), path))
            }
            _ => return Err(QueryError::Syntax),
        };
        let (to, port) = split_port(to);
        if to.is_empty() || port == Some("") {
            return Err(QueryError::Syntax);
        }
        let (from, source_ip) = parse_caller(from.trim())?;
        Ok(Self { from, source_ip, to: to.to_owned(), port: port.map(str::to_owned), operation, uses_tls: None })
    }
}

/// Splits `[::1]:443`, `host:443` or `service-a:https` into host and optional port.
fn split_port(to: &str) -> (&str, Option<&str>) {
    if let Some((host, rest)) = to.strip_prefix('[').and_then(|inner| inner.split_once(']')) {
        return (host, rest.strip_prefix(':'));
    }
    match to.rsplit_once(':') {
        Some((host, port)) if !host.contains(':') => (host, Some(port)),
        _ => (to, None),
    }
}

/// Parses the caller and its optional address: `x`, `x@10.64.0.3`, `spiffe://...@10.64.0.3` or `10.64.0.3`.
fn parse_caller(text: &str) -> Result<(Caller, Option<IpAddr>), QueryError> {
    let (identity, source_ip) = match text.rsplit_once('@') {
        Some((identity, source_ip)) => {
            (identity, Some(source_ip.parse().map_err(|_| QueryError::Caller(text.to_owned()))?))
        }
        None => (text, None),
    };
    match (parse_identity(identity)?, source_ip) {
        (Caller::Address(_), Some(_)) => Err(QueryError::Caller(text.to_owned())),
        (Caller::Address(address), None) => Ok((Caller::Address(address), Some(address))),
        (from, source_ip) => Ok((from, source_ip)),
    }
}

fn parse_identity(text: &str) -> Result<Caller, QueryError> {
    let invalid = || QueryError::Caller(text.to_owned());
    if text.contains("://") {
        return SpiffeId::new(text).map(Caller::Identity).map_err(|_| invalid());
    }
    if let Ok(address) = text.parse() {
        return Ok(Caller::Address(address));
    }
    let is_name_byte = |byte: u8| byte.is_ascii_alphanumeric() || matches!(byte, b'-' | b'.' | b'_');
    if text.is_empty() || !text.bytes().all(is_name_byte) {
        return Err(invalid());
    }
    Ok(Caller::Workload(text.to_owned()))
}

impl Query {
    fn from_url(from: &str, method: &str, url: &str) -> Result<Self, QueryError> {
        let (uses_tls, rest) = match url.split('#').next().and_then(|url| url.split_once("://")) {
            Some((scheme @ ("http" | "https"), rest)) => (scheme == "https", rest),
            _ => return Err(QueryError::Syntax),
        };
        let (authority, target) = rest.split_at(rest.find(['/', '?']).unwrap_or(rest.len()));
        let slash = if target.starts_with('/') { "" } else { "/" };
        let query: Self = format!("{from}-> {authority} {method} {slash}{target}").parse()?;
        Ok(Self { uses_tls: Some(uses_tls), ..query })
    }

    /// Returns the input that decides the call at egress. TLS that is not intercepted is an opaque stream.
    fn deciding_input(&self, policy: &Policy, connect: Input) -> Result<Input, QueryError> {
        if self.uses_tls != Some(true) || hints::intercepts(policy, &connect) {
            return Ok(self.apply_operation(connect));
        }
        if hints::targets(policy, &connect).any(|target| matches!(target, EgressTarget::Workload { .. })) {
            return Err(QueryError::TlsToWorkload(self.to.clone()));
        }
        Ok(connect.opaque())
    }

    /// Returns the inputs that this policy's node would evaluate, egress first.
    ///
    /// `addresses` looks up a workload's IP addresses. If rules depend on the caller's address, there is one ingress
    /// input for each.
    ///
    /// # Errors
    /// Fails if neither end runs on the node, if a workload refuses the URL's TLS, or if the port or a required
    /// address cannot be determined.
    pub fn inputs(&self, policy: &Policy, addresses: &dyn Fn(&str) -> Vec<IpAddr>) -> Result<Vec<Input>, QueryError> {
        let data = policy.data();
        let mut inputs = Vec::new();
        if let Caller::Workload(source) = &self.from {
            let source = workload_id(source, data);
            if data.workloads.contains_key(source) {
                inputs.push(self.deciding_input(policy, self.egress_input(source, data)?)?);
            }
        }
        let target = workload_id(&self.to, data);
        if data.workloads.contains_key(target)
            && !matches!(self.operation, Operation::Udp | Operation::Lookup)
            && let Some(peer) = self.peer(target, data)
        {
            let number = inputs.first().and_then(Input::dest_port);
            let port = self.ingress_port(target, number, data)?;
            let input_for =
                |address| self.apply_operation(Input::ingress_connect(target, port.as_str(), &peer, address));
            let source_ips = self.source_ips(data, &input_for(ANY_ADDRESS), addresses)?;
            inputs.extend(source_ips.into_iter().map(input_for));
        }
        if inputs.is_empty() { Err(self.not_on_node_error(data)) } else { Ok(inputs) }
    }

    fn not_on_node_error(&self, data: &NodeData) -> QueryError {
        let from = if let Caller::Workload(name) = &self.from { Some(name) } else { None };
        let mut names = from.into_iter().chain([&self.to]).map(|name| workload_id(name, data));
        let node = data.node.clone();
        match names.find_map(|name| Some((name, suggest::workload(name, data)?))) {
            Some((name, suggestion)) => {
                QueryError::Unknown { name: name.to_owned(), suggestion: suggestion.to_owned(), node }
            }
            None => QueryError::NotOnNode(node),
        }
    }

    /// Returns the caller addresses to evaluate. `input` is the ingress input with a placeholder address.
    fn source_ips(
        &self,
        data: &NodeData,
        input: &Input,
        addresses: &dyn Fn(&str) -> Vec<IpAddr>,
    ) -> Result<Vec<IpAddr>, QueryError> {
        let mut known = match (&self.from, self.source_ip) {
            (_, Some(address)) => vec![address],
            (Caller::Workload(name), None) => addresses(workload_id(name, data)),
            _ => Vec::new(),
        };
        let depends_on_ip = reference::depends_on_source_ip(data, input);
        match known.as_slice() {
            [] if depends_on_ip => {
                let from = match &self.from {
                    Caller::Workload(name) => name.clone(),
                    Caller::Identity(id) => id.to_string(),
                    Caller::Address(address) => address.to_string(),
                };
                return Err(QueryError::Address { from, to: self.to.clone() });
            }
            [] => known.push(ANY_ADDRESS),
            _ if !depends_on_ip => known.truncate(1),
            _ => {}
        }
        Ok(known)
    }

    fn apply_operation(&self, connect: Input) -> Input {
        match &self.operation {
            Operation::Connect | Operation::Udp | Operation::Lookup => connect,
            Operation::Opaque => connect.opaque(),
            Operation::Request(method, path) => {
                // Parsing has rejected invalid overrides.
                let query = path.path_and_query().split_once('?').map_or("", |(_, query)| query);
                let overridden = method_guard::method_override(method, [], query).unwrap_or_default();
                connect.request(method, path).with_method_override(overridden)
            }
        }
    }

    fn egress_input(&self, source: &str, data: &NodeData) -> Result<Input, QueryError> {
        let host = Host::parse(&self.to).map_err(|error| QueryError::Host(self.to.clone(), error))?;
        if self.operation == Operation::Lookup {
            return Ok(Input::egress_lookup(source, &host));
        }
        let mut ports = known_ports(&self.to, data);
        // If the source has rules for only one port, default to it.
        let granted: Vec<(String, u16)> = granted_ports(source, &self.to, data);
        if self.port.is_none() && granted.len() == 1 {
            ports = granted;
        }
        let known = || ports.iter().map(|(name, number)| format!("{name} ({number})")).collect();
        let port_error = || QueryError::Port { to: self.to.clone(), known: known() };
        let port = match self.port.as_deref() {
            Some(text) => match parse_port(text) {
                Ok(port) => port,
                Err(_) => {
                    ports.iter().find(|(name, _)| name == text).map(|(_, number)| *number).ok_or_else(port_error)?
                }
            },
            None if self.uses_tls.is_some() => {
                // The supervisor upgrades an `http://` URL without a port if only port 443 has rules.
                let has_rules =
                    |port| !reference::candidates(data, &Input::egress_connect(source, &host, port)).is_empty();
                let is_plain = self.uses_tls == Some(false) && (has_rules(HTTP_PORT) || !has_rules(DEFAULT_PORT));
                if is_plain { HTTP_PORT } else { DEFAULT_PORT }
            }
            None => match ports.as_slice() {
                [] => DEFAULT_PORT,
                [(_, only)] => *only,
                _ => return Err(port_error()),
            },
        };
        Ok(match self.operation {
            Operation::Udp => Input::egress_udp(source, &host, port),
            _ => Input::egress_connect(source, &host, port),
        })
    }

    /// Resolves the name of the ingress port. `number` is the port used in the egress input, if any.
    fn ingress_port(&self, target: &str, number: Option<u16>, data: &NodeData) -> Result<String, QueryError> {
        let mut known: Vec<String> =
            data.ingress.get(target).into_iter().flat_map(|ports| ports.keys().cloned()).collect();
        let numbered = known_ports(target, data);
        known.extend(numbered.iter().map(|(name, _)| name.clone()));
        known.sort();
        known.dedup();
        let name_of = |number| numbered.iter().find(|(_, port)| Some(*port) == number).map(|(name, _)| name.clone());
        match self.port.as_deref() {
            Some(text) => {
                let by_number = parse_port(text).ok();
                match (name_of(by_number), by_number, known.as_slice()) {
                    (Some(name), ..) => Ok(name),
                    // The bundle lacks the port number because no local workload calls it, but there is only one port.
                    (None, Some(_), [only]) => Ok(only.clone()),
                    (None, Some(_), _) => Err(QueryError::Port { to: target.to_owned(), known }),
                    (None, None, _) => Ok(text.to_owned()),
                }
            }
            None if known.len() == 1 => Ok(known.remove(0)),
            None => name_of(number).ok_or_else(|| QueryError::Port { to: target.to_owned(), known }),
        }
    }

    /// Returns the caller's identity as seen by the callee, or `None` if it cannot be determined.
    fn peer(&self, target: &str, data: &NodeData) -> Option<Peer> {
        match &self.from {
            Caller::Address(_) => Some(Peer::Anonymous),
            Caller::Workload(name) => workload_identity(workload_id(name, data), target, data).map(Peer::Local),
            Caller::Identity(id) => Some(match external_ca_for(id.as_str(), target, data) {
                Some(ca) => Peer::External { ca: ca.into(), id: id.clone() },
                None => Peer::Local(id.clone()),
            }),
        }
    }
}

/// Extracts the workload ID from `x` or `x.t.nova`.
fn workload_id<'n>(name: &'n str, data: &NodeData) -> &'n str {
    match name.strip_suffix(".nova").and_then(|rest| rest.rsplit_once('.')) {
        Some((workload, tenant)) if data.workloads.get(workload).is_none_or(|entry| entry.tenant == tenant) => workload,
        _ => name,
    }
}

/// Returns the names and numbers of a workload's ports that appear in the bundle.
fn known_ports(to: &str, data: &NodeData) -> Vec<(String, u16)> {
    let mut ports: Vec<(String, u16)> =
        data.targets.keys().flat_map(|source| granted_ports(source, to, data)).collect();
    if let Some(entry) = data.workloads.get(workload_id(to, data)) {
        ports.extend(entry.ports.iter().map(|(name, port)| (name.clone(), port.port)));
    }
    ports.sort();
    ports.dedup();
    ports
}

/// Returns the ports of `to` that rules of `source` target.
fn granted_ports(source: &str, to: &str, data: &NodeData) -> Vec<(String, u16)> {
    let mut ports = Vec::new();
    for target in data.targets.get(source).into_iter().flat_map(|rules| rules.values()).flatten() {
        if let EgressTarget::Workload { workload, host, aliases, port, port_name, .. } = target
            && (workload == to || host == to || aliases.iter().any(|alias| alias == to))
        {
            ports.push((port_name.clone(), *port));
        }
    }
    ports.sort();
    ports.dedup();
    ports
}

/// Returns a workload's SPIFFE ID from the node's workloads or the rules of `target`, or else derives it from the
/// target's tenant.
fn workload_identity(workload: &str, target: &str, data: &NodeData) -> Option<SpiffeId> {
    if let Some(entry) = data.workloads.get(workload) {
        return Some(entry.spiffe_id.clone());
    }
    let peers = data.ingress.get(target)?.values().flat_map(|port| port.peer.keys());
    let from_rules = peers
        .filter(|id| id.rsplit_once("/w/").is_some_and(|(_, name)| name == workload))
        .find_map(|id| SpiffeId::new(id).ok());
    let tenant = data.workloads.get(target).map(|entry| entry.tenant.as_str()).unwrap_or_default();
    from_rules.or_else(|| SpiffeId::new(format!("spiffe://{}/t/{tenant}/w/{workload}", data.trust_domain)).ok())
}

/// Returns the external CA that has a rule for this identity.
fn external_ca_for(id: &str, target: &str, data: &NodeData) -> Option<String> {
    if id.strip_prefix("spiffe://").is_some_and(|rest| rest.split('/').next() == Some(data.trust_domain.as_str())) {
        return None;
    }
    let mut peers = data.ingress.get(target)?.values().flat_map(|port| &port.external);
    let named = peers.find(|(_, peers)| {
        peers.exact.contains_key(id) || peers.prefix.iter().any(|entry| id.starts_with(&entry.prefix))
    });
    named.map(|(ca, _)| ca.clone())
}
