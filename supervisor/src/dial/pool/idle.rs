//! The idle HTTP/1.1 connections of one pool, indexed so that a checkout does not depend on their number.

use std::collections::{HashMap, VecDeque};
use std::rc::Rc;
use std::time::{Duration, Instant};

use foldhash::fast::RandomState;

use crate::dial::balance::Peer;
use crate::dial::http::HttpUpstream;
use crate::endpoint::quota::UpstreamQuota;

#[derive(Default)]
pub(super) struct IdleConnections {
    by_peer: Vec<PeerConnections>,
    /// Connections that only one client connection may use.
    pinned: HashMap<*const UpstreamQuota, Vec<IdleConnection>, RandomState>,
}

struct PeerConnections {
    peer: Option<Peer>,
    /// Least recently used first.
    connections: VecDeque<IdleConnection>,
}

struct IdleConnection {
    upstream: HttpUpstream,
    since: Instant,
}

impl IdleConnections {
    pub(super) fn push(&mut self, upstream: HttpUpstream) {
        let idle = IdleConnection { upstream, since: Instant::now() };
        if let Some(client) = idle.upstream.pinned_to() {
            self.pinned.entry(client).or_default().push(idle);
            return;
        }

        let peer = idle.upstream.peer.as_ref();
        match self.by_peer.iter_mut().find(|list| list.leads_to(peer)) {
            Some(list) => list.connections.push_back(idle),
            None => self.by_peer.push(PeerConnections { peer: peer.cloned(), connections: VecDeque::from([idle]) }),
        }
    }

    /// Takes the most recently used connection that `fits` accepts, given the start of its idle time, preferring those
    /// that are pinned to `client`.
    pub(super) fn pop(
        &mut self,
        client: &Rc<UpstreamQuota>,
        fits: impl Fn(&HttpUpstream, Instant) -> bool,
    ) -> Option<HttpUpstream> {
        let fits = |idle: &IdleConnection| fits(&idle.upstream, idle.since);
        if let Some(pinned) = self.pinned.get_mut(&Rc::as_ptr(client))
            && let Some(index) = pinned.iter().rposition(fits)
        {
            return Some(pinned.remove(index).upstream);
        }

        let lists = self.by_peer.iter_mut().map(|list| &mut list.connections);
        let suitable = lists.filter(|list| list.back().is_some_and(fits));
        let newest = suitable.max_by_key(|list| list.back().map(|idle| idle.since))?;
        newest.pop_back().map(|idle| idle.upstream)
    }

    /// Closes connections for which `should_close` holds, given their idle time. Those to one peer are visited oldest
    /// first, until one stays open.
    pub(super) fn close(&mut self, now: Instant, should_close: impl Fn(&HttpUpstream, Duration) -> bool) {
        let should_close = |idle: &IdleConnection| should_close(&idle.upstream, now.duration_since(idle.since));
        for list in &mut self.by_peer {
            while list.connections.front().is_some_and(should_close) {
                list.connections.pop_front();
            }
        }
        self.by_peer.retain(|list| !list.connections.is_empty());

        for pinned in self.pinned.values_mut() {
            pinned.retain(|idle| !should_close(idle));
        }
        self.pinned.retain(|_, pinned| !pinned.is_empty());
    }

    pub(super) fn is_empty(&self) -> bool {
        self.by_peer.iter().all(|list| list.connections.is_empty()) && self.pinned.values().all(Vec::is_empty)
    }
}

impl PeerConnections {
    fn leads_to(&self, peer: Option<&Peer>) -> bool {
        match (&self.peer, peer) {
            (Some(own), Some(other)) => own.is_same(other),
            (own, other) => own.is_none() && other.is_none(),
        }
    }
}
