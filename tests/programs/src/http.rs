//! A minimal HTTP/1.1 server that records requests verbatim, without the normalization an HTTP library would apply.

use std::time::Duration;

use anyhow::{Context, ensure};
use serde_json::{Value, json};
use tokio::io::{AsyncBufReadExt, AsyncRead, AsyncReadExt, AsyncWrite, AsyncWriteExt, BufReader};

use crate::link::Duplex;
use crate::records::Records;

const MAX_LINE_LEN: u64 = 64 * 1024;
const MAX_HEADERS: usize = 1000;

/// A request as received.
pub struct Request {
    /// Request line, without the line terminator.
    pub line: String,
    /// Header names and values in wire order.
    pub headers: Vec<(String, String)>,
    /// Body, with any chunked framing removed.
    pub body: Vec<u8>,
}

/// Serves requests until the connection closes. `metadata` (such as the app name and the peer) is merged into each
/// record.
pub async fn serve(stream: impl Duplex, metadata: Value, records: Records) -> anyhow::Result<()> {
    let mut stream = BufReader::new(stream);
    while let Some(request) = read_request(&mut stream).await? {
        records.push(record(&request, &metadata));
        let should_close = request.header("connection").is_some_and(|value| value.eq_ignore_ascii_case("close"));
        respond(&mut stream, &request, &metadata).await?;
        if should_close {
            break;
        }
    }

    stream.shutdown().await.context("closing")
}

impl Request {
    /// Returns the value of the first header named `name`, ignoring case.
    pub fn header(&self, name: &str) -> Option<&str> {
        self.headers.iter().find(|(key, _)| key.eq_ignore_ascii_case(name)).map(|(_, value)| value.as_str())
    }

    pub(crate) fn method(&self) -> &str {
        self.line.split(' ').next().unwrap_or_default()
    }

    pub(crate) fn target(&self) -> &str {
        self.line.split(' ').nth(1).unwrap_or_default()
    }
}

fn record(request: &Request, metadata: &Value) -> Value {
    let mut event = json!({
        "line": request.line,
        "method": request.method(),
        "target": request.target(),
        "headers": request.headers,
        "body_length": request.body.len(),
    });

    if let (Some(event), Some(metadata)) = (event.as_object_mut(), metadata.as_object()) {
        event.extend(metadata.clone());
    }

    event
}

async fn respond<S: AsyncWrite + Unpin>(stream: &mut S, request: &Request, metadata: &Value) -> anyhow::Result<()> {
    let target = request.target();
    if let Some(seconds) = target.split_once("/slow?s=").and_then(|(_, value)| value.parse::<f64>().ok()) {
        return respond_slowly(stream, seconds).await;
    }

    let body = if target.split('/').any(|segment| segment == "echo") {
        request.body.clone()
    } else {
        json!({"served_by": metadata["app"], "line": request.line}).to_string().into_bytes()
    };

    let head = format!("HTTP/1.1 200 OK\r\ncontent-type: application/json\r\ncontent-length: {}\r\n\r\n", body.len());
    // After a first write, Nagle's algorithm would hold back the body until the client's delayed ACK.
    stream.write_all(&[head.as_bytes(), &body].concat()).await?;
    Ok(stream.flush().await?)
}

/// Sends a response of ten chunks spread over `seconds`.
async fn respond_slowly<S: AsyncWrite + Unpin>(stream: &mut S, seconds: f64) -> anyhow::Result<()> {
    stream.write_all(b"HTTP/1.1 200 OK\r\ncontent-type: text/plain\r\ntransfer-encoding: chunked\r\n\r\n").await?;
    let pause = Duration::try_from_secs_f64(seconds / 9.0).context("invalid duration")?;
    for piece in 0..10 {
        if piece > 0 {
            tokio::time::sleep(pause).await;
        }
        stream.write_all(format!("8\r\npiece {piece}\n\r\n").as_bytes()).await?;
        stream.flush().await?;
    }

    stream.write_all(b"0\r\n\r\n").await?;
    Ok(stream.flush().await?)
}

/// Reads one request. Returns `None` if the connection closed between requests.
pub async fn read_request<S: AsyncRead + Unpin>(stream: &mut BufReader<S>) -> anyhow::Result<Option<Request>> {
    let line = read_line(stream).await?;
    if line.is_empty() {
        return Ok(None);
    }

    let mut headers = Vec::new();
    loop {
        let line = read_line(stream).await?;
        if line.is_empty() {
            break;
        }
        let (name, value) = line.split_once(':').with_context(|| format!("header line {line:?}"))?;
        headers.push((name.to_owned(), value.trim().to_owned()));
        ensure!(headers.len() <= MAX_HEADERS, "too many headers");
    }

    let mut request = Request { line, headers, body: Vec::new() };
    request.body = read_body(stream, &request).await?;
    Ok(Some(request))
}

async fn read_body<S: AsyncRead + Unpin>(stream: &mut BufReader<S>, request: &Request) -> anyhow::Result<Vec<u8>> {
    let mut body = Vec::new();
    if request.header("transfer-encoding").is_some() {
        loop {
            let line = read_line(stream).await?;
            let size = u64::from_str_radix(line.split(';').next().unwrap_or_default().trim(), 16)?;
            stream.take(size).read_to_end(&mut body).await?;

            // Consume the CRLF after a chunk, or the trailer section.
            while !read_line(stream).await?.is_empty() {}
            if size == 0 {
                return Ok(body);
            }
        }
    }

    if let Some(length) = request.header("content-length") {
        stream.take(length.parse()?).read_to_end(&mut body).await?;
    }

    Ok(body)
}

async fn read_line<S: AsyncRead + Unpin>(stream: &mut BufReader<S>) -> anyhow::Result<String> {
    let mut line = Vec::new();
    stream.take(MAX_LINE_LEN).read_until(b'\n', &mut line).await?;
    while matches!(line.last(), Some(b'\n' | b'\r')) {
        line.pop();
    }
    Ok(String::from_utf8_lossy(&line).into_owned())
}
