//! The memory that one connection holds, and how its tasks are slowed down while that is too much.

use std::cell::{Cell, RefCell};
use std::future::poll_fn;
use std::io;
use std::net::IpAddr;
use std::pin::Pin;
use std::rc::{Rc, Weak};
use std::sync::Arc;
use std::task::{Context, Poll, Waker};
use std::time::{Duration, Instant};

use nova_alloc::Owner;

use super::callers::{Caller, Callers, PIECE};

/// How long a connection may be short before it is closed: others that end meanwhile make room.
pub const PATIENCE: Duration = Duration::from_secs(10);
/// A connection whose task does not await [`until_given_up`] is closed by its own reads, a little later.
const LAST_PATIENCE: Duration = Duration::from_secs(11);

thread_local! {
    /// The connection whose task runs.
    static NOW: RefCell<Option<Rc<Account>>> = const { RefCell::new(None) };
    /// Connections whose tasks wait for room.
    static WAITING: RefCell<Vec<Weak<Account>>> = const { RefCell::new(Vec::new()) };
}

/// The memory that a connection holds.
pub struct Account {
    owner: Owner,
    /// Bytes that are counted for the caller now.
    counted: Cell<usize>,
    short_since: Cell<Option<Instant>>,
    /// Tasks that wait until the connection is short no more.
    waiting: RefCell<Vec<Waker>>,
    caller: Arc<Caller>,
}

impl Account {
    /// The account of a new connection of a caller at `source`; `None` is the guest's app.
    #[must_use]
    pub fn open(callers: &Arc<Callers>, source: Option<IpAddr>) -> Rc<Self> {
        Self::of(callers.at(source))
    }

    fn of(caller: Arc<Caller>) -> Rc<Self> {
        caller.memory.change(0, PIECE);
        let (short_since, waiting) = (Cell::default(), RefCell::default());
        Rc::new(Self { owner: Owner::new(), counted: Cell::new(PIECE), short_since, waiting, caller })
    }

    /// Runs a task of the connection: what the task allocates counts for the connection.
    pub async fn run<F: Future + Unpin>(self: Rc<Self>, mut task: F) -> F::Output {
        poll_fn(|cx| self.turn(|| Pin::new(&mut task).poll(cx))).await
    }

    fn turn<T>(self: &Rc<Self>, code: impl FnOnce() -> T) -> T {
        /// The connection whose task ran before; it is set again on drop.
        struct Before(Option<Rc<Account>>);
        impl Drop for Before {
            fn drop(&mut self) {
                drop(NOW.replace(self.0.take()));
            }
        }
        let _before = Before(NOW.replace(Some(Rc::clone(self))));
        let done = self.owner.run(code);
        self.count();
        done
    }

    fn count(&self) {
        let (counted, held) = (self.counted.get(), self.owner.bytes().max(PIECE));
        if held.abs_diff(counted) >= PIECE {
            self.caller.memory.change(counted, held);
            self.counted.set(held);
        }
    }

    /// For how long the connection has been short; `None` when it is not.
    fn short(&self) -> Option<Duration> {
        self.count();
        let held = self.owner.bytes();
        let is_short = held > PIECE && held > self.caller.memory.left();
        let since = is_short.then(|| self.short_since.get().unwrap_or_else(Instant::now));
        self.short_since.set(since);
        since.map(|since| since.elapsed())
    }

    fn wait(self: &Rc<Self>, waker: &Waker) {
        let mut waiting = self.waiting.borrow_mut();
        if waiting.is_empty() {
            WAITING.with_borrow_mut(|all| all.push(Rc::downgrade(self)));
        }
        if !waiting.iter().any(|other| other.will_wake(waker)) {
            waiting.push(waker.clone());
        }
    }

    /// Wakes the waiting tasks, unless the connection is still short and may wait longer: then it returns true.
    fn look_again(&self) -> bool {
        let waits = self.short().is_some_and(|time| time < PATIENCE);
        if !waits {
            self.waiting.take().into_iter().for_each(Waker::wake);
        }
        waits
    }
}

impl Drop for Account {
    fn drop(&mut self) {
        // Blocks that others still hold do not count for this caller any more.
        self.caller.memory.change(self.counted.get(), 0);
    }
}

fn now() -> Option<Rc<Account>> {
    NOW.with_borrow(Option::clone)
}

fn short() -> Option<Duration> {
    now()?.short()
}

/// Whether the connection whose task runs holds too much to take on anything new.
#[must_use]
pub fn is_short() -> bool {
    short().is_some()
}

/// To be polled before anything is read for the connection whose task runs. Pending while the connection is short.
///
/// # Errors
/// When the connection was short for too long.
pub fn poll_turn(cx: &Context<'_>) -> Poll<io::Result<()>> {
    let Some((held, time)) = now().and_then(|held| held.short().map(|time| (held, time))) else {
        return Poll::Ready(Ok(()));
    };
    if time >= LAST_PATIENCE {
        return Poll::Ready(Err(io::ErrorKind::OutOfMemory.into()));
    }
    held.wait(cx.waker());
    Poll::Pending
}

/// Resolves when the connection whose task runs was short for [`PATIENCE`]. Reads that wait in [`poll_turn`] wake it.
pub async fn until_given_up() {
    poll_fn(|_| if short().is_some_and(|time| time >= PATIENCE) { Poll::Ready(()) } else { Poll::Pending }).await;
}

/// Wakes the tasks of this thread that wait for room, if there is some or they have waited too long.
pub fn tick() {
    let mut waiting = WAITING.take();
    waiting.retain(|held| held.upgrade().is_some_and(|held| held.look_again()));
    WAITING.with_borrow_mut(|all| all.append(&mut waiting));
}

/// Runs code that keeps something for the whole thread: its memory does not count for the connection whose task runs.
pub fn uncharged<T>(code: impl FnOnce() -> T) -> T {
    Owner::run_for_nobody(code)
}

/// Makes `task` one more task of the connection whose task runs now.
pub fn charged_together<T>(task: impl Future<Output = T>) -> impl Future<Output = T> {
    run(now(), Box::pin(task))
}

/// Makes `task` the task of a connection to the other side that the same caller needs. It has an account of its own, so
/// that it reads on when the caller's connection cannot: what it reads may be what makes room.
pub fn charged_apart<T>(task: impl Future<Output = T>) -> impl Future<Output = T> {
    run(now().map(|held| Account::of(Arc::clone(&held.caller))), Box::pin(task))
}

async fn run<F: Future + Unpin>(held: Option<Rc<Account>>, task: F) -> F::Output {
    match held {
        Some(held) => held.run(task).await,
        None => task.await,
    }
}

#[cfg(test)]
mod tests {
    use std::pin::pin;

    use super::*;
    use crate::limits::memory::Memory;

    fn once<T>(future: impl Future<Output = T>) -> Poll<T> {
        pin!(future).poll(&mut Context::from_waker(Waker::noop()))
    }

    fn may_read() -> bool {
        poll_turn(&Context::from_waker(Waker::noop())).is_ready()
    }

    #[test]
    fn who_holds_most_waits_until_there_is_room_and_others_go_on() {
        let callers = Callers::of_part(&Memory::limited(4 << 20));
        let [greedy, modest] = [0, 1].map(|_| Account::open(&callers, None));
        let take = |held: &Rc<Account>, bytes: usize| {
            once(Rc::clone(held).run(pin!(async { (vec![0_u8; bytes], may_read()) })))
        };
        let Poll::Ready((block, reads)) = take(&greedy, 1_200_000) else { unreachable!("nothing waits") };
        assert!(!reads, "more than a quarter");
        assert!(matches!(take(&modest, 50_000), Poll::Ready((_, true))));
        assert!(matches!(take(&greedy, 0), Poll::Ready((_, false))));
        let waits = || WAITING.with_borrow(Vec::len);
        tick();
        assert_eq!(waits(), 1);
        drop(block);
        assert!(matches!(take(&greedy, 0), Poll::Ready((_, true))));
        tick();
        assert_eq!(waits(), 0);
        drop((greedy, modest));
        assert_eq!(callers.held(), 0);
    }

    #[test]
    fn what_goes_on_beside_a_connection_is_counted_with_it_or_apart() {
        let callers = Callers::of_part(&Memory::limited(64 << 20));
        let held = Account::open(&callers, None);
        let block = async || {
            let block = vec![0_u8; 1 << 20];
            std::future::pending::<()>().await;
            drop(block);
        };
        let (mut beside, mut apart) =
            held.turn(|| (Box::pin(super::charged_together(block())), Box::pin(super::charged_apart(block()))));
        let mut cx = Context::from_waker(Waker::noop());
        assert!(beside.as_mut().poll(&mut cx).is_pending() && apart.as_mut().poll(&mut cx).is_pending());
        assert!((1 << 20..2 << 20).contains(&held.owner.bytes()));
        assert!(callers.held() > 2 << 20);
        drop(apart);
        assert!(callers.held() < 2 << 20);
        drop(beside);
        held.turn(|| {});
        assert_eq!(callers.held(), PIECE);
    }

    #[test]
    fn a_connection_is_given_up_once_it_was_short_for_too_long() {
        let callers = Callers::of_part(&Memory::limited(1 << 20));
        let held = Account::open(&callers, None);
        let block = held.turn(|| vec![0_u8; 1 << 20]);
        held.turn(|| {
            assert!(once(until_given_up()).is_pending());
            let began = Instant::now();
            held.short_since.set(began.checked_sub(PATIENCE));
            assert!(once(until_given_up()).is_ready());
            let waits = poll_turn(&Context::from_waker(Waker::noop())).is_pending();
            assert!(waits || began.elapsed() >= LAST_PATIENCE - PATIENCE, "who watches it says why");
            held.short_since.set(Instant::now().checked_sub(LAST_PATIENCE));
            assert!(matches!(poll_turn(&Context::from_waker(Waker::noop())), Poll::Ready(Err(_))));
        });
        drop(block);
        assert!(held.turn(|| once(until_given_up()).is_pending() && !is_short()));
    }
}
