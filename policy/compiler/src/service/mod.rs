//! Expands a Kubernetes Policy's `to: {service}` into the rules that supervisors evaluate for calls to that Service.
//!
//! | Service | Expansion |
//! |---|---|
//! | With nova pods | One rule for each workload and target port |
//! | With other pods or none | `external: NAME.NAMESPACE.svc`, limited to the cluster IPs |
//! | `ExternalName` | `external` with that host, or the expansion of the Service that it names |
//!
//! Ordinary pods also get the rules that they would have in nova, as *standby* rules. Those are approved with the others
//! but grant nothing, so moving the pods needs no new approval, and pointing the Service at other pods still does.

mod info;

use std::collections::BTreeSet;
use std::net::IpAddr;

use nova_model::service_account::hashed_label;
use serde_json::json;

pub use self::info::{Backend, Pod, ServiceInfo, ServicePort, ServiceSpec, TargetPort};
use crate::rules::ANY;
use crate::spec::{DestinationSpec, PortRef, RuleSpec, TlsMode, Transport};

/// The ranges of a headless Service's addresses. Listing its pods instead would change the rule with every restart.
///
/// They leave out 100.100.0.0/16, because no rule may cover the metadata service in it.
const PRIVATE_RANGES: [&str; 9] = [
    "10.0.0.0/8",
    "172.16.0.0/12",
    "192.168.0.0/16",
    "100.64.0.0/11",
    "100.96.0.0/14",
    "100.101.0.0/16",
    "100.102.0.0/15",
    "100.104.0.0/13",
    "100.112.0.0/12",
];
/// Maximum rules that one rule expands to. Another namespace may choose the Service's pods.
const MAX_TARGETS: usize = 32;
/// Length of an [`origin`], in hex digits.
const ORIGIN_LEN: usize = 12;

/// The Services of a cluster.
pub trait ServiceDirectory {
    /// Looks up a Service.
    fn service(&self, namespace: &str, name: &str) -> Option<&ServiceInfo>;

    /// Returns whether the rules of `caller` may learn about the nova pods of `namespace`.
    fn admits(&self, namespace: &str, caller: &str) -> bool;
}

/// The reason why a rule for a Service grants nothing, with a remedy.
#[derive(Debug, thiserror::Error)]
#[error("{0}")]
pub struct ExpansionError(String);

impl From<String> for ExpansionError {
    fn from(message: String) -> Self {
        Self(message)
    }
}

/// The rules that replace one rule of a Policy.
#[derive(Default)]
pub struct Expansion {
    /// The rules that take effect.
    pub rules: Vec<RuleSpec>,
    /// The rules that the ordinary pods would have in nova.
    pub standby: Vec<RuleSpec>,
    /// The reason why the rule has no effect at present.
    pub warning: Option<String>,
}

impl From<RuleSpec> for Expansion {
    fn from(rule: RuleSpec) -> Self {
        Self { rules: vec![rule], ..Self::default() }
    }
}

/// A Service that a rule names.
struct Target<'a> {
    namespace: &'a str,
    name: &'a str,
    info: &'a ServiceInfo,
}

/// Expands a rule of a Policy in `namespace`. A rule that names no Service is returned as it is.
///
/// # Errors
/// Fails if the Service is missing, or does not suit the rule.
pub fn expand(rule: RuleSpec, namespace: &str, services: &impl ServiceDirectory) -> Result<Expansion, ExpansionError> {
    let to = &rule.to;
    let Some(name) = to.service.as_deref() else { return Ok(rule.into()) };

    check_settings(&rule, name)?;

    let owner = to.namespace.as_deref().unwrap_or(namespace);
    let (owner, name) = follow_alias(services, namespace, owner, name);
    let target = Target::find(services, owner, name);

    let is_admitted = owner == namespace || services.admits(owner, namespace);
    let mut expansion = if is_admitted {
        let target = target?;
        target.expand(&rule, namespace).map_err(|cause| format!("{target} {cause}"))?
    } else {
        // A Service outside nova needs no agreement. Anything else would disclose the Services, ports or
        // ServiceAccounts of nova pods, through warnings, held changes or the number of rules in force.
        let outside = target.ok().filter(|target| !target.info.has_nova_pods());
        outside.and_then(|target| target.expand(&rule, namespace).ok()).ok_or_else(|| {
            format!(
                "no rule in namespace {owner} allows this call; add a Policy there that names namespace {namespace} \
                 or, for a Service outside nova, check its name and port"
            )
        })?
    };

    for (rule, number) in expansion.rules.iter_mut().chain(&mut expansion.standby).zip(1..).skip(1) {
        rule.id = Some(format!("{}.{number}", rule.id.as_deref().unwrap_or_default()));
    }

    Ok(expansion)
}

/// Expands a rule as if its Service existed and suited it, so that the validator can check everything else.
///
/// # Errors
/// Fails if the rule would suit no Service.
pub fn expand_placeholder(rule: RuleSpec) -> Result<Expansion, ExpansionError> {
    let to = &rule.to;
    let Some(name) = to.service.as_deref() else { return Ok(rule.into()) };
    check_settings(&rule, name)?;

    let port = match &to.port {
        Some(PortRef::Name(name)) if name == ANY || name.contains(char::is_alphabetic) => Some(443),
        _ => port_number(to),
    };
    let port =
        port.ok_or("to.port is missing or invalid; set it to the number or name of a Service port".to_owned())?;

    let is_tcp = matches!(to.protocol, None | Some(Transport::Tcp));
    if !is_tcp || outside_only_key(&rule).is_some() || has_literal_paths(&rule) {
        Ok(to_host(&rule, "service.namespace.svc", port).into())
    } else {
        Ok(to_workload(&rule, "service", to.namespace.as_deref(), port).into())
    }
}

/// Returns a digest of the settings that select the destinations of a rule, or `None` if it names no Service.
pub fn origin(rule: &RuleSpec) -> Option<String> {
    rule.to.service.as_ref()?;

    let mut settings = json!([rule.to, rule.tls, outside_only_key(rule).is_some()]);
    settings.sort_all_objects();
    Some(hashed_label(&settings.to_string(), ORIGIN_LEN))
}

impl<'a> Target<'a> {
    fn find(services: &'a impl ServiceDirectory, namespace: &'a str, name: &'a str) -> Result<Self, String> {
        match services.service(namespace, name) {
            Some(info) => Ok(Self { namespace, name, info }),
            None => Err(format!("Service {namespace}/{name} does not exist; create it, or check to.namespace")),
        }
    }

    fn expand(&self, rule: &RuleSpec, own: &str) -> Result<Expansion, String> {
        if !matches!(&rule.to.port, Some(PortRef::Name(name)) if name == ANY) {
            return self.expand_port(rule, own);
        }

        let mut all = Expansion::default();
        let mut error = "declares no such port; set to.port to a number".to_owned();
        for port in self.declared_ports(&rule.to) {
            let mut rule = rule.clone();
            rule.to.port = u16::try_from(port.port).ok().map(PortRef::Number);

            match self.expand_port(&rule, own) {
                Ok(Expansion { rules, standby, warning }) => {
                    all.rules.extend(rules);
                    all.standby.extend(standby);
                    all.warning = warning;
                }
                Err(cause) => error = cause,
            }
            if all.rules.len().max(all.standby.len()) > MAX_TARGETS {
                return Err(format!("has over {MAX_TARGETS} combinations of ServiceAccount and port; name the ports"));
            }
        }

        if all.rules.is_empty() && all.standby.is_empty() { Err(error) } else { Ok(all) }
    }

    fn expand_port(&self, rule: &RuleSpec, own: &str) -> Result<Expansion, String> {
        if self.info.external_name.is_some() && self.namespace != own {
            return Err(
                "is an ExternalName, which its namespace could point anywhere; create one in this namespace".into()
            );
        }
        if self.info.is_omitted {
            return Err("is ignored, because its namespace has too many Services; delete some".to_owned());
        }

        let from = &rule.from;
        let is_udp = rule.to.protocol == Some(Transport::Udp);
        let outside_key = outside_only_key(rule);
        let suits_nova = !is_udp && outside_key.is_none();
        let mut rules = if suits_nova { self.workload_rules(rule, own, false)? } else { Vec::new() };

        let mut standby = Vec::new();
        if suits_nova && !has_literal_paths(rule) {
            // If the rule would not suit the pods in nova, its warning appears when they move.
            standby = self.workload_rules(rule, own, true).unwrap_or_default();
            standby.retain(|rule| !rules.contains(rule));
        }

        let is_own_caller = (from.workload.is_some() || from.labels.is_some())
            && from.namespace.iter().chain(&from.tenant).all(|name| name == own);
        if is_own_caller && (!self.info.has_nova_pods() || self.info.has_ordinary_pods()) {
            rules.push(self.outside_rule(rule)?);
        }

        if !rules.is_empty() {
            let is_idle = self.info.is_idle && self.info.has_nova_pods();
            Ok(Expansion { rules, standby, warning: is_idle.then(|| format!("{self} has no endpoints now")) })
        } else if !self.info.has_nova_pods() {
            let warning = format!("{self} selects no nova pod; the rule applies once its pods have moved into nova");
            Ok(Expansion { rules, standby, warning: Some(warning) })
        } else if is_udp {
            Err("selects nova pods, which accept only TCP; remove `protocol`".to_owned())
        } else if let Some(key) = outside_key {
            Err(format!("selects nova pods, to which `{key}` does not apply; remove it"))
        } else {
            Err("has a targetPort that none of its pods declares; add the containerPort".to_owned())
        }
    }

    /// Returns the rules for the workloads of the nova pods, or else of the `ordinary` ones.
    fn workload_rules(&self, rule: &RuleSpec, own: &str, ordinary: bool) -> Result<Vec<RuleSpec>, String> {
        let declared = self.declared_port(&rule.to);
        let backends = self.info.backends.iter().filter(|backend| backend.ordinary == ordinary);
        let mut targets = BTreeSet::new();
        for backend in backends {
            let port = match declared {
                Some(declared) => backend.ports.get(&declared.port.to_string()).copied(),
                None => Some(self.direct_port(&rule.to)?),
            };
            if let Some(port) = port {
                targets.insert((&backend.workload, port));
            }
        }

        if targets.len() > MAX_TARGETS {
            return Err(format!("has over {MAX_TARGETS} combinations of ServiceAccount and port; use to.labels"));
        }

        let namespace = if self.namespace == own { None } else { Some(self.namespace) };
        Ok(targets.into_iter().map(|(workload, port)| to_workload(rule, workload, namespace, port)).collect())
    }

    fn outside_rule(&self, rule: &RuleSpec) -> Result<RuleSpec, String> {
        let ServiceInfo { cluster_ips, external_name, .. } = self.info;
        let is_headless = cluster_ips.is_empty() && external_name.is_none();
        let port = match self.declared_port(&rule.to) {
            Some(ServicePort { target_port: Some(TargetPort::Number(target)), .. }) if is_headless => *target,
            Some(declared) => declared.port,
            None if cluster_ips.is_empty() => self.direct_port(&rule.to)?,
            None => self.port_for_target(self.direct_port(&rule.to)?),
        };

        let host = external_name.clone().unwrap_or_else(|| format!("{}.{}.svc", self.name, self.namespace));
        let mut rule = to_host(rule, host.trim_end_matches('.'), port);
        if external_name.is_none() && rule.to.addresses.is_none() {
            let exact = cluster_ips.iter().filter_map(|ip| ip.parse::<IpAddr>().ok());
            let exact: Vec<_> = exact.map(|ip| format!("{ip}/{}", if ip.is_ipv4() { 32 } else { 128 })).collect();
            rule.to.addresses = Some(if is_headless { PRIVATE_RANGES.map(str::to_owned).into() } else { exact });
        }

        // For an external host, the default is to add TLS. Most Services speak plain HTTP.
        let is_inspected = rule.http.is_some() || rule.grpc.is_some();
        let implies_tls =
            port == 443 || rule.credential.is_some() || rule.to.ca.is_some() || rule.to.spiffe_id.is_some();
        if is_inspected && !implies_tls && rule.tls.is_none() {
            rule.tls = Some(TlsMode::None);
        }

        Ok(rule)
    }

    /// Returns the Service's port that has the rule's protocol, and its port's number or name.
    fn declared_port(&self, to: &DestinationSpec) -> Option<&'a ServicePort> {
        self.declared_ports(to).find(|port| {
            let is_named = matches!(&to.port, Some(PortRef::Name(name)) if port.name.as_ref() == Some(name));
            is_named || Some(port.port) == port_number(to)
        })
    }

    fn declared_ports(&self, to: &DestinationSpec) -> impl Iterator<Item = &'a ServicePort> {
        let protocol = if to.protocol == Some(Transport::Udp) { "UDP" } else { "TCP" };
        self.info.ports.iter().filter(move |port| port.protocol.as_deref().unwrap_or("TCP") == protocol)
    }

    /// Returns the Service's port that leads to `target`.
    fn port_for_target(&self, target: i32) -> i32 {
        let mut ports = self.info.backends.iter().flat_map(|backend| &backend.ports);
        ports.find(|(_, own)| **own == target).and_then(|(port, _)| port.parse().ok()).unwrap_or(target)
    }

    /// Returns the rule's port if callers can dial it although the Service does not declare it.
    fn direct_port(&self, to: &DestinationSpec) -> Result<i32, String> {
        let mut targets = self.info.backends.iter().flat_map(|backend| backend.ports.values());
        if let Some(port) = port_number(to)
            && (self.info.cluster_ips.is_empty() || targets.any(|own| *own == port))
        {
            return Ok(port);
        }

        let describe = |port: &ServicePort| format!("{}/{}", port.port, port.protocol.as_deref().unwrap_or("TCP"));
        let known: Vec<_> = self.info.ports.iter().take(8).map(describe).collect();
        let cause = match &to.port {
            Some(port) => format!("has no port {port}"),
            None => "needs a port".to_owned(),
        };
        Err(format!("{cause}; set to.port to one of [{}]", known.join(", ")))
    }
}

impl std::fmt::Display for Target<'_> {
    fn fmt(&self, f: &mut std::fmt::Formatter<'_>) -> std::fmt::Result {
        write!(f, "Service {}/{}", self.namespace, self.name)
    }
}

/// Rejects the settings that suit no Service.
fn check_settings(rule: &RuleSpec, name: &str) -> Result<(), String> {
    let to = &rule.to;
    let conflicting = first_set([
        ("workload", to.workload.is_some()),
        ("labels", to.labels.is_some()),
        ("external", to.external.is_some()),
        ("host_service", to.host_service.is_some()),
        ("cidr", to.cidr.is_some()),
        ("tenant", to.tenant.is_some()),
    ]);
    if let Some(key) = conflicting {
        return Err(format!("to.service cannot be combined with to.{key}; remove one"));
    }
    if rule.tls == Some(TlsMode::Intercept) {
        return Err("tls: intercept does not apply to a Service; call it with http://, or remove the setting".into());
    }
    if name.contains('.') {
        return Err(format!(
            "to.service must be a name without dots, not {name}; set to.namespace for another namespace"
        ));
    }
    Ok(())
}

/// Returns the namespace and name of the Service that a rule of `own` reaches. Like supervisors, it follows an
/// `ExternalName` of `own` that refers to another Service, once.
fn follow_alias<'a>(
    services: &'a impl ServiceDirectory,
    own: &str,
    namespace: &'a str,
    name: &'a str,
) -> (&'a str, &'a str) {
    match services.service(namespace, name).and_then(ServiceInfo::alias_target) {
        Some(target) if namespace == own => target,
        _ => (namespace, name),
    }
}

/// Returns a key of `rule` that applies only to a destination outside nova.
fn outside_only_key(rule: &RuleSpec) -> Option<&'static str> {
    first_set([
        ("credential", rule.credential.is_some()),
        ("app_credentials", rule.app_credentials.is_some()),
        ("get_body", rule.get_body.is_some()),
        ("tls", rule.tls.is_some()),
        ("sni", rule.sni.is_some()),
        ("ca", rule.to.ca.is_some()),
        ("spiffe_id", rule.to.spiffe_id.is_some()),
        ("addresses", rule.to.addresses.is_some()),
        ("via", rule.to.via.is_some()),
    ])
}

fn has_literal_paths(rule: &RuleSpec) -> bool {
    rule.http.as_ref().is_some_and(|http| http.literal_paths.is_some())
}

fn first_set<const N: usize>(keys: [(&'static str, bool); N]) -> Option<&'static str> {
    keys.into_iter().find(|(_, is_set)| *is_set).map(|(key, _)| key)
}

/// Replaces the Service in a rule with a workload.
fn to_workload(rule: &RuleSpec, workload: &str, namespace: Option<&str>, port: i32) -> RuleSpec {
    let mut rule = without_service(rule, port);
    rule.to.workload = Some(workload.to_owned());
    rule.to.namespace = namespace.map(str::to_owned);
    if rule.to.protocol == Some(Transport::Tcp) {
        rule.to.protocol = None;
    }

    rule
}

/// Replaces the Service in a rule with an external host.
fn to_host(rule: &RuleSpec, host: &str, port: i32) -> RuleSpec {
    let mut rule = without_service(rule, port);
    rule.to.external = Some(host.to_owned());
    rule
}

fn without_service(rule: &RuleSpec, port: i32) -> RuleSpec {
    let mut rule = rule.clone();
    rule.to.service = None;
    rule.to.namespace = None;
    rule.to.port = u16::try_from(port).ok().map(PortRef::Number);
    rule
}

fn port_number(to: &DestinationSpec) -> Option<i32> {
    to.port.as_ref()?.number().map(i32::from)
}
