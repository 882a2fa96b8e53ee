//! HTTP/1.1 without hyper, for messages that are only filtered and passed on.
//!
//! A [`Connection`] has no parser. It cuts the validated input at the positions that the validator has indexed. A head
//! is written from its parsed parts, a body is framed again, and the validator checks that output as it does hyper's.
//!
//! Upgrades, CONNECT, `Expect`, trailers, HTTP/1.0 requests and targets that need escaping are left to hyper. Such a
//! request is not consumed, so hyper can take over the stream before it.

mod fields;
mod message;
mod read;
mod write;

use tokio::io::{AsyncRead, AsyncWrite};

pub use self::fields::Fields;
pub use self::message::{RequestHead, ResponseHead};
use self::read::Input;
pub use self::read::{BodyPart, NextRequest};
use self::write::Output;
use crate::io::ValidatedIo;

/// Either end of an HTTP/1.1 connection.
#[derive(Debug)]
pub struct Connection<S> {
    io: Box<ValidatedIo<S>>,
    input: Input,
    output: Output,
    /// Cleared by a message, in either direction, that ends the connection.
    is_persistent: bool,
}

impl<S: AsyncRead + AsyncWrite + Unpin> Connection<S> {
    /// Takes over a stream.
    ///
    /// # Errors
    /// Returns the stream unless [`ValidatedIo::start_index`] has taken effect on it.
    pub fn new(mut io: Box<ValidatedIo<S>>) -> Result<Self, Box<ValidatedIo<S>>> {
        if io.inbound_mut().index_mut().is_none() {
            return Err(io);
        }

        Ok(Self { io, input: Input::default(), output: Output::default(), is_persistent: true })
    }

    /// Returns the stream, which yields the unconsumed input again. Call this only between exchanges.
    pub fn into_io(mut self) -> Box<ValidatedIo<S>> {
        self.io.inbound_mut().stop_index();
        self.io.unread(&self.input.buffer);
        self.io
    }

    /// Returns the validated stream.
    pub fn io_mut(&mut self) -> &mut ValidatedIo<S> {
        &mut self.io
    }

    /// Returns whether no message so far has asked to close the connection (RFC 9112, section 9.3).
    pub fn is_persistent(&self) -> bool {
        self.is_persistent
    }

    /// Returns whether the connection is persistent and between messages, with no data left in either direction.
    pub fn is_reusable(&self) -> bool {
        let has_input = self.is_reading_body() || !self.input.buffer.is_empty() || self.io.has_buffered_input();
        self.is_persistent && !has_input && !self.is_writing()
    }
}
