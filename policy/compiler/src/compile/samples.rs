//! Generates the test vectors shipped in a bundle, which a node runs on its own engine before it activates the bundle.
//!
//! Each entry of the data is a case with allowed and denied inputs. Most entries differ only in their names and run the
//! same Rego, so a sample takes turns among the [shapes](Shape) of the cases.
//!
//! The order of a tenant's cases does not depend on other tenants. So a case that is sampled for a shared bundle is also
//! sampled for its tenant alone, which is how the controller finds the tenant to exclude.

use std::collections::BTreeMap;
use std::hash::{BuildHasher, BuildHasherDefault, DefaultHasher};

use nova_engine::condition::UNMATCHED_ADDR;
use nova_engine::data::{Egress, IngressPort, NodeData, RuleEntry, SuffixEntry};
use nova_engine::engine::{MAX_VECTORS, TestVector};
use nova_engine::input::{Input, Peer};
use nova_engine::path::CanonicalPath;
use nova_engine::{condition, reference};
use nova_model::host::Host;
use nova_proto::ids::SpiffeId;

use super::budget::{MAX_COST, RULE_COST, RequestCosts};

/// Maximum cost of one vector. Overlapping rules can exceed the engine's limit, which denies their pair but must not
/// fail the whole bundle.
const MAX_VECTOR_COST: usize = MAX_COST / 2;
/// Maximum cost of all vectors, which bounds the duration of a self-test. [`MAX_VECTORS`] ordinary vectors fit.
const MAX_TOTAL_COST: usize = 30 * MAX_VECTOR_COST;
/// Maximum number of vectors in a sample. They cost less than the data of a node with 100 workloads.
const MAX_SAMPLE_VECTORS: usize = 128;
/// Maximum number of rules of one pair that get their own inputs.
const MAX_PAIR_RULES: usize = 8;

/// The cases of a node's data.
#[derive(Default)]
struct Cases<'d>(Vec<Case<'d>>);

/// An entry of the data, or a near miss of one. Its inputs are generated only if it is chosen.
struct Case<'d> {
    /// The kind of lookup that the case tests.
    lookup: &'static str,
    input: Input,
    /// The rules of the pair that `input` connects, or `None` if it is the only input.
    rules: Option<&'d [RuleEntry]>,
}

/// The properties that interchangeable cases share.
#[derive(PartialEq, Eq, PartialOrd, Ord)]
struct Shape<'c> {
    tenant: &'c str,
    lookup: &'static str,
    /// The union of the rules' [`settings`].
    settings: u32,
}

/// Generates the test vectors for a node's data, as many as a node accepts.
pub fn test_vectors(data: &NodeData) -> Vec<TestVector> {
    generate(data, MAX_VECTORS)
}

/// Generates a small, deterministic sample of the [`test_vectors`], which includes the most expensive request.
pub fn sample_vectors(data: &NodeData) -> Vec<TestVector> {
    generate(data, MAX_SAMPLE_VECTORS)
}

fn generate(data: &NodeData, limit: usize) -> Vec<TestVector> {
    let cases = collect_cases(data);
    let chosen = cases.by_priority().flat_map(Case::inputs).take(limit - 1);
    affordable_vectors(data, cases.costliest_input(), chosen)
}

fn collect_cases(data: &NodeData) -> Cases<'_> {
    let mut cases = Cases::default();
    let members = Members::new(data);
    for (subject, egress) in &data.egress {
        let (source, tenant) = members.local(subject);
        add_egress_cases(source, egress, &mut cases);
        for (group, rules) in &egress.groups {
            let Some(callee) = members.callees.get(&(tenant, group)) else { continue };
            let Ok(host) = Host::parse(&format!("{}.{}.nova", callee.name, callee.tenant)) else { continue };
            cases.add_pair("callee group", Input::egress_connect(source, &host, callee.port), rules);
        }
    }

    for (subject, ports) in &data.ingress {
        let (target, tenant) = members.local(subject);
        for (name, port) in ports {
            let selected =
                port.groups.iter().filter_map(|(id, rules)| Some((*members.callers.get(&(tenant, id))?, rules)));
            add_ingress_cases(target, name, port, selected, data, &mut cases);
        }
    }

    cases
}

/// Returns the vectors that fit [`MAX_TOTAL_COST`], in their original order.
///
/// After `first`, the inputs with the cheapest scans have priority, so expensive workloads cannot displace others.
fn affordable_vectors(data: &NodeData, first: Option<Input>, rest: impl Iterator<Item = Input>) -> Vec<TestVector> {
    let rest_start = usize::from(first.is_some());
    let inputs = first.into_iter().chain(rest).enumerate();
    let mut inputs: Vec<_> = inputs.map(|(index, input)| (index, scan_cost(data, &input), input)).collect();

    // The reference evaluator scans the same tables, so inputs are dropped before it runs.
    inputs.retain(|(_, scan, _)| *scan <= MAX_VECTOR_COST);
    inputs.sort_by_key(|(index, scan, _)| (*index >= rest_start, *scan));

    let mut vectors = BTreeMap::new();
    let mut remaining = MAX_TOTAL_COST;
    for (index, scan, input) in inputs {
        let Some(after_scan) = remaining.checked_sub(scan) else { break };
        remaining = after_scan;

        let candidates = reference::candidates(data, &input);
        let matching = match_cost(&input, &candidates);
        if scan + matching <= MAX_VECTOR_COST && matching <= remaining {
            remaining -= matching;
            vectors.insert(index, TestVector { want: reference::decide(data, &input), input });
        }
    }

    vectors.into_values().collect()
}

/// Estimates the cost of comparing `input` with its candidates.
fn match_cost(input: &Input, candidates: &[&RuleEntry]) -> usize {
    let segments = input.path().map_or(0, |path| path.matches('/').count());
    let patterns = candidates.iter().flat_map(|rule| rule.compared_lengths());
    let patterns: usize = patterns.map(|length| if length <= segments { length + 2 } else { 2 }).sum();
    let prefixes: usize = candidates.iter().map(|rule| rule.prefix.len()).sum();
    RULE_COST * candidates.len() + (patterns + prefixes) * (1 + input.alternate_paths().count())
}

/// Estimates the cost of finding the candidates. The Rego looks up every group of the peer in every table.
fn scan_cost(data: &NodeData, input: &Input) -> usize {
    let groups = count_peer_groups(data, input).unwrap_or_default();
    let egress = data.egress_tables(input.subject()).flat_map(Egress::tables).map(|(table, _)| {
        let scanned_names = if input.is_lookup() { table.exact.len() } else { 0 };
        table.suffix.len() + table.cidr.len() + table.icmp.len() + scanned_names
    });

    let ingress = reference::port_tables(data, input).map(|port| {
        let external: usize = port.external.values().map(|peers| peers.prefix.len() + peers.dns_suffix.len()).sum();
        let selectors: usize = port.pods.iter().map(|entry| 1 + entry.selector.labels.len()).sum();
        port.cidr.len() + selectors + port.jwt.values().flatten().count() + external
    });

    let table_cost = |entries| 2 * (RULE_COST + entries) + groups;
    if input.port().is_some() { ingress.map(table_cost).sum() } else { egress.map(table_cost).sum() }
}

/// Counts the groups that contain the caller of an ingress input, or the callee of an egress input.
fn count_peer_groups(data: &NodeData, input: &Input) -> Option<usize> {
    let own_tenant = data.workloads.get(input.workload())?.tenant.as_str();
    let peers = data.peers.get(own_tenant)?;
    let Some(host) = input.dest_host() else { return peers.callers.get(input.peer()?).map(Vec::len) };
    let (name, tenant) = host.strip_suffix(".nova").and_then(|rest| rest.split_once('.')).unwrap_or((host, own_tenant));
    let ports = peers.callees.get(tenant)?.get(name)?.iter();
    let ports = ports.filter(|port| input.is_lookup() || Some(port.port) == input.dest_port());
    Some(ports.map(|port| port.groups.len()).sum())
}

/// One member of each group, which stands for all of them.
#[derive(Default)]
struct Members<'d> {
    /// A local workload and its tenant, by subject.
    local: BTreeMap<&'d String, (&'d str, &'d str)>,
    /// A SPIFFE ID, by tenant and group.
    callers: BTreeMap<(&'d str, &'d String), &'d String>,
    /// A callee, by tenant and group.
    callees: BTreeMap<(&'d str, &'d String), Callee<'d>>,
}

#[derive(Clone, Copy)]
struct Callee<'d> {
    tenant: &'d str,
    name: &'d str,
    port: u16,
}

impl<'d> Members<'d> {
    fn new(data: &'d NodeData) -> Self {
        let mut members = Self::default();
        for (key, entry) in data.pods.iter().chain(&data.workloads) {
            members.local.extend(entry.groups.iter().chain([key]).map(|subject| (subject, (&**key, &*entry.tenant))));
        }

        for (owner, peers) in &data.peers {
            for (id, groups) in &peers.callers {
                members.callers.extend(groups.iter().map(|group| ((&**owner, group), id)));
            }

            let callees = peers.callees.iter().flat_map(|(tenant, all)| all.iter().map(move |callee| (tenant, callee)));
            for (tenant, (name, ports)) in callees {
                for port in ports {
                    let callee = Callee { tenant, name, port: port.port };
                    members.callees.extend(port.groups.iter().map(|group| ((&**owner, group), callee)));
                }
            }
        }

        members
    }

    fn local(&self, subject: &'d String) -> (&'d str, &'d str) {
        self.local.get(subject).copied().unwrap_or((subject, ""))
    }
}

fn add_egress_cases<'d>(source: &str, egress: &'d Egress, cases: &mut Cases<'d>) {
    for (key, rules) in &egress.exact {
        let Some((host, port)) = key.rsplit_once(':') else { continue };
        let Ok(host) = Host::parse(host) else { continue };
        let Ok(port) = port.parse() else { continue };
        cases.add_pair("host", Input::egress_connect(source, &host, port), rules);
    }

    for entry in &egress.suffix {
        if let Ok(host) = Host::parse(&format!("sample{}", entry.suffix)) {
            cases.add_pair("host suffix", Input::egress_connect(source, &host, entry.port), &entry.rules);
        }
        // The bare domain is not covered by its own wildcard.
        if let Ok(host) = Host::parse(&entry.suffix[1..]) {
            cases.add_input("bare domain", Input::egress_connect(source, &host, entry.port));
        }
    }

    for (port, rules) in &egress.public {
        if let Ok(host) = Host::parse("any-public-host.example") {
            cases.add_pair("public host", Input::egress_connect(source, &host, *port), rules);
        }
    }

    for entry in &egress.cidr {
        let host = Host::from(entry.cidr.addr());
        cases.add_pair("destination range", Input::egress_connect(source, &host, entry.port), &entry.rules);
    }

    for entry in &egress.icmp {
        let ping = Input::egress_icmp(source, entry.cidr.addr(), "echo");
        cases.add_input("ICMP range", ping.connect());
        cases.add_input("ICMP echo", ping);
        cases.add_input("ICMP timestamp", Input::egress_icmp(source, entry.cidr.addr(), "timestamp"));
        // Permission to ping does not imply permission to connect.
        cases.add_input("TCP to ICMP range", Input::egress_opaque(source, &Host::from(entry.cidr.addr()), 443));
    }

    if let Some(udp) = &egress.udp {
        add_udp_cases(source, egress, udp, cases);
    }
    if let Ok(host) = Host::parse("no-rule-names-this.invalid") {
        cases.add_input("unknown host", Input::egress_connect(source, &host, 443));
    }
}

/// Adds a UDP flow and a TCP stream for each destination of either protocol, and a DNS lookup.
///
/// Bundles without UDP rules have no such inputs, which releases without UDP could not parse.
fn add_udp_cases(source: &str, tcp: &Egress, udp: &Egress, cases: &mut Cases<'_>) {
    for (index, (host, port)) in destinations(udp).chain(destinations(tcp)).enumerate() {
        cases.add_input("UDP", Input::egress_udp(source, &host, port));
        cases.add_input("TCP beside UDP", Input::egress_opaque(source, &host, port));
        // A lookup scans the tables, so one is enough.
        if index == 0 {
            cases.add_input("DNS lookup", Input::egress_lookup(source, &host));
        }
    }
}

/// Returns one host and port for each entry of `table`.
fn destinations(table: &Egress) -> impl Iterator<Item = (Host, u16)> {
    let exact = table.exact.keys().filter_map(|key| {
        let (host, port) = key.rsplit_once(':')?;
        Host::parse(host).ok().zip(port.parse().ok())
    });
    let sample = |entry: &SuffixEntry| Some((Host::parse(&format!("sample{}", entry.suffix)).ok()?, entry.port));
    let ranges = table.cidr.iter().map(|entry| (Host::from(entry.cidr.addr()), entry.port));
    exact.chain(table.suffix.iter().filter_map(sample)).chain(ranges)
}

fn add_ingress_cases<'d>(
    target: &str,
    name: &str,
    port: &'d IngressPort,
    selected: impl Iterator<Item = (&'d String, &'d Vec<RuleEntry>)>,
    data: &NodeData,
    cases: &mut Cases<'d>,
) {
    let connect = |peer: &Peer| Input::ingress_connect(target, name, peer, UNMATCHED_ADDR);
    let mut add_peer = |lookup, peer: &Peer, rules: &'d [RuleEntry]| cases.add_pair(lookup, connect(peer), rules);
    let external_peer = |ca: &str, id: SpiffeId| Peer::External { ca: ca.into(), id };

    let named = port.peer.iter().map(|caller| ("caller", caller));
    let selected = selected.map(|caller| ("caller group", caller));
    for (lookup, (id, rules)) in named.chain(selected) {
        let Ok(id) = SpiffeId::new(id) else { continue };
        add_peer(lookup, &Peer::Local(id.clone()), rules);
        // The same identity issued by an external CA must not match.
        for ca in data.external_cas.keys() {
            add_peer("local ID from external CA", &external_peer(ca, id.clone()), &[]);
        }
    }

    for (prefix, rules) in &port.tenants {
        let Ok(id) = SpiffeId::new(format!("{prefix}sample")) else { continue };
        add_peer("caller's tenant", &Peer::Local(id.clone()), rules);
        for ca in data.external_cas.keys() {
            add_peer("tenant's ID from external CA", &external_peer(ca, id.clone()), &[]);
        }

        let Ok(longer) = SpiffeId::new(format!("{id}/sample")) else { continue };
        add_peer("ID below a workload's", &Peer::Local(longer), &[]);
    }

    for (ca, peers) in &port.external {
        for (id, rules) in &peers.exact {
            let Ok(id) = SpiffeId::new(id) else { continue };
            add_peer("external ID", &external_peer(ca, id), rules);
        }

        for entry in &peers.prefix {
            let Ok(id) = SpiffeId::new(format!("{}sample", entry.prefix)) else { continue };
            add_peer("ID prefix", &external_peer(ca, id.clone()), &entry.rules);
            add_peer("external ID from local CA", &Peer::Local(id), &[]);
        }

        let named_peer = |dns: Option<Host>, cn: Option<&str>| {
            let dns = dns.into_iter().collect();
            let cn = cn.map(Into::into);
            Peer::Named { ca: ca.as_str().into(), id: None, dns, cn }
        };

        for (host, rules) in &peers.dns {
            add_peer("DNS name", &named_peer(Host::parse(host).ok(), None), rules);
            // A DNS name must not match as a common name.
            add_peer("DNS name as common name", &named_peer(None, Some(host)), &[]);
        }

        for entry in &peers.dns_suffix {
            add_peer(
                "DNS suffix",
                &named_peer(Host::parse(&format!("sample{}", entry.suffix)).ok(), None),
                &entry.rules,
            );
            add_peer("bare DNS suffix", &named_peer(Host::parse(&entry.suffix[1..]).ok(), None), &[]);
        }

        for (cn, rules) in &peers.cn {
            add_peer("common name", &named_peer(None, Some(cn)), rules);
        }
    }

    for entry in &port.cidr {
        let input = Input::ingress_connect(target, name, &Peer::Anonymous, entry.cidr.addr());
        cases.add_pair("source range", input, &entry.rules);
    }

    for entry in &port.pods {
        cases.add_pair("ordinary pod", connect(&Peer::Pod(entry.selector.clone().into())), &entry.rules);
    }

    for rules in port.jwt.values() {
        cases.add_pair("token", connect(&Peer::Anonymous), rules);
    }

    cases.add_input("anonymous", connect(&Peer::Anonymous));
}

impl<'d> Cases<'d> {
    fn add_pair(&mut self, lookup: &'static str, connect: Input, rules: &'d [RuleEntry]) {
        self.0.push(Case { lookup, input: connect, rules: Some(rules) });
    }

    fn add_input(&mut self, lookup: &'static str, input: Input) {
        self.0.push(Case { lookup, input, rules: None });
    }

    /// Returns one case of each shape, then a second of each, and so on.
    fn by_priority(&self) -> impl Iterator<Item = &Case<'d>> {
        // Spreads a sample over the workloads and tenants.
        let hasher = BuildHasherDefault::<DefaultHasher>::default();
        let mut shuffled = Vec::from_iter(&self.0);
        shuffled.sort_by_cached_key(|case| hasher.hash_one(&case.input));

        let mut counts: BTreeMap<_, usize> = BTreeMap::new();
        let mut rounds: BTreeMap<_, Vec<_>> = BTreeMap::new();
        for case in shuffled {
            let count = counts.entry(case.shape()).or_default();
            rounds.entry(*count).or_default().push(case);
            *count += 1;
        }

        rounds.into_values().flatten()
    }

    /// Returns the request that is most expensive to compare with the rules of its pair.
    fn costliest_input(&self) -> Option<Input> {
        let mut max_cost = 0;
        let mut costliest = None;
        for case in &self.0 {
            let mut costs = RequestCosts::default();
            for rule in case.rules.unwrap_or_default() {
                costs.add(rule);
            }

            if let Some((cost, rule, segments)) = costs.costliest()
                && cost > max_cost
                && let Ok(path) = CanonicalPath::parse("/a".repeat(segments).as_bytes())
            {
                max_cost = cost;
                costliest = Some(satisfy(rule, case.input.request("GET", &path)).with_path(&path));
            }
        }

        costliest
    }
}

impl Case<'_> {
    fn shape(&self) -> Shape<'_> {
        let tenant = self.input.workload().split('/').next().unwrap_or_default();
        let rules = self.rules.unwrap_or_default().iter().take(MAX_PAIR_RULES);
        Shape { tenant, lookup: self.lookup, settings: rules.fold(0, |all, rule| all | settings(rule)) }
    }

    /// Returns inputs for all three phases and, per rule, one matching request and one that violates each condition.
    fn inputs(&self) -> Vec<Input> {
        let Some(rules) = self.rules else { return vec![self.input.clone()] };
        let Ok(unmatched_path) = CanonicalPath::parse(b"/no/rule/names/this;x") else { return Vec::new() };

        let connect = &self.input;
        let mut candidates = vec![connect.clone(), connect.opaque(), connect.request("NOVA-SAMPLE", &unmatched_path)];
        for rule in rules.iter().take(MAX_PAIR_RULES) {
            let matching = satisfy(rule, connect.request("GET", &unmatched_path));
            candidates.extend([matching.connect(), matching.opaque(), matching.without_extras()]);
            candidates.extend(condition::ALL.iter().flat_map(|condition| condition.variations(rule, &matching)));
            candidates.push(matching);
        }

        // Rules of the same pair often yield identical inputs.
        let mut inputs = Vec::new();
        for input in candidates {
            if !inputs.contains(&input) {
                inputs.push(input);
            }
        }
        inputs
    }
}

/// Modifies `request` so that it matches `rule`.
fn satisfy(rule: &RuleEntry, request: Input) -> Input {
    condition::ALL.iter().fold(request, |input, condition| condition.satisfy(rule, input))
}

/// Returns one bit for each optional setting that `rule` has.
fn settings(rule: &RuleEntry) -> u32 {
    let flags = [
        rule.l4,
        rule.audit,
        rule.encoded_slash,
        rule.encoded_percent,
        rule.empty_segments,
        rule.literal_paths,
        rule.src.is_some(),
        rule.jwt.is_some(),
        rule.mcp.is_some(),
        !rule.refuses.is_empty(),
        !rule.exact.is_empty(),
        !rule.prefix.is_empty(),
        !rule.segs.is_empty(),
        !rule.segs_prefix.is_empty(),
        !rule.credential.is_empty(),
        !rule.upgrade.is_empty(),
    ];
    flags.into_iter().fold(0, |bits, is_set| bits << 1 | u32::from(is_set))
}

#[cfg(test)]
mod tests {
    use super::*;

    /// Returns a node on which each tenant has 200 similar rules, and two that differ from them.
    fn node(tenants: &[&str]) -> NodeData {
        let mut rules = String::new();
        let mut table = "endpoints:\n".to_owned();
        for (index, tenant) in tenants.iter().enumerate() {
            table +=
                &format!("- {{workload_id: x, tenant: {tenant}, pod_uid: p{index}, workload_ip: 10.0.0.1{index}}}\n");

            let mut add_rule = |id: &str, host: &str, path: &str| {
                let sides = format!("from: {{workload: x}}, to: {{external: '{host}', port: 443}}");
                rules += &format!("- {{id: {tenant}-{id}, tenant: {tenant}, {sides}, http: {{paths: ['{path}']}}}}\n");
            };
            for number in 0..200 {
                add_rule(&format!("r{number}"), &format!("h{number}.test"), "/a");
            }
            add_rule("suffix", "*.example.test", "/a");
            add_rule("prefix", "z.test", "/b/**");
        }

        crate::testing::data(&rules, &table, "n1").unwrap()
    }

    #[test]
    fn sample_includes_rare_rules() {
        let sample = sample_vectors(&node(&["a", "b"]));
        assert_eq!(sample.len(), MAX_SAMPLE_VECTORS);

        for id in ["a-suffix", "a-prefix", "b-suffix", "b-prefix"] {
            assert!(sample.iter().any(|vector| &*vector.want.rule_id == id), "{id}");
        }
    }

    #[test]
    fn tenant_alone_has_its_shared_vectors() {
        let alone = [sample_vectors(&node(&["a"])), sample_vectors(&node(&["b"]))].concat();
        for vector in sample_vectors(&node(&["a", "b"])) {
            assert!(alone.contains(&vector), "{vector:?}");
        }
    }
}
