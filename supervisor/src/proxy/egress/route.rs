//! Applies the address table to the destinations of one guest.

use std::sync::Arc;
use std::time::Duration;

use nova_audit::{DetailCode, Reason};
use nova_engine::input::Input;
use nova_engine::transport::choose_port;
use nova_model::host::Host;

use super::GuestConnection;
use crate::audit::Record;
use crate::authz::Router;
use crate::endpoint::addresses::Route;

/// Time for a pod's address to get from the control plane to this node. It delays the denial of other private addresses.
const NEW_POD_TIMEOUT: Duration = Duration::from_secs(1);

impl GuestConnection {
    /// Returns the route of a destination that refers to a pod or a Service, and notes the destination in `record`.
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

    /// Returns whether `authority` is another name of the server that a tunnel with this route leads to.
    pub(super) fn is_same_server(&self, route: &Route, authority: &Host) -> bool {
        *authority == route.host
            || (route.is_outside() && self.is_in_audit_mode())
            || self.with_router(false, |router| router.is_same_service(route, authority).then_some(())).is_some()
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

    pub(super) fn awaits_addresses(&self) -> bool {
        self.egress.dialer.endpoints().addresses().is_awaited()
    }

    /// Waits briefly for the first address table, unless the call can be decided without it.
    pub(super) async fn wait_for_addresses(&self, host: &Host, dialed_port: u16, is_udp: bool) {
        if self.lacks_addresses_for(host, dialed_port, is_udp) {
            self.egress.dialer.endpoints().addresses().wait_for_table().await;
        }
    }

    /// Denies a call that cannot be decided without the first address table. A wider rule might otherwise send a call
    /// that is meant for a workload to another host, in plaintext.
    pub(super) fn require_addresses(
        &self,
        host: &Host,
        dialed_port: u16,
        is_udp: bool,
        record: &mut Record,
    ) -> Result<(), Reason> {
        if !self.lacks_addresses_for(host, dialed_port, is_udp) {
            return Ok(());
        }

        record.set_dest(host.as_str(), dialed_port);
        record.deny(Reason::ResolveFailed);
        record.set_detail(DetailCode::NoAddressTable);
        Err(Reason::ResolveFailed)
    }

    fn lacks_addresses_for(&self, host: &Host, dialed_port: u16, is_udp: bool) -> bool {
        if !self.awaits_addresses() {
            return false;
        }

        let port = if is_udp { dialed_port } else { self.choose_port(host, dialed_port) };
        self.with_router(is_udp, |router| Some(router.needs_table(host, port))) == Some(true)
    }

    /// Waits briefly if nothing is known about the address `host`. A client can read a new pod's address from the API
    /// server before this node has been told about it.
    pub(super) async fn wait_for_pod(&self, host: &Host, port: u16) {
        let Some(address) = host.address() else { return };
        let is_unknown = self.with_router(false, |router| {
            Some(router.addresses.may_be_new_pod(address) && router.route(host, port).is_none())
        });

        let input = Input::egress_connect(Arc::clone(&self.workload), host, port);
        if is_unknown == Some(true) && !self.egress.decider.would_allow(self.spec.pod_uid.as_str(), input) {
            Box::pin(self.egress.dialer.endpoints().addresses().wait_for_pod(address, NEW_POD_TIMEOUT)).await;
        }
    }

    pub(super) fn with_router<T>(&self, is_udp: bool, query: impl FnOnce(&Router<'_>) -> Option<T>) -> Option<T> {
        let endpoints = self.egress.dialer.endpoints();
        let addresses = &endpoints.addresses().load();
        let local = &endpoints.peek();

        let policy = self.egress.decider.current_policy()?;
        query(&Router { addresses, local, rules: policy.data(), caller: &self.subject, is_udp })
    }
}

/// Returns the host and port to authorize for a destination.
pub(super) fn authorized<'a>(route: Option<&'a Route>, host: &'a Host, port: u16) -> (&'a Host, u16) {
    route.map_or((host, port), |route| (&route.host, route.port))
}
