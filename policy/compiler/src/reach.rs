//! Answers queries from the rules and the workloads of all nodes: both ends of a call, who can reach a destination, and
//! what a workload can reach.
//!
//! A `*` is replaced with each workload in turn, and the engine decides those calls as the nodes would. Clients outside
//! nova, wildcard hosts and address ranges cannot be enumerated, so their rules are listed instead.

use std::collections::{BTreeMap, BTreeSet, HashMap};
use std::net::IpAddr;

use nova_audit::{Direction, Reason};
use nova_daemon::report::Report;
use nova_engine::condition::RuleEntry;
use nova_engine::data::{NodeData, SiteSources, pod_subject};
use nova_engine::input::Input;
use nova_engine::query::{Query, QueryError, Wildcard};
use nova_engine::{Evaluator, LoadError, Policy, reference};
use nova_model::Table;
use nova_model::host::{Host, HostKind};
use serde::Serialize;

use crate::compile::{Compiled, Excess, excess};
use crate::rules::{Destination, HostPattern, PeerPattern, Rule, RuleSet, Source, UriPattern};

/// The rules of all workloads, compiled as if one node ran them.
pub struct FleetPolicy<'a> {
    policy: Policy,
    /// By tenant, then by ID.
    rules: HashMap<&'a str, HashMap<&'a str, &'a Rule>>,
    /// The addresses of each workload's pods, by `tenant/name`.
    addresses: HashMap<String, Vec<IpAddr>>,
    /// The names and numbers of each workload's ports. Its pods may give one name different numbers.
    ports: HashMap<String, BTreeSet<(String, u16)>>,
}

/// The calls that match a query with `*`.
#[derive(Debug, Default, Serialize)]
pub struct Reach {
    /// Each pair for which some end has a rule, or that audit mode opens.
    pub pairs: Vec<Pair>,
    /// Set if the named workload's tenant is in audit mode, which also opens pairs outside nova that are not listed.
    pub audit_mode: bool,
}

/// A caller and a destination.
#[derive(Debug, Serialize)]
pub struct Pair {
    /// A workload as `tenant/name`, or a description of clients outside nova.
    pub from: String,
    /// `tenant/name:PORT_NAME`, or a host or an address range with its port.
    pub to: String,
    /// Whether every end allows it, for at least one pod of each workload.
    pub allow: bool,
    /// The decision of the caller's node, if the caller is a workload.
    pub caller: Option<End>,
    /// The decision of the callee's node, if the destination is a workload.
    pub callee: Option<End>,
}

/// The decision of one end.
#[derive(Debug, Clone, PartialEq, Eq, Serialize)]
pub struct End {
    /// Whether this end allows the call.
    pub allow: bool,
    /// Set if it does so for only some of the workload's pods, because their labels or addresses differ.
    pub some_pods: bool,
    /// The reason, as in an audit record.
    pub reason: &'static str,
    /// This end's rules for the pair, by ID.
    pub rules: BTreeMap<String, Grant>,
}

/// The requests that a rule allows.
#[derive(Debug, Clone, PartialEq, Eq, Serialize)]
pub struct Grant {
    /// Empty if the rule allows any traffic.
    pub methods: Vec<String>,
    /// The path patterns, as in a rules file. Empty if the rule allows any traffic.
    pub paths: Vec<String>,
    /// The keys of the rule's other conditions and modes, such as `mcp` or `audit`.
    pub options: Vec<&'static str>,
}

/// An error answering a query.
#[derive(Debug, thiserror::Error)]
pub enum ReachError {
    /// The query does not fit the rules.
    #[error(transparent)]
    Query(#[from] QueryError),
    /// The end that is not `*` is no workload of the table.
    #[error("{0:?} is not a workload of the table: write TENANT/NAME, and `*` for one end only")]
    UnknownWorkload(String),
    /// The destination is an external host, and the query has no port.
    #[error("specify the port of the host, as in {0}:443, or write a workload as TENANT/NAME")]
    MissingPort(String),
    /// The callee has no such port.
    #[error("{workload} has no port {port}, only: {known}")]
    UnknownPort {
        /// The callee, as `tenant/name`.
        workload: String,
        /// The port as it was written.
        port: String,
        /// The names of its ports.
        known: String,
    },
}

impl<'a> FleetPolicy<'a> {
    /// Compiles `rules`. Also returns the mismatches between rules and workloads.
    ///
    /// # Errors
    /// Fails if the engine rejects the data or a site module.
    pub fn new(rules: &'a RuleSet, table: Table, site: SiteSources) -> Result<(Self, Report), LoadError> {
        let mut addresses: HashMap<_, Vec<_>> = HashMap::new();
        let mut ports: HashMap<_, BTreeSet<_>> = HashMap::new();
        for row in &table.endpoints {
            let workload = &row.endpoint.workload;
            let key = workload.key().to_string();
            addresses.entry(key.clone()).or_default().extend(row.endpoint.ips());
            ports.entry(key).or_default().extend(workload.ports.iter().map(|port| (port.name.to_string(), port.port)));
        }

        let mut by_tenant: HashMap<_, HashMap<_, _>> = HashMap::new();
        for rule in &rules.rules {
            by_tenant.entry(rule.tenant.as_str()).or_default().insert(rule.entry.id.as_str(), &**rule);
        }

        let (mut data, mismatches) = Compiled::for_all_nodes(rules, table);
        data.set_site_modules(site);

        let policy = Policy::dangerous_unsigned(data, Vec::new())?;
        Ok((Self { policy, rules: by_tenant, addresses, ports }, mismatches))
    }

    /// Returns the compiled policy.
    pub fn policy(&self) -> &Policy {
        &self.policy
    }

    /// Replaces a destination that is the address of a pod with its workload, as the caller's supervisor does.
    pub fn resolve(&self, query: &Query) -> Query {
        let Ok(address) = query.host().parse::<IpAddr>() else { return query.clone() };
        let owner = self.addresses.iter().find(|(_, addresses)| addresses.contains(&address));
        owner.map_or_else(|| query.clone(), |(workload, _)| query.with_host(&host_of(workload)))
    }

    /// Returns the inputs of both ends. Pods of one workload whose labels give them different rules each get their own.
    ///
    /// # Errors
    /// See [`Query::inputs`].
    pub fn inputs(&self, query: &Query) -> Result<Vec<Input>, QueryError> {
        let addresses = |workload: &str| self.addresses.get(workload).cloned().unwrap_or_default();
        let inputs = query.inputs(&self.policy, &addresses)?;
        Ok(inputs.into_iter().flat_map(|input| for_each_pod(self.policy.data(), input)).collect())
    }

    /// Answers a query whose `wildcard` end is `*`. The allowed pairs come first.
    ///
    /// # Errors
    /// Fails if the other end or its port is unknown.
    pub fn reach(&self, query: &Query, wildcard: Wildcard) -> Result<Reach, ReachError> {
        let mut reach = match wildcard {
            Wildcard::Caller => self.callers(query)?,
            Wildcard::Destination => self.destinations(query)?,
        };

        reach.pairs.sort_by_key(|pair| !pair.allow);
        Ok(reach)
    }

    fn callers(&self, query: &Query) -> Result<Reach, ReachError> {
        let data = self.policy.data();
        let unknown = || ReachError::UnknownWorkload(query.host().to_owned());
        let host = Host::parse(query.host()).map_err(|_| unknown())?;
        let mut evaluator = Evaluator::new();
        let mut pairs = Vec::new();

        let callee = match host.kind() {
            HostKind::Workload { name, tenant: Some(tenant) } => format!("{tenant}/{name}"),
            HostKind::Workload { name, tenant: None } => name.to_owned(),
            _ if !query.implies_port() => return Err(ReachError::MissingPort(query.host().to_owned())),
            _ => {
                for caller in data.workloads.keys() {
                    pairs.extend(self.decide(&mut evaluator, &query.with_caller(caller))?);
                }
                return Ok(Reach { pairs, audit_mode: false });
            }
        };

        let callee = data.full_name(&callee).ok_or_else(unknown)?;
        let ports = self.selected_ports(&callee, query);
        if let Some(port) = query.port().filter(|_| ports.is_empty()) {
            let known = Vec::from_iter(data.workloads[&callee].ports.keys().map(String::as_str)).join(", ");
            return Err(ReachError::UnknownPort { workload: callee, port: port.to_owned(), known });
        }

        for port in ports {
            let to_port = query.with_destination(&host_of(&callee), port);
            for caller in data.workloads.keys() {
                pairs.extend(self.decide(&mut evaluator, &to_port.with_caller(caller))?);
            }
            pairs.extend(self.outside_callers(&callee, port, query));
        }

        Ok(Reach { pairs, audit_mode: data.is_in_audit_mode(&callee) })
    }

    fn destinations(&self, query: &Query) -> Result<Reach, ReachError> {
        let data = self.policy.data();
        let written = query.caller().unwrap_or("the caller");
        let caller = data.full_name(written).ok_or_else(|| ReachError::UnknownWorkload(written.to_owned()))?;

        let mut evaluator = Evaluator::new();
        let mut pairs = Vec::new();
        for callee in data.workloads.keys() {
            for port in self.selected_ports(callee, query) {
                let call = query.with_caller(&caller).with_destination(&host_of(callee), port);
                pairs.extend(self.decide(&mut evaluator, &call)?);
            }
        }

        pairs.extend(self.outside_destinations(&mut evaluator, &query.with_caller(&caller))?);
        Ok(Reach { pairs, audit_mode: data.is_in_audit_mode(&caller) })
    }

    /// Returns the names of the workload's ports that the query selects.
    fn selected_ports(&self, workload: &str, query: &Query) -> BTreeSet<&str> {
        let ports = self.ports.get(workload).into_iter().flatten();
        let selected =
            ports.filter(|(name, number)| query.port().is_none_or(|it| it == name || it == number.to_string()));
        selected.map(|(name, _)| name.as_str()).collect()
    }

    /// Returns the rule behind an entry in the tables of `workload`. An ID is unique only within its tenant.
    fn rule_of(&self, workload: &str, entry: &RuleEntry) -> Option<&Rule> {
        let (tenant, _) = workload.split_once('/')?;
        self.rules.get(tenant)?.get(entry.id.as_str()).copied()
    }

    /// Decides a call of a workload. Returns `None` if it is denied, and neither end has a rule for the pair.
    fn decide(&self, evaluator: &mut Evaluator, query: &Query) -> Result<Option<Pair>, QueryError> {
        let inputs = match self.inputs(query) {
            // The supervisor refuses the URL's scheme for this pair.
            Err(QueryError::TlsToWorkload(_) | QueryError::TlsRequired(_)) => return Ok(None),
            result => result?,
        };

        // Most pairs have no rule, and need not go through the engine.
        let data = self.policy.data();
        let has_rule = inputs.iter().any(|input| !reference::candidates(data, input).is_empty());
        if !has_rule && !inputs.iter().all(|input| data.is_in_audit_mode(input.subject())) {
            return Ok(None);
        }

        let caller = self.decide_end(evaluator, &inputs, Direction::Egress);
        let callee = self.decide_end(evaluator, &inputs, Direction::Ingress);
        let allow = caller.iter().chain(&callee).all(|end| end.allow);

        let (Some(first), Some(last)) = (inputs.first(), inputs.last()) else { return Ok(None) };
        let to = match last.port() {
            Some(port) => format!("{}:{port}", last.workload()),
            None => format_destination(last.dest_host().unwrap_or_default(), last.dest_port(), last.is_udp()),
        };

        let pair = Pair { from: first.workload().to_owned(), to, allow, caller, callee };
        Ok((allow || has_rule).then_some(pair))
    }

    /// Decides the inputs of one direction. The end allows the call if one of its pods does.
    fn decide_end(&self, evaluator: &mut Evaluator, inputs: &[Input], direction: Direction) -> Option<End> {
        let mut end: Option<End> = None;
        let mut has_denial = false;
        for input in inputs.iter().filter(|input| input.direction() == direction) {
            let decision = evaluator.decide(&self.policy, input);
            let end = end.get_or_insert(End { allow: false, some_pods: false, reason: "", rules: BTreeMap::new() });
            if !end.allow {
                end.allow = decision.allow;
                end.reason = decision.reason.as_str();
            }

            has_denial |= !decision.allow;
            end.some_pods = end.allow && has_denial;

            let rules = reference::candidates(self.policy.data(), input);
            end.rules.extend(rules.into_iter().map(|rule| (rule.id.clone(), Grant::new(rule))));
        }
        end
    }

    /// Lists the clients that the rules admit to a port, but that are not in the workload table.
    fn outside_callers(&self, callee: &str, port: &str, query: &Query) -> Vec<Pair> {
        let data = self.policy.data();
        let tables = subjects(data, callee).into_iter().flat_map(|subject| data.port_tables(subject, port));

        let mut by_caller: BTreeMap<String, Vec<&RuleEntry>> = BTreeMap::new();
        for entry in tables.flat_map(|table| table.rules()) {
            let Some(caller) = self.rule_of(callee, entry).and_then(|rule| describe_caller(rule, data)) else {
                continue;
            };
            by_caller.entry(caller).or_default().push(entry);
        }

        let to_pair = |(from, rules): (String, Vec<&RuleEntry>)| {
            let end = End::from_rules(&rules, query);
            Pair { from, to: format!("{callee}:{port}"), allow: end.allow, caller: None, callee: Some(end) }
        };
        by_caller.into_iter().map(to_pair).collect()
    }

    /// Lists the hosts and addresses outside nova that the rules of the query's caller name.
    fn outside_destinations(&self, evaluator: &mut Evaluator, query: &Query) -> Result<Vec<Pair>, QueryError> {
        let data = self.policy.data();
        let caller = query.caller().unwrap_or_default();
        let tables = subjects(data, caller).into_iter().flat_map(|subject| data.egress_tables(subject));
        let entries = tables.flat_map(|egress| egress.tables()).flat_map(|(table, _is_udp)| table.rules());

        let mut by_destination: BTreeMap<String, Vec<&Rule>> = BTreeMap::new();
        for rule in entries.filter_map(|entry| self.rule_of(caller, entry)) {
            let Some(destination) = describe_destination(&rule.to, query) else { continue };
            by_destination.entry(destination).or_default().push(rule);
        }

        let mut pairs = Vec::new();
        for (to, rules) in by_destination {
            let destination = &rules[0].to;
            let Some(query) = query.for_protocol(destination.is_udp()) else { continue };

            if let Destination::External { host: HostPattern::Exact(host), port, .. } = destination {
                pairs.extend(self.decide(evaluator, &query.with_destination(host.as_str(), &port.to_string()))?);
            } else {
                let end = self.judge_pattern(caller, &rules, &query);
                pairs.push(Pair { from: caller.to_owned(), to, allow: end.allow, caller: Some(end), callee: None });
            }
        }
        Ok(pairs)
    }

    /// Judges the `rules` for one wildcard host or address range.
    fn judge_pattern(&self, caller: &str, rules: &[&Rule], query: &Query) -> End {
        let ceilings = self.policy.data().ceilings_of(caller).map_or(&[][..], |ceilings| ceilings);
        let is_forbidden = |rule: &&Rule| ceilings.iter().any(|ceiling| excess(rule, &[], ceiling) == Excess::All);

        let end = End::from_rules(&Vec::from_iter(rules.iter().map(|rule| &rule.entry)), query);
        if rules.iter().all(is_forbidden) { End { allow: false, reason: Reason::Ceiling.as_str(), ..end } } else { end }
    }
}

impl End {
    /// Judges by the methods and paths of `rules` alone.
    fn from_rules(rules: &[&RuleEntry], query: &Query) -> Self {
        let allow = !rules.iter().all(|rule| query.is_excluded_by(rule));
        let reason = if allow { Reason::Rule } else { Reason::L7Mismatch };
        let rules = rules.iter().map(|rule| (rule.id.clone(), Grant::new(rule))).collect();
        Self { allow, some_pods: false, reason: reason.as_str(), rules }
    }
}

impl Grant {
    fn new(rule: &RuleEntry) -> Self {
        let options = [
            ("audit", rule.audit),
            ("credential", !rule.credential.is_empty()),
            ("jwt", rule.jwt.is_some()),
            ("mcp", rule.mcp.is_some()),
            ("source address", rule.src.is_some()),
            ("upgrade", !rule.upgrade.is_empty()),
        ];

        Self {
            methods: rule.methods.keys().cloned().collect(),
            paths: rule.path_patterns(),
            options: options.into_iter().filter(|(_, is_set)| *is_set).map(|(key, _)| key).collect(),
        }
    }
}

/// Returns the keys under which the pods of `workload` find their rules, one for each distinct set of rules.
fn subjects<'d>(data: &'d NodeData, workload: &'d str) -> Vec<&'d str> {
    let prefix = pod_subject(workload, "");
    let pods = data.pods.range(prefix.clone()..).take_while(|(subject, _)| subject.starts_with(&prefix));

    let mut seen = BTreeSet::new();
    let distinct: Vec<_> = pods.filter(|(_, pod)| seen.insert(&pod.groups)).map(|(key, _)| key.as_str()).collect();
    if distinct.is_empty() { vec![workload] } else { distinct }
}

fn for_each_pod(data: &NodeData, input: Input) -> Vec<Input> {
    subjects(data, input.workload()).into_iter().map(|subject| input.clone().with_workload(subject)).collect()
}

fn host_of(workload: &str) -> String {
    let (tenant, name) = workload.split_once('/').unwrap_or_default();
    format!("{name}.{tenant}.nova")
}

/// Describes the callers of a rule, unless they are workloads of the table.
fn describe_caller(rule: &Rule, data: &NodeData) -> Option<String> {
    let tenant = rule.caller_tenant().as_str();
    Some(match &rule.from {
        // `"*"` matches by the tenant in the SPIFFE ID, so it needs no row.
        Source::Labels(labels) if labels.is_empty() && data.workloads.values().all(|it| it.tenant != tenant) => {
            format!("{tenant}/*")
        }
        Source::Workload(_) | Source::Labels(_) => return None,
        Source::External { ca, name: PeerPattern::Uri(UriPattern::Exact(id)) } => format!("{id} (CA {ca})"),
        Source::External { ca, name: PeerPattern::Uri(UriPattern::Prefix(prefix)) } => format!("{prefix}* (CA {ca})"),
        Source::External { ca, name: PeerPattern::Dns(host) } => format!("dns:{host} (CA {ca})"),
        Source::External { ca, name: PeerPattern::CommonName(name) } => format!("cn:{name} (CA {ca})"),
        Source::OrdinaryPods(pods) => format!("ordinary pods {pods}"),
        Source::Range(range) => range.to_string(),
        Source::Token(issuer) => match rule.entry.jwt.as_ref().filter(|token| !token.subject.is_empty()) {
            Some(token) => format!("{} (token of {issuer})", token.subject),
            None => format!("tokens of {issuer}"),
        },
    })
}

/// Describes a destination, unless it is a workload or the query asks for another port.
fn describe_destination(to: &Destination, query: &Query) -> Option<String> {
    let (host, port) = match to {
        Destination::Workload { .. } | Destination::Labels { .. } => return None,
        Destination::External { host, port, .. } => (host.to_string(), Some(*port)),
        Destination::Cidr { cidr, port, .. } => (cidr.to_string(), Some(*port)),
        Destination::Icmp { .. } if !query.is_connection() => return None,
        Destination::Icmp { cidr } => (format!("ping {cidr}"), None),
    };

    let is_selected = query.port().is_none_or(|only| only.parse().ok().is_some_and(|only| port == Some(only)));
    is_selected.then(|| format_destination(&host, port, to.is_udp()))
}

fn format_destination(host: &str, port: Option<u16>, is_udp: bool) -> String {
    let protocol = if is_udp { "/udp" } else { "" };
    match port {
        Some(port) if host.contains(':') => format!("[{host}]:{port}{protocol}"),
        Some(port) => format!("{host}:{port}{protocol}"),
        None => host.to_owned(),
    }
}
