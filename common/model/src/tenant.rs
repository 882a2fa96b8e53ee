//! The settings that the platform imposes on a tenant, whatever its rules say.

use ipnet::IpNet;
use nova_proto::ids::TenantId;
use serde::{Deserialize, Serialize};

use crate::host::{Host, HostKind};
use crate::is_plain_name;
use crate::yaml::{Node, Reader};

/// Maximum number of ceilings of a tenant in a workload table.
const MAX_CEILINGS: usize = 16;
/// Maximum length of a ceiling's `allow` and `deny` lists, and of an entry's `ports`.
const MAX_ENTRIES: usize = 256;

/// The settings of one tenant.
#[derive(Debug, Clone, Default, PartialEq, Eq, Serialize, Deserialize)]
#[serde(deny_unknown_fields)]
pub struct TenantSettings {
    /// Whether calls that the tenant's rules would deny are allowed and logged.
    pub audit: bool,
    /// An outbound call must be within all of these.
    pub ceilings: Vec<Ceiling>,
}

/// A limit on the destinations outside a tenant that it can be granted.
#[derive(Debug, Clone, PartialEq, Eq, Serialize, Deserialize)]
#[serde(deny_unknown_fields)]
pub struct Ceiling {
    /// The name in explanations.
    pub name: String,
    /// The only destinations that can be granted. `None` means all.
    #[serde(default, skip_serializing_if = "Option::is_none")]
    pub allow: Option<Vec<CeilingEntry>>,
    /// The destinations that cannot be granted, even if `allow` covers them.
    pub deny: Vec<CeilingEntry>,
}

/// A set of destinations in a [`Ceiling`].
#[derive(Debug, Clone, PartialEq, Eq, Serialize, Deserialize)]
#[serde(deny_unknown_fields)]
pub struct CeilingEntry {
    /// The hosts.
    pub to: CeilingTarget,
    /// The TCP and UDP ports. Empty for all ports and ICMP.
    pub ports: Vec<u16>,
}

/// The hosts of a [`CeilingEntry`].
#[derive(Debug, Clone, PartialEq, Eq, Serialize, Deserialize)]
#[serde(rename_all = "snake_case")]
pub enum CeilingTarget {
    /// A host name, `*.` and a domain, or `*` for any public host.
    External(String),
    /// A range of addresses, whether they are dialed or a name resolves to them.
    Cidr(IpNet),
    /// The workloads and Services of a tenant, or `*`.
    Tenant(String),
    /// The name of a host service, or `*`.
    HostService(String),
}

impl TenantSettings {
    /// Reads the settings. If they are invalid, the tenant can reach nothing outside itself.
    pub(crate) fn read(reader: &mut Reader<'_>, node: &Node) -> Self {
        let settings = if_valid(reader, |reader| {
            let map = reader.map(node, "the tenant", &["audit", "ceilings"])?;
            let audit = map.get("audit").and_then(|node| reader.flag(node, "audit")).unwrap_or(false);

            let nodes = map.get("ceilings").map_or(&[][..], |list| reader.list(list, "ceilings", MAX_CEILINGS));
            let ceilings = nodes.iter().filter_map(|node| Ceiling::read(reader, node, "tenant")).collect();
            Some(Self { audit, ceilings })
        });

        settings.unwrap_or_else(|| {
            let message = "these settings are invalid, so the tenant can reach nothing outside itself";
            reader.fail(node.position, message, "correct their errors");
            Self::invalid()
        })
    }

    /// Returns the settings that stand in for invalid ones.
    pub fn invalid() -> Self {
        Self { audit: false, ceilings: vec![Ceiling::closed("(invalid tenant settings)")] }
    }

    /// Returns the ceilings that may forbid a destination which `next` permits.
    pub fn ceilings_lifted_by<'a>(&'a self, next: &Self) -> impl Iterator<Item = &'a Ceiling> {
        self.ceilings.iter().filter(|ceiling| !ceiling.is_implied_by(&next.ceilings))
    }
}

impl Ceiling {
    /// Returns a ceiling that allows nothing, to stand in for an invalid one.
    pub fn closed(name: &str) -> Self {
        Self { name: name.to_owned(), allow: Some(Vec::new()), deny: Vec::new() }
    }

    /// Reads a ceiling whose entries name a tenant with `tenant_key`. Returns `None` if any part is invalid.
    pub fn read(reader: &mut Reader<'_>, node: &Node, tenant_key: &str) -> Option<Self> {
        if_valid(reader, |reader| {
            let map = reader.map(node, "the ceiling", &["name", "allow", "deny"])?;
            let name = reader.require(&map, "name", "sandboxes").and_then(|node| reader.text(node, "name", 253));
            let allow = map.get("allow").map(|list| read_entries(reader, list, "allow", tenant_key));
            let deny = map.get("deny").map(|list| read_entries(reader, list, "deny", tenant_key));

            if allow.is_none() && deny.is_none() {
                reader.fail(map.position, "the ceiling limits nothing", "add allow or deny");
            }
            Some(Self { name: name?.to_owned(), allow, deny: deny.unwrap_or_default() })
        })
    }

    /// Returns whether `caller`, a tenant, can be granted `host` on `port`. A ping has no port.
    pub fn permits(&self, caller: &str, host: &Host, port: Option<u16>) -> bool {
        is_own(caller, host) || (!self.denies(host, port) && self.allows(|entry| entry.covers(host, port)))
    }

    /// Returns whether `caller` can be granted `host` on some port, which a DNS lookup requires.
    pub fn permits_lookup(&self, caller: &str, host: &Host) -> bool {
        is_own(caller, host) || (!self.denies(host, None) && self.allows(|entry| entry.to.covers(host)))
    }

    /// Returns whether an entry of `deny` covers the destination.
    pub fn denies(&self, host: &Host, port: Option<u16>) -> bool {
        self.deny.iter().any(|entry| entry.covers(host, port))
    }

    /// Returns whether `allow` is absent, or has an entry that `is_match`.
    pub fn allows(&self, is_match: impl Fn(&CeilingEntry) -> bool) -> bool {
        self.allow.as_ref().is_none_or(|entries| entries.iter().any(is_match))
    }

    /// Returns whether `others` certainly forbid everything that this ceiling does.
    fn is_implied_by(&self, others: &[Self]) -> bool {
        let mut allow_lists = others.iter().filter_map(|other| other.allow.as_ref());
        if allow_lists.clone().any(Vec::is_empty) {
            return true;
        }

        let is_allowed = |entry: &CeilingEntry| self.allows(|own| own.contains(entry));
        let is_denied =
            |own: &CeilingEntry| others.iter().flat_map(|other| &other.deny).any(|entry| entry.contains(own));

        let allows_no_more = self.allow.is_none() || allow_lists.any(|entries| entries.iter().all(is_allowed));
        allows_no_more && self.deny.iter().all(is_denied)
    }
}

impl CeilingEntry {
    /// Returns whether the entry applies to `port`. A ping has none.
    pub fn has_port(&self, port: Option<u16>) -> bool {
        self.ports.is_empty() || port.is_some_and(|port| self.ports.contains(&port))
    }

    fn contains(&self, other: &Self) -> bool {
        let lists_ports = !other.ports.is_empty() && other.ports.iter().all(|port| self.ports.contains(port));
        (self.ports.is_empty() || lists_ports) && self.to.contains(&other.to)
    }

    fn covers(&self, host: &Host, port: Option<u16>) -> bool {
        self.has_port(port) && self.to.covers(host)
    }

    fn read(reader: &mut Reader<'_>, node: &Node, tenant_key: &str) -> Option<Self> {
        let map = reader.map(node, "the destination", &["external", "cidr", tenant_key, "host_service", "ports"])?;
        let to = match (map.get("external"), map.get("cidr"), map.get(tenant_key), map.get("host_service")) {
            (Some(node), None, None, None) => {
                reader.parse_with(node, "external", "use a DNS name, *.DOMAIN or \"*\"", parse_external)?
            }
            (None, Some(node), None, None) => CeilingTarget::Cidr(reader.network(node)?),
            (None, None, Some(node), None) => {
                CeilingTarget::Tenant(read_name(reader, node, tenant_key, |name| TenantId::new(name).is_ok())?)
            }
            (None, None, None, Some(node)) => {
                CeilingTarget::HostService(read_name(reader, node, "host_service", is_plain_name)?)
            }
            _ => {
                let remedy = format!("specify one of external, cidr, {tenant_key} and host_service");
                reader.fail(map.position, "a destination must have exactly one kind", remedy);
                return None;
            }
        };

        let Some(list) = map.get("ports") else { return Some(Self { to, ports: Vec::new() }) };
        if list.value.is_empty_list() {
            reader.fail(list.position, "ports is empty", "list some, or remove it to cover all ports");
        }

        let nodes = reader.list(list, "ports", MAX_ENTRIES);
        Some(Self { to, ports: nodes.iter().filter_map(|node| reader.port(node, "ports")).collect() })
    }
}

impl CeilingTarget {
    /// Returns whether `host` is one of these hosts.
    pub fn covers(&self, host: &Host) -> bool {
        match (self, host.kind()) {
            (Self::External(pattern), HostKind::Public) => match pattern.strip_prefix('*') {
                Some(suffix) => host.as_str().ends_with(suffix),
                None => host.as_str() == pattern,
            },
            (Self::Cidr(range), _) => host.address().is_some_and(|address| range.contains(&address)),
            (Self::Tenant(own), HostKind::Workload { tenant: Some(name), .. } | HostKind::Service { tenant: name })
            | (Self::HostService(own), HostKind::HostService(name)) => own == "*" || own == name,
            _ => false,
        }
    }

    fn contains(&self, other: &Self) -> bool {
        match (self, other) {
            (Self::External(own), Self::External(other)) => {
                own == other || own.strip_prefix('*').is_some_and(|suffix| other.ends_with(suffix))
            }
            (Self::Cidr(own), Self::Cidr(other)) => own.contains(other),
            (Self::Tenant(own), Self::Tenant(other)) | (Self::HostService(own), Self::HostService(other)) => {
                own == "*" || own == other
            }
            _ => false,
        }
    }
}

fn is_own(caller: &str, host: &Host) -> bool {
    match host.kind() {
        HostKind::Workload { tenant, .. } => tenant.is_none_or(|tenant| tenant == caller),
        HostKind::Service { tenant } => tenant == caller,
        HostKind::HostService(_) | HostKind::Private | HostKind::Public => false,
    }
}

/// Returns the result of `read`, unless it reports an error. A ceiling without one of its parts would allow more.
fn if_valid<T>(reader: &mut Reader<'_>, read: impl FnOnce(&mut Reader<'_>) -> Option<T>) -> Option<T> {
    let mut report = Default::default();
    let value = read(&mut Reader { file: reader.file, subject: reader.subject.clone(), report: &mut report });

    let is_valid = report.is_empty();
    reader.report.append(report);
    if is_valid { value } else { None }
}

fn read_entries(reader: &mut Reader<'_>, list: &Node, key: &str, tenant_key: &str) -> Vec<CeilingEntry> {
    let nodes = reader.list(list, key, MAX_ENTRIES);
    nodes.iter().filter_map(|node| CeilingEntry::read(reader, node, tenant_key)).collect()
}

fn read_name(reader: &mut Reader<'_>, node: &Node, key: &str, is_valid: fn(&str) -> bool) -> Option<String> {
    reader.parse_with(node, key, "use a name, or \"*\" for all", |text| {
        if text == "*" || is_valid(text) { Ok(text.to_owned()) } else { Err("expected 1 to 63 of a-z, 0-9 and '-'") }
    })
}

fn parse_external(text: &str) -> Result<CeilingTarget, String> {
    if text == "*" {
        return Ok(CeilingTarget::External(text.to_owned()));
    }

    // A wildcard is checked through one of its hosts.
    let sample = text.strip_prefix("*.").map(|domain| format!("x.{domain}"));
    let host = Host::parse(sample.as_deref().unwrap_or(text)).map_err(|error| error.to_string())?;
    if host.address().is_some() || host.kind() != HostKind::Public {
        return Err("addresses, workloads, Services and host services have their own keys".to_owned());
    }

    let pattern = if sample.is_some() { host.as_str().replacen('x', "*", 1) } else { host.to_string() };
    Ok(CeilingTarget::External(pattern))
}
