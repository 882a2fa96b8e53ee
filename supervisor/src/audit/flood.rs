//! What one thread writes about each endpoint. Denials, and connections on which nothing was allowed, are counted
//! beyond a number a second, so that a flood fills no disk. All other lines are charged to the endpoint's budget.

use std::collections::HashMap;
use std::net::SocketAddr;
use std::sync::Arc;
use std::time::{Duration, SystemTime, UNIX_EPOCH};

use nova_engine::input::Direction;
use nova_proto::ids::PodUid;

use super::budget::{Budgets, Taken};
use super::line::{Kind, Line, Verdict};
use crate::endpoint::EndpointSpec;
use crate::limits::Source;
use crate::reason::Reason;

/// A denial whose line is longer than so many bytes counts as several.
const LINE: usize = 512;

/// Equal lines that were counted instead of written.
pub(super) struct Counted {
    pub(super) endpoint: Arc<EndpointSpec>,
    pub(super) direction: Direction,
    pub(super) verdict: Verdict,
    pub(super) reason: Reason,
    pub(super) count: u64,
}

impl Counted {
    /// Whether both belong to the same sum.
    pub(super) fn is_like(&self, other: &Self) -> bool {
        let (own, others) = (&self.endpoint, &other.endpoint);
        (self.direction, self.verdict, self.reason) == (other.direction, other.verdict, other.reason)
            && own.pod_uid == others.pod_uid
            && own.generation == others.generation
    }
}

/// Adds `more` to a list that has each sum once.
pub(super) fn add(sums: &mut Vec<Counted>, more: Counted) {
    match sums.iter_mut().find(|sum| sum.is_like(&more)) {
        Some(sum) => sum.count += more.count,
        None => sums.push(more),
    }
}

/// One thread's denials, by endpoint.
#[derive(Default)]
pub(super) struct Floods {
    by_pod: HashMap<PodUid, Written>,
    counted: Vec<Counted>,
}

/// What this thread has written about one endpoint.
struct Written {
    /// The second of the last line, counted from 1970.
    second: u64,
    /// Lines of that second about denials, and about connections on which nothing was allowed.
    denials: u32,
    taken: Arc<Taken>,
}

impl Floods {
    /// Whether `line` is a denial, or a connection on which nothing was allowed, beyond the `budget` of this second.
    /// Then the line is counted here and must not be written.
    pub(super) fn counts(&mut self, line: &Line, budget: u32) -> bool {
        let second = since_1970(line.time).as_secs();
        let is_over = |written: &Written| written.second == second && written.denials >= budget;
        if !is_of_nothing_allowed(line) || !self.by_pod.get(&line.endpoint.pod_uid).is_some_and(is_over) {
            return false;
        }
        let endpoint = Arc::clone(&line.endpoint);
        let (direction, verdict, reason) = (line.direction, line.verdict, line.reason);
        add(&mut self.counted, Counted { endpoint, direction, verdict, reason, count: 1 });
        true
    }

    /// Notes that `line` was written, with this many bytes.
    pub(super) fn wrote(&mut self, line: &Line, bytes: usize, budgets: &Budgets) {
        let second = since_1970(line.time).as_secs();
        let pod = &line.endpoint.pod_uid;
        if !self.by_pod.contains_key(pod) {
            let written = Written { second, denials: 0, taken: budgets.of(&line.endpoint) };
            self.by_pod.insert(pod.clone(), written);
        }
        let Some(written) = self.by_pod.get_mut(pod) else { return };
        if written.second != second {
            (written.second, written.denials) = (second, 0);
        }
        if is_of_nothing_allowed(line) {
            let lines = u32::try_from(bytes.div_ceil(LINE)).unwrap_or(u32::MAX);
            written.denials = written.denials.saturating_add(lines);
        } else {
            budgets.charge(&written.taken, source(line.src), bytes);
        }
    }

    /// How long until denials of this endpoint may be written again; none: they may now.
    pub(super) fn rest(&self, pod: &PodUid, budget: u32) -> Option<Duration> {
        let written = self.by_pod.get(pod)?;
        let now = since_1970(SystemTime::now());
        let is_over = written.second == now.as_secs() && written.denials >= budget;
        is_over.then(|| Duration::from_secs(1).saturating_sub(Duration::from_nanos(now.subsec_nanos().into())))
    }

    /// How long the next call to or from this endpoint must wait, after what all threads have written about it.
    pub(super) fn wait(&self, endpoint: &EndpointSpec, from: Option<SocketAddr>, budgets: &Budgets) -> Duration {
        match self.by_pod.get(&endpoint.pod_uid) {
            Some(written) => budgets.wait(&written.taken, source(from)),
            None => budgets.wait(&budgets.of(endpoint), source(from)),
        }
    }

    /// What was counted since the last time. Endpoints that are quiet again are forgotten.
    pub(super) fn take(&mut self) -> Vec<Counted> {
        let now = since_1970(SystemTime::now()).as_secs();
        self.by_pod.retain(|_, written| written.second.abs_diff(now) <= 1);
        std::mem::take(&mut self.counted)
    }
}

/// Only callers from outside have an address.
fn source(address: Option<SocketAddr>) -> Source {
    address.map_or(Source::GUEST, |address| address.ip().into())
}

fn is_of_nothing_allowed(line: &Line) -> bool {
    match line.kind {
        Kind::Connection => line.verdict == Verdict::Deny || (line.verdict != Verdict::Error && !line.served),
        Kind::Request => line.verdict == Verdict::Deny,
        // What has an `open` line must have its `close`.
        Kind::Open | Kind::Close | Kind::Lost | Kind::Summary => false,
    }
}

fn since_1970(time: SystemTime) -> Duration {
    time.duration_since(UNIX_EPOCH).unwrap_or_default()
}
