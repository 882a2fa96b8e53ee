//! A byte stream over [`crate::frame`] records, for transports that drop half-close and reset.
//!
//! ```text
//! write --DATA--> ... --shutdown: FIN--> the peer reads EOF and may keep writing
//!                 ... --abort:    RST--> the peer reads ConnectionReset
//!                 ... --dropped-------> the peer reads ConnectionReset (EOF without FIN is truncation)
//! ```
//!
//! Reads are unbuffered: records land in the caller's buffer and their headers are stripped in place. Reads of large
//! records are limited so that the next header falls at the end of the buffer and no payload has to move. Writes copy
//! only the bytes that the inner stream does not accept immediately, into one reused buffer, so an idle connection
//! needs no buffer memory. As with any buffered writer, call `flush` before waiting on anything else.

use std::io::{self, IoSlice};
use std::pin::Pin;
use std::task::{Context, Poll, ready};

use tokio::io::{AsyncRead, AsyncWrite, ReadBuf};

use crate::coop;
use crate::frame::{Framing, HEADER_LEN, MAX_PAYLOAD, PADDED_LEN, Record};

/// Record length from which shifting the payload within the buffer costs more than a separate read for its header.
const LARGE_RECORD_LEN: usize = 8 * 1024;
/// Stripping this many header bytes takes about as long as a read.
const HEADER_BYTES_PER_BUDGET_UNIT: usize = 1024;

static PADDING: [u8; PADDED_LEN] = [0; PADDED_LEN];

/// A stream with half-close and reset, implemented as records over `S`.
#[derive(Debug)]
pub struct FramedStream<S> {
    inner: S,
    reader: Reader,
    writer: Writer,
}

/// A stream that supports half-close, either natively or through framing.
#[derive(Debug)]
pub enum Channel<S> {
    /// The transport supports half-close natively.
    Raw(S),
    /// The transport drops half-close, so records are used.
    Framed(FramedStream<S>),
}

impl<S: AsyncRead + AsyncWrite + Unpin> FramedStream<S> {
    /// Wraps `inner`, which must be at a record boundary in both directions (after the hello and status byte).
    pub fn new(inner: S) -> Self {
        Self { inner, reader: Reader::default(), writer: Writer::default() }
    }

    /// Like [`Self::new`], but pads short records. The peer must have agreed to [`Framing::Padded`].
    pub fn padded(inner: S) -> Self {
        Self { writer: Writer { pads: true, ..Writer::default() }, ..Self::new(inner) }
    }

    /// Returns a reference to the underlying stream.
    pub fn get_ref(&self) -> &S {
        &self.inner
    }

    /// Sends RST so that the peer reads `ConnectionReset`. The stream should be dropped afterwards.
    ///
    /// Buffered data is flushed first, so the caller should apply a timeout. No RST is sent in the middle of an
    /// announced record; the peer then sees the truncation as a reset.
    ///
    /// # Errors
    /// Returns errors from the underlying stream. The peer then sees EOF without FIN, which is also a reset.
    pub async fn abort(&mut self) -> io::Result<()> {
        self.writer.close_with(Record::Rst);
        std::future::poll_fn(|cx| self.poll_flush_all(cx)).await
    }

    /// Starts a DATA record of `len` bytes (at most [`MAX_PAYLOAD`]) whose payload bypasses this wrapper.
    ///
    /// Before any other write, the caller must flush, write exactly `len` bytes to the underlying stream, and report
    /// them with [`FramedStream::advance_announced`].
    ///
    /// # Errors
    /// Returns errors from the underlying stream, or `BrokenPipe` after shutdown or abort.
    pub fn poll_announce(&mut self, cx: &mut Context<'_>, len: usize) -> Poll<io::Result<()>> {
        if self.writer.closed {
            return Poll::Ready(Err(io::ErrorKind::BrokenPipe.into()));
        }
        ready!(self.writer.poll_drain(&mut self.inner, cx))?;

        let record = self.writer.data_record(len);
        self.writer.pending.extend_from_slice(&record.encode());
        self.writer.pending.extend_from_slice(&PADDING[..record.padding_len()]);
        self.writer.announced = len;
        Poll::Ready(Ok(()))
    }

    /// Returns the number of announced payload bytes that remain to be written.
    pub fn announced(&self) -> usize {
        self.writer.announced
    }

    /// Records that `bytes` of the announced payload were written directly to the underlying stream.
    pub fn advance_announced(&mut self, bytes: usize) {
        self.writer.announced = self.writer.announced.saturating_sub(bytes);
    }

    fn poll_flush_all(&mut self, cx: &mut Context<'_>) -> Poll<io::Result<()>> {
        ready!(self.writer.poll_drain(&mut self.inner, cx))?;
        Pin::new(&mut self.inner).poll_flush(cx)
    }
}

impl<S: AsyncRead + AsyncWrite + Unpin> Channel<S> {
    /// Wraps `inner`, whose peer must use the same `framing`.
    pub fn new(inner: S, framing: Framing) -> Self {
        match framing {
            Framing::Raw => Self::Raw(inner),
            Framing::Records => Self::Framed(FramedStream::new(inner)),
            Framing::Padded => Self::Framed(FramedStream::padded(inner)),
        }
    }

    /// Resolves once the peer has closed the underlying stream. Call it only after reading EOF, because it discards
    /// input. It never resolves without framing, where a close looks like a half-close.
    pub fn poll_peer_closed(&mut self, cx: &mut Context<'_>) -> Poll<()> {
        let Self::Framed(framed) = self else { return Poll::Pending };
        let mut padding = [0; PADDED_LEN];

        loop {
            let mut read = ReadBuf::new(&mut padding);
            match ready!(Pin::new(&mut framed.inner).poll_read(cx, &mut read)) {
                Ok(()) if read.filled().is_empty() => break,
                Ok(()) => {}
                Err(_) => return Poll::Ready(()),
            }
        }

        // A peer that has shut down only its writing side still reads. Otherwise even an empty write fails.
        match ready!(Pin::new(&mut framed.inner).poll_write(cx, &[])) {
            Ok(_) => Poll::Pending,
            Err(_) => Poll::Ready(()),
        }
    }

    /// Returns a reference to the underlying stream.
    pub fn get_ref(&self) -> &S {
        match self {
            Self::Raw(inner) => inner,
            Self::Framed(framed) => framed.get_ref(),
        }
    }
}

/// The state of the record decoder.
#[derive(Debug, Clone, Copy, Default)]
enum ReadState {
    #[default]
    Header,
    Padding(usize),
    Payload(usize),
    Eof,
    Failed(io::ErrorKind, &'static str),
}

#[derive(Debug, Default)]
struct Reader {
    state: ReadState,
    header: [u8; HEADER_LEN],
    header_len: usize,
    /// Payload length of the most recent record that had one.
    last_record_len: usize,
}

impl Reader {
    /// Returns the size limit for the next read. After a large record, reads stop at the end of the next header so that
    /// no payload has to be shifted.
    fn read_limit(&self) -> usize {
        match self.state {
            ReadState::Header if self.last_record_len >= LARGE_RECORD_LEN => HEADER_LEN - self.header_len,
            ReadState::Payload(remaining) if self.last_record_len >= LARGE_RECORD_LEN => remaining + HEADER_LEN,
            _ => usize::MAX,
        }
    }

    /// Strips record headers from `bytes` in place and returns the length of the payload left at the front.
    ///
    /// Stops at FIN, RST or an invalid header. Payload before that point is still delivered; anything after it is
    /// ignored.
    fn strip_headers(&mut self, bytes: &mut [u8]) -> usize {
        let mut pos = 0;
        let mut payload_len = 0;
        while pos < bytes.len() {
            match self.state {
                ReadState::Header => {
                    self.push_header_byte(bytes[pos]);
                    pos += 1;
                }
                ReadState::Padding(remaining) => {
                    let len = remaining.min(bytes.len() - pos);
                    pos += len;
                    self.state = match remaining - len {
                        0 => ReadState::Payload(self.last_record_len),
                        remaining => ReadState::Padding(remaining),
                    };
                }
                ReadState::Payload(remaining) => {
                    let len = remaining.min(bytes.len() - pos);
                    bytes.copy_within(pos..pos + len, payload_len);
                    pos += len;
                    payload_len += len;
                    self.state = if len == remaining { ReadState::Header } else { ReadState::Payload(remaining - len) };
                }
                ReadState::Eof | ReadState::Failed(..) => break,
            }
        }

        payload_len
    }

    fn push_header_byte(&mut self, byte: u8) {
        self.header[self.header_len] = byte;
        self.header_len += 1;

        if self.header_len < HEADER_LEN {
            return;
        }

        self.header_len = 0;
        self.state = match Record::parse(self.header) {
            Ok(Record::Data(len)) => {
                self.last_record_len = len;
                ReadState::Payload(len)
            }
            Ok(record @ Record::Padded(len)) => {
                self.last_record_len = len;
                ReadState::Padding(record.padding_len())
            }
            Ok(Record::Fin) => ReadState::Eof,
            Ok(Record::Rst) => ReadState::Failed(io::ErrorKind::ConnectionReset, "stream reset by peer"),
            Err(_) => ReadState::Failed(io::ErrorKind::InvalidData, "invalid record header"),
        };
    }
}

impl<S: AsyncRead + Unpin> AsyncRead for FramedStream<S> {
    fn poll_read(self: Pin<&mut Self>, cx: &mut Context<'_>, buf: &mut ReadBuf<'_>) -> Poll<io::Result<()>> {
        let this = self.get_mut();
        let before = buf.filled().len();
        loop {
            match this.reader.state {
                ReadState::Eof => return Poll::Ready(Ok(())),
                ReadState::Failed(kind, message) => return Poll::Ready(Err(io::Error::new(kind, message))),
                _ if buf.remaining() == 0 => return Poll::Ready(Ok(())),
                // A caller that reads one byte at a time would otherwise need a system call for each byte of padding.
                ReadState::Padding(len) if buf.remaining() < len => {
                    let mut padding = [0; PADDED_LEN];
                    ready!(this.poll_read_once(cx, &mut ReadBuf::new(&mut padding[..len])))?;
                }
                _ => ready!(this.poll_read_once(cx, buf))?,
            }

            if buf.filled().len() > before {
                return Poll::Ready(Ok(()));
            }
        }
    }
}

impl<S: AsyncRead + Unpin> FramedStream<S> {
    /// Reads from the inner stream, and leaves only payload in `buf`.
    fn poll_read_once(&mut self, cx: &mut Context<'_>, buf: &mut ReadBuf<'_>) -> Poll<io::Result<()>> {
        let before = buf.filled().len();
        ready!(poll_read_limited(&mut self.inner, cx, buf, self.reader.read_limit()))?;

        let read = &mut buf.filled_mut()[before..];
        if read.is_empty() {
            self.reader.state = ReadState::Failed(io::ErrorKind::ConnectionReset, "stream closed without FIN");
            return Poll::Ready(Ok(()));
        }

        let payload_len = self.reader.strip_headers(read);
        coop::spend((read.len() - payload_len) / HEADER_BYTES_PER_BUDGET_UNIT);
        buf.set_filled(before + payload_len);
        Poll::Ready(Ok(()))
    }
}

/// Reads at most `limit` bytes.
fn poll_read_limited<S: AsyncRead + Unpin>(
    reader: &mut S,
    cx: &mut Context<'_>,
    buf: &mut ReadBuf<'_>,
    limit: usize,
) -> Poll<io::Result<()>> {
    if buf.remaining() <= limit {
        return Pin::new(reader).poll_read(cx, buf);
    }

    let mut limited = ReadBuf::new(buf.initialize_unfilled_to(limit));
    ready!(Pin::new(reader).poll_read(cx, &mut limited))?;
    let read = limited.filled().len();
    buf.advance(read);
    Poll::Ready(Ok(()))
}

#[derive(Debug, Default)]
struct Writer {
    /// `pending[sent..]` has not been written to the inner stream yet. Holds at most one DATA record and one FIN or
    /// RST.
    pending: Vec<u8>,
    sent: usize,
    /// Remaining payload bytes of an announced record, which the caller writes directly.
    announced: usize,
    closed: bool,
    pads: bool,
}

impl Writer {
    fn data_record(&self, len: usize) -> Record {
        if self.pads && len < PADDED_LEN { Record::Padded(len) } else { Record::Data(len) }
    }

    fn close_with(&mut self, record: Record) {
        // Inside an announced record, the peer would read the header as payload.
        if self.announced == 0 && (!self.closed || record == Record::Rst) {
            self.pending.extend_from_slice(&record.encode());
        }
        self.closed = true;
    }

    fn poll_drain<S: AsyncWrite + Unpin>(&mut self, inner: &mut S, cx: &mut Context<'_>) -> Poll<io::Result<()>> {
        while self.sent < self.pending.len() {
            let written = ready!(Pin::new(&mut *inner).poll_write(cx, &self.pending[self.sent..]))?;
            if written == 0 {
                return Poll::Ready(Err(io::ErrorKind::WriteZero.into()));
            }
            self.sent += written;
        }

        self.pending.clear();
        self.sent = 0;
        Poll::Ready(Ok(()))
    }

    /// Writes `payload` as one record, buffering any part that `inner` does not accept. `pending` must be empty.
    fn poll_record<S: AsyncWrite + Unpin>(
        &mut self,
        inner: &mut S,
        cx: &mut Context<'_>,
        payload: &[u8],
    ) -> Poll<io::Result<()>> {
        let record = self.data_record(payload.len());
        let header = record.encode();
        let parts = [&header, &PADDING[..record.padding_len()], payload].map(IoSlice::new);

        let mut written =
            if inner.is_write_vectored() { ready!(Pin::new(&mut *inner).poll_write_vectored(cx, &parts))? } else { 0 };

        for part in parts {
            self.pending.extend_from_slice(&part[written.min(part.len())..]);
            written = written.saturating_sub(part.len());
        }

        match self.poll_drain(inner, cx) {
            Poll::Ready(Err(error)) => Poll::Ready(Err(error)),
            Poll::Ready(Ok(())) | Poll::Pending => Poll::Ready(Ok(())),
        }
    }
}

impl<S: AsyncRead + AsyncWrite + Unpin> AsyncWrite for FramedStream<S> {
    fn poll_write(self: Pin<&mut Self>, cx: &mut Context<'_>, buf: &[u8]) -> Poll<io::Result<usize>> {
        let this = self.get_mut();
        if this.writer.closed {
            return Poll::Ready(Err(io::ErrorKind::BrokenPipe.into()));
        }

        ready!(this.writer.poll_drain(&mut this.inner, cx))?;
        let payload = &buf[..buf.len().min(MAX_PAYLOAD)];
        if !payload.is_empty() {
            ready!(this.writer.poll_record(&mut this.inner, cx, payload))?;
        }

        Poll::Ready(Ok(payload.len()))
    }

    fn poll_flush(self: Pin<&mut Self>, cx: &mut Context<'_>) -> Poll<io::Result<()>> {
        self.get_mut().poll_flush_all(cx)
    }

    /// Sends FIN and flushes. The inner stream stays open for reading.
    fn poll_shutdown(self: Pin<&mut Self>, cx: &mut Context<'_>) -> Poll<io::Result<()>> {
        let this = self.get_mut();
        this.writer.close_with(Record::Fin);
        this.poll_flush_all(cx)
    }
}

impl<S: AsyncRead + Unpin> AsyncRead for Channel<S> {
    fn poll_read(self: Pin<&mut Self>, cx: &mut Context<'_>, buf: &mut ReadBuf<'_>) -> Poll<io::Result<()>> {
        match self.get_mut() {
            Self::Raw(inner) => Pin::new(inner).poll_read(cx, buf),
            Self::Framed(framed) => Pin::new(framed).poll_read(cx, buf),
        }
    }
}

impl<S: AsyncRead + AsyncWrite + Unpin> AsyncWrite for Channel<S> {
    fn poll_write(self: Pin<&mut Self>, cx: &mut Context<'_>, buf: &[u8]) -> Poll<io::Result<usize>> {
        match self.get_mut() {
            Self::Raw(inner) => Pin::new(inner).poll_write(cx, buf),
            Self::Framed(framed) => Pin::new(framed).poll_write(cx, buf),
        }
    }

    fn poll_write_vectored(
        self: Pin<&mut Self>,
        cx: &mut Context<'_>,
        bufs: &[IoSlice<'_>],
    ) -> Poll<io::Result<usize>> {
        match self.get_mut() {
            Self::Raw(inner) => Pin::new(inner).poll_write_vectored(cx, bufs),
            Self::Framed(framed) => Pin::new(framed).poll_write_vectored(cx, bufs),
        }
    }

    fn is_write_vectored(&self) -> bool {
        match self {
            Self::Raw(inner) => inner.is_write_vectored(),
            Self::Framed(framed) => framed.is_write_vectored(),
        }
    }

    fn poll_flush(self: Pin<&mut Self>, cx: &mut Context<'_>) -> Poll<io::Result<()>> {
        match self.get_mut() {
            Self::Raw(inner) => Pin::new(inner).poll_flush(cx),
            Self::Framed(framed) => Pin::new(framed).poll_flush(cx),
        }
    }

    fn poll_shutdown(self: Pin<&mut Self>, cx: &mut Context<'_>) -> Poll<io::Result<()>> {
        match self.get_mut() {
            Self::Raw(inner) => Pin::new(inner).poll_shutdown(cx),
            Self::Framed(framed) => Pin::new(framed).poll_shutdown(cx),
        }
    }
}

#[cfg(test)]
mod tests {
    use proptest::prelude::*;
    use tokio::io::{AsyncReadExt, AsyncWriteExt, DuplexStream, duplex};

    use super::*;

    fn framed(buffer: usize) -> (DuplexStream, FramedStream<DuplexStream>) {
        let (wire, inner) = duplex(buffer);
        (wire, FramedStream::new(inner))
    }

    fn run<T>(test: impl Future<Output = T>) -> T {
        let runtime = tokio::runtime::Builder::new_current_thread().enable_time().build().unwrap();
        runtime.block_on(async { tokio::time::timeout(std::time::Duration::from_secs(10), test).await.unwrap() })
    }

    #[test]
    fn tiny_records_spend_budget() {
        for (record_len, has_budget) in [(4096, true), (1, false)] {
            let record = [&Record::Data(record_len).encode()[..], &vec![0; record_len]].concat();
            let (mut wire, mut stream) = framed(1 << 20);

            run(async {
                wire.write_all(&record.repeat(256 * 1024 / record.len())).await.unwrap();
                assert!(stream.read(&mut vec![0; 1 << 20]).await.unwrap() > 0);
                assert_eq!(tokio::task::coop::has_budget_remaining(), has_budget);
            });
        }
    }

    async fn read_all(wire_bytes: &[u8]) -> (Vec<u8>, Option<io::ErrorKind>) {
        let (mut wire, mut stream) = framed(wire_bytes.len().max(1));
        wire.write_all(wire_bytes).await.unwrap();
        drop(wire);
        let mut out = Vec::new();
        let error = stream.read_to_end(&mut out).await.err().map(|error| error.kind());
        (out, error)
    }

    #[test]
    fn treats_only_fin_as_eof() {
        run(async {
            for (bytes, out, error) in [
                (&b"\x00\x00\x02hi\x01\x00\x00"[..], &b"hi"[..], None),
                (b"\x00\x00\x02hi", b"hi", Some(io::ErrorKind::ConnectionReset)),
                (b"\x00\x00\x02h", b"h", Some(io::ErrorKind::ConnectionReset)),
                (b"\x01\x00", b"", Some(io::ErrorKind::ConnectionReset)),
                (b"", b"", Some(io::ErrorKind::ConnectionReset)),
                (b"\x00\x00\x02hi\x02\x00\x00", b"hi", Some(io::ErrorKind::ConnectionReset)),
                (b"\x00\x00\x02hi\x03\x00\x00", b"hi", Some(io::ErrorKind::InvalidData)),
                (b"\x00\x00\x00", b"", Some(io::ErrorKind::InvalidData)),
                (b"\x01\x00\x01x", b"", Some(io::ErrorKind::InvalidData)),
                (b"\x01\x00\x00\xff\xff\xff", b"", None),
            ] {
                assert_eq!(read_all(bytes).await, (out.to_vec(), error), "{bytes:?}");
            }
        });
    }

    #[test]
    fn keeps_returning_error_or_eof() {
        run(async {
            let (mut wire, mut stream) = framed(64);
            wire.write_all(b"\x09\x00\x00\x01\x00\x00").await.unwrap();

            for _ in 0..2 {
                assert_eq!(stream.read_u8().await.expect_err("invalid header").kind(), io::ErrorKind::InvalidData);
            }

            let (mut wire, mut stream) = framed(64);
            wire.write_all(b"\x01\x00\x00\x00\x00\x01x").await.unwrap();

            for _ in 0..2 {
                assert_eq!(stream.read(&mut [0; 8]).await.unwrap(), 0);
            }
        });
    }

    #[test]
    fn rejects_write_after_shutdown() {
        run(async {
            let (mut wire, mut stream) = framed(64);
            stream.write_all(b"ab").await.unwrap();
            stream.shutdown().await.unwrap();
            stream.shutdown().await.unwrap();
            assert_eq!(stream.write_all(b"c").await.unwrap_err().kind(), io::ErrorKind::BrokenPipe);

            drop(stream);
            let mut sent = Vec::new();
            wire.read_to_end(&mut sent).await.unwrap();
            assert_eq!(sent, b"\x00\x00\x02ab\x01\x00\x00");
        });
    }

    #[test]
    fn reads_response_after_shutdown() {
        run(async {
            let (a, b) = duplex(16);
            let mut client = FramedStream::new(a);

            let mut server = FramedStream::new(b);
            let serve = async {
                let mut request = Vec::new();
                server.read_to_end(&mut request).await.unwrap();
                server.write_all(&request.len().to_string().into_bytes()).await.unwrap();
                server.shutdown().await.unwrap();
            };

            let call = async {
                client.write_all(&[7; 100_000]).await.unwrap();
                client.shutdown().await.unwrap();
                let mut response = String::new();
                client.read_to_string(&mut response).await.unwrap();
                assert_eq!(response, "100000");
            };
            tokio::join!(serve, call);
        });
    }

    #[test]
    fn flushes_data_before_reset() {
        run(async {
            let (a, b) = duplex(4);
            let mut client = FramedStream::new(a);
            let mut server = FramedStream::new(b);

            let call = async {
                client.write_all(b"hello").await.unwrap();
                client.abort().await.unwrap();
            };

            let serve = async {
                let mut received = Vec::new();
                let error = server.read_to_end(&mut received).await.unwrap_err();
                assert_eq!((&received[..], error.kind()), (&b"hello"[..], io::ErrorKind::ConnectionReset));
            };
            tokio::join!(call, serve);
        });
    }

    #[test]
    fn caps_record_at_max_payload() {
        run(async {
            let (wire, mut stream) = framed(1 << 20);
            assert_eq!(stream.write(&vec![1; MAX_PAYLOAD + 10]).await.unwrap(), MAX_PAYLOAD);
            stream.write_all(b"x").await.unwrap();
            stream.shutdown().await.unwrap();
            let mut out = Vec::new();
            FramedStream::new(wire).read_to_end(&mut out).await.unwrap();
            assert_eq!(out.len(), MAX_PAYLOAD + 1);
        });
    }

    #[test]
    fn writes_announced_record_in_order() {
        run(async {
            let (mut wire, mut stream) = framed(64);
            stream.write_all(b"ab").await.unwrap();
            std::future::poll_fn(|cx| stream.poll_announce(cx, 3)).await.unwrap();
            stream.flush().await.unwrap();
            stream.inner.write_all(b"cde").await.unwrap();
            stream.advance_announced(3);
            stream.shutdown().await.unwrap();
            assert!(std::future::poll_fn(|cx| stream.poll_announce(cx, 1)).await.is_err());

            drop(stream);
            let mut sent = Vec::new();
            wire.read_to_end(&mut sent).await.unwrap();
            assert_eq!(sent, b"\x00\x00\x02ab\x00\x00\x03cde\x01\x00\x00");
        });
    }

    #[test]
    fn omits_rst_inside_announced_record() {
        run(async {
            let (wire, mut stream) = framed(64);
            std::future::poll_fn(|cx| stream.poll_announce(cx, 20)).await.unwrap();
            stream.flush().await.unwrap();
            stream.inner.write_all(b"abc").await.unwrap();
            stream.advance_announced(3);
            stream.abort().await.unwrap();
            drop(stream);
            let mut received = Vec::new();
            let error = FramedStream::new(wire).read_to_end(&mut received).await.expect_err("truncated record");
            assert_eq!((&received[..], error.kind()), (&b"abc"[..], io::ErrorKind::ConnectionReset));
        });
    }

    #[test]
    fn pads_short_records() {
        run(async {
            let (mut wire, inner) = duplex(1 << 20);
            let mut stream = FramedStream::padded(inner);

            for len in [1, PADDED_LEN - 1, PADDED_LEN, PADDED_LEN + 1] {
                stream.write_all(&vec![7; len]).await.unwrap();
                assert_eq!(wire.read(&mut vec![0; 1 << 20]).await.unwrap(), HEADER_LEN + len.max(PADDED_LEN));
            }

            std::future::poll_fn(|cx| stream.poll_announce(cx, 3)).await.unwrap();
            stream.flush().await.unwrap();
            stream.inner.write_all(b"abc").await.unwrap();

            let mut received = [0; 3];
            FramedStream::new(wire).read_exact(&mut received).await.unwrap();
            assert_eq!(&received, b"abc");
        });
    }

    fn round_trip(writes: &[Vec<u8>], is_padded: bool, pipe_capacity: usize, read_size: usize) -> Vec<u8> {
        run(async move {
            let (a, b) = duplex(pipe_capacity);
            let mut sender = if is_padded { FramedStream::padded(a) } else { FramedStream::new(a) };
            let mut receiver = FramedStream::new(b);

            let send = async {
                for chunk in writes {
                    sender.write_all(chunk).await.unwrap();
                }
                sender.shutdown().await.unwrap();
            };

            let receive = async {
                let mut out = Vec::new();
                let mut chunk = vec![0; read_size];
                loop {
                    match receiver.read(&mut chunk).await.unwrap() {
                        0 => return out,
                        n => out.extend_from_slice(&chunk[..n]),
                    }
                }
            };
            tokio::join!(send, receive).1
        })
    }

    proptest! {
        #[test]
        fn round_trips_with_any_chunking(
            writes in proptest::collection::vec(proptest::collection::vec(any::<u8>(), 0..300), 0..12),
            is_padded: bool,
            pipe_capacity in 1_usize..70,
            read_size in 1_usize..90,
        ) {
            prop_assert_eq!(round_trip(&writes, is_padded, pipe_capacity, read_size), writes.concat());
        }

        #[test]
        fn round_trips_large_records(
            writes in proptest::collection::vec((0_usize..3 * LARGE_RECORD_LEN, any::<u8>()), 0..8),
            is_padded: bool,
            pipe_capacity in 1_usize..3 * LARGE_RECORD_LEN,
            read_size in 1_usize..3 * LARGE_RECORD_LEN,
        ) {
            let writes: Vec<_> = writes.into_iter().map(|(len, byte)| vec![byte; len]).collect();
            prop_assert!(round_trip(&writes, is_padded, pipe_capacity, read_size) == writes.concat());
        }

        #[test]
        fn decodes_independently_of_chunking(
            bytes in proptest::collection::vec(prop_oneof![3 => 0_u8..4, 1 => any::<u8>()], 0..200),
            split_at in 0_usize..200,
        ) {
            let mut whole = (Reader::default(), bytes.clone());
            let payload_len = whole.0.strip_headers(&mut whole.1);
            let mut split = Reader::default();
            let mut first = bytes.clone();
            let mut second = bytes.clone();
            let split_at = split_at.min(bytes.len());
            let first_len = split.strip_headers(&mut first[..split_at]);
            let second_len = split.strip_headers(&mut second[split_at..]);
            let joined = [&first[..first_len], &second[split_at..split_at + second_len]].concat();
            prop_assert_eq!(&whole.1[..payload_len], &joined[..]);
            prop_assert_eq!(format!("{:?}", whole.0.state), format!("{:?}", split.state));
        }
    }
}
