//! The one connection to the node. Questions wait here for their answer; what a connection leaves unanswered is asked again on the next
//! one, so that a node's program can be restarted without a call failing that still has time.

use std::collections::BTreeMap;
use std::convert::Infallible;
use std::io;
use std::sync::{Mutex, MutexGuard, PoisonError};
use std::time::Duration;

use nova_proto::hello::Kind;
use nova_proto::syscalls::{Answer, Call, Question, READS_LOADERS};
use tokio::io::{AsyncWrite, AsyncWriteExt, ReadHalf, WriteHalf, split};
use tokio::sync::{Notify, oneshot};
use tokio::time::{Instant, sleep, timeout};

use super::socket::read_message;
use super::sys::notify::ARCH;
use crate::relay::slots::{Repeated, Slots};
use crate::relay::stream::Stream;

/// Between two tries, doubled each time.
const BACKOFF: (Duration, Duration) = (Duration::from_millis(50), Duration::from_secs(1));
/// A connection that lives this long has somebody behind it: an emulated muxer accepts first and closes when it finds nobody.
const SETTLE: Duration = Duration::from_millis(200);
/// Distinct calls that are counted separately while the node is away. Further ones are counted as [`OTHER_CALL`].
const MAX_REFUSED: usize = 1024;
/// Not the number of any syscall.
const OTHER_CALL: u32 = u32::MAX;
/// How often [`Node::flush`] checks for unsent reports.
const FLUSH_POLL_INTERVAL: Duration = Duration::from_millis(10);

/// The node as this guest sees it.
#[derive(Debug)]
pub(super) struct Node {
    state: Mutex<State>,
    asked: Notify,
    /// Cuts the reconnect backoff short.
    redial: Notify,
}

#[derive(Debug)]
struct State {
    next: u64,
    /// By id, so in the order in which they came.
    waiting: BTreeMap<u64, Waiting>,
    /// The first id that the present connection has not carried.
    unsent: u64,
    /// Whether the node at its other end is new enough to be told of them.
    reads_loaders: bool,
    /// Since when nobody is there; none while somebody is.
    gone: Option<Instant>,
    refused: BTreeMap<Refused, u64>,
}

/// A call that got no word of the node.
#[derive(Debug, Clone, Copy, PartialEq, Eq, PartialOrd, Ord)]
pub(super) struct Refused {
    /// `AUDIT_ARCH_*`
    pub(super) arch: u32,
    /// Its number.
    pub(super) number: u32,
    /// Whether the node could have allowed it. Otherwise the call is never allowed, or what it starts cannot be looked at.
    pub(super) is_unanswered: bool,
}

#[derive(Debug)]
struct Waiting {
    question: Question,
    answer: oneshot::Sender<Answer>,
}

/// Takes a question back when nobody waits for its answer any more.
struct Asked<'a> {
    node: &'a Node,
    id: u64,
}

impl Drop for Asked<'_> {
    fn drop(&mut self) {
        self.node.state().waiting.remove(&self.id);
    }
}

impl Node {
    /// Nobody is asked yet.
    pub(super) fn new() -> Self {
        let state = State {
            next: 1,
            waiting: BTreeMap::new(),
            unsent: 0,
            reads_loaders: false,
            gone: Some(Instant::now()),
            refused: BTreeMap::new(),
        };
        Self { state: Mutex::new(state), asked: Notify::new(), redial: Notify::new() }
    }

    /// Asks, and waits for the answer no longer than `limit`. A node that has been away for that long is not waited for at all.
    pub(super) async fn ask(&self, limit: Duration, question: impl FnOnce(u64) -> Question) -> Option<Answer> {
        let (answer, answered) = oneshot::channel();
        let (asked, patience) = {
            let mut state = self.state();
            let id = state.next;
            state.next += 1;
            state.waiting.insert(id, Waiting { question: question(id), answer });
            let gone_for = state.gone.map_or(Duration::ZERO, |since| since.elapsed());
            (Asked { node: self, id }, limit.saturating_sub(gone_for))
        };
        self.asked.notify_one();
        let answer = timeout(patience, answered).await;
        drop(asked);
        answer.ok()?.ok()
    }

    /// Counts such a call, and reports it as soon as the node is connected.
    pub(super) fn count(&self, call: Refused) {
        let refused = &mut self.state().refused;
        let has_room = refused.len() < MAX_REFUSED || refused.contains_key(&call);
        let call = if has_room { call } else { Refused { arch: ARCH, number: OTHER_CALL, ..call } };
        *refused.entry(call).or_default() += 1;
        self.asked.notify_one();
    }

    /// Waits until [`Self::keep`] has sent all counted calls.
    pub(super) async fn flush(&self) {
        self.redial.notify_one();
        while self.unreported() > 0 {
            sleep(FLUSH_POLL_INTERVAL).await;
        }
    }

    /// Returns the number of counted calls that have not been sent.
    pub(super) fn unreported(&self) -> u64 {
        self.state().refused.values().sum()
    }

    /// Keeps the connection open, for ever.
    pub(super) async fn keep(&self, slots: Slots) -> Infallible {
        let (mut backoff, mut silence) = (BACKOFF.0, Repeated::default());
        loop {
            match slots.open(Kind::Syscalls, "").await {
                Ok((stream, _counted)) => self.talk(stream).await,
                Err(error) if backoff == BACKOFF.1 && silence.is_due(Instant::now().into_std()) => tracing::warn!(
                    %error,
                    "the syscall supervisor of the node does not answer: start it, or correct `link` and `host_port`"
                ),
                Err(_) => {}
            }
            if self.lose() {
                tracing::warn!("the syscall supervisor of the node is gone, dialling again");
                backoff = BACKOFF.0;
            }
            let _ = timeout(backoff, self.redial.notified()).await;
            backoff = (backoff * 2).min(BACKOFF.1);
        }
    }

    async fn talk(&self, stream: Stream) {
        let (from, to) = split(stream);
        self.begin();
        let settle = async {
            sleep(SETTLE).await;
            self.state().gone = None;
            self.asked.notify_one();
            tracing::info!("the syscall supervisor of the node is there");
            std::future::pending::<()>().await
        };
        tokio::select! {
            () = self.read(from) => {}
            () = self.write(to) => {}
            () = settle => {}
        }
    }

    /// Ends with the connection, also when something comes that is no answer.
    async fn read(&self, mut from: ReadHalf<Stream>) {
        while let Ok(message) = read_message(&mut from).await {
            let Ok(answer) = Answer::decode(&message) else {
                tracing::warn!("the node sent what is no answer");
                return;
            };
            let (Answer::Plan { id, .. } | Answer::NoPlan { id, .. } | Answer::Verdict { id, .. }) = &answer;
            let mut state = self.state();
            if state.gone.take().is_some() {
                self.asked.notify_one();
            }
            state.reads_loaders |= answer == READS_LOADERS;
            if let Some(waiting) = state.waiting.remove(id) {
                // Who asked may have stopped waiting just now.
                let _ = waiting.answer.send(answer);
            }
        }
    }

    async fn write(&self, mut to: WriteHalf<Stream>) {
        loop {
            while let Some(message) = self.next_message() {
                if to.write_all(&message).await.is_err() {
                    return;
                }
            }
            // Reports are not acknowledged, so they wait until the node is known to be behind this connection.
            let is_connected = self.state().gone.is_none();
            if is_connected && self.tell(&mut to).await.is_err() {
                return;
            }
            self.asked.notified().await;
        }
    }

    /// Tells of the calls that were refused here. What is not written, however this ends, is told on the next connection.
    async fn tell(&self, to: &mut (impl AsyncWrite + Unpin)) -> io::Result<()> {
        let refused = self.state().refused.clone();
        for (call, count) in refused {
            let Refused { arch, number, is_unanswered } = call;
            let told = Question::Refused { arch, number, is_unanswered, count };
            to.write_all(&told.encode()).await?;
            self.state().forget(call, count);
        }
        Ok(())
    }

    /// A connection has carried nothing yet, and nobody knows who is behind it.
    fn begin(&self) {
        let mut state = self.state();
        (state.unsent, state.reads_loaders) = (0, false);
    }

    /// Remembers since when nobody is there; whether somebody was.
    fn lose(&self) -> bool {
        let mut state = self.state();
        let was_there = state.gone.is_none();
        state.gone.get_or_insert_with(Instant::now);
        was_there
    }

    fn next_message(&self) -> Option<Vec<u8>> {
        let mut state = self.state();
        let State { waiting, unsent, reads_loaders, .. } = &mut *state;
        let (id, Waiting { question, .. }) = waiting.range_mut(*unsent..).next()?;
        if let Question::Call(Call { start: Some(start), .. }) = question
            && !*reads_loaders
        {
            start.loader.clear();
        }
        *unsent = id + 1;
        Some(question.encode())
    }

    fn state(&self) -> MutexGuard<'_, State> {
        self.state.lock().unwrap_or_else(PoisonError::into_inner)
    }
}

impl State {
    /// The node has been told of so many calls; more may have come since.
    fn forget(&mut self, call: Refused, told: u64) {
        if let Some(count) = self.refused.get_mut(&call) {
            *count = count.saturating_sub(told);
            if *count == 0 {
                self.refused.remove(&call);
            }
        }
    }
}

#[cfg(test)]
mod tests {
    use nova_proto::syscalls::Start;
    use tokio::io::{AsyncReadExt, duplex};

    use super::*;

    #[test]
    fn a_loader_is_told_only_to_a_node_that_reads_it() {
        let question = |loader: &[u8]| {
            let start = Some(Start { loader: loader.to_vec(), ..Start::default() });
            Question::Call(Call { id: 1, thread: 1, arch: ARCH, number: 59, registers: [0; 6], start })
        };
        for (reads_loaders, told) in [(true, &b"/ld"[..]), (false, b"")] {
            let (node, (answer, _answered)) = (Node::new(), oneshot::channel());
            node.state().reads_loaders = reads_loaders;
            node.state().waiting.insert(1, Waiting { question: question(b"/ld"), answer });
            assert_eq!(node.next_message(), Some(question(told).encode()));
        }
    }

    #[test]
    fn counts_every_call_in_bounded_memory() {
        let node = Node::new();
        (0..5000).for_each(|number| node.count(Refused { arch: ARCH, number, is_unanswered: true }));
        assert_eq!(node.unreported(), 5000);
        assert_eq!(node.state().refused.len(), MAX_REFUSED + 1);
    }

    #[tokio::test]
    async fn what_could_not_be_told_is_told_on_the_next_connection() {
        let node = Node::new();
        let calls = [1, 2].map(|number| Refused { arch: ARCH, number, is_unanswered: true });
        calls.into_iter().for_each(|call| node.count(call));
        let length = Question::Refused { arch: ARCH, number: 1, is_unanswered: true, count: 1 }.encode().len();
        // Room for the first one alone; then the connection ends.
        let (mut to, nobody) = duplex(length);
        tokio::select! {
            biased;
            told = node.tell(&mut to) => assert!(told.is_err(), "there is no room"),
            () = std::future::ready(()) => {}
        }
        drop(nobody);
        node.count(calls[1]);
        let (mut to, mut from) = duplex(1024);
        node.tell(&mut to).await.expect("told");
        drop(to);
        let mut told = Vec::new();
        from.read_to_end(&mut told).await.expect("read");
        assert_eq!(told, Question::Refused { arch: ARCH, number: 2, is_unanswered: true, count: 2 }.encode());
        assert!(node.state().refused.is_empty());
    }
}
