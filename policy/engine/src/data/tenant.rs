//! Audit mode and ceilings, which apply to a whole tenant.

use std::collections::BTreeMap;
use std::sync::Arc;

use nova_audit::Direction;
use nova_model::host::{Host, HostKind};
use nova_model::{Ceiling, Mode, Protocol};
use nova_proto::ids::SpiffeId;
use serde::{Deserialize, Serialize};

use super::{ANY_HOST, AppCredentials, EgressTarget, NodeData, UpstreamTls};
use crate::input::Input;

/// The rule ID of a call that only its tenant's audit mode allows. No rule can have it.
pub const AUDIT_RULE: &str = "@audit";

/// The settings of a tenant that has any.
#[derive(Debug, Clone, Default, PartialEq, Eq, Serialize, Deserialize)]
#[serde(deny_unknown_fields, default)]
pub struct TenantEntry {
    /// Whether calls that the tenant's rules would deny are allowed and logged.
    pub audit: bool,
    /// In audit mode, the protocol of each port of each of the tenant's workloads.
    #[serde(skip_serializing_if = "BTreeMap::is_empty")]
    pub ports: BTreeMap<String, BTreeMap<u16, Protocol>>,
    /// An outbound call must be within all of these.
    #[serde(skip_serializing_if = "<[_]>::is_empty")]
    pub ceilings: Arc<[Ceiling]>,
}

impl NodeData {
    /// Returns whether the tenant of `workload` is in audit mode.
    pub fn is_in_audit_mode(&self, workload: &str) -> bool {
        self.tenant_of(workload).is_some_and(|(_, entry)| entry.audit)
    }

    /// Returns the ceilings of the tenant of `workload`.
    pub fn ceilings_of(&self, workload: &str) -> Option<&Arc<[Ceiling]>> {
        self.tenant_of(workload).map(|(_, entry)| &entry.ceilings).filter(|ceilings| !ceilings.is_empty())
    }

    /// Returns a ceiling that forbids the destination of `input`.
    pub fn exceeded_ceiling(&self, input: &Input) -> Option<&Ceiling> {
        let (tenant, entry) = self.tenant_of(input.subject())?;
        let host = input.host()?;

        entry.ceilings.iter().find(|ceiling| {
            if input.is_lookup() {
                !ceiling.permits_lookup(tenant, host)
            } else {
                !ceiling.permits(tenant, host, input.dest_port())
            }
        })
    }

    /// Returns whether audit mode opens the pair of `input` even without a rule.
    pub(crate) fn is_open_in_audit_mode(&self, input: &Input) -> bool {
        let Some((_, entry)) = self.tenant_of(input.subject()).filter(|(_, entry)| entry.audit) else { return false };
        if input.direction() == Direction::Ingress {
            return true;
        }

        match input.host().map(Host::kind) {
            Some(HostKind::Workload { name, tenant }) => {
                !input.is_udp() && (tenant.is_some() || entry.ports.contains_key(name))
            }
            Some(HostKind::Service { .. } | HostKind::Public) => input.icmp().is_none(),
            Some(HostKind::HostService(_) | HostKind::Private) | None => false,
        }
    }

    /// Returns whether audit mode lets `source` call a `port` that the workload `host` of its own tenant declares.
    pub(crate) fn audits_declared_port(&self, source: &str, host: &Host, port: u16) -> bool {
        let Some((own_tenant, entry)) = self.tenant_of(source) else { return false };
        let HostKind::Workload { name, tenant } = host.kind() else { return false };

        let is_own = tenant.is_none_or(|tenant| tenant == own_tenant);
        is_own && entry.ports.get(name).is_some_and(|ports| ports.contains_key(&port))
    }

    /// Returns the dial target of an egress call under [`AUDIT_RULE`].
    pub(crate) fn audit_target(&self, input: &Input) -> Option<EgressTarget> {
        if !self.is_open_in_audit_mode(input) {
            return None;
        }

        let (own_tenant, entry) = self.tenant_of(input.subject())?;
        let host = input.host()?;
        let port = input.dest_port()?;
        let (name, tenant) = match host.kind() {
            HostKind::Workload { name, tenant } => (name, tenant.unwrap_or(own_tenant)),
            HostKind::Service { .. } => return Some(passthrough_target(host.as_str(), port, input.is_udp())),
            _ => return Some(passthrough_target(ANY_HOST, port, input.is_udp())),
        };

        let ports = if tenant == own_tenant { entry.ports.get(name) } else { None };
        Some(EgressTarget::Workload {
            workload: name.to_owned(),
            host: format!("{name}.{tenant}.nova"),
            aliases: Vec::new(),
            spiffe_id: SpiffeId::new(format!("spiffe://{}/t/{tenant}/w/{name}", self.trust_domain)).ok()?,
            port,
            port_name: String::new(),
            mode: Mode::Mtls,
            protocol: ports.and_then(|ports| ports.get(&port)).copied().unwrap_or(Protocol::Tcp),
            intercept: false,
        })
    }

    fn tenant_of(&self, workload: &str) -> Option<(&str, &TenantEntry)> {
        if self.tenants.is_empty() {
            return None;
        }

        let tenant = &self.find(workload)?.1.tenant;
        Some((tenant, self.tenants.get(tenant)?))
    }
}

fn passthrough_target(host: &str, port: u16, udp: bool) -> EgressTarget {
    EgressTarget::External {
        host: host.to_owned(),
        port,
        tls: UpstreamTls::Passthrough,
        ca: None,
        spiffe_id: None,
        addresses: Vec::new(),
        intercept: false,
        sni_optional: true,
        grpc: false,
        via: None,
        app_credentials: AppCredentials::Allow,
        additional_credentials: Vec::new(),
        deny_get_body: false,
        udp,
    }
}
