//! A minimal HTTP/2 client and server that reads and writes raw frames.

use std::io::{self, Read, Write};

use super::hpack::{self, Decoder, Field};

pub const PREFACE: &[u8] = b"PRI * HTTP/2.0\r\n\r\nSM\r\n\r\n";

pub const DATA: u8 = 0;
pub const HEADERS: u8 = 1;
pub const PRIORITY: u8 = 2;
pub const RST_STREAM: u8 = 3;
pub const SETTINGS: u8 = 4;
pub const PING: u8 = 6;
pub const GOAWAY: u8 = 7;
pub const WINDOW_UPDATE: u8 = 8;
pub const CONTINUATION: u8 = 9;

pub const END_STREAM: u8 = 1;
pub const ACK: u8 = 1;
pub const END_HEADERS: u8 = 4;

pub const NO_ERROR: u32 = 0;
pub const PROTOCOL_ERROR: u32 = 1;
pub const REFUSED_STREAM: u32 = 7;
pub const CANCEL: u32 = 8;
pub const ENHANCE_YOUR_CALM: u32 = 11;

#[derive(Debug, Clone)]
pub struct Frame {
    pub kind: u8,
    pub flags: u8,
    pub stream: u32,
    pub payload: Vec<u8>,
}

/// A received frame that is relevant to tests.
#[derive(Debug, Clone, PartialEq, Eq)]
pub enum Event {
    Headers { stream: u32, fields: Vec<Field>, end: bool },
    Data { stream: u32, bytes: Vec<u8>, end: bool },
    Reset { stream: u32, code: u32 },
    GoAway { last: u32, code: u32 },
}

/// Everything received on one stream until it ended.
#[derive(Debug, Clone, Default)]
pub struct H2Response {
    pub fields: Vec<Field>,
    pub body: Vec<u8>,
    pub trailers: Vec<Field>,
    /// The error code, if the stream was reset.
    pub reset: Option<u32>,
    /// Number of 1xx responses before the final one.
    pub interim: usize,
}

impl H2Response {
    pub fn status(&self) -> u16 {
        self.get(":status").and_then(|status| status.parse().ok()).unwrap_or_else(|| panic!("no status in {self:?}"))
    }

    pub fn get(&self, name: &str) -> Option<&str> {
        find_field(&self.fields, name)
    }

    pub fn text(&self) -> String {
        String::from_utf8_lossy(&self.body).into_owned()
    }
}

pub fn find_field<'a>(fields: &'a [Field], name: &str) -> Option<&'a str> {
    fields.iter().find(|(key, _)| key == name).map(|(_, value)| value.as_str())
}

/// One end of an HTTP/2 connection.
pub struct H2Conn<S> {
    pub io: S,
    /// HPACK decoder for the peer's header blocks.
    pub decoder: Decoder,
    block: Vec<u8>,
    /// Whether to send `WINDOW_UPDATE` for received data.
    pub auto_window_update: bool,
    /// Connection-level send window.
    send_window: i64,
}

impl<S: Read + Write> H2Conn<S> {
    /// Starts a client with default settings.
    pub fn client(io: S) -> Self {
        Self::client_with(io, &[])
    }

    /// Starts a client with these settings.
    pub fn client_with(io: S, settings: &[(u16, u32)]) -> Self {
        let mut h2 = Self::from_raw(io);
        h2.send_raw(PREFACE);
        h2.settings(settings);
        h2
    }

    /// Wraps `io` without sending a preface or settings.
    pub fn from_raw(io: S) -> Self {
        Self { io, decoder: Decoder::default(), block: Vec::new(), auto_window_update: true, send_window: 65_535 }
    }

    /// Reads the client preface and starts a server with default settings.
    pub fn server(mut io: S) -> io::Result<Self> {
        let mut preface = [0; PREFACE.len()];
        io.read_exact(&mut preface)?;
        assert_eq!(preface, PREFACE, "{}", String::from_utf8_lossy(&preface));
        let mut h2 = Self::from_raw(io);
        h2.settings(&[]);
        Ok(h2)
    }

    pub fn send_raw(&mut self, bytes: &[u8]) {
        self.try_send_raw(bytes).unwrap();
    }

    pub fn try_send_raw(&mut self, bytes: &[u8]) -> io::Result<()> {
        self.io.write_all(bytes)?;
        self.io.flush()
    }

    pub fn send(&mut self, kind: u8, flags: u8, stream: u32, payload: &[u8]) {
        self.send_raw(&encode_frame(kind, flags, stream, payload));
    }

    pub fn settings(&mut self, settings: &[(u16, u32)]) {
        let mut payload = Vec::new();
        for (id, value) in settings {
            payload.extend(id.to_be_bytes());
            payload.extend(value.to_be_bytes());
        }
        self.send(SETTINGS, 0, 0, &payload);
    }

    pub fn headers(&mut self, stream: u32, fields: &[(&str, &str)], end: bool) {
        self.send(HEADERS, END_HEADERS | (u8::from(end) * END_STREAM), stream, &hpack::encode(fields));
    }

    /// Sends a request without a body.
    pub fn request(&mut self, stream: u32, method: &str, path: &str) {
        self.headers(stream, &request_headers(method, path), true);
    }

    /// Sends a request without a body and reads the whole response.
    pub fn round_trip(&mut self, stream: u32, method: &str, path: &str) -> H2Response {
        self.request(stream, method, path);
        self.read_response(stream)
    }

    /// Sends a `DATA` frame once the connection window allows it.
    pub fn data(&mut self, stream: u32, bytes: &[u8], end: bool) {
        let length = i64::try_from(bytes.len()).unwrap();
        while self.send_window < length {
            self.read_frame().unwrap();
        }
        self.send_window -= length;
        self.send(DATA, u8::from(end) * END_STREAM, stream, bytes);
    }

    pub fn reset(&mut self, stream: u32, code: u32) {
        self.send(RST_STREAM, 0, stream, &code.to_be_bytes());
    }

    pub fn window_update(&mut self, stream: u32, increment: u32) {
        self.send(WINDOW_UPDATE, 0, stream, &increment.to_be_bytes());
    }

    /// Returns the next frame. `SETTINGS` and `PING` from the peer are acknowledged and skipped.
    pub fn read_frame(&mut self) -> io::Result<Frame> {
        loop {
            let mut header = [0; 9];
            self.io.read_exact(&mut header)?;
            let length = u32::from_be_bytes([0, header[0], header[1], header[2]]) as usize;
            let mut payload = vec![0; length];
            self.io.read_exact(&mut payload)?;
            let stream = u32::from_be_bytes([header[5], header[6], header[7], header[8]]) & 0x7fff_ffff;

            let kind = header[3];
            let flags = header[4];
            match kind {
                SETTINGS | PING if flags & ACK == 0 => {
                    let ack_payload = if kind == PING { payload.as_slice() } else { &[] };
                    // The write may fail if the peer is already closing.
                    let _ = self.try_send_raw(&encode_frame(kind, ACK, 0, ack_payload));
                }
                _ => {}
            }

            if kind == WINDOW_UPDATE && stream == 0 {
                self.send_window += i64::from(u32::from_be_bytes(payload[..4].try_into().unwrap()));
            }
            if !matches!(kind, SETTINGS | PING) || flags & ACK != 0 {
                return Ok(Frame { kind, flags, stream, payload });
            }
        }
    }

    /// Returns the next [`Event`]. An error means that the connection has ended.
    pub fn next_event(&mut self) -> io::Result<Event> {
        loop {
            let Frame { kind, flags, stream, payload } = self.read_frame()?;
            let end = flags & END_STREAM != 0;
            let read_u32 = |offset: usize| u32::from_be_bytes(payload[offset..offset + 4].try_into().unwrap());
            match kind {
                HEADERS | CONTINUATION => {
                    assert_eq!(flags & 0x28, 0, "padding and priority are not supported");
                    self.block.extend(&payload);
                    if flags & END_HEADERS != 0 {
                        let fields = self.decoder.decode(&std::mem::take(&mut self.block));
                        return Ok(Event::Headers { stream, fields, end });
                    }
                }
                DATA => {
                    if self.auto_window_update && !payload.is_empty() {
                        let increment = u32::try_from(payload.len()).unwrap();
                        self.window_update(0, increment);
                        if !end {
                            self.window_update(stream, increment);
                        }
                    }
                    return Ok(Event::Data { stream, bytes: payload, end });
                }
                RST_STREAM => return Ok(Event::Reset { stream, code: read_u32(0) }),
                GOAWAY => return Ok(Event::GoAway { last: read_u32(0) & 0x7fff_ffff, code: read_u32(4) }),
                _ => {}
            }
        }
    }

    /// Reads `stream` until it ends, discarding events for other streams.
    pub fn read_response(&mut self, stream: u32) -> H2Response {
        self.try_read_response(stream).unwrap()
    }

    pub fn try_read_response(&mut self, stream_id: u32) -> io::Result<H2Response> {
        let mut response = H2Response::default();
        loop {
            match self.next_event()? {
                Event::Headers { stream, fields, end } if stream == stream_id => {
                    if find_field(&fields, ":status").is_some_and(|status| status.starts_with('1')) {
                        response.interim += 1;
                        continue;
                    }

                    if response.fields.is_empty() {
                        response.fields = fields;
                    } else {
                        response.trailers = fields;
                    }

                    if end {
                        return Ok(response);
                    }
                }
                Event::Data { stream, bytes, end } if stream == stream_id => {
                    response.body.extend(bytes);
                    if end {
                        return Ok(response);
                    }
                }
                Event::Reset { stream, code } if stream == stream_id => {
                    response.reset = Some(code);
                    return Ok(response);
                }
                Event::GoAway { code, .. } if code != NO_ERROR => {
                    return Err(io::Error::other(format!("GOAWAY {code}")));
                }
                _ => {}
            }
        }
    }

    /// Reads until `GOAWAY` and returns its error code, or `None` if the connection closes without one.
    pub fn read_goaway(&mut self) -> Option<u32> {
        loop {
            match self.next_event() {
                Ok(Event::GoAway { code, .. }) => return Some(code),
                Ok(_) => {}
                Err(_) => return None,
            }
        }
    }
}

pub fn encode_frame(kind: u8, flags: u8, stream: u32, payload: &[u8]) -> Vec<u8> {
    let length = u32::try_from(payload.len()).unwrap();
    let mut bytes = length.to_be_bytes()[1..].to_vec();
    bytes.extend([kind, flags]);
    bytes.extend(stream.to_be_bytes());
    bytes.extend(payload);
    bytes
}

/// Returns the pseudo-headers of a request to `service-a`.
pub fn request_headers<'a>(method: &'a str, path: &'a str) -> Vec<(&'a str, &'a str)> {
    vec![(":method", method), (":scheme", "https"), (":authority", "service-a.t.nova"), (":path", path)]
}
