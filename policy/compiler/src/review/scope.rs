//! Containment and intersection of the caller and destination pairs that rules apply to.
//!
//! The answers hold for any workload table: a workload that one rule names may have any labels, so it may match the
//! selector of another. Only selectors that require different values of the same label are disjoint.

use std::cell::{Cell, OnceCell};
use std::collections::{BTreeMap, HashMap};
use std::hash::{DefaultHasher, Hash, Hasher};

use nova_engine::condition::TokenEntry;
use nova_model::host::{Host, HostKind};
use nova_proto::ids::TenantId;

use crate::rules::{Destination, HostPattern, PeerPattern, PeerTenant, PortPattern, Rule, Source, UriPattern};

type Labels = BTreeMap<String, String>;

/// The two sides of a rule. Unlike the rule's ID, this key survives renaming.
#[derive(PartialEq, Eq, Hash)]
pub(super) struct PairKey<'r> {
    tenant: &'r TenantId,
    peer_tenant: Option<&'r PeerTenant>,
    from: &'r Source,
    to: &'r Destination,
}

impl<'r> PairKey<'r> {
    pub(super) fn new(rule: &'r Rule) -> Self {
        Self { tenant: &rule.tenant, peer_tenant: rule.peer_tenant.as_ref(), from: &rule.from, to: &rule.to }
    }
}

/// Returns whether `own` applies to every pair that `other` does.
pub(super) fn covers(own: &Rule, other: &Rule) -> bool {
    covers_shared(own, other, other)
}

/// Returns whether `own` applies to every pair that both `left` and `right` do, which must overlap.
pub(super) fn covers_shared(own: &Rule, left: &Rule, right: &Rule) -> bool {
    let either = |test: &dyn Fn(&Rule) -> bool| test(left) || test(right);
    has_same_tenants(own, left)
        && either(&|other| destination_covers(&own.to, &other.to))
        && either(&|other| port_numbers_cover(own, other))
        && either(&|other| aliases_cover(own, other))
        && either(&|other| source_covers(&own.from, &other.from))
        && either(&|other| address_covers(own, other))
        && either(&|other| token_covers(own, other))
}

/// Returns whether some pair may match both rules.
pub(super) fn overlaps(left: &Rule, right: &Rule) -> bool {
    has_same_tenants(left, right)
        && destinations_overlap(&left.to, &right.to)
        && sources_overlap(&left.from, &right.from)
}

/// Returns whether two rules that may overlap share a pair, whatever labels the workloads have.
pub(super) fn certainly_overlaps(left: &Rule, right: &Rule) -> bool {
    let shares_caller = source_covers(&left.from, &right.from) || source_covers(&right.from, &left.from);
    let shares_token = token_covers(left, right) || token_covers(right, left);
    let shares_address = address_covers(left, right) || address_covers(right, left);
    let shares_callee = left.to.workload_port().is_none()
        || destination_covers(&left.to, &right.to)
        || destination_covers(&right.to, &left.to);
    shares_caller && shares_token && shares_address && shares_callee
}

fn has_same_tenants(left: &Rule, right: &Rule) -> bool {
    left.tenant == right.tenant && left.peer_tenant == right.peer_tenant
}

pub(super) fn source_covers(own: &Source, other: &Source) -> bool {
    match (own, other) {
        (Source::Labels(own), Source::Labels(other)) => selects(own, other),
        (Source::Labels(own), Source::Workload(_)) => own.is_empty(),
        (Source::OrdinaryPods(own), Source::OrdinaryPods(other)) => own.selects(other),
        (Source::Range(own), Source::Range(other)) => own.contains(other),
        (Source::External { ca, name }, Source::External { ca: other_ca, name: other }) => {
            ca == other_ca && peer_covers(name, other)
        }
        _ => own == other,
    }
}

/// Compares the `cidr` conditions on callers that are identified in another way.
pub(super) fn address_covers(own: &Rule, other: &Rule) -> bool {
    own.entry.src.is_none_or(|own| other.entry.src.is_some_and(|other| own.contains(&other)))
}

pub(super) fn port_numbers_cover(own: &Rule, other: &Rule) -> bool {
    let Some(own) = &own.port_numbers else { return true };
    other.port_numbers.as_ref().is_some_and(|other| own.is_superset(other))
}

/// A new alias can divert calls that were meant for another destination.
fn aliases_cover(own: &Rule, other: &Rule) -> bool {
    if own.aliases == other.aliases {
        return true;
    }

    let known = own.callee_aliases();
    other.callee_aliases().iter().all(|alias| known.contains(alias))
}

pub(super) fn token_covers(own: &Rule, other: &Rule) -> bool {
    let Some(TokenEntry { issuer, subject, claims }) = &own.entry.jwt else { return true };
    let Some(other) = &other.entry.jwt else { return false };
    *issuer == other.issuer
        && (subject.is_empty() || *subject == other.subject)
        && claims.iter().all(|(name, accepted)| {
            other.claims.get(name).is_some_and(|values| values.keys().all(|value| accepted.contains_key(value)))
        })
}

pub(super) fn sources_overlap(left: &Source, right: &Source) -> bool {
    use PeerPattern::{CommonName, Uri};
    use Source::{External, Labels, OrdinaryPods, Range, Token, Workload};

    match (left, right) {
        (Labels(left), Labels(right)) => are_compatible(left, right),
        (Labels(_), Workload(_)) | (Workload(_), Labels(_)) | (Range(_), Token(_)) | (Token(_), Range(_)) => true,
        (OrdinaryPods(left), OrdinaryPods(right)) => {
            left.namespace == right.namespace && are_compatible(&left.labels, &right.labels)
        }
        (OrdinaryPods(_), Range(_) | Token(_)) | (Range(_) | Token(_), OrdinaryPods(_)) => true,
        // A certificate has one SPIFFE ID and one common name, but any number of DNS names.
        (External { ca, name }, External { ca: other_ca, name: other })
            if !matches!((name, other), (Uri(_), Uri(_)) | (CommonName(_), CommonName(_))) =>
        {
            ca == other_ca
        }
        _ => source_covers(left, right) || source_covers(right, left),
    }
}

fn destination_covers(own: &Destination, other: &Destination) -> bool {
    use Destination::{Cidr, External, Icmp, Labels, Workload};
    match (own, other) {
        (Labels { labels, port }, Labels { labels: inner, port: other }) => {
            port_covers(port, other) && selects(labels, inner)
        }
        (Labels { labels, port }, Workload { port: other, .. }) => port_covers(port, other) && labels.is_empty(),
        (Workload { workload, port }, Workload { workload: inner, port: other }) => {
            port_covers(port, other) && workload == inner
        }
        (External { host, port, udp, .. }, External { host: inner, port: other_port, udp: other_udp, .. }) => {
            (port, udp) == (other_port, other_udp) && host_covers(host, inner)
        }
        (Cidr { cidr, port, udp }, Cidr { cidr: inner, port: other_port, udp: other_udp }) => {
            (port, udp) == (other_port, other_udp) && cidr.contains(inner)
        }
        (Icmp { cidr }, Icmp { cidr: inner }) => cidr.contains(inner),
        _ => own == other,
    }
}

fn destinations_overlap(left: &Destination, right: &Destination) -> bool {
    use Destination::{Labels, Workload};
    match (left, right) {
        (Labels { labels, port }, Labels { labels: more, port: other }) => {
            ports_overlap(port, other) && are_compatible(labels, more)
        }
        (Labels { port, .. }, Workload { port: other, .. }) | (Workload { port, .. }, Labels { port: other, .. }) => {
            ports_overlap(port, other)
        }
        _ if is_any_host_for(left, right) || is_any_host_for(right, left) => true,
        _ => destination_covers(left, right) || destination_covers(right, left),
    }
}

/// Returns whether `own` is `"*"`, and `other` has a public host on the same port.
fn is_any_host_for(own: &Destination, other: &Destination) -> bool {
    use Destination::{Cidr, External};

    let External { host: pattern, port, udp, .. } = own else { return false };
    let (External { port: other_port, udp: other_udp, .. } | Cidr { port: other_port, udp: other_udp, .. }) = other
    else {
        return false;
    };
    if !pattern.is_any() || port != other_port || udp != other_udp {
        return false;
    }

    let is_public = |host: &Host| host.kind() == HostKind::Public;
    match other {
        External { host: HostPattern::Exact(host), .. } => is_public(host),
        Cidr { cidr, .. } => is_public(&cidr.network().into()) || is_public(&cidr.broadcast().into()),
        _ => true,
    }
}

fn port_covers(own: &PortPattern, other: &PortPattern) -> bool {
    *own == PortPattern::Any || own.name() == other.name()
}

fn ports_overlap(left: &PortPattern, right: &PortPattern) -> bool {
    port_covers(left, right) || port_covers(right, left)
}

/// Returns whether `labels` has every label of `selector`.
pub(super) fn selects(selector: &Labels, labels: &Labels) -> bool {
    selector.iter().all(|(name, value)| labels.get(name) == Some(value))
}

fn are_compatible(left: &Labels, right: &Labels) -> bool {
    left.iter().all(|(name, value)| right.get(name).is_none_or(|other| other == value))
}

fn peer_covers(own: &PeerPattern, other: &PeerPattern) -> bool {
    use PeerPattern::{Dns, Uri};
    match (own, other) {
        (Uri(UriPattern::Prefix(prefix)), Uri(UriPattern::Exact(id))) => id.as_str().starts_with(prefix),
        (Uri(UriPattern::Prefix(prefix)), Uri(UriPattern::Prefix(inner))) => inner.starts_with(prefix),
        (Dns(own), Dns(other)) => host_covers(own, other),
        _ => own == other,
    }
}

fn host_covers(own: &HostPattern, other: &HostPattern) -> bool {
    match (own, other) {
        // A named host can be more than public: a Service, or an intranet host behind a parent proxy.
        _ if own.is_any() => other.is_any(),
        (HostPattern::Suffix(suffix), HostPattern::Exact(host)) => host.as_str().ends_with(suffix),
        (HostPattern::Suffix(suffix), HostPattern::Suffix(inner)) => inner.ends_with(suffix),
        (HostPattern::Exact(_), _) => own == other,
    }
}

/// A property that one side of a rule requires, and its value. Rules with different values are disjoint.
type Requirement<'r> = (&'r str, &'r str);

/// The rules of one tenant and side, by property and then by value.
type Groups<'r> = HashMap<&'r str, (Vec<usize>, HashMap<&'r str, Vec<usize>>)>;

/// Number of queries that scan all rules before the index is built, which costs about as much.
const MAX_SCANS: usize = 16;
/// Number of [`CallerHash`] comparisons that cost as much as one overlap test.
const HASHES_PER_TEST: usize = 16;

/// A hash of the workload that a rule names in `from`, if any. Rules with different hashes are disjoint.
#[derive(Debug, Clone, Copy)]
pub(super) struct CallerHash(Option<u64>);

/// An index that finds overlapping rules without comparing all pairs.
pub(super) struct OverlapIndex<'r> {
    rules: Vec<&'r Rule>,
    callers: Vec<CallerHash>,
    /// The cost of the scans so far, in overlap tests.
    scanned: Cell<usize>,
    groups: OnceCell<HashMap<(&'r str, usize), Groups<'r>>>,
}

impl CallerHash {
    pub(super) fn new(rule: &Rule) -> Self {
        let Source::Workload(name) = &rule.from else { return Self(None) };

        let mut hasher = DefaultHasher::new();
        (rule.tenant.as_str(), name.as_str()).hash(&mut hasher);
        Self(Some(hasher.finish()))
    }

    fn may_overlap(self, other: Self) -> bool {
        self.0.zip(other.0).is_none_or(|(own, other)| own == other)
    }
}

impl<'r> OverlapIndex<'r> {
    pub(super) fn new(entries: impl Iterator<Item = (&'r Rule, CallerHash)>) -> Self {
        let (rules, callers) = entries.unzip();
        Self { rules, callers, scanned: Cell::new(0), groups: OnceCell::new() }
    }

    /// Returns the positions of the rules that may share a pair with `rule`, in ascending order, and the number of
    /// index entries that were visited.
    pub(super) fn search(&self, rule: &Rule) -> (Vec<usize>, usize) {
        let is_overlapping = |index: &usize| overlaps(rule, self.rules[*index]);
        let count = self.rules.len();
        if self.scanned.get() < MAX_SCANS * count {
            let caller = CallerHash::new(rule);
            let mut found: Vec<_> = (0..count).filter(|index| caller.may_overlap(self.callers[*index])).collect();
            self.scanned.set(self.scanned.get() + found.len().max(count / HASHES_PER_TEST));

            found.retain(is_overlapping);
            return (found, 0);
        }

        let groups: &HashMap<(&str, usize), Groups<'_>> = self.groups.get_or_init(|| self.build());
        let candidates = requirements(rule).into_iter().enumerate().map(|(side, required)| {
            let groups = groups.get(&(rule.tenant.as_str(), side)).into_iter().flatten();
            let lists = groups.filter_map(|(name, (all, by_value))| {
                required.iter().find(|(own, _)| own == name).map_or(Some(all), |(_, value)| by_value.get(value))
            });
            lists.collect::<Vec<_>>()
        });

        let fewest = candidates.min_by_key(|lists| lists.iter().map(|list| list.len()).sum::<usize>());
        let names = (0..2).filter_map(|side| groups.get(&(rule.tenant.as_str(), side))).map(HashMap::len);
        let visited = names.chain(fewest.iter().flatten().map(|list| list.len())).sum();
        let mut found: Vec<_> = fewest.into_iter().flatten().flatten().copied().filter(is_overlapping).collect();
        found.sort_unstable();
        (found, visited)
    }

    /// Files each side of each rule under its rarest requirement.
    fn build(&self) -> HashMap<(&'r str, usize), Groups<'r>> {
        let sides: Vec<_> = self.rules.iter().map(|rule| requirements(rule)).collect();
        let mut counts: HashMap<Requirement<'_>, usize> = HashMap::new();
        for requirement in sides.iter().flatten().filter(|side| side.len() > 1).flatten() {
            *counts.entry(*requirement).or_default() += 1;
        }

        let mut groups: HashMap<_, Groups<'_>> = HashMap::new();
        for (index, (rule, sides)) in self.rules.iter().zip(&sides).enumerate() {
            for (side, required) in sides.iter().enumerate() {
                let (name, value) = required.iter().copied().min_by_key(|key| counts.get(key)).unwrap_or_default();
                let (all, by_value) = groups.entry((rule.tenant.as_str(), side)).or_default().entry(name).or_default();
                all.push(index);
                by_value.entry(value).or_default().push(index);
            }
        }

        groups
    }
}

/// Returns the requirements of `from` and of `to`. No label name contains a space.
fn requirements<'r>(rule: &'r Rule) -> [Vec<Requirement<'r>>; 2] {
    let of_labels = |labels: &'r Labels| labels.iter().map(|(name, value)| (name.as_str(), value.as_str())).collect();
    let from = match &rule.from {
        Source::Workload(id) => vec![("workload name", id.as_str())],
        Source::Labels(labels) => of_labels(labels),
        Source::External { .. } | Source::OrdinaryPods(_) | Source::Range(_) | Source::Token(_) => Vec::new(),
    };

    let to = match &rule.to {
        Destination::Workload { workload, .. } => vec![("workload name", workload.as_str())],
        Destination::Labels { labels, .. } => of_labels(labels),
        Destination::External { host: HostPattern::Exact(host), .. } => vec![("host name", host.as_str())],
        Destination::External { .. } | Destination::Cidr { .. } | Destination::Icmp { .. } => Vec::new(),
    };
    [from, to]
}
