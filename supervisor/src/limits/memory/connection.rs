//! Per-connection memory accounts, and backpressure on connections that are over budget.

use std::cell::{Cell, RefCell};
use std::future::poll_fn;
use std::io;
use std::net::IpAddr;
use std::pin::Pin;
use std::rc::{Rc, Weak};
use std::sync::Arc;
use std::task::{Context, Poll, Waker};
use std::time::{Duration, Instant};

use nova_alloc::MemoryOwner;

use super::remainder;
use super::sources::{CHARGE_GRANULARITY, EndpointMemory, SourceMemory};

/// How long a connection may stay over budget, waiting for others to free memory, before it is closed.
pub(crate) const OVER_BUDGET_TIMEOUT: Duration = Duration::from_secs(10);
/// Fallback for tasks that do not await [`until_over_budget_timeout`]: their reads fail after this long.
const READ_FAILURE_TIMEOUT: Duration = Duration::from_secs(11);
/// How long h2 ignores the late frames of a stream that it has reset. They can wait for as long as reads are paused.
pub(crate) const RESET_STREAM_TIMEOUT: Duration = Duration::from_secs(3 * OVER_BUDGET_TIMEOUT.as_secs());

thread_local! {
    /// The account of the task being polled.
    static CURRENT: RefCell<Option<Rc<MemoryAccount>>> = const { RefCell::new(None) };
    /// Accounts with tasks that are waiting for memory.
    static WAITING: RefCell<Vec<Weak<MemoryAccount>>> = const { RefCell::new(Vec::new()) };
}

/// Tracks the memory allocated by one connection's tasks.
pub(crate) struct MemoryAccount {
    owner: MemoryOwner,
    /// Bytes currently charged to the source.
    charged: Cell<usize>,
    over_budget_since: Cell<Option<Instant>>,
    /// Tasks waiting for the connection to get back within budget.
    wakers: RefCell<Vec<Waker>>,
    source_memory: Arc<SourceMemory>,
}

impl MemoryAccount {
    /// Opens an account for a connection from `source`, or from the guest's app if it is `None`.
    pub(crate) fn open(endpoint: &Arc<EndpointMemory>, source: Option<IpAddr>) -> Rc<Self> {
        Self::for_source(endpoint.for_source(source))
    }

    /// Opens another account for the current task's source. See [`with_new_account`].
    pub(crate) fn for_upstream() -> Option<Rc<Self>> {
        current().map(|account| Self::for_source(Arc::clone(&account.source_memory)))
    }

    fn for_source(source_memory: Arc<SourceMemory>) -> Rc<Self> {
        source_memory.memory.update(0, CHARGE_GRANULARITY);
        Rc::new(Self {
            owner: MemoryOwner::new(),
            charged: Cell::new(CHARGE_GRANULARITY),
            over_budget_since: Cell::default(),
            wakers: RefCell::default(),
            source_memory,
        })
    }

    /// Runs `task`, charging its allocations to this account.
    pub(crate) async fn run<F: Future + Unpin>(self: Rc<Self>, mut task: F) -> F::Output {
        poll_fn(|cx| self.enter(|| Pin::new(&mut task).poll(cx))).await
    }

    /// Runs `f`, charging its allocations to this account.
    pub(crate) fn enter<T>(self: &Rc<Self>, f: impl FnOnce() -> T) -> T {
        /// Restores the previous account on drop.
        struct RestoreGuard(Option<Rc<MemoryAccount>>);
        impl Drop for RestoreGuard {
            fn drop(&mut self) {
                drop(CURRENT.replace(self.0.take()));
            }
        }

        let _guard = RestoreGuard(CURRENT.replace(Some(Rc::clone(self))));
        let result = self.owner.run(f);
        self.sync_charge();
        result
    }

    fn sync_charge(&self) {
        let charged = self.charged.get();
        let used = self.owner.bytes().max(CHARGE_GRANULARITY);
        if used.abs_diff(charged) >= CHARGE_GRANULARITY {
            self.source_memory.memory.update(charged, used);
            self.charged.set(used);
        }
    }

    /// Returns how long the connection has been over budget, or `None` if it is within budget.
    fn over_budget_for(&self) -> Option<Duration> {
        self.sync_charge();
        let used = self.owner.bytes();
        let is_over_budget = used > CHARGE_GRANULARITY && used > self.source_memory.memory.available();
        let since = is_over_budget.then(|| self.over_budget_since.get().unwrap_or_else(Instant::now));
        self.over_budget_since.set(since);
        since.map(|since| since.elapsed())
    }

    fn register_waker(self: &Rc<Self>, waker: &Waker) {
        let mut wakers = self.wakers.borrow_mut();
        if wakers.is_empty() {
            WAITING.with_borrow_mut(|accounts| accounts.push(Rc::downgrade(self)));
        }
        if !wakers.iter().any(|other| other.will_wake(waker)) {
            wakers.push(waker.clone());
        }
    }

    /// Returns `true` if the waiting tasks should keep waiting. Otherwise wakes them.
    fn recheck(&self) -> bool {
        let keep_waiting = self.over_budget_for().is_some_and(|elapsed| elapsed < OVER_BUDGET_TIMEOUT);
        if !keep_waiting {
            for waker in self.wakers.take() {
                waker.wake();
            }
        }
        keep_waiting
    }
}

impl Drop for MemoryAccount {
    fn drop(&mut self) {
        remainder::adopt(std::mem::take(&mut self.owner), self.charged.get(), Arc::clone(&self.source_memory));
    }
}

fn current() -> Option<Rc<MemoryAccount>> {
    CURRENT.with_borrow(Option::clone)
}

fn over_budget_for() -> Option<Duration> {
    current()?.over_budget_for()
}

/// Returns whether the current task's connection is over budget and should take on no new work.
pub(crate) fn is_over_budget() -> bool {
    over_budget_for().is_some()
}

/// Returns whether the current task's source has less than a quarter of its headroom left.
pub(crate) fn is_scarce() -> bool {
    current().is_some_and(|account| account.source_memory.memory.is_scarce())
}

/// Applies backpressure to the current task's connection. Poll this before every read.
///
/// Returns `Pending` while the connection is over budget, and `OutOfMemory` if that lasts too long.
pub(crate) fn poll_budget(cx: &Context<'_>) -> Poll<io::Result<()>> {
    let Some(account) = current() else { return Poll::Ready(Ok(())) };
    let Some(elapsed) = account.over_budget_for() else { return Poll::Ready(Ok(())) };
    if elapsed >= READ_FAILURE_TIMEOUT {
        return Poll::Ready(Err(io::ErrorKind::OutOfMemory.into()));
    }
    account.register_waker(cx.waker());
    Poll::Pending
}

/// Resolves once the current task's connection has been over budget for [`OVER_BUDGET_TIMEOUT`].
///
/// This registers no waker. It relies on a read in the same task waiting in [`poll_budget`].
pub(crate) async fn until_over_budget_timeout() {
    let has_timed_out = || over_budget_for().is_some_and(|elapsed| elapsed >= OVER_BUDGET_TIMEOUT);
    poll_fn(move |_| if has_timed_out() { Poll::Ready(()) } else { Poll::Pending }).await;
}

/// Releases what this thread's closed connections have freed, and wakes its waiting tasks that are back within budget or
/// have timed out.
pub(crate) fn tick() {
    remainder::tick();

    let mut waiting = WAITING.take();
    waiting.retain(|account| account.upgrade().is_some_and(|account| account.recheck()));
    WAITING.with_borrow_mut(|accounts| accounts.append(&mut waiting));
}

/// Runs `f` without charging the current connection, for allocations that belong to the whole thread.
pub(crate) fn uncharged<T>(f: impl FnOnce() -> T) -> T {
    MemoryOwner::run_unowned(f)
}

/// Wraps `task` so that it is charged to the current task's account.
pub(crate) fn with_current_account<T>(task: impl Future<Output = T>) -> impl Future<Output = T> {
    run_charged(current(), Box::pin(task))
}

/// Wraps an upstream connection's `task` so that it is charged to a new account of the same source.
///
/// The separate account lets it keep reading while the client connection is paused, which may be necessary to free
/// memory.
pub(crate) fn with_new_account<T>(task: impl Future<Output = T>) -> impl Future<Output = T> {
    run_charged(MemoryAccount::for_upstream(), Box::pin(task))
}

async fn run_charged<F: Future + Unpin>(account: Option<Rc<MemoryAccount>>, task: F) -> F::Output {
    match account {
        Some(account) => account.run(task).await,
        None => task.await,
    }
}

#[cfg(test)]
mod tests {
    use std::pin::pin;

    use super::*;
    use crate::limits::memory::MemoryCounter;

    fn poll_once<T>(future: impl Future<Output = T>) -> Poll<T> {
        pin!(future).poll(&mut Context::from_waker(Waker::noop()))
    }

    fn may_read() -> bool {
        poll_budget(&Context::from_waker(Waker::noop())).is_ready()
    }

    #[test]
    fn pauses_only_largest_consumer() {
        let endpoint = EndpointMemory::new(&MemoryCounter::with_limit(4 << 20));
        let [greedy, modest] = [0, 1].map(|_| MemoryAccount::open(&endpoint, None));
        let allocate = |account: &Rc<MemoryAccount>, bytes: usize| {
            poll_once(Rc::clone(account).run(pin!(async { (vec![0_u8; bytes], may_read()) })))
        };
        let Poll::Ready((block, can_read)) = allocate(&greedy, 1_200_000) else {
            unreachable!("the task never yields")
        };
        assert!(!can_read, "more than a quarter of the limit should pause reads");
        assert!(matches!(allocate(&modest, 50_000), Poll::Ready((_, true))));
        assert!(matches!(allocate(&greedy, 0), Poll::Ready((_, false))));

        let waiter_count = || WAITING.with_borrow(Vec::len);
        tick();
        assert_eq!(waiter_count(), 1);

        drop(block);
        assert!(matches!(allocate(&greedy, 0), Poll::Ready((_, true))));

        tick();
        assert_eq!(waiter_count(), 0);

        drop((greedy, modest));
        drop(WAITING.take());
        tick();
        assert_eq!(endpoint.used(), 0);
    }

    #[test]
    fn charge_outlives_its_connection() {
        let endpoint = EndpointMemory::new(&MemoryCounter::with_limit(4 << 20));
        let blocks = [1000, 1 << 20].map(|len| MemoryAccount::open(&endpoint, None).enter(|| vec![0_u8; len]));
        tick();
        assert!(endpoint.used() > 1000 + (1 << 20));

        let client = MemoryAccount::open(&endpoint, None);
        let own = client.enter(|| vec![0_u8; 400_000]);
        assert!(client.enter(is_over_budget), "the source's other connections should be held back");

        let [small, large] = blocks;
        drop(large);
        tick();
        assert!(!client.enter(is_over_budget));

        drop((own, client));
        assert!((1000..2000).contains(&endpoint.used()), "{}", endpoint.used());

        drop(small);
        tick();
        assert_eq!(endpoint.used(), 0);
    }

    #[test]
    fn charges_shared_and_separate_accounts() {
        let endpoint = EndpointMemory::new(&MemoryCounter::with_limit(64 << 20));
        let account = MemoryAccount::open(&endpoint, None);

        let block = async || {
            let block = vec![0_u8; 1 << 20];
            std::future::pending::<()>().await;
            drop(block);
        };

        let (mut shared, mut separate) = account
            .enter(|| (Box::pin(super::with_current_account(block())), Box::pin(super::with_new_account(block()))));
        let mut cx = Context::from_waker(Waker::noop());
        assert!(shared.as_mut().poll(&mut cx).is_pending() && separate.as_mut().poll(&mut cx).is_pending());
        assert!((1 << 20..2 << 20).contains(&account.owner.bytes()));
        assert!(endpoint.used() > 2 << 20);

        drop(separate);
        assert!(endpoint.used() < 2 << 20);

        drop(shared);
        account.enter(|| {});
        assert_eq!(endpoint.used(), CHARGE_GRANULARITY);
    }

    #[test]
    fn times_out_when_over_budget() {
        let endpoint = EndpointMemory::new(&MemoryCounter::with_limit(1 << 20));
        let account = MemoryAccount::open(&endpoint, None);
        let block = account.enter(|| vec![0_u8; 1 << 20]);

        account.enter(|| {
            assert!(poll_once(until_over_budget_timeout()).is_pending());
            let start = Instant::now();
            account.over_budget_since.set(start.checked_sub(OVER_BUDGET_TIMEOUT));
            assert!(poll_once(until_over_budget_timeout()).is_ready());

            let is_paused = !may_read() || start.elapsed() >= READ_FAILURE_TIMEOUT - OVER_BUDGET_TIMEOUT;
            assert!(is_paused, "the watcher should fire before reads fail");

            account.over_budget_since.set(Instant::now().checked_sub(READ_FAILURE_TIMEOUT));
            assert!(matches!(poll_budget(&Context::from_waker(Waker::noop())), Poll::Ready(Err(_))));
        });

        drop(block);
        assert!(account.enter(|| poll_once(until_over_budget_timeout()).is_pending() && !is_over_budget()));
    }
}
