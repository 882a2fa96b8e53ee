//! Connections of the direct HTTP/1.1 path, and the bodies that are read from them.
//!
//! Such a connection has no task of its own. The client connection's task polls both ends of an exchange.

use std::cell::{Cell, RefCell, RefMut};
use std::io;
use std::pin::Pin;
use std::rc::Rc;
use std::task::{Context, Poll, Waker, ready};

use bytes::Bytes;
use hyper::body::{Body, Frame, SizeHint};
use nova_framing::direct::{BodyPart, Connection};
use nova_framing::io::ValidatedIo;
use tokio::task::JoinHandle;

use super::write_batch::{self, DeferredFlush};
use crate::endpoint::quota::SharedLease;
use crate::limits::memory::MemoryAccount;
use crate::net::stream::PrefixedStream;

/// The stream of an HTTP/1 connection, as it passes between the direct path and hyper.
pub(crate) type Http1Io = Box<ValidatedIo<PrefixedStream>>;

/// A connection that its owner shares with the bodies of the current exchange.
pub(crate) struct DirectConnection {
    /// `None` once the connection has been aborted or handed to hyper.
    inner: RefCell<Option<Connection<PrefixedStream>>>,
    upstream: Option<UpstreamState>,
    /// Unset until an upstream has been sent a request. A server may respond as soon as it accepts a connection, and
    /// the validator rejects a response that precedes its request.
    may_defer: Cell<bool>,
    flush: RefCell<FlushState>,
}

#[derive(Default)]
enum FlushState {
    /// The connection's task writes any queued output.
    #[default]
    Own,
    /// The [`write_batch`] writes it. If `is_detached`, it wakes the task only when the write blocks or fails.
    Deferred { task: Waker, is_detached: bool },
    /// The batch's write has failed, and the task has not seen the error.
    Failed(io::Error),
}

struct UpstreamState {
    /// Separate from the client's account, so that a response can be read while the client is paused.
    account: Option<Rc<MemoryAccount>>,
    /// The task to wake on [`DirectConnection::abort`].
    waker: Cell<Option<Waker>>,
    /// A task that ends with the connection.
    task: Cell<Option<JoinHandle<()>>>,
    _lease: SharedLease,
}

impl DirectConnection {
    pub(crate) fn to_client(connection: Connection<PrefixedStream>) -> Rc<Self> {
        Self::new(connection, None)
    }

    pub(crate) fn to_upstream(connection: Connection<PrefixedStream>, lease: SharedLease) -> Rc<Self> {
        let upstream = UpstreamState {
            account: MemoryAccount::for_upstream(),
            waker: Cell::new(None),
            task: Cell::new(None),
            _lease: lease,
        };
        Self::new(connection, Some(upstream))
    }

    fn new(connection: Connection<PrefixedStream>, upstream: Option<UpstreamState>) -> Rc<Self> {
        let may_defer = Cell::new(upstream.is_none());
        Rc::new(Self { inner: RefCell::new(Some(connection)), upstream, may_defer, flush: RefCell::default() })
    }

    /// Borrows the connection, or fails if it has been aborted.
    pub(crate) fn get(&self) -> io::Result<RefMut<'_, Connection<PrefixedStream>>> {
        let inner = RefMut::filter_map(self.inner.borrow_mut(), Option::as_mut);
        inner.map_err(|_| io::ErrorKind::ConnectionAborted.into())
    }

    /// Runs `operation` under the connection's memory account, or fails if the connection has been aborted.
    pub(crate) fn with<T>(&self, operation: impl FnOnce(&mut Connection<PrefixedStream>) -> T) -> io::Result<T> {
        let mut inner = self.get()?;
        Ok(match self.upstream.as_ref().and_then(|upstream| upstream.account.as_ref()) {
            Some(account) => account.enter(|| operation(&mut inner)),
            None => operation(&mut inner),
        })
    }

    /// Aborts `task` when this upstream connection is dropped.
    pub(crate) fn own_task(&self, task: JoinHandle<()>) {
        if let Some(upstream) = &self.upstream {
            upstream.task.set(Some(task));
        }
    }

    /// Arranges for the current task to be woken if another one aborts the connection.
    pub(crate) fn wake_on_abort(&self, cx: &Context<'_>) {
        if let Some(upstream) = &self.upstream {
            upstream.waker.set(Some(cx.waker().clone()));
        }
    }

    /// Closes the connection at once, which fails its exchange.
    pub(crate) fn abort(&self) {
        drop(self.inner.take());
        if let Some(waker) = self.upstream.as_ref().and_then(|upstream| upstream.waker.take()) {
            waker.wake();
        }
    }

    /// Takes the stream, between exchanges.
    pub(crate) fn take_io(&self) -> Option<Http1Io> {
        self.inner.take().map(Connection::into_io)
    }

    /// Writes the queued head and `body`, without its trailers. Fails if the body or the connection does.
    pub(crate) fn poll_send<B>(self: &Rc<Self>, cx: &mut Context<'_>, body: &mut Option<B>) -> Poll<io::Result<()>>
    where
        B: Body<Data = Bytes, Error: std::error::Error + Send + Sync + 'static> + Unpin,
    {
        if body.is_none() {
            return self.poll_flush(cx);
        }

        loop {
            let queued = self.poll_queue(cx, body)?;
            if body.is_none() && self.try_defer_flush(cx)? {
                return Poll::Pending;
            }

            ready!(self.poll_flush(cx))?;
            ready!(queued);

            if body.is_none() {
                return Poll::Ready(Ok(()));
            }
        }
    }

    /// Writes the queued output, without waiting for the [`write_batch`].
    pub(crate) fn poll_flush(&self, cx: &mut Context<'_>) -> Poll<io::Result<()>> {
        if let FlushState::Failed(error) = self.flush.take() {
            return Poll::Ready(Err(error));
        }
        if !self.get()?.is_writing() {
            return Poll::Ready(Ok(()));
        }

        self.with(|connection| connection.poll_flush(cx))?
    }

    /// Returns whether the [`write_batch`] is about to write the end of a message. If so, its success will not wake the
    /// task. That spares a poll to a task that waits for the peer anyway, and that flushes whenever it is woken.
    pub(crate) fn detach_flush(&self) -> bool {
        let FlushState::Deferred { is_detached, .. } = &mut *self.flush.borrow_mut() else { return false };
        *is_detached = true;
        true
    }

    /// Leaves the end of a message to the [`write_batch`] if it is small, and returns whether it has done so.
    fn try_defer_flush(self: &Rc<Self>, cx: &Context<'_>) -> io::Result<bool> {
        let is_eligible = self.may_defer.replace(true) && self.get()?.has_small_output();
        if !is_eligible || !write_batch::try_push(Rc::<Self>::downgrade(self)) {
            return Ok(false);
        }

        self.flush.replace(FlushState::Deferred { task: cx.waker().clone(), is_detached: false });
        Ok(true)
    }

    fn take_deferred(&self) -> FlushState {
        let is_deferred = matches!(*self.flush.borrow(), FlushState::Deferred { .. });
        if is_deferred { self.flush.take() } else { FlushState::Own }
    }

    /// Queues frames until the queue is full or the body has ended, and then drops the body.
    fn poll_queue<B>(&self, cx: &mut Context<'_>, slot: &mut Option<B>) -> Poll<io::Result<()>>
    where
        B: Body<Data = Bytes, Error: std::error::Error + Send + Sync + 'static> + Unpin,
    {
        let Some(body) = slot else { return Poll::Ready(Ok(())) };

        let mut has_queued_data = false;
        while self.get()?.is_writing_body() && !body.is_end_stream() {
            if !self.get()?.has_capacity() {
                return Poll::Ready(Ok(()));
            }

            let Some(frame) = ready!(Pin::new(&mut *body).poll_frame(cx)) else { break };
            if frame.is_err() && has_queued_data {
                // The peer gets the valid part however the input was split. The body's error is the one to report.
                let _ = self.with(|connection| connection.poll_flush(cx))?;
            }

            let Ok(data) = frame.map_err(io::Error::other)?.into_data() else { break };
            self.get()?.queue_data(data);
            has_queued_data = true;
        }

        self.get()?.queue_end();
        *slot = None;
        Poll::Ready(Ok(()))
    }
}

impl DeferredFlush for DirectConnection {
    fn flush(&self) {
        let FlushState::Deferred { task, is_detached } = self.take_deferred() else { return };
        match self.poll_flush(&mut Context::from_waker(&task)) {
            Poll::Ready(Ok(())) if is_detached => return,
            Poll::Ready(Ok(())) | Poll::Pending => {}
            Poll::Ready(Err(error)) => *self.flush.borrow_mut() = FlushState::Failed(error),
        }

        task.wake();
    }

    fn cancel(&self) {
        if let FlushState::Deferred { task, .. } = self.take_deferred() {
            task.wake();
        }
    }
}

impl Drop for DirectConnection {
    fn drop(&mut self) {
        // A deferred response has been recorded as sent, and its connection already counts as idle.
        let Some(upstream) = &self.upstream else { return self.flush() };
        if let Some(task) = upstream.task.take() {
            task.abort();
        }

        // An upstream sees a reset only if its request is incomplete.
        if let Some(connection) = self.inner.get_mut()
            && !connection.is_writing()
        {
            connection.io_mut().inner_mut().try_shutdown();
        }
    }
}

/// The body of the last head that was read from a [`DirectConnection`].
pub(crate) struct DirectBody {
    /// `None` once the body has ended, since the connection may then carry another exchange.
    connection: Option<Rc<DirectConnection>>,
    /// Bytes left, if the length is known.
    remaining: Option<u64>,
}

impl DirectBody {
    pub(crate) fn new(connection: &Rc<DirectConnection>) -> io::Result<Self> {
        let remaining = connection.get()?.remaining_len();
        let connection = if remaining == Some(0) { None } else { Some(Rc::clone(connection)) };
        Ok(Self { connection, remaining })
    }

    pub(crate) fn poll_frame(&mut self, cx: &mut Context<'_>) -> Poll<Option<io::Result<Frame<Bytes>>>> {
        let Some(connection) = &self.connection else { return Poll::Ready(None) };
        let part = ready!(connection.with(|connection| connection.poll_body(cx))?)?;

        let remaining = connection.get()?.remaining_len();
        self.remaining = self.remaining.and(remaining);
        if remaining == Some(0) {
            self.connection = None;
        }

        Poll::Ready(part.map(|part| match part {
            BodyPart::Data(data) => Ok(Frame::data(data)),
            BodyPart::Trailers(trailers) => Ok(Frame::trailers(trailers.to_map())),
        }))
    }

    pub(crate) fn is_end_stream(&self) -> bool {
        self.connection.is_none()
    }

    pub(crate) fn size_hint(&self) -> SizeHint {
        self.remaining.map_or_else(SizeHint::default, SizeHint::with_exact)
    }
}

#[cfg(test)]
mod tests;
