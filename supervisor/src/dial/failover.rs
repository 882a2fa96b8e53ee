//! Dials an egress destination, moving on to its next address when one fails or is slow.
//!
//! ```text
//! order the addresses --> race TCP connections --> TLS handshake --> greet the callee
//!                                ^-- failure, or no progress --/-----------/ failure
//! ```
//!
//! A slow attempt is not cancelled, since the server may only be busy. It is overtaken, and its address is ejected.

use std::cell::RefCell;
use std::sync::Arc;
use std::time::{Duration, Instant};

use futures_util::StreamExt;
use futures_util::stream::FuturesUnordered;
use nova_audit::{DetailCode, Reason, SkipAction};
use nova_engine::data::EgressTarget;
use tokio::net::TcpStream;

use super::balance::{Selection, record_unusable};
use super::callee::{Greeting, greet};
use super::happy_eyeballs::{CONNECTION_ATTEMPT_DELAY, race};
use super::resolve::MAX_DIAL_ADDRESSES;
use super::{
    Dialer, ParentProxy, UpstreamDialError, destination, destination_key, parent, record_dial, reserve_destination,
};
use crate::audit::Record;
use crate::authz::Permit;
use crate::endpoint::addresses::Route;
use crate::endpoint::{Endpoint, HandshakeKind};
use crate::limits::addresses::{Address, AddressSet, REFRESH_INTERVAL};
use crate::limits::circuit_breaker::{Destination, DestinationPermit, DialAttempt};
use crate::limits::dial_queue::Ticket;
use crate::limits::memory;
use crate::limits::outbound_handshakes::PendingDial;
use crate::net::stream::Stream;

/// How long an address may complete no handshake at all before the next one is tried as well.
const HANDSHAKE_ATTEMPT_DELAY: Duration = Duration::from_secs(1);

type DialResult<T> = Result<T, UpstreamDialError>;

/// One dial in progress.
struct Dial<'a> {
    dialer: &'a Dialer,
    permit: &'a Permit,
    caller: &'a Endpoint,
    target: &'a EgressTarget,
    /// If set, the addresses are those of this proxy.
    parent: Option<&'a Arc<ParentProxy>>,
    addresses: &'a AddressSet,
    capacity: Arc<DestinationPermit>,
    record: RefCell<&'a mut Record>,
}

/// A guard that ejects an address once its abandoned attempts add up to `overdue`. Clients often give up before any of
/// our timeouts expires, so a timeout alone would never eject it.
struct OverdueGuard<'a, 'b> {
    dial: &'a Dial<'b>,
    address: &'a Address,
    overdue: Duration,
    /// `None` once the attempt has ended.
    started_at: Option<Instant>,
}

impl Dialer {
    /// Waits in the destination's handshake queue, and then dials. The wait comes first so that it counts towards no
    /// timeout, ejection or circuit breaker, and so that a pool can still serve the request with another connection.
    pub(super) async fn dial_in_turn(
        &self,
        permit: &Permit,
        caller: &Endpoint,
        selection: &Selection,
        ticket: Ticket,
        record: &mut Record,
    ) -> Result<Stream, Reason> {
        let state = caller.circuit_breakers.get(&destination_key(permit));
        let pending = self.handshake_queues.register(&state);
        if permit.originates_tls() && pending.is_in_burst() {
            queue_handshake(&pending, caller).await;
        }

        // Boxed, so that a queued dial does not hold the large future's memory.
        let dial =
            async |record: &mut Record| Box::pin(self.dial(&state, permit, caller, selection, ticket, record)).await;
        record_dial(record, dial).await
    }

    /// Connects to the destination of `permit` through the caller's circuit breaker.
    async fn dial(
        &self,
        state: &Arc<Destination>,
        permit: &Permit,
        caller: &Endpoint,
        selection: &Selection,
        ticket: Ticket,
        record: &mut Record,
    ) -> DialResult<Stream> {
        let target = permit.target().ok_or(UpstreamDialError::new(Reason::NoGrant))?;
        let parent = self.parents.next_hop(target, destination(permit)?.0).parent()?;

        // Capacity comes first, because a pool may cancel the dial until its ticket is granted.
        let capacity = Arc::new(reserve_destination(state, caller, ticket).await?);
        let mut attempt = state.begin_attempt().await.inspect_err(|_| {
            tracing::debug!("circuit breaker is open; reporting the failure of an earlier dial");
            record_unusable(&state.addresses, record);
        })?;

        let addresses = &state.addresses;
        let record = RefCell::new(record);
        let dial = Dial { dialer: self, permit, caller, target, parent, addresses, capacity, record };
        let result = tokio::select! {
            biased;
            result = dial.run(selection, &mut attempt) => result,
            failure = dial.until_removed() => Err(failure),
        };

        result.inspect_err(|failure| {
            if failure.is_destination_down() {
                attempt.record_failure(*failure);
            }
        })
    }
}

impl Dial<'_> {
    async fn run(&self, selection: &Selection, attempt: &mut DialAttempt) -> DialResult<Stream> {
        if !self.permit.has_replicas() {
            return self.try_addresses(self.resolve().await?, selection, attempt).await;
        }

        // A request has a preference only while the addresses are being refreshed, so it need not wait for DNS.
        let is_cached = selection.preferred().is_some();
        let known = if is_cached { self.addresses.addresses() } else { self.resolve().await? };
        let find_new = async || {
            self.resolve().await.ok().filter(|addresses| addresses.iter().any(|address| !known.contains(address)))
        };
        let until_new = async {
            loop {
                tokio::time::sleep(REFRESH_INTERVAL).await;
                if let Some(addresses) = find_new().await {
                    return addresses;
                }
            }
        };

        // If the workload moves meanwhile, start again once instead of waiting for a node that has gone.
        let addresses = tokio::select! {
            biased;
            result = self.try_addresses(known.clone(), selection, attempt) => match result {
                Err(failure) if is_cached && failure.is_address_specific() => find_new().await.ok_or(failure)?,
                result => return result,
            },
            addresses = until_new => addresses,
        };
        self.try_addresses(addresses, selection.without_preference().as_ref().unwrap_or(selection), attempt).await
    }

    /// Resolves when a workload or Service has no address left. A pod's network is removed before the node agent hears
    /// of it, so a SYN can be lost without a reset.
    async fn until_removed(&self) -> UpstreamDialError {
        let is_listed = self.permit.has_replicas() || self.permit.route().is_some_and(Route::is_outside);
        if !is_listed {
            return std::future::pending().await;
        }

        loop {
            tokio::time::sleep(REFRESH_INTERVAL).await;
            if let Err(failure) = Box::pin(self.resolve()).await
                && failure.means_no_address()
            {
                return failure;
            }
        }
    }

    async fn resolve(&self) -> DialResult<Vec<Arc<Address>>> {
        let mut canonical = None;
        let resolved = self.dialer.resolve_destination(self.permit, self.caller, self.addresses, &mut canonical).await;
        if let Some(canonical) = &canonical {
            self.record.borrow_mut().set_canonical_name(canonical);
        }
        resolved
    }

    /// Returns the addresses to try: the one whose turn it is first, and those that have failed last.
    fn order(&self, mut addresses: Vec<Arc<Address>>, selection: &Selection) -> Vec<Arc<Address>> {
        let now = Instant::now();
        let has_replicas = self.permit.has_replicas();
        let pick = || if has_replicas { self.addresses.pick(&selection.tried, now) } else { None };
        let first = selection.preferred().cloned().or_else(pick).map(|address| address.addr());
        let position = addresses.iter().position(|address| Some(address.addr()) == first);
        addresses.rotate_left(position.unwrap_or(0));

        addresses.sort_by_cached_key(|address| {
            // A workload's address is probed only in its turn, and an external one by any dial.
            let is_ejected = if has_replicas { address.is_ejected() } else { address.is_backing_off(now) };
            (Some(address.addr()) != first, selection.tried.contains(&address.addr()), is_ejected)
        });

        addresses.truncate(MAX_DIAL_ADDRESSES);
        addresses
    }

    /// Tries `addresses` until one connects and authenticates as the destination.
    async fn try_addresses(
        &self,
        addresses: Vec<Arc<Address>>,
        selection: &Selection,
        attempt: &mut DialAttempt,
    ) -> DialResult<Stream> {
        record_unusable(self.addresses, &mut self.record.borrow_mut());
        let mut remaining = self.order(addresses, selection);
        let mut handshakes = FuturesUnordered::new();

        let mut latest = None;
        let mut failure = None;
        loop {
            let stalled = if handshakes.is_empty() { None } else { latest.clone() };
            tokio::select! {
                biased;
                Some((address, result)) = handshakes.next() => {
                    let has_alternatives = !(remaining.is_empty() && handshakes.is_empty());
                    match self.finish(address, result, has_alternatives).await {
                        Err(error) if error.is_address_specific() => failure = Some(error),
                        result => return result,
                    }
                }
                connected = self.connect_next(&mut remaining, stalled), if !remaining.is_empty() => match connected {
                    Ok((tcp, address)) => {
                        attempt.record_success();
                        let stream = Stream::Dialled(tcp, Arc::clone(&self.capacity), Arc::clone(&address));
                        if let Some(parent) = self.parent {
                            return self.tunnel(parent, stream, &address).await;
                        }
                        latest = Some(Arc::clone(&address));
                        handshakes.push(self.handshake(stream, address));
                    }
                    // A failed handshake says more about the destination.
                    Err(error) => failure = failure.or(Some(error)),
                },
                else => break,
            }
        }

        let failure = failure.unwrap_or(UpstreamDialError::new(Reason::ResolveFailed));
        Err(if self.parent.is_some() { parent::unreachable(failure) } else { failure })
    }

    /// Opens a TCP connection to one of `remaining`, once the handshake with `pending`, if any, has stalled.
    async fn connect_next(
        &self,
        remaining: &mut Vec<Arc<Address>>,
        pending: Option<Arc<Address>>,
    ) -> DialResult<(TcpStream, Arc<Address>)> {
        // While other dials to the address succeed, it is only busy, and more handshakes would add to the load.
        while let Some(address) = &pending {
            let successes = address.successes();
            tokio::time::sleep(handshake_delay(address)).await;
            if address.successes() == successes {
                break;
            }
        }
        race(remaining, async |address: Arc<Address>| {
            let connect = self.dialer.connect(self.caller, self.target, address.addr());
            self.eject_on_failure(&address, CONNECTION_ATTEMPT_DELAY, connect).await
        })
        .await
    }

    async fn handshake(&self, stream: Stream, address: Arc<Address>) -> (Arc<Address>, DialResult<Stream>) {
        let handshake = self.dialer.originate_tls(stream, self.permit, self.caller, address.addr());
        let result = self.eject_on_failure(&address, handshake_delay(&address), handshake).await;
        (address, result)
    }

    /// Greets the callee after a handshake. That may connect to its app, so greetings never run concurrently.
    async fn finish(
        &self,
        address: Arc<Address>,
        handshake: DialResult<Stream>,
        has_alternatives: bool,
    ) -> DialResult<Stream> {
        let call_id = self.record.borrow().decision_id().to_owned();
        let greeting = greet(handshake?, self.permit, Greeting { call_id: &call_id, has_alternatives }, address.addr());
        let stream = self.eject_on_failure(&address, HANDSHAKE_ATTEMPT_DELAY, greeting).await?;
        address.report_success();
        Ok(stream)
    }

    /// Reaches the destination through a parent proxy. A failure from here on says nothing about the proxy's address.
    async fn tunnel(&self, parent: &ParentProxy, stream: Stream, address: &Address) -> DialResult<Stream> {
        address.report_success();
        let (host, port) = destination(self.permit)?;
        let stream = parent::open_tunnel(parent, stream, address.addr(), host, port).await?;
        self.dialer.originate_tls(stream, self.permit, self.caller, address.addr()).await
    }

    /// Runs one step of an attempt, and ejects `address` if it fails or is abandoned when `overdue`.
    async fn eject_on_failure<T>(
        &self,
        address: &Address,
        overdue: Duration,
        step: impl Future<Output = DialResult<T>>,
    ) -> DialResult<T> {
        let mut guard = OverdueGuard { dial: self, address, overdue, started_at: Some(Instant::now()) };
        let result = step.await;
        guard.started_at = None;

        result.inspect_err(|failure| {
            if failure.is_address_specific() {
                self.eject(address, failure.reason, failure.detail);
            }
        })
    }

    fn eject(&self, address: &Address, reason: Reason, detail: Option<DetailCode>) {
        address.eject(reason, detail, Instant::now());
        self.record.borrow_mut().add_skipped(Some(address.addr()), SkipAction::Ejected, reason, detail);
    }
}

impl Drop for OverdueGuard<'_, '_> {
    fn drop(&mut self) {
        if self.started_at.is_some_and(|at| self.address.report_abandoned(at.elapsed()) >= self.overdue) {
            self.dial.eject(self.address, Reason::UpstreamTimeout, Some(DetailCode::Unresponsive));
        }
    }
}

async fn queue_handshake(pending: &PendingDial<'_>, caller: &Endpoint) {
    // Near a limit, the rest of a burst is safer in the kernel's backlog, where it counts towards none.
    if !caller.has_headroom() || memory::is_scarce() {
        caller.outbound_backlog.end_priority();
        return;
    }

    let _in_flight = caller.handshake_stats.start(HandshakeKind::Egress);
    pending.wait_for_turn(&caller.outbound_backlog).await;
}

/// Returns the head start of a handshake with `address`. A probe gets less, since it is likely to fail.
fn handshake_delay(address: &Address) -> Duration {
    if address.is_ejected() { CONNECTION_ATTEMPT_DELAY } else { HANDSHAKE_ATTEMPT_DELAY }
}
