//! A byte stream over the records of [`crate::frame`], for links that lose half-close and reset.
//!
//! ```text
//! write --DATA--> ... --shutdown: FIN--> the peer reads the end; it may go on writing
//!                 ... --abort:    RST--> the peer reads ConnectionReset
//!                 ... --dropped-------> the peer reads ConnectionReset: an end without FIN is a cut, never an end
//! ```
//!
//! Reading needs no buffer: records land in the caller's buffer and their heads are squeezed out in place; a read of a long record
//! is cut so that the next head comes at its end, where nothing has to be moved for it. Writing copies
//! only what the inner stream does not take at once, into one buffer that is kept. So an idle connection costs no memory,
//! and, as with any buffered writer, `flush` must be called before waiting for something else.

use std::io::{self, IoSlice};
use std::pin::Pin;
use std::task::{Context, Poll, ready};

use tokio::io::{AsyncRead, AsyncWrite, ReadBuf};

use crate::frame::{HEADER_LEN, MAX_PAYLOAD, Record};

/// From this length on, moving a payload to the front of a buffer costs more than reading the head in front of it alone.
const LARGE_RECORD_LEN: usize = 8 * 1024;

/// Records over `S`, seen as a plain stream with half-close.
#[derive(Debug)]
pub struct FramedStream<S> {
    inner: S,
    reader: Reader,
    writer: Writer,
}

/// A stream that carries half-close, by itself (`Raw`) or with records.
#[derive(Debug)]
pub enum Channel<S> {
    /// The link carries half-close.
    Raw(S),
    /// The link loses half-close.
    Framed(FramedStream<S>),
}

impl<S: AsyncRead + AsyncWrite + Unpin> FramedStream<S> {
    /// Starts with a record head in both directions: the hello and the status byte must be through.
    pub fn new(inner: S) -> Self {
        Self { inner, reader: Reader::default(), writer: Writer::default() }
    }

    /// The stream below.
    pub fn get_ref(&self) -> &S {
        &self.inner
    }

    /// Sends RST, so that the peer reads `ConnectionReset`; the caller then drops the stream. What was accepted before
    /// and not sent yet goes first, therefore the caller sets a deadline. In the middle of an announced record nothing is
    /// sent: the peer reads the same from the cut.
    ///
    /// # Errors
    /// Those of the inner stream. The peer then sees an end without FIN, which is a reset too.
    pub async fn abort(&mut self) -> io::Result<()> {
        self.writer.close_with(Record::Rst);
        std::future::poll_fn(|cx| self.poll_flush_all(cx)).await
    }

    /// Begins a DATA record of `len` bytes, at most [`MAX_PAYLOAD`], that go past this stream: the caller flushes, puts
    /// exactly so many into the stream below, and tells [`FramedStream::passed`] of them before it writes anything else here.
    ///
    /// # Errors
    /// Those of the inner stream, and `BrokenPipe` after the end.
    pub fn poll_announce(&mut self, cx: &mut Context<'_>, len: usize) -> Poll<io::Result<()>> {
        if self.writer.closed {
            return Poll::Ready(Err(io::ErrorKind::BrokenPipe.into()));
        }
        ready!(self.writer.poll_drain(&mut self.inner, cx))?;
        self.writer.pending.extend_from_slice(&Record::Data(len).encode());
        self.writer.announced = len;
        Poll::Ready(Ok(()))
    }

    /// Counts bytes of an announced record that the stream below has taken.
    pub fn advance_announced(&mut self, bytes: usize) {
        self.writer.announced = self.writer.announced.saturating_sub(bytes);
    }

    fn poll_flush_all(&mut self, cx: &mut Context<'_>) -> Poll<io::Result<()>> {
        ready!(self.writer.poll_drain(&mut self.inner, cx))?;
        Pin::new(&mut self.inner).poll_flush(cx)
    }
}

impl<S: AsyncRead + AsyncWrite + Unpin> Channel<S> {
    /// Records if `framed`, else the stream as it is.
    pub fn new(inner: S, framed: bool) -> Self {
        if framed { Self::Framed(FramedStream::new(inner)) } else { Self::Raw(inner) }
    }

    /// The stream below.
    pub fn get_ref(&self) -> &S {
        match self {
            Self::Raw(inner) => inner,
            Self::Framed(framed) => framed.get_ref(),
        }
    }
}

/// What the next inbound byte belongs to.
#[derive(Debug, Clone, Copy)]
enum ReadState {
    Header,
    Payload(usize),
    Eof,
    Failed(io::ErrorKind, &'static str),
}

#[derive(Debug)]
struct Reader {
    state: ReadState,
    header: [u8; HEADER_LEN],
    header_len: usize,
    /// Length of the last record.
    last_record_len: usize,
}

impl Default for Reader {
    fn default() -> Self {
        Self { state: ReadState::Header, header: [0; HEADER_LEN], header_len: 0, last_record_len: 0 }
    }
}

impl Reader {
    /// Most bytes of the next read: behind a long record no payload is read in front of which a head would have to go.
    fn read_limit(&self) -> usize {
        match self.state {
            ReadState::Header if self.last_record_len >= LARGE_RECORD_LEN => HEADER_LEN - self.header_len,
            ReadState::Payload(remaining) if self.last_record_len >= LARGE_RECORD_LEN => remaining + HEADER_LEN,
            _ => usize::MAX,
        }
    }

    /// Squeezes the heads out of `bytes`, returns how many payload bytes are left at its front. Stops at FIN, RST and
    /// broken heads; what was before them is still delivered. After FIN nothing counts any more.
    fn strip_headers(&mut self, bytes: &mut [u8]) -> usize {
        let (mut pos, mut payload_len) = (0, 0);
        while pos < bytes.len() {
            match self.state {
                ReadState::Header => {
                    self.push_header_byte(bytes[pos]);
                    pos += 1;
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
            Ok(Record::Fin) => ReadState::Eof,
            Ok(Record::Rst) => ReadState::Failed(io::ErrorKind::ConnectionReset, "the peer reset the stream"),
            Err(_) => ReadState::Failed(io::ErrorKind::InvalidData, "broken record head"),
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
                ReadState::Header | ReadState::Payload(_) if buf.remaining() == 0 => return Poll::Ready(Ok(())),
                ReadState::Header | ReadState::Payload(_) => {}
            }
            ready!(poll_read_limited(&mut this.inner, cx, buf, this.reader.read_limit()))?;
            let read = &mut buf.filled_mut()[before..];
            if read.is_empty() {
                this.reader.state = ReadState::Failed(io::ErrorKind::ConnectionReset, "the stream was cut before FIN");
                continue;
            }
            let payload_len = this.reader.strip_headers(read);
            buf.set_filled(before + payload_len);
            if payload_len > 0 {
                return Poll::Ready(Ok(()));
            }
        }
    }
}

/// A read of so many bytes at most.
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
    /// What the inner stream did not take yet: `pending[sent..]`. At most one DATA record and one end.
    pending: Vec<u8>,
    sent: usize,
    /// Bytes of an announced record that are still to go past this stream.
    announced: usize,
    closed: bool,
}

impl Writer {
    fn close_with(&mut self, record: Record) {
        // The peer would read it as the next bytes of an announced record.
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

    /// Sends `payload` as one record. Called with nothing pending; afterwards the record counts as accepted.
    fn poll_record<S: AsyncWrite + Unpin>(
        &mut self,
        inner: &mut S,
        cx: &mut Context<'_>,
        payload: &[u8],
    ) -> Poll<io::Result<()>> {
        let header = Record::Data(payload.len()).encode();
        let written = if inner.is_write_vectored() {
            ready!(Pin::new(&mut *inner).poll_write_vectored(cx, &[IoSlice::new(&header), IoSlice::new(payload)]))?
        } else {
            0
        };
        if written < HEADER_LEN + payload.len() {
            self.pending.extend_from_slice(&header[written.min(HEADER_LEN)..]);
            self.pending.extend_from_slice(&payload[written.saturating_sub(HEADER_LEN)..]);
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

    /// Sends FIN and flushes. The inner stream stays open: the other direction may still run.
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
        let runtime = tokio::runtime::Builder::new_current_thread().enable_time().build().expect("runtime");
        runtime
            .block_on(async { tokio::time::timeout(std::time::Duration::from_secs(10), test).await.expect("in time") })
    }

    async fn read_all(wire_bytes: &[u8]) -> (Vec<u8>, Option<io::ErrorKind>) {
        let (mut wire, mut stream) = framed(wire_bytes.len().max(1));
        wire.write_all(wire_bytes).await.expect("fits");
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
            wire.write_all(b"\x09\x00\x00\x01\x00\x00").await.expect("fits");
            for _ in 0..2 {
                assert_eq!(stream.read_u8().await.expect_err("broken").kind(), io::ErrorKind::InvalidData);
            }
            let (mut wire, mut stream) = framed(64);
            wire.write_all(b"\x01\x00\x00\x00\x00\x01x").await.expect("fits");
            for _ in 0..2 {
                assert_eq!(stream.read(&mut [0; 8]).await.expect("ended"), 0);
            }
        });
    }

    #[test]
    fn rejects_write_after_shutdown() {
        run(async {
            let (mut wire, mut stream) = framed(64);
            stream.write_all(b"ab").await.expect("open");
            stream.shutdown().await.expect("first");
            stream.shutdown().await.expect("again is fine and sends nothing");
            assert_eq!(stream.write_all(b"c").await.expect_err("ended").kind(), io::ErrorKind::BrokenPipe);
            drop(stream);
            let mut sent = Vec::new();
            wire.read_to_end(&mut sent).await.expect("read");
            assert_eq!(sent, b"\x00\x00\x02ab\x01\x00\x00");
        });
    }

    #[test]
    fn reads_response_after_shutdown() {
        run(async {
            let (a, b) = duplex(16);
            let (mut client, mut server) = (FramedStream::new(a), FramedStream::new(b));
            let serve = async {
                let mut request = Vec::new();
                server.read_to_end(&mut request).await.expect("request");
                server.write_all(&request.len().to_string().into_bytes()).await.expect("answer");
                server.shutdown().await.expect("end");
            };
            let call = async {
                client.write_all(&[7; 100_000]).await.expect("request");
                client.shutdown().await.expect("end");
                let mut response = String::new();
                client.read_to_string(&mut response).await.expect("answer");
                assert_eq!(response, "100000");
            };
            tokio::join!(serve, call);
        });
    }

    #[test]
    fn flushes_data_before_reset() {
        run(async {
            let (a, b) = duplex(4);
            let (mut client, mut server) = (FramedStream::new(a), FramedStream::new(b));
            let call = async {
                client.write_all(b"hello").await.expect("accepted");
                client.abort().await.expect("sent");
            };
            let serve = async {
                let mut received = Vec::new();
                let error = server.read_to_end(&mut received).await.expect_err("reset");
                assert_eq!((&received[..], error.kind()), (&b"hello"[..], io::ErrorKind::ConnectionReset));
            };
            tokio::join!(call, serve);
        });
    }

    #[test]
    fn caps_record_at_max_payload() {
        run(async {
            let (wire, mut stream) = framed(1 << 20);
            assert_eq!(stream.write(&vec![1; MAX_PAYLOAD + 10]).await.expect("open"), MAX_PAYLOAD);
            stream.write_all(b"x").await.expect("open");
            stream.shutdown().await.expect("end");
            let mut out = Vec::new();
            FramedStream::new(wire).read_to_end(&mut out).await.expect("whole");
            assert_eq!(out.len(), MAX_PAYLOAD + 1);
        });
    }

    #[test]
    fn writes_announced_record_in_order() {
        run(async {
            let (mut wire, mut stream) = framed(64);
            stream.write_all(b"ab").await.expect("open");
            std::future::poll_fn(|cx| stream.poll_announce(cx, 3)).await.expect("open");
            stream.flush().await.expect("sent");
            stream.inner.write_all(b"cde").await.expect("past it");
            stream.advance_announced(3);
            stream.shutdown().await.expect("end");
            assert!(std::future::poll_fn(|cx| stream.poll_announce(cx, 1)).await.is_err());
            drop(stream);
            let mut sent = Vec::new();
            wire.read_to_end(&mut sent).await.expect("read");
            assert_eq!(sent, b"\x00\x00\x02ab\x00\x00\x03cde\x01\x00\x00");
        });
    }

    #[test]
    fn omits_rst_inside_announced_record() {
        run(async {
            let (wire, mut stream) = framed(64);
            std::future::poll_fn(|cx| stream.poll_announce(cx, 20)).await.expect("open");
            stream.flush().await.expect("sent");
            stream.inner.write_all(b"abc").await.expect("past it");
            stream.advance_announced(3);
            stream.abort().await.expect("aborted");
            drop(stream);
            let mut received = Vec::new();
            let error = FramedStream::new(wire).read_to_end(&mut received).await.expect_err("cut");
            assert_eq!((&received[..], error.kind()), (&b"abc"[..], io::ErrorKind::ConnectionReset));
        });
    }

    proptest! {
        #[test]
        fn round_trips_with_any_chunking(
            writes in proptest::collection::vec(proptest::collection::vec(any::<u8>(), 0..300), 0..12),
            pipe_capacity in 1_usize..70,
            read_size in 1_usize..90,
        ) {
            let expected = writes.concat();
            let received = run(async move {
                let (a, b) = duplex(pipe_capacity);
                let (mut sender, mut receiver) = (FramedStream::new(a), FramedStream::new(b));
                let send = async {
                    for chunk in &writes {
                        sender.write_all(chunk).await.expect("open");
                    }
                    sender.shutdown().await.expect("end");
                };
                let receive = async {
                    let (mut out, mut chunk) = (Vec::new(), vec![0; read_size]);
                    loop {
                        match receiver.read(&mut chunk).await.expect("whole") {
                            0 => return out,
                            n => out.extend_from_slice(&chunk[..n]),
                        }
                    }
                };
                tokio::join!(send, receive).1
            });
            prop_assert_eq!(received, expected);
        }

        #[test]
        fn round_trips_large_records(
            writes in proptest::collection::vec((0_usize..3 * LARGE_RECORD_LEN, any::<u8>()), 0..8),
            pipe_capacity in 1_usize..3 * LARGE_RECORD_LEN,
            read_size in 1_usize..3 * LARGE_RECORD_LEN,
        ) {
            let writes: Vec<_> = writes.into_iter().map(|(len, byte)| vec![byte; len]).collect();
            let expected = writes.concat();
            let received = run(async move {
                let (a, b) = duplex(pipe_capacity);
                let (mut sender, mut receiver) = (FramedStream::new(a), FramedStream::new(b));
                let send = async {
                    for chunk in &writes {
                        sender.write_all(chunk).await.expect("open");
                    }
                    sender.shutdown().await.expect("end");
                };
                let receive = async {
                    let (mut out, mut chunk) = (Vec::new(), vec![0; read_size]);
                    loop {
                        match receiver.read(&mut chunk).await.expect("whole") {
                            0 => return out,
                            n => out.extend_from_slice(&chunk[..n]),
                        }
                    }
                };
                tokio::join!(send, receive).1
            });
            prop_assert!(received == expected);
        }

        #[test]
        fn decodes_independently_of_chunking(
            bytes in proptest::collection::vec(prop_oneof![3 => 0_u8..3, 1 => any::<u8>()], 0..200),
            split_at in 0_usize..200,
        ) {
            let mut whole = (Reader::default(), bytes.clone());
            let payload_len = whole.0.strip_headers(&mut whole.1);
            let mut split = Reader::default();
            let (mut first, mut second) = (bytes.clone(), bytes.clone());
            let split_at = split_at.min(bytes.len());
            let first_len = split.strip_headers(&mut first[..split_at]);
            let second_len = split.strip_headers(&mut second[split_at..]);
            let joined = [&first[..first_len], &second[split_at..split_at + second_len]].concat();
            prop_assert_eq!(&whole.1[..payload_len], &joined[..]);
            prop_assert_eq!(format!("{:?}", whole.0.state), format!("{:?}", split.state));
        }
    }
}
