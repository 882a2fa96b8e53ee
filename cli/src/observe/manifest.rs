//! Turns a denied call in a cluster into the `Policy` objects that allow it.

use anyhow::{Context, bail, ensure};
use nova_engine::input::{Direction, Input};
use nova_local::rules::render::{conditions, destination, item, scalar, slug};
use nova_proto::local::{Destination, Grant, Scheme};

use super::event::Event;
use super::log::Log;
use super::proposal::{self, Proposal, Restriction};

/// A workload or Service in a namespace, as a rule names it.
struct Peer<'a> {
    /// `workload` or `service`.
    key: &'static str,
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
        let to = destination(&grant, grant.port.map(|port| port.to_string()));
        let yaml = policy(event, caller.namespace, &name, [caller.format(caller.namespace), to], conditions(&grant));
        return Ok(Manifest { yaml, warnings });
    };

    let grant = requests(event, &input, only)?;
    let conditions = conditions(&grant);
    let name = format!("{} to {}", caller.name, target.name);
    let side = |namespace, to: &Peer<'_>| {
        policy(event, namespace, &name, [caller.format(namespace), to.format(namespace)], conditions.clone())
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
fn policy(event: &Event, namespace: &str, name: &str, [from, to]: [String; 2], conditions: Vec<String>) -> String {
    let name = slug(name);
    let name = scalar(format!("{}-{}", name[..name.len().min(40)].trim_end_matches('-'), event.id()));
    let rule = item([format!("from: {{{from}}}"), format!("to: {{{to}}}")].into_iter().chain(conditions));
    let metadata = format!("metadata:\n  name: {name}\n  namespace: {}", scalar(namespace));
    format!("apiVersion: nova.io/v1alpha1\nkind: Policy\n{metadata}\nspec:\n  rules:\n{rule}")
}

impl<'a> Peer<'a> {
    fn workload(namespace: &'a str, name: &'a str, port: Option<u16>) -> Self {
        Self { key: "workload", namespace, name, port }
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
        Some(Self { key: "service", namespace, name, port: Some(port.parse().ok()?) })
    }

    /// Formats the keys of `from` or `to` for a Policy in `namespace`.
    fn format(&self, namespace: &str) -> String {
        let mut keys = format!("{}: {}", self.key, scalar(self.name));
        if self.namespace != namespace {
            keys += &format!(", namespace: {}", scalar(self.namespace));
        }
        if let Some(port) = self.port {
            keys += &format!(", port: {port}");
        }

        keys
    }
}
