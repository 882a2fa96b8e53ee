//! Parses queries such as `x -> service-a GET /v1/orders` and expands them into the policy inputs of one node.
//!
//! A query can involve two decisions: egress on the caller's supervisor and ingress on the callee's. Only the ends that
//! run on the bundle's node are evaluated. One end may be `*`, which its user replaces with each workload in turn.

use std::net::{IpAddr, Ipv4Addr};
use std::str::FromStr;

use nova_audit::Direction;
use nova_model::host::{Host, HostError, HostKind, parse_port};
use nova_proto::admin::supervisor::UncheckedEnd;
use nova_proto::ids::SpiffeId;
use thiserror::Error;

use crate::condition::RuleEntry;
use crate::data::{EgressTarget, NodeData};
use crate::engine::Policy;
use crate::explain::hints;
use crate::input::{Input, McpMessage, Peer};
use crate::method_guard::{INVALID_OVERRIDE, MethodError};
use crate::path::{CanonicalPath, PathError};
use crate::transport::{HTTP_PORT, HTTPS_PORT, app_tls_input, choose_port};
use crate::{method_guard, reference, suggest};

/// Placeholder for the caller's address when no rule depends on it.
const ANY_ADDRESS: IpAddr = IpAddr::V4(Ipv4Addr::UNSPECIFIED);

/// Stands for any caller or any destination.
const ANY: &str = "*";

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
    /// From a final `tool=NAME` or `mcp_method=NAME`.
    message: Option<McpMessage>,
    /// Whether [`Query::map_destination`] has chosen the host and the port.
    is_routed: bool,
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
    Request { method: String, method_override: Option<&'static str>, path: CanonicalPath },
}

/// The end of a query that is `*`.
#[derive(Debug, Clone, Copy, PartialEq, Eq)]
pub enum Wildcard {
    /// `* -> X`
    Caller,
    /// `X -> *`
    Destination,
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
    /// An end is `*`, but the policy is that of one node.
    #[error("`*` needs the rules of all nodes: run `nova-policy explain` with --rules and --workloads")]
    Wildcard,
    /// The request path is invalid.
    #[error("the path is rejected before policy is evaluated")]
    Path(#[source] PathError),
    /// The method is rejected before policy evaluation.
    #[error(transparent)]
    Method(#[from] MethodError),
    /// The destination is neither a workload nor a valid host.
    #[error("{0:?} is neither a workload nor a host")]
    Host(String, #[source] HostError),
    /// An `https://` URL names a workload's HTTP port whose rules do not intercept TLS.
    #[error(
        "the supervisor refuses the app's TLS to workload {0}: call http://, set the port's protocol to tcp, or \
         set `tls: intercept`"
    )]
    TlsToWorkload(String),
    /// The URL has no TLS, and its rule carries nothing else. Holds the remedy.
    #[error("this call is denied with tls_required: {0}")]
    TlsRequired(String),
    /// The caller is not a workload, SPIFFE ID or IP address.
    #[error("{0:?} is not a workload, SPIFFE ID or IP address")]
    Caller(String),
    /// Several tenants on this node have a workload with the name.
    #[error("several tenants have a workload {0}: write TENANT/{0}")]
    Ambiguous(String),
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
        let (request, last) = text.trim_end().rsplit_once(' ').unwrap_or_default();
        let message = match last.split_once('=') {
            Some(("tool", name)) if McpMessage::is_valid_tool(name) => McpMessage::call(name),
            Some(("mcp_method", name)) if McpMessage::is_valid_method(name) => McpMessage::new(name),
            _ => return Self::without_message(text),
        };

        let query = Self::without_message(request)?;
        if !matches!(query.operation, Operation::Request { .. }) {
            return Err(QueryError::Syntax);
        }
        Ok(Self { message: Some(message), ..query })
    }
}

impl Query {
    fn without_message(text: &str) -> Result<Self, QueryError> {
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
                method_guard::check(method, None)?;
                let query = target.split_once('?').map_or("", |(_, query)| query);
                let method_override =
                    method_guard::method_override(method, [], query).unwrap_or(Some(INVALID_OVERRIDE));
                let path = match *target {
                    "*" => CanonicalPath::asterisk(),
                    target => CanonicalPath::parse(target.as_bytes())
                        .or_else(|error| CanonicalPath::substitute(target.as_bytes(), error))
                        .map_err(QueryError::Path)?,
                };
                (*to, Operation::Request { method: (*method).to_owned(), method_override, path })
            }
            _ => return Err(QueryError::Syntax),
        };

        let (to, port) = split_port(to);
        if to.is_empty() || port == Some("") {
            return Err(QueryError::Syntax);
        }

        let (from, source_ip) = parse_caller(from.trim())?;
        let to = to.split_once('/').map_or_else(|| to.to_owned(), |(tenant, name)| format!("{name}.{tenant}.nova"));
        Ok(Self {
            from,
            source_ip,
            to,
            port: port.map(str::to_owned),
            operation,
            uses_tls: None,
            message: None,
            is_routed: false,
        })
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

    let is_name_byte = |byte: u8| byte.is_ascii_alphanumeric() || matches!(byte, b'-' | b'.' | b'_' | b'/');
    if text != ANY && (text.is_empty() || !text.bytes().all(is_name_byte)) {
        return Err(invalid());
    }

    Ok(Caller::Workload(text.to_owned()))
}

impl Query {
    /// Replaces the destination of a workload's call with the result of `map`, if any. `map` receives the caller as
    /// written, the host, the port, and whether the call uses UDP.
    pub fn map_destination(&mut self, map: impl FnOnce(&str, &Host, u16, bool) -> Option<(Host, u16)>) {
        let Caller::Workload(caller) = &self.from else { return };
        let default_port = if self.uses_tls == Some(true) { HTTPS_PORT } else { HTTP_PORT };
        let port = self.port.as_deref().map_or(Ok(default_port), parse_port);
        let Ok(port) = port else { return };
        let Ok(host) = Host::parse(&self.to) else { return };
        if let Some((host, port)) = map(caller, &host, port, self.operation == Operation::Udp) {
            self.to = host.to_string();
            self.port = Some(port.to_string());
            self.is_routed = true;
        }
    }

    /// Returns the end that is `*`, the caller first.
    pub fn wildcard(&self) -> Option<Wildcard> {
        if self.caller() == Some(ANY) {
            return Some(Wildcard::Caller);
        }
        (self.to == ANY).then_some(Wildcard::Destination)
    }

    /// Returns the caller as it was written, if it is a workload.
    pub fn caller(&self) -> Option<&str> {
        if let Caller::Workload(name) = &self.from { Some(name) } else { None }
    }

    /// Returns the destination's host. That of `tenant/name` is `name.tenant.nova`.
    pub fn host(&self) -> &str {
        &self.to
    }

    /// Returns the port's number or name, if the query has one.
    pub fn port(&self) -> Option<&str> {
        self.port.as_deref()
    }

    /// Replaces the caller with the workload `tenant/name`.
    #[must_use]
    pub fn with_caller(&self, workload: &str) -> Self {
        Self { from: Caller::Workload(workload.to_owned()), ..self.clone() }
    }

    /// Replaces the destination with `host` and its `port`, which is a number or a name.
    #[must_use]
    pub fn with_destination(&self, host: &str, port: &str) -> Self {
        Self { to: host.to_owned(), port: Some(port.to_owned()), is_routed: true, ..self.clone() }
    }

    /// Replaces the destination's host, and keeps its port.
    #[must_use]
    pub fn with_host(&self, host: &str) -> Self {
        Self { to: host.to_owned(), ..self.clone() }
    }

    /// Returns the query for a destination with this protocol, or `None` if it asks for the other one.
    pub fn for_protocol(&self, is_udp: bool) -> Option<Self> {
        match self.operation {
            Operation::Connect if is_udp => Some(Self { operation: Operation::Udp, ..self.clone() }),
            _ => (is_udp == (self.operation == Operation::Udp)).then(|| self.clone()),
        }
    }

    /// Returns whether the query asks only for a connection, and not for what it carries.
    pub fn is_connection(&self) -> bool {
        self.operation == Operation::Connect
    }

    /// Returns whether the query needs no default port, because it has a port or a scheme, or is a lookup.
    pub fn implies_port(&self) -> bool {
        self.port.is_some() || self.uses_tls.is_some() || self.operation == Operation::Lookup
    }

    /// Returns whether the methods and paths of `rule` exclude the query's request or opaque stream.
    pub fn is_excluded_by(&self, rule: &RuleEntry) -> bool {
        let matches = match &self.operation {
            Operation::Request { method, path, .. } => {
                let connect = Input::ingress_connect("", "", &Peer::Anonymous, ANY_ADDRESS);
                rule.matches_method_and_path(&connect.request(method, path))
            }
            Operation::Opaque => rule.methods.is_empty(),
            Operation::Connect | Operation::Udp | Operation::Lookup => true,
        };
        !matches && !rule.audits()
    }

    /// Returns the workload at the other end of `inputs`, if they decide only one end of a call between workloads.
    pub fn unchecked_end(&self, policy: &Policy, inputs: &[Input]) -> Option<UncheckedEnd> {
        let first = inputs.first()?;
        if inputs.iter().any(|input| input.direction() != first.direction()) {
            return None;
        }

        if first.direction() == Direction::Ingress {
            first.local_trust_domain()?;
            let (_, path) = first.peer()?.split_once("/t/")?;
            let (tenant, name) = path.split_once("/w/")?;
            return Some(UncheckedEnd::Caller(format!("{tenant}/{name}")));
        }

        if matches!(self.operation, Operation::Udp | Operation::Lookup) {
            return None;
        }

        let callee = match (routed_callee(policy, first), first.host()?.kind()) {
            (Some(callee), _) => callee.workload,
            (None, HostKind::Workload { name, tenant }) => {
                let (_, caller) = policy.data().find(first.workload())?;
                format!("{}/{name}", tenant.unwrap_or(&caller.tenant))
            }
            (None, _) => return None,
        };
        (!policy.has_workload(&callee)).then_some(UncheckedEnd::Callee(callee))
    }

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
        if self.uses_tls == Some(false) {
            let request = self.apply_operation(connect);
            return match hints::tls_required_hint(policy.data(), &request, &policy.preview(&request)) {
                Some(hint) => Err(QueryError::TlsRequired(hint)),
                None => Ok(request),
            };
        }
        if self.uses_tls.is_none() || hints::intercepts(policy, &connect) {
            return Ok(self.apply_operation(connect));
        }
        if hints::is_http_port(policy, &connect) {
            return Err(QueryError::TlsToWorkload(self.to.clone()));
        }
        Ok(app_tls_input(policy.data(), &connect))
    }

    /// Returns the inputs that this policy's node would evaluate, egress first.
    ///
    /// `addresses` looks up the IP addresses of `tenant/name`. If rules depend on the caller's address, there is one ingress
    /// input for each.
    ///
    /// # Errors
    /// Fails if neither end runs on the node, if the destination refuses the URL's scheme, or if the port or a required
    /// address cannot be determined.
    pub fn inputs(&self, policy: &Policy, addresses: &dyn Fn(&str) -> Vec<IpAddr>) -> Result<Vec<Input>, QueryError> {
        if self.wildcard().is_some() {
            return Err(QueryError::Wildcard);
        }

        let data = policy.data();
        let mut inputs = Vec::new();
        let (source, target) = self.workloads(data)?;
        if let Some(source) = source.as_deref().filter(|source| policy.has_workload(source)) {
            inputs.push(self.deciding_input(policy, self.egress_input(source, &target, policy)?)?);
        }

        // The caller's rules say where a name leads, which may be an alias, or another port than the one written.
        let routed = inputs.first().and_then(|egress| routed_callee(policy, egress));
        let target = routed.as_ref().map_or(target.as_str(), |callee| &callee.workload);
        if policy.has_workload(target)
            && !matches!(self.operation, Operation::Udp | Operation::Lookup)
            && let Some(peer) = self.peer(source.as_deref(), target, data)
            && let Some(port) = match &routed {
                Some(callee) => Some(callee.port.clone()),
                None => self.ingress_port(target, inputs.first().and_then(Input::dest_port), data)?,
            }
        {
            let input_for =
                |address| self.apply_operation(Input::ingress_connect(target, port.as_str(), &peer, address));
            let source_ips = self.source_ips(policy, &input_for(ANY_ADDRESS), source.as_deref().map(addresses))?;
            inputs.extend(source_ips.into_iter().map(input_for));
        }

        if inputs.is_empty() { Err(self.not_on_node_error(data)) } else { Ok(inputs) }
    }

    /// Returns the caller, if it is a workload, and the callee, as `tenant/name` where the tenant can be determined.
    ///
    /// A bare name refers to the tenant of the other end, unless it is the name of exactly one local caller.
    fn workloads(&self, data: &NodeData) -> Result<(Option<String>, String), QueryError> {
        let local = |name: &str| match data.full_name(name) {
            None if data.namesakes(name).next().is_some() => Err(QueryError::Ambiguous(name.to_owned())),
            found => Ok(found.unwrap_or_else(|| name.to_owned())),
        };

        let beside = |name: &str, other: &str| {
            let (tenant, _) = other.split_once('/')?;
            if name.contains('/') { None } else { Some(format!("{tenant}/{name}")) }
        };
        let to = workload_key(&self.to);
        let Caller::Workload(from) = &self.from else { return Ok((None, local(&to)?)) };
        let from = workload_key(from);
        let from = local(&from).or_else(|error| beside(&from, &to).ok_or(error))?;
        let to = beside(&to, &from).map_or_else(|| local(&to), Ok)?;
        Ok((Some(beside(&from, &to).unwrap_or(from)), to))
    }

    fn not_on_node_error(&self, data: &NodeData) -> QueryError {
        let from = if let Caller::Workload(name) = &self.from { Some(name) } else { None };
        let mut names = from.into_iter().chain([&self.to]).map(|name| workload_key(name));
        let node = data.node.clone();
        match names.find_map(|name| Some((suggest::workload(&name, data)?, name))) {
            Some((suggestion, name)) => QueryError::Unknown { name, suggestion: suggestion.to_owned(), node },
            None => QueryError::NotOnNode(node),
        }
    }

    /// Returns the caller addresses to evaluate. `input` is the ingress input with a placeholder address.
    fn source_ips(&self, policy: &Policy, input: &Input, own: Option<Vec<IpAddr>>) -> Result<Vec<IpAddr>, QueryError> {
        let mut known = self.source_ip.map(|address| vec![address]).or(own).unwrap_or_default();
        let site_reads_ip = policy.data().site_modules.values().any(|text| text.contains("src_ip"));
        let depends_on_ip = site_reads_ip || reference::depends_on_source_ip(policy.data(), input);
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
            _ if !depends_on_ip && !policy.has_custom_rego() => known.truncate(1),
            _ => {}
        }

        Ok(known)
    }

    fn apply_operation(&self, connect: Input) -> Input {
        match &self.operation {
            Operation::Connect | Operation::Udp | Operation::Lookup => connect,
            Operation::Opaque => connect.opaque(),
            Operation::Request { method, method_override, path } => {
                let request = connect.request(method, path).with_method_override(*method_override);
                match &self.message {
                    Some(message) => request.with_mcp(message),
                    None => request,
                }
            }
        }
    }

    fn egress_input(&self, source: &str, target: &str, policy: &Policy) -> Result<Input, QueryError> {
        let data = policy.data();
        let host = Host::parse(&self.to).map_err(|error| QueryError::Host(self.to.clone(), error))?;
        if self.operation == Operation::Lookup {
            return Ok(Input::egress_lookup(source, &host));
        }

        let mut ports = data.known_ports(target);

        // If the source has rules for only one port, default to it.
        let granted: Vec<(String, u16)> = data.granted_ports(source, target);
        if self.port.is_none() && granted.len() == 1 {
            ports = granted;
        } else {
            // A replica on another node may have a port that the local ones lack.
            ports.extend(granted);
            ports.sort();
            ports.dedup();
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
            None if self.uses_tls == Some(false) => HTTP_PORT,
            None if self.uses_tls.is_some() => HTTPS_PORT,
            None => match ports.as_slice() {
                [] => HTTPS_PORT,
                [(_, only)] => *only,
                _ => return Err(port_error()),
            },
        };

        Ok(match self.operation {
            Operation::Udp => Input::egress_udp(source, &host, port),
            _ if self.is_routed => Input::egress_connect(source, &host, port),
            _ => Input::egress_connect(source, &host, choose_port(data, source, &host, port, |_| None)),
        })
    }

    /// Resolves the name of the ingress port. `number` is the port used in the egress input, if any. Returns `None` if
    /// the callee lacks that port, so that the call cannot arrive.
    fn ingress_port(&self, target: &str, number: Option<u16>, data: &NodeData) -> Result<Option<String>, QueryError> {
        let mut known: Vec<String> = data.ingress_tables(target).map(|(name, _)| name.clone()).collect();
        let numbered = data.known_ports(target);
        known.extend(numbered.iter().map(|(name, _)| name.clone()));
        known.sort();
        known.dedup();

        let name_of = |number| numbered.iter().find(|(_, port)| Some(*port) == number).map(|(name, _)| name.clone());
        match self.port.as_deref() {
            Some(text) => {
                let by_number = parse_port(text).ok();
                match (name_of(by_number), by_number, known.as_slice()) {
                    (Some(name), ..) => Ok(Some(name)),
                    (None, Some(_), _) if number.is_some() && !numbered.is_empty() => Ok(None),
                    // The bundle lists no numbers, but there is only one port.
                    (None, Some(_), [only]) if numbered.is_empty() => Ok(Some(only.clone())),
                    (None, Some(_), _) => Err(QueryError::Port { to: self.to.clone(), known }),
                    (None, None, _) => Ok(Some(text.to_owned())),
                }
            }
            None if known.len() == 1 => Ok(Some(known.remove(0))),
            None => name_of(number).map(Some).ok_or_else(|| QueryError::Port { to: self.to.clone(), known }),
        }
    }

    /// Returns the caller's identity as seen by the callee, or `None` if it cannot be determined.
    fn peer(&self, source: Option<&str>, target: &str, data: &NodeData) -> Option<Peer> {
        match &self.from {
            Caller::Address(_) => Some(Peer::Anonymous),
            Caller::Workload(_) => {
                let (tenant, name) = source?.split_once('/')?;
                SpiffeId::new(format!("spiffe://{}/t/{tenant}/w/{name}", data.trust_domain)).ok().map(Peer::Local)
            }
            Caller::Identity(id) => Some(match external_ca_for(id.as_str(), target, data) {
                Some(ca) => Peer::External { ca: ca.into(), id: id.clone() },
                None => Peer::Local(id.clone()),
            }),
        }
    }
}

/// The workload to which the caller's rules send a call.
struct Callee {
    /// `tenant/name`.
    workload: String,
    /// The name of its port.
    port: String,
}

fn routed_callee(policy: &Policy, egress: &Input) -> Option<Callee> {
    let host = egress.host().filter(|_| !egress.is_udp())?;
    let port = egress.dest_port()?;

    // An alias can also be covered by a wildcard, and then only the deciding rule tells them apart.
    let rule = policy.preview(egress).rule_id;
    let mut targets =
        policy.egress_targets(egress.subject(), host, port).filter(|(id, _)| rule.is_empty() || **id == *rule);

    targets.find_map(|(_, target)| match target {
        EgressTarget::Workload { host, port_name, .. } => {
            Some(Callee { workload: workload_key(host), port: port_name.clone() })
        }
        _ => None,
    })
}

/// Converts `x.t.nova` to `t/x`, and returns any other name unchanged.
fn workload_key(name: &str) -> String {
    let qualified = name.strip_suffix(".nova").and_then(|rest| rest.split_once('.'));
    qualified.map_or_else(|| name.to_owned(), |(name, tenant)| format!("{tenant}/{name}"))
}

/// Returns the external CA that has a rule for this identity.
fn external_ca_for(id: &str, target: &str, data: &NodeData) -> Option<String> {
    if id.strip_prefix("spiffe://").is_some_and(|rest| rest.split('/').next() == Some(data.trust_domain.as_str())) {
        return None;
    }

    let mut peers = data.ingress_tables(target).flat_map(|(_, port)| &port.external);
    let named = peers.find(|(_, peers)| {
        peers.exact.contains_key(id) || peers.prefix.iter().any(|entry| id.starts_with(&entry.prefix))
    });
    named.map(|(ca, _)| ca.clone())
}
