//! Applies the Kubernetes Services to the destinations of one guest.

use std::sync::Arc;
use std::time::Duration;

use nova_engine::input::Input;
use nova_engine::transport::choose_port;
use nova_model::host::Host;

use super::GuestConnection;
use crate::audit::Record;
use crate::authz::Router;
use crate::endpoint::services::Route;

/// Time for a pod's address to get from the API server to this node. It delays the denial of other private addresses.
const NEW_POD_TIMEOUT: Duration = Duration::from_secs(1);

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
            || (route.is_outside() && self.is_in_audit_mode())
            || self.with_router(false, |router| router.is_same_service(route, host).then_some(())).is_some()
    }

    /// Returns the port to which a call goes, however the app makes it. See [`choose_port`].
    ///
    /// The app gains nothing from an upgrade to port 443, since it could dial that port itself.
    pub(super) fn choose_port(&self, host: &Host, dialed_port: u16) -> u16 {
        let Some(policy) = self.egress.decider.current_policy() else { return dialed_port };

        let route = |port| {
            let route = self.with_router(false, |router| router.route(host, port))?;
            Some((route.host, route.port))
        };
        choose_port(policy.data(), &self.subject, host, dialed_port, route)
    }

    pub(super) fn is_in_audit_mode(&self) -> bool {
        self.egress.decider.current_policy().is_some_and(|policy| policy.data().is_in_audit_mode(&self.subject))
    }

    /// Waits briefly if nothing is known about the address `host`. A client can read a new pod's address from the API
    /// server before this node has been told about it.
    pub(super) async fn wait_for_pod(&self, host: &Host, port: u16) {
        let Some(address) = host.address() else { return };
        let is_unknown = self.with_router(false, |router| {
            Some(router.services.may_be_new_pod(address) && router.route(host, port).is_none())
        });

        let input = Input::egress_connect(Arc::clone(&self.workload), host, port);
        if is_unknown == Some(true) && !self.egress.decider.would_allow(self.spec.pod_uid.as_str(), input) {
            Box::pin(self.egress.dialer.endpoints().services().wait_for_pod(address, NEW_POD_TIMEOUT)).await;
        }
    }

    pub(super) fn with_router<T>(&self, is_udp: bool, query: impl FnOnce(&Router<'_>) -> Option<T>) -> Option<T> {
        let services = self.egress.dialer.endpoints().services().load();
        if services.version() == 0 && services.host_services.is_empty() {
            return None;
        }
        let policy = self.egress.decider.current_policy()?;
        query(&Router { services: &services, rules: policy.data(), caller: &self.subject, is_udp })
    }
}

/// Returns the host and port to authorize for a destination.
pub(super) fn authorized<'a>(route: Option<&'a Route>, host: &'a Host, port: u16) -> (&'a Host, u16) {
    route.map_or((host, port), |route| (&route.host, route.port))
}
