//! Turns a denied call in a cluster into the rules and `Policy` objects that allow it.

use std::collections::BTreeMap;
use std::net::IpAddr;

use anyhow::{Context, bail, ensure};
use nova_audit::{DetailCode, Direction, Reason};
use nova_daemon::audit::LogReader;
use nova_engine::input::{FilteredContent, Input, LOCAL_CA, OrdinaryPod};
use nova_local::rules::{grant_rule, slug};
use nova_local_api::{Destination, Grant, Scheme};
use nova_model::host::HOST_SERVICE_SUFFIX;
use nova_model::is_plain_name;
use nova_policy::spec::{DestinationSpec, PodSelectorSpec, PortRef, RuleSpec, SourceSpec, TlsMode, Transport};

use super::event::Event;
use super::mcp;
use super::proposal::{self, Proposal, Restriction};
use crate::rules::yaml::{items, scalar};

/// The labels that conventionally name an application.
const APP_LABELS: [&str; 6] = [
    "app.kubernetes.io/name",
    "app.kubernetes.io/instance",
    "app.kubernetes.io/component",
    "app",
    "k8s-app",
    "component",
];
/// Endings of the labels that differ between the replicas, rollouts or runs of an application.
const VOLATILE_LABELS: [&str; 9] =
    ["hash", "generation", "revision", "uid", "index", "version", "chart", "pod-name", "job-name"];
/// Maximum number of labels in a selector, for a pod that has none of [`APP_LABELS`].
const MAX_OTHER_LABELS: usize = 3;

/// A workload or Service in a namespace, as a rule names it. The names are never patterns.
#[derive(Debug, Clone, Copy, PartialEq, Eq, PartialOrd, Ord)]
pub(super) struct Peer<'a> {
    is_service: bool,
    pub(super) namespace: &'a str,
    pub(super) name: &'a str,
    pub(super) port: Option<u16>,
}

/// The ends of a call that are in the cluster.
pub(super) struct Ends<'a> {
    /// The namespace that recorded the call.
    namespace: &'a str,
    pub(super) caller: Option<Peer<'a>>,
    pub(super) callee: Option<Peer<'a>>,
    /// The Service that the caller dialed.
    pub(super) service: Option<Peer<'a>>,
}

/// A rule for the namespace that recorded a call.
pub(super) struct ProposedRule {
    pub(super) rule: RuleSpec,
    pub(super) warnings: Vec<String>,
}

/// YAML documents for `kubectl apply`, and what their user should know.
pub(super) struct Manifest {
    pub(super) yaml: String,
    pub(super) warnings: Vec<String>,
}

/// Returns the narrowest Policy for the pod that recorded `event`. A call across namespaces needs one on each side.
///
/// # Errors
/// Explains why no rule would help, or why none is proposed.
pub(super) fn propose(event: &Event, logs: &[LogReader], only: Option<&Restriction<'_>>) -> anyhow::Result<Manifest> {
    ensure!(!event.is_syscall(), "it is a system call; `nova profile propose` adds it to the SyscallProfile");
    let input = event.input()?.context("it was rejected before any rule applied")?;
    let ProposedRule { rule, warnings } = propose_rule(event, &input, logs, only)?;
    if only.is_none() {
        mcp::check_against_logs(event, &input, logs)?;
    }

    let ends = Ends::of(event, &input);
    let mut yaml = policy(event, ends.namespace, &rule);
    if let Some(other) = ends.other_namespace()
        && let (Some(caller), Some(callee)) = (ends.caller, ends.callee)
    {
        let half = RuleSpec { from: caller.source(other), to: callee.destination(other), ..rule };
        yaml += &format!("---\n{}", policy(event, other, &half));
    }

    Ok(Manifest { yaml, warnings })
}

/// Returns the narrowest rule for the namespace that recorded `event`.
pub(super) fn propose_rule(
    event: &Event,
    input: &Input,
    logs: &[LogReader],
    only: Option<&Restriction<'_>>,
) -> anyhow::Result<ProposedRule> {
    ensure!(
        event.reason() != Some(Reason::Ceiling),
        "a PolicyCeiling forbids the destination; ask the cluster's administrator"
    );
    ensure!(
        event.detail() != Some(DetailCode::NoEndpoints),
        "the Service had no endpoints; start its pods and repeat the call"
    );
    ensure!(
        input.carries().all(|content| content != FilteredContent::AppTls),
        "a rule for this host adds TLS with a client certificate; let the app send plaintext"
    );

    let ends = Ends::of(event, input);
    let ProposedRule { mut rule, mut warnings } = match ends.destination(input) {
        Some(to) => ProposedRule { rule: cluster_rule(event, input, to, only)?, warnings: Vec::new() },
        None => {
            let Proposal { grant, warnings, .. } = proposal::propose(event, input, logs, only)?;
            ensure!(
                !matches!(grant.to, Destination::Workload(_)),
                "{} is not a Service in {}",
                grant.to,
                ends.namespace
            );
            ProposedRule { rule: grant_rule(&grant), warnings }
        }
    };
    rule.from = ends.source(input)?;

    if let Some(other) = ends.other_namespace() {
        warnings.push(format!("the owners of {other} must allow the call too"));
    }
    if let Some(Peer { name: "default", namespace, .. }) = ends.caller {
        warnings.push(format!("the rule covers every pod in {namespace} without its own ServiceAccount"));
    }
    if rule.from.cidr.is_some() {
        warnings.push("the client is known only by its address, which may change or be shared".to_owned());
        warnings.push("behind a NodePort or load balancer, widen the range to cover every node".to_owned());
    }
    if rule.to.host_service.is_some() {
        warnings.push("the nodes' operator must expose this host service".to_owned());
    }

    Ok(ProposedRule { rule, warnings })
}

/// Returns the labels that identify the application of `pod` across rollouts.
pub(super) fn stable_labels(pod: &OrdinaryPod) -> BTreeMap<String, String> {
    let is_valid = |text: &str| {
        text.starts_with(|first: char| first.is_ascii_alphanumeric())
            && text.bytes().all(|byte| byte.is_ascii_alphanumeric() || b"-_./".contains(&byte))
    };

    let mut labels = pod.labels.clone();
    labels.retain(|key, value| is_valid(key) && is_valid(value));
    if APP_LABELS.iter().any(|key| labels.contains_key(*key)) {
        labels.retain(|key, _| APP_LABELS.contains(&key.as_str()));
        return labels;
    }

    labels.retain(|key, _| !VOLATILE_LABELS.iter().any(|ending| key.ends_with(ending)));
    labels.into_iter().take(MAX_OTHER_LABELS).collect()
}

/// Returns a name such as `web-to-orders`, which leaves room for a suffix.
pub(super) fn rule_name(RuleSpec { from, to, .. }: &RuleSpec) -> String {
    let pods = from.ordinary_pods.as_ref().and_then(|pods| pods.namespace.as_deref());
    let caller = from.workload.as_deref().or(pods).unwrap_or("outside");
    let targets = [&to.service, &to.workload, &to.host_service, &to.external, &to.cidr];
    let target = targets.into_iter().find_map(Option::as_deref).unwrap_or_default();
    slug(&format!("{caller:.16} to {target:.22}"))
}

/// Formats a Policy up to the key of its rules.
pub(super) fn policy_head(namespace: &str, name: &str) -> String {
    let metadata = format!("metadata:\n  name: {}\n  namespace: {}", scalar(name), scalar(namespace));
    format!("apiVersion: nova.io/v1alpha1\nkind: Policy\n{metadata}\nspec:\n  rules:")
}

/// Returns a rule, without its caller, for a destination in the cluster.
fn cluster_rule(
    event: &Event,
    input: &Input,
    mut to: DestinationSpec,
    only: Option<&Restriction<'_>>,
) -> anyhow::Result<RuleSpec> {
    ensure!(proposal::lacks_grant(event), "the call did not fail for lack of a rule");
    ensure!(to.port.is_some(), "a lookup needs no rule of its own; it works once a connection is allowed");

    let mut scheme = if input.method().is_some() { Scheme::Http } else { Scheme::Tcp };
    if input.is_udp() {
        ensure!(to.workload.is_none(), "nova pods accept only TCP");
        scheme = Scheme::Udp;
        to.protocol = Some(Transport::Udp);
    }

    let mut grant = Grant::new(scheme, Destination::Workload(Default::default()), None);
    proposal::select_requests(&mut grant, input, only)?;

    let mut rule = RuleSpec { to, ..grant_rule(&grant) };
    if rule.to.host_service.is_some() && rule.http.is_some() {
        rule.tls = Some(TlsMode::None);
    }
    Ok(rule)
}

/// Formats a Policy with one rule. The decision's ID keeps its name from replacing an earlier proposal.
fn policy(event: &Event, namespace: &str, rule: &RuleSpec) -> String {
    let name = format!("{}-{}", rule_name(rule), event.id());
    format!("{}\n{}", policy_head(namespace, &name), items(&[rule]))
}

impl<'a> Ends<'a> {
    pub(super) fn of(event: &'a Event, input: &'a Input) -> Self {
        let namespace = event.tenant();
        let local = |port| Peer::workload(namespace, event.workload(), port);

        match input.direction() {
            Direction::Ingress => {
                let id = input.peer().filter(|_| input.peer_ca() == Some(LOCAL_CA));
                let port = event.network().dest_port;
                Self { namespace, caller: id.and_then(Peer::from_spiffe_id), callee: local(port), service: None }
            }
            Direction::Egress => {
                let named = Peer::from_host(input, ".svc").map(|peer| Peer { is_service: true, ..peer });
                let service = Peer::from_service(&event.network().dest_service).or(named);
                Self { namespace, caller: local(None), callee: Peer::from_host(input, ".nova"), service }
            }
        }
    }

    /// Returns the `from` of a rule for the call.
    pub(super) fn source(&self, input: &Input) -> anyhow::Result<SourceSpec> {
        if let Some(caller) = &self.caller {
            return Ok(caller.source(self.namespace));
        }
        if input.peer_ca().is_some() || input.token().is_some() {
            bail!("the client has its own certificate or token; write a rule with `external_ca` or `jwt`");
        }

        // Without labels, a selector would admit the pod's whole namespace.
        if let Some(pod) = input.peer_pod().filter(|pod| is_plain_name(&pod.namespace))
            && let labels = stable_labels(pod)
            && !labels.is_empty()
        {
            let pods = PodSelectorSpec { namespace: Some(pod.namespace.clone()), labels: Some(labels) };
            return Ok(SourceSpec { ordinary_pods: Some(pods), ..SourceSpec::default() });
        }

        let address: IpAddr = input.src_ip().context("the call has no valid caller")?.parse()?;
        let prefix_len = if address.is_ipv4() { 32 } else { 128 };
        Ok(SourceSpec { cidr: Some(format!("{address}/{prefix_len}")), ..SourceSpec::default() })
    }

    /// Returns the `to` of a rule for the call, unless it leaves the cluster.
    pub(super) fn destination(&self, input: &Input) -> Option<DestinationSpec> {
        if let Some(target) = self.service.or(self.callee) {
            return Some(target.destination(self.namespace));
        }

        let name = input.dest_host()?.strip_suffix(HOST_SERVICE_SUFFIX).filter(|name| is_plain_name(name))?;
        let port = input.dest_port().map(PortRef::Number);
        Some(DestinationSpec { host_service: Some(name.to_owned()), port, ..DestinationSpec::default() })
    }

    /// Returns the namespace that must also allow the call.
    fn other_namespace(&self) -> Option<&'a str> {
        [self.caller?.namespace, self.callee?.namespace].into_iter().find(|other| *other != self.namespace)
    }
}

impl<'a> Peer<'a> {
    fn workload(namespace: &'a str, name: &'a str, port: Option<u16>) -> Option<Self> {
        let is_literal = is_plain_name(namespace) && is_plain_name(name);
        is_literal.then_some(Self { is_service: false, namespace, name, port })
    }

    fn from_spiffe_id(id: &'a str) -> Option<Self> {
        match id.strip_prefix("spiffe://")?.split('/').collect::<Vec<_>>()[..] {
            [_, "t", namespace, "w", name] => Self::workload(namespace, name, None),
            _ => None,
        }
    }

    /// Parses a destination that is `NAME.NAMESPACE` followed by `suffix`.
    fn from_host(input: &'a Input, suffix: &str) -> Option<Self> {
        let (name, namespace) = input.dest_host()?.strip_suffix(suffix)?.split_once('.')?;
        Self::workload(namespace, name, input.dest_port())
    }

    /// Parses `NAMESPACE/NAME:PORT`.
    fn from_service(service: &'a str) -> Option<Self> {
        let (namespace, rest) = service.split_once('/')?;
        let (name, port) = rest.split_once(':')?;
        let port = port.parse().ok()?;
        Some(Self { is_service: true, ..Self::workload(namespace, name, Some(port))? })
    }

    /// Returns the `from` of a Policy in `namespace`.
    fn source(&self, namespace: &str) -> SourceSpec {
        SourceSpec {
            workload: Some(self.name.to_owned()),
            namespace: self.foreign_namespace(namespace),
            ..SourceSpec::default()
        }
    }

    /// Returns the `to` of a Policy in `namespace`.
    pub(super) fn destination(&self, namespace: &str) -> DestinationSpec {
        let to = DestinationSpec {
            namespace: self.foreign_namespace(namespace),
            port: self.port.map(PortRef::Number),
            ..DestinationSpec::default()
        };

        let name = Some(self.name.to_owned());
        if self.is_service { DestinationSpec { service: name, ..to } } else { DestinationSpec { workload: name, ..to } }
    }

    fn foreign_namespace(&self, own: &str) -> Option<String> {
        if self.namespace == own { None } else { Some(self.namespace.to_owned()) }
    }
}
