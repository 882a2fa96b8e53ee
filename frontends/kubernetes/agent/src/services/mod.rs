//! Publishes the cluster's Services and pods, and this node's addresses to the supervisors.
//!
//! Addresses come straight from EndpointSlices, as for kube-proxy. The controller's PodInventories say which of them are
//! nova pods, and of which workload.

mod join;
mod pods;
#[cfg(test)]
mod tests;

use std::collections::BTreeSet;
use std::convert::Infallible;
use std::fmt::Debug;
use std::net::IpAddr;
use std::pin::pin;
use std::sync::Arc;
use std::time::Duration;

use futures_util::{Stream, StreamExt};
use kube::runtime::watcher::{self, Event, watcher};
use kube::{Api, Resource};
use nix::ifaddrs::{InterfaceAddress, getifaddrs};
use nova_agent::control::table::EndpointTable;
use nova_daemon::backoff::Backoff;
use nova_kube_api::guard::Guarded;
use serde::de::DeserializeOwned;
use tokio::task::JoinSet;

use self::join::Join;
use crate::context::Context;

const MIN_RETRY_DELAY: Duration = Duration::from_millis(250);
/// Much lower than the client's default of 30 s, because addresses are stale until the watch resumes.
const MAX_RETRY_DELAY: Duration = Duration::from_secs(3);
const ADDRESS_POLL_INTERVAL: Duration = Duration::from_secs(5);
/// The interface to which kube-proxy assigns every cluster IP in IPVS mode.
const IPVS_INTERFACE: &str = "kube-ipvs0";
const NOT_SYNCED: &str = "Services and EndpointSlices have not been listed yet; check that the API server is reachable";

/// Publishes the node's addresses at once, and starts the tasks. Call this before supervisors connect.
pub(crate) fn spawn(context: &Context, table: &Arc<EndpointTable>, tasks: &mut JoinSet<Infallible>) {
    table.expect_services(context.dns.domains.clone());
    context.health.set("services", Some(NOT_SYNCED.to_owned()));
    tasks.spawn(publish_services(context.clone(), Arc::clone(table)));

    publish_node_addresses(table);
    let table = Arc::clone(table);
    tasks.spawn(async move {
        loop {
            tokio::time::sleep(ADDRESS_POLL_INTERVAL).await;
            publish_node_addresses(&table);
        }
    });
}

async fn publish_services(context: Context, table: Arc<EndpointTable>) -> Infallible {
    let mut services = pin!(watch_all(&context.client));
    let mut slices = pin!(watch_all(&context.client));
    let mut inventories = pin!(watch_all(&context.client));
    let mut join = Join::new(&context.options.node);

    let mut config = context.config.clone();
    config.mark_changed();

    loop {
        tokio::select! {
            biased;
            Ok(()) = config.changed() => join.set_zone(&config.borrow_and_update().zone),
            Some(event) = inventories.next() => join.apply_inventory(event),
            Some(event) = services.next() => join.apply_service(event),
            Some(event) = slices.next() => join.apply_slice(event),
            else => std::future::pending().await,
        }

        if let Some(changes) = join.take_changes() {
            table.update_services(changes);
            context.health.set("services", None);
        }
    }
}

/// Watches all objects of a kind, and retries indefinitely.
fn watch_all<K>(client: &kube::Client) -> impl Stream<Item = Event<K>> + use<K>
where
    K: Resource<DynamicType = ()> + Clone + Debug + DeserializeOwned + Send + 'static,
{
    let events = Box::pin(watcher(Api::<Guarded<K>>::all(client.clone()), watcher::Config::default()));
    let backoff = Backoff::new(MIN_RETRY_DELAY, MAX_RETRY_DELAY);

    futures_util::stream::unfold((events, backoff), |(mut events, mut backoff)| async move {
        loop {
            match events.next().await? {
                Ok(event) => match decode(event) {
                    Ok(event) => return Some((event, (events, backoff))),
                    Err(error) => tracing::warn!(%error, "ignoring a malformed {}", K::kind(&())),
                },
                Err(error) => {
                    tracing::warn!(%error, "failed to watch {}; keeping the known ones", K::plural(&()));
                    backoff.wait().await;
                }
            }
        }
    })
}

fn decode<K: DeserializeOwned>(event: Event<Guarded<K>>) -> serde_json::Result<Event<K>> {
    Ok(match event {
        Event::Init => Event::Init,
        Event::InitDone => Event::InitDone,
        Event::Apply(object) | Event::InitApply(object) => Event::Apply(object.decode()?),
        Event::Delete(object) => Event::Delete(object.decode()?),
    })
}

/// The agent is in the host's network namespace, and the supervisors are not.
pub(crate) fn publish_node_addresses(table: &EndpointTable) {
    match getifaddrs() {
        Ok(interfaces) => table.set_node_addresses(&interfaces.filter_map(node_address).collect::<BTreeSet<_>>()),
        Err(error) => tracing::warn!(%error, "failed to list the node's addresses; keeping the known ones"),
    }
}

/// Returns the interface's IP address, unless it is a cluster IP or an IPv6 link-local address.
fn node_address(interface: InterfaceAddress) -> Option<IpAddr> {
    if interface.interface_name == IPVS_INTERFACE {
        return None;
    }

    let address = interface.address?;
    if let Some(v4) = address.as_sockaddr_in() {
        return Some(IpAddr::V4(v4.ip()));
    }

    let v6 = address.as_sockaddr_in6()?.ip();
    if v6.is_unicast_link_local() { None } else { Some(IpAddr::V6(v6)) }
}
