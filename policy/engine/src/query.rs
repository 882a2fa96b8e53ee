//! Pairs as people write them, `x -> service-a GET /v1/orders`, and the decision inputs that they mean on one node.
//!
//! A pair has two ends, so it may mean two decisions: the caller's supervisor decides where the call may go, the callee's
//! who may come. Whichever end lives on the node of the bundle is asked.

use std::net::{IpAddr, Ipv4Addr};
use std::str::FromStr;

use nova_model::host::{Host, HostError, parse_port};
use nova_proto::ids::SpiffeId;
use thiserror::Error;

use crate::data::{EgressTarget, NodeData};
use crate::engine::Policy;
use crate::input::{Input, Peer};
use crate::never::{self, Never};
use crate::path::{CanonicalPath, PathError};
use crate::{reference, suggest};

/// The port of a destination outside that is written without one.
const DEFAULT_PORT: u16 = 443;
/// Stands for the address of a caller where no rule asks for it.
const ANY_ADDRESS: IpAddr = IpAddr::V4(Ipv4Addr::UNSPECIFIED);

/// A pair, read but not yet looked up in a bundle.
#[derive(Debug, Clone, PartialEq, Eq)]
pub struct Pair {
    from: From,
    /// Where the caller comes from.
    at: Option<IpAddr>,
    to: String,
    /// A number or the name of a port.
    port: Option<String>,
    ask: Ask,
}

#[derive(Debug, Clone, PartialEq, Eq)]
enum From {
    Workload(String),
    Identity(SpiffeId),
    Address(IpAddr),
}

#[derive(Debug, Clone, PartialEq, Eq)]
enum Ask {
    Connect,
    Opaque,
    Request(String, CanonicalPath),
}

/// Why a text is no pair, or means nothing on this node.
#[derive(Debug, Error)]
pub enum PairError {
    /// Not of the form.
    #[error(
        "a pair is written \"x -> service-a GET /v1/orders\", \"x -> api.example.com:443\" or \"x -> db:5432 opaque\""
    )]
    Form,
    /// The path cannot be asked about.
    #[error("the path is refused before policy is asked")]
    Path(#[source] PathError),
    /// No rule is asked about it.
    #[error(transparent)]
    Never(#[from] Never),
    /// The destination is no host.
    #[error("{0:?} is neither a workload nor a host")]
    Host(String, #[source] HostError),
    /// The caller is neither a workload nor an identity nor an address.
    #[error("{0:?} is neither a workload, nor a SPIFFE ID, nor an address")]
    From(String),
    /// The port must be named.
    #[error("name the port of {to}: {}", choice(.known))]
    Port {
        /// Where to.
        to: String,
        /// Ports that the bundle knows of it.
        known: Vec<String>,
    },
    /// Its address would decide.
    #[error(
        "rules of {to} ask where the caller comes from, and the address of {from} is not known here: write \"{from}@ADDRESS -> ...\""
    )]
    Address {
        /// Who calls.
        from: String,
        /// Where to.
        to: String,
    },
    /// Neither end lives here.
    #[error("neither end of the pair is in the bundle of node {0:?}: ask the node where one of them runs")]
    NotHere(String),
    /// Neither end lives here, but a workload with nearly the name of one does.
    #[error("there is no workload {name} in the bundle of node {node:?}: did you mean {meant}?")]
    Unknown {
        /// The name.
        name: String,
        /// The workload that does.
        meant: String,
        /// Where.
        node: String,
    },
}

fn choice(known: &[String]) -> String {
    if known.is_empty() { "the bundle knows none".to_owned() } else { format!("one of {}", known.join(", ")) }
}

impl FromStr for Pair {
    type Err = PairError;

    fn from_str(text: &str) -> Result<Self, PairError> {
        let (from, rest) = text.split_once("->").ok_or(PairError::Form)?;
        let words: Vec<&str> = rest.split_whitespace().collect();
        let (to, ask) = match words.as_slice() {
            [to] => (*to, Ask::Connect),
            [to, word] if word.eq_ignore_ascii_case("opaque") => (*to, Ask::Opaque),
            [to, method, target] => {
                never::check(method, target.split_once('?').map(|(_, query)| query))?;
                let path = match *target {
                    "*" => CanonicalPath::asterisk(),
                    target => CanonicalPath::parse(target.as_bytes())
                        .or_else(|error| CanonicalPath::literal(target.as_bytes()).ok_or(error))
                        .map_err(PairError::Path)?,
                };
                (*to, Ask::Request((*method).to_owned(), path))
            }
            _ => return Err(PairError::Form),
        };
        let (to, port) = split_port(to);
        if to.is_empty() || port == Some("") {
            return Err(PairError::Form);
        }
        let (from, at) = caller(from.trim())?;
        Ok(Self { from, at, to: to.to_owned(), port: port.map(str::to_owned), ask })
    }
}

/// `[::1]:443`, `host:443`, `service-a:https`, or no port.
fn split_port(to: &str) -> (&str, Option<&str>) {
    if let Some((host, rest)) = to.strip_prefix('[').and_then(|inner| inner.split_once(']')) {
        return (host, rest.strip_prefix(':'));
    }
    match to.rsplit_once(':') {
        Some((host, port)) if !host.contains(':') => (host, Some(port)),
        _ => (to, None),
    }
}

/// Who calls, and from where: `x`, `x@10.64.0.3`, `spiffe://...@10.64.0.3`, `10.64.0.3`.
fn caller(text: &str) -> Result<(From, Option<IpAddr>), PairError> {
    let (who, at) = match text.rsplit_once('@') {
        Some((who, at)) => (who, Some(at.parse().map_err(|_| PairError::From(text.to_owned()))?)),
        None => (text, None),
    };
    match (identified(who)?, at) {
        (From::Address(_), Some(_)) => Err(PairError::From(text.to_owned())),
        (From::Address(address), None) => Ok((From::Address(address), Some(address))),
        (from, at) => Ok((from, at)),
    }
}

fn identified(text: &str) -> Result<From, PairError> {
    let wrong = || PairError::From(text.to_owned());
    if text.contains("://") {
        return SpiffeId::new(text).map(From::Identity).map_err(|_| wrong());
    }
    if let Ok(address) = text.parse() {
        return Ok(From::Address(address));
    }
    let plain = |byte: u8| byte.is_ascii_alphanumeric() || matches!(byte, b'-' | b'.' | b'_');
    if text.is_empty() || !text.bytes().all(plain) {
        return Err(wrong());
    }
    Ok(From::Workload(text.to_owned()))
}

impl Pair {
    /// What the node of this policy is asked about the pair: the caller's question first. `addresses` knows those of
    /// workloads; where rules ask for the caller's, the callee is asked about each of them.
    ///
    /// # Errors
    /// When neither end lives on the node, or the port or an address that decides is not clear.
    pub fn inputs(&self, policy: &Policy, addresses: &dyn Fn(&str) -> Vec<IpAddr>) -> Result<Vec<Input>, PairError> {
        let data = policy.data();
        let mut inputs = Vec::new();
        if let From::Workload(source) = &self.from {
            let source = bare(source, data);
            if data.workloads.contains_key(source) {
                inputs.push(self.asked(self.egress(source, data)?));
            }
        }
        let target = bare(&self.to, data);
        if data.workloads.contains_key(target)
            && let Some(peer) = self.peer(target, data)
        {
            let number = inputs.first().and_then(Input::dest_port);
            let port = self.ingress_port(target, number, data)?;
            let asked = |address| self.asked(Input::ingress_connect(target, port.as_str(), &peer, address));
            let sources = self.sources(data, &asked(ANY_ADDRESS), addresses)?;
            inputs.extend(sources.into_iter().map(asked));
        }
        if inputs.is_empty() { Err(self.not_here(data)) } else { Ok(inputs) }
    }

    fn not_here(&self, data: &NodeData) -> PairError {
        let from = if let From::Workload(name) = &self.from { Some(name) } else { None };
        let mut names = from.into_iter().chain([&self.to]).map(|name| bare(name, data));
        let node = data.node.clone();
        match names.find_map(|name| Some((name, suggest::workload(name, data)?))) {
            Some((name, meant)) => PairError::Unknown { name: name.to_owned(), meant: meant.to_owned(), node },
            None => PairError::NotHere(node),
        }
    }

    /// Where the callee sees the call come from. `input` is what it is asked, from anywhere.
    fn sources(
        &self,
        data: &NodeData,
        input: &Input,
        addresses: &dyn Fn(&str) -> Vec<IpAddr>,
    ) -> Result<Vec<IpAddr>, PairError> {
        let mut known = match (&self.from, self.at) {
            (_, Some(address)) => vec![address],
            (From::Workload(name), None) => addresses(bare(name, data)),
            _ => Vec::new(),
        };
        let decides = reference::looks_at_source(data, input);
        match known.as_slice() {
            [] if decides => {
                let from = match &self.from {
                    From::Workload(name) => name.clone(),
                    From::Identity(id) => id.to_string(),
                    From::Address(address) => address.to_string(),
                };
                return Err(PairError::Address { from, to: self.to.clone() });
            }
            [] => known.push(ANY_ADDRESS),
            _ if !decides => known.truncate(1),
            _ => {}
        }
        Ok(known)
    }

    fn asked(&self, connect: Input) -> Input {
        match &self.ask {
            Ask::Connect => connect,
            Ask::Opaque => connect.opaque(),
            Ask::Request(method, path) => {
                // Parsing has rejected invalid overrides.
                let query = path.path_and_query().split_once('?').map_or("", |(_, query)| query);
                let other = never::method_override(method, [], query).unwrap_or_default();
                connect.request(method, path).with_method_override(other)
            }
        }
    }

    fn egress(&self, source: &str, data: &NodeData) -> Result<Input, PairError> {
        let host = Host::parse(&self.to).map_err(|error| PairError::Host(self.to.clone(), error))?;
        let mut ports = ports_of(&self.to, data);
        // Where the source has rules for one port only, that one is meant.
        let own: Vec<(String, u16)> = granted_ports(source, &self.to, data);
        if self.port.is_none() && own.len() == 1 {
            ports = own;
        }
        let known = || ports.iter().map(|(name, number)| format!("{name} ({number})")).collect();
        let unclear = || PairError::Port { to: self.to.clone(), known: known() };
        let port = match self.port.as_deref() {
            Some(text) => match parse_port(text) {
                Ok(port) => port,
                Err(_) => ports.iter().find(|(name, _)| name == text).map(|(_, number)| *number).ok_or_else(unclear)?,
            },
            None => match ports.as_slice() {
                [] => DEFAULT_PORT,
                [(_, only)] => *only,
                _ => return Err(unclear()),
            },
        };
        Ok(Input::egress_connect(source, &host, port))
    }

    /// The port by name; `number` is what the caller's end was asked about.
    fn ingress_port(&self, target: &str, number: Option<u16>, data: &NodeData) -> Result<String, PairError> {
        let mut known: Vec<String> =
            data.ingress.get(target).into_iter().flat_map(|ports| ports.keys().cloned()).collect();
        let numbered = ports_of(target, data);
        known.extend(numbered.iter().map(|(name, _)| name.clone()));
        known.sort();
        known.dedup();
        match self.port.as_deref() {
            Some(text) => {
                let by_number = parse_port(text).ok();
                let named =
                    numbered.iter().find(|(_, number)| Some(*number) == by_number).map(|(name, _)| name.clone());
                match (named, by_number, known.as_slice()) {
                    (Some(name), ..) => Ok(name),
                    // Nobody on this node calls it, so its number is not in the bundle; but there is only one.
                    (None, Some(_), [only]) => Ok(only.clone()),
                    (None, Some(_), _) => Err(PairError::Port { to: target.to_owned(), known }),
                    (None, None, _) => Ok(text.to_owned()),
                }
            }
            None if known.len() == 1 => Ok(known.remove(0)),
            None if number.is_some() => match numbered.iter().find(|(_, port)| Some(*port) == number) {
                Some((name, _)) => Ok(name.clone()),
                None => Err(PairError::Port { to: target.to_owned(), known }),
            },
            None => Err(PairError::Port { to: target.to_owned(), known }),
        }
    }

    /// The caller as the callee sees it; none for a workload whose identity this bundle does not know.
    fn peer(&self, target: &str, data: &NodeData) -> Option<Peer> {
        match &self.from {
            From::Address(_) => Some(Peer::Anonymous),
            From::Workload(name) => identity_of(bare(name, data), target, data).map(Peer::Own),
            From::Identity(id) => Some(match ca_of(id.as_str(), target, data) {
                Some(ca) => Peer::External { ca: ca.into(), id: id.clone() },
                None => Peer::Own(id.clone()),
            }),
        }
    }
}

/// The workload id in `x` or `x.t.nova`.
fn bare<'n>(name: &'n str, data: &NodeData) -> &'n str {
    match name.strip_suffix(".nova").and_then(|rest| rest.rsplit_once('.')) {
        Some((workload, tenant)) if data.workloads.get(workload).is_none_or(|entry| entry.tenant == tenant) => workload,
        _ => name,
    }
}

/// Names and numbers of a workload's ports, as far as the bundle has them.
fn ports_of(to: &str, data: &NodeData) -> Vec<(String, u16)> {
    let mut ports: Vec<(String, u16)> =
        data.targets.keys().flat_map(|source| granted_ports(source, to, data)).collect();
    if let Some(entry) = data.workloads.get(bare(to, data)) {
        ports.extend(entry.ports.iter().map(|(name, port)| (name.clone(), port.port)));
    }
    ports.sort();
    ports.dedup();
    ports
}

/// Ports of `to` that rules of `source` lead to.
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

/// The identity of a workload: of this node, or of a peer that some rule of `target` names.
fn identity_of(workload: &str, target: &str, data: &NodeData) -> Option<SpiffeId> {
    if let Some(entry) = data.workloads.get(workload) {
        return Some(entry.spiffe_id.clone());
    }
    let peers = data.ingress.get(target)?.values().flat_map(|port| port.peer.keys());
    let of_peer = peers
        .filter(|id| id.rsplit_once("/w/").is_some_and(|(_, name)| name == workload))
        .find_map(|id| SpiffeId::new(id).ok());
    let tenant = data.workloads.get(target).map(|entry| entry.tenant.as_str()).unwrap_or_default();
    of_peer.or_else(|| SpiffeId::new(format!("spiffe://{}/t/{tenant}/w/{workload}", data.trust_domain)).ok())
}

/// The external CA whose peers this identity would be among.
fn ca_of(id: &str, target: &str, data: &NodeData) -> Option<String> {
    if id.strip_prefix("spiffe://").is_some_and(|rest| rest.split('/').next() == Some(data.trust_domain.as_str())) {
        return None;
    }
    let mut peers = data.ingress.get(target)?.values().flat_map(|port| &port.external);
    let named = peers.find(|(_, peers)| {
        peers.exact.contains_key(id) || peers.prefix.iter().any(|entry| id.starts_with(&entry.prefix))
    });
    named.map(|(ca, _)| ca.clone())
}
