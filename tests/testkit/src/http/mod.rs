//! A minimal HTTP/1.1 reader for inspecting exactly the messages that a peer sent.

pub mod h2;
pub(crate) mod hpack;

use std::io::{self, Read};

/// Reads one request and returns its head followed by its decoded body.
pub fn read_request(reader: &mut impl Read) -> io::Result<String> {
    let head = read_head(reader)?;
    let body = read_body(reader, &head, false)?;
    Ok(format!("{head}{}", String::from_utf8_lossy(&body)))
}

/// An HTTP/1.1 response.
#[derive(Debug, Clone)]
pub struct HttpResponse {
    pub status: u16,
    pub head: String,
    pub body: Vec<u8>,
}

impl HttpResponse {
    pub fn text(&self) -> String {
        String::from_utf8_lossy(&self.body).into_owned()
    }

    pub fn header(&self, name: &str) -> Option<String> {
        header(&self.head, name)
    }

    pub fn decision_id(&self) -> String {
        self.header("x-nova-decision-id").unwrap_or_else(|| panic!("no decision ID in {self:?}"))
    }
}

/// Reads the response to a request other than `HEAD` or `CONNECT`.
pub fn read_response(reader: &mut impl Read) -> io::Result<HttpResponse> {
    read_response_with(reader, false)
}

/// Reads one response, skipping interim (1xx) responses other than 101.
pub fn read_response_with(reader: &mut impl Read, without_body: bool) -> io::Result<HttpResponse> {
    loop {
        let head = read_head(reader)?;
        let status = head.get(9..12).and_then(|code| code.parse().ok()).ok_or(io::ErrorKind::InvalidData)?;
        if (100..200).contains(&status) && status != 101 {
            continue;
        }

        let bodyless = without_body || matches!(status, 101 | 204 | 304);
        let body = if bodyless { Vec::new() } else { read_body(reader, &head, true)? };
        return Ok(HttpResponse { status, head, body });
    }
}

pub fn header(head: &str, name: &str) -> Option<String> {
    head.lines().skip(1).find_map(|line| {
        let (key, value) = line.split_once(':')?;
        key.eq_ignore_ascii_case(name).then(|| value.trim().to_owned())
    })
}

/// Reads a message head and converts its header names to lower case.
pub fn read_head(reader: &mut impl Read) -> io::Result<String> {
    read_raw_head(reader).map(|head| lowercase_header_names(&head))
}

/// Reads a message head exactly as it was sent.
pub fn read_raw_head(reader: &mut impl Read) -> io::Result<String> {
    read_until(reader, "\r\n\r\n")
}

/// Converts the header names in `message` to lower case, since few tests depend on their case.
pub(crate) fn lowercase_header_names(message: &str) -> String {
    let end = message.find("\r\n\r\n").unwrap_or(message.len());
    let (head, body) = message.split_at(end);
    let lines = head.split_inclusive("\r\n").enumerate();
    lines.map(|(index, line)| lowercase_header_name(index, line)).chain([body.to_owned()]).collect()
}

fn lowercase_header_name(index: usize, line: &str) -> String {
    match line.split_once(':') {
        Some((name, value)) if index > 0 => format!("{}:{value}", name.to_ascii_lowercase()),
        _ => line.to_owned(),
    }
}

/// Reads and decodes the body that follows `head`. Only a response body may be delimited by EOF.
pub fn read_body(reader: &mut impl Read, head: &str, is_response: bool) -> io::Result<Vec<u8>> {
    let mut body = Vec::new();
    if header(head, "transfer-encoding").is_some() {
        loop {
            let line = read_until(reader, "\r\n")?;
            let size = usize::from_str_radix(line.trim(), 16).map_err(io::Error::other)?;
            if size == 0 {
                while read_until(reader, "\r\n")? != "\r\n" {}
                return Ok(body);
            }

            let start = body.len();
            body.resize(start + size, 0);
            reader.read_exact(&mut body[start..])?;
            read_until(reader, "\r\n")?;
        }
    }

    match header(head, "content-length").and_then(|length| length.parse().ok()) {
        Some(length) => {
            body.resize(length, 0);
            reader.read_exact(&mut body)?;
        }
        None if is_response => {
            reader.read_to_end(&mut body)?;
        }
        None => {}
    }

    Ok(body)
}

/// Reads up to and including `delimiter`, one byte at a time so that nothing after it is consumed.
pub fn read_until(reader: &mut impl Read, delimiter: &str) -> io::Result<String> {
    let mut bytes = Vec::new();
    while !bytes.ends_with(delimiter.as_bytes()) {
        let mut byte = [0];
        reader.read_exact(&mut byte)?;
        bytes.push(byte[0]);
        if bytes.len() > 128 * 1024 {
            return Err(io::ErrorKind::InvalidData.into());
        }
    }

    String::from_utf8(bytes).map_err(io::Error::other)
}
