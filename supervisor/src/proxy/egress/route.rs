//! Applies the Kubernetes Services to the destinations of one guest.

use std::sync::Arc;

use nova_engine::data::{EgressTarget, UpstreamTls};
use nova_model::host::Host;

use super::GuestConnection;
use crate::audit::Record;
use crate::authz::Router;
use crate::endpoint::services::Route;

impl GuestConnection {
    /// Returns the route of a destination that refers to a Service, and notes the destination in `record`.
    pub(super) fn route(&self, host: &Host, port: u16, is_udp: bool, record: &mut Record) -> Option<Arc<Route>> {
        let route = self.with_router(is_udp, |router| router.route(host, port)).map(Arc::new);
        match &route {
            Some(route) => record.set_route(route),
            None => record.set_dest(host.as_str(), port),
        }
        route
    }

    /// Returns the name that the app looked up before the relay captured a flow to `host`.
    pub(super) fn without_search_domain(&self, host: Host) -> Host {
        self.with_router(false, |router| router.without_search_domain(&host)).unwrap_or(host)
    }

    /// Returns whether a request in a tunnel with this route may have `host` as its authority.
    ///
    /// A workload gets any authority, as from a reverse proxy. Other servers may route by it, so it must name them.
    pub(super) fn accepts_authority(&self, route: &Route, host: &Host) -> bool {
        let is_workload = route.host != route.service.host && !route.is_external_name();
        is_workload
            || *host == route.host
            || self.with_router(false, |router| router.is_same_service(route, host).then_some(())).is_some()
    }

    /// Returns whether no rule covers port 80 of `host`, and the supervisor adds TLS under all rules for its port 443.
    ///
    /// A captured `http://host/` then works as it does through the proxy. The app gains nothing, as it could dial 443.
    pub(super) fn upgrades_port_80(&self, host: &Host) -> bool {
        let Some(policy) = self.egress.decider.current_policy() else { return false };
        let originates = |target: &_| matches!(target, EgressTarget::External { tls: UpstreamTls::Originate, .. });
        let all_originate = |port| {
            let route = self.with_router(false, |router| router.route(host, port));
            let (host, port) = authorized(route.as_ref(), host, port);
            let targets = policy.egress_targets(&self.workload, host, port);
            targets.map(|(_, target)| originates(target)).reduce(|all, next| all && next)
        };
        all_originate(80).is_none() && all_originate(443) == Some(true)
    }

    fn with_router<T>(&self, is_udp: bool, query: impl FnOnce(&Router<'_>) -> Option<T>) -> Option<T> {
        let services = self.egress.dialer.endpoints().services().load();
        if services.version() == 0 {
            return None;
        }
        let policy = self.egress.decider.current_policy()?;
        query(&Router { services: &services, rules: policy.data(), caller: &self.workload, is_udp })
    }
}

/// Returns the host and port to authorize for a destination.
pub(super) fn authorized<'a>(route: Option<&'a Route>, host: &'a Host, port: u16) -> (&'a Host, u16) {
    route.map_or((host, port), |route| (&route.host, route.port))
}
