//! Turns a denied call in a cluster into the `Policy` objects that allow it.

use anyhow::{Context, bail, ensure};
use nova_engine::input::{Direction, Input};
use nova_local::rules::{grant_rule, slug};
use nova_policy::spec::{DestinationSpec, PortRef, RuleSpec, SourceSpec};
use nova_proto::local::{Destination, Grant, Scheme};

use super::event::Event;
use super::log::Log;
use super::proposal::{self, Proposal, Restriction};
use crate::rules::yaml::{items, scalar};

/// A workload or Service in a namespace, as a rule names it.
struct Peer<'a> {
    is_service: bool,
    namespace: &'a str,
    name: &'a str,
    port: Option<u16>,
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
pub(super) fn propose(event: &Event, logs: &[Log], only: Option<&Restriction<'_>>) -> anyhow::Result<Manifest> {
    ensure!(!event.is_syscall(), "it is a system call; add it to the container's SyscallProfile");
    let input = Input::from_audit_record(&event.0)?.context("it was rejected before any rule applied")?;

    let local = Peer::workload(event.text("tenant"), event.text("workload"), None);
    let (caller, callee, service) = match input.direction() {
        Direction::Ingress => {
            let caller = match Peer::from_spiffe_id(event.text("peer")) {
                Some(caller) if event.0["peer_ca"].is_null() => caller,
                _ => bail!("the client is not a nova pod; write a rule with `from: {{cidr}}`, `jwt` or `external_ca`"),
            };
            (caller, Some(Peer { port: input.dest_port(), ..local }), None)
        }
        Direction::Egress => {
            let host = event.text("dest_host").strip_suffix(".nova").and_then(|host| host.split_once('.'));
            let callee = host.map(|(name, namespace)| Peer::workload(namespace, name, input.dest_port()));
            (local, callee, Peer::from_service(event.text("dest_service")))
        }
    };

    let Some(target) = service.as_ref().or(callee.as_ref()) else {
        let Proposal { grant, warnings } = proposal::propose(event, &input, logs, only)?;
        ensure!(!matches!(grant.to, Destination::Workload(_)), "{} is not a Service in {}", grant.to, caller.namespace);
        let name = format!("{} to {}", caller.name, grant.to);
        let rule = RuleSpec { from: caller.source(caller.namespace), ..grant_rule(&grant) };
        let yaml = policy(event, caller.namespace, &name, rule);
        return Ok(Manifest { yaml, warnings });
    };

    let grant = requests(event, &input, only)?;
    let name = format!("{} to {}", caller.name, target.name);
    let side = |namespace, to: &Peer<'_>| {
        let rule = RuleSpec { from: caller.source(namespace), to: to.destination(namespace), ..grant_rule(&grant) };
        policy(event, namespace, &name, rule)
    };

    let mut yaml = side(caller.namespace, target);
    let mut warnings = Vec::new();
    if let Some(callee) = &callee
        && callee.namespace != caller.namespace
    {
        yaml += &format!("---\n{}", side(callee.namespace, callee));
        warnings.push(format!("the owners of {} must apply the second Policy", callee.namespace));
    }

    if caller.name == "default" {
        warnings.push(format!("the rule covers every pod in {} without its own ServiceAccount", caller.namespace));
    }

    Ok(Manifest { yaml, warnings })
}

/// Returns a grant with the requests to allow towards a destination in the cluster.
fn requests(event: &Event, input: &Input, only: Option<&Restriction<'_>>) -> anyhow::Result<Grant> {
    if !proposal::lacks_grant(event) {
        bail!("the call did not fail for lack of a rule");
    }

    ensure!(!input.is_udp() && !input.is_lookup(), "only TCP to a Service or workload can be proposed");

    let scheme = if input.method().is_some() { Scheme::Http } else { Scheme::Tcp };
    let mut grant = Grant::new(scheme, Destination::Workload(Default::default()), None);
    proposal::select_requests(&mut grant, input, only)?;
    Ok(grant)
}

/// Formats a Policy with one rule. The decision's ID keeps its name from replacing an earlier proposal.
fn policy(event: &Event, namespace: &str, name: &str, rule: RuleSpec) -> String {
    let name = slug(name);
    let name = scalar(&format!("{}-{}", name[..name.len().min(40)].trim_end_matches('-'), event.id()));
    let rule = items(&[rule]);
    let metadata = format!("metadata:\n  name: {name}\n  namespace: {}", scalar(namespace));
    format!("apiVersion: nova.io/v1alpha1\nkind: Policy\n{metadata}\nspec:\n  rules:\n{rule}")
}

impl<'a> Peer<'a> {
    fn workload(namespace: &'a str, name: &'a str, port: Option<u16>) -> Self {
        Self { is_service: false, namespace, name, port }
    }

    fn from_spiffe_id(id: &'a str) -> Option<Self> {
        match id.strip_prefix("spiffe://")?.split('/').collect::<Vec<_>>()[..] {
            [_, "t", namespace, "w", name] => Some(Self::workload(namespace, name, None)),
            _ => None,
        }
    }

    /// Parses `NAMESPACE/NAME:PORT`.
    fn from_service(service: &'a str) -> Option<Self> {
        let (namespace, rest) = service.split_once('/')?;
        let (name, port) = rest.split_once(':')?;
        Some(Self { is_service: true, namespace, name, port: Some(port.parse().ok()?) })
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
    fn destination(&self, namespace: &str) -> DestinationSpec {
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
