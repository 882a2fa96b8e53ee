//! The effects of a tenant's ceilings and audit mode on a permit, beyond the decision itself.

use std::net::IpAddr;
use std::sync::Arc;

use nova_engine::data::{AUDIT_RULE, EgressTarget};
use nova_model::host::{Host, HostKind};
use nova_model::{Ceiling, CeilingEntry, CeilingTarget};

use super::Permit;

impl Permit {
    /// Returns whether no rule names the destination, and only the tenant's audit mode allows it.
    pub(crate) fn is_audit_only(&self) -> bool {
        self.rule() == AUDIT_RULE
    }

    pub(crate) fn ceilings(&self) -> Option<&Arc<[Ceiling]>> {
        self.outcome.ceilings.as_ref()
    }

    pub(crate) fn tenant(&self) -> &str {
        self.endpoint.workload.tenant.as_str()
    }

    /// Returns whether the ceilings allow an address of the destination, whose name the policy has already checked.
    /// `owner` is the tenant of the pod or Service that has the address.
    pub(crate) fn is_within_ceilings(&self, address: IpAddr, port: Option<u16>, owner: Option<&str>) -> bool {
        let Some(ceilings) = &self.outcome.ceilings else { return true };
        let host = Host::from(address);
        let owner = owner.filter(|owner| *owner != self.tenant());
        let owner = owner.and_then(|owner| Host::parse(&format!("any.{owner}.svc")).ok());

        // Whoever controls a name chooses its addresses. So only a public name, which the ceilings have allowed,
        // vouches for an address, and only for a public one.
        let is_public = |host: &Host| host.kind() == HostKind::Public;
        let is_covered = is_public(&host) && self.input().host().is_some_and(is_public);
        let is_allowed = |ceiling: &Ceiling| is_covered || ceiling.permits("", &host, port);
        let is_denied = |ceiling: &Ceiling| owner.iter().chain([&host]).any(|host| ceiling.denies(host, port));
        ceilings.iter().all(|ceiling| is_allowed(ceiling) && !is_denied(ceiling))
    }

    /// Returns whether `new` has another ceiling that might forbid the address to which this permit has connected.
    pub(super) fn may_exceed_ceilings_of(&self, new: &Self) -> bool {
        let may_be_private = match (self.target(), self.route()) {
            (None | Some(EgressTarget::Workload { .. }), _) => return false,
            (_, Some(route)) if route.is_outside() && !route.has_addresses_chosen_by(self.tenant()) => return false,
            (Some(EgressTarget::External { addresses, .. }), _) => !addresses.is_empty(),
            (Some(EgressTarget::Cidr { .. }), _) => true,
        };

        let known = self.outcome.ceilings.as_deref().unwrap_or_default();
        let mut added =
            new.outcome.ceilings.as_deref().unwrap_or_default().iter().filter(|ceiling| !known.contains(ceiling));
        added.any(|ceiling| may_be_private || ceiling.deny.iter().any(has_public_addresses))
    }

    /// Returns whether a connection survives the step between audit mode and a rule, in either direction.
    pub(super) fn survives_audit_change(&self, before: &EgressTarget, after: &EgressTarget) -> bool {
        if let (EgressTarget::Workload { spiffe_id, .. }, EgressTarget::Workload { spiffe_id: next, .. }) =
            (before, after)
        {
            return spiffe_id == next;
        }

        let is_direct = |target: &EgressTarget| {
            !target.originates_tls() && !matches!(target, EgressTarget::External { via: Some(_), .. })
        };
        let needs_rule = matches!(before, EgressTarget::External { addresses, .. } if !addresses.is_empty());
        // Only a name consents to an address that a proxy or VPN hides.
        let loses_name =
            matches!(before, EgressTarget::External { .. }) && !before.is_any_host() && after.is_any_host();
        is_direct(before) && is_direct(after) && !needs_rule && !loses_name
    }
}

fn has_public_addresses(entry: &CeilingEntry) -> bool {
    let CeilingTarget::Cidr(range) = &entry.to else { return false };
    [range.network(), range.broadcast()].into_iter().any(|end| Host::from(end).kind() == HostKind::Public)
}
