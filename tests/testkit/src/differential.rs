//! Sends the same HTTP/1 traffic through two supervisors, of which one has no direct path, and compares what each
//! sends to the upstream, returns to the client and records.

use std::fs::File;
use std::io::{BufRead, BufReader, Read, Write};
use std::os::unix::fs::MetadataExt;
use std::sync::Arc;

use nix::sys::signal::{Signal, kill};
use nix::unistd::Pid;
use nova_framing::{MessageLimits, RequestKind, Validator, ValidatorEvent};
use nova_identity::IssuedCertificate;
use serde_json::Value;

use crate::{
    HTTPS_PORT, Node, NodeOptions, POD_A, POD_X, Shared, TlsClient, Upstream, header, read_body, read_raw_head,
    wait_until,
};

/// Separates the requests of an input from the upstream's response to each of them.
const SEPARATOR: &[u8] = b"<response>";
const DEFAULT_RESPONSE: &[u8] = b"HTTP/1.1 200 OK\r\nContent-Length: 2\r\n\r\nok";
/// Requests that name this host are sent by a workload, and all others to one.
const EXTERNAL_HOST: &[u8] = b"plain.test";
/// More would arrive in several reads, whose timing differs between runs.
const MAX_INPUT_LEN: usize = 4096;
/// Its denial is written at once, along with all earlier records.
const FLUSH_HOST: &str = "end-of-exchange.test";

/// Record fields that differ between any two calls or nodes.
const UNIQUE_FIELDS: [&str; 7] =
    ["time", "decision_id", "sent_after_us", "duration_us", "src", "dest_addr", "previous"];
/// Headers that each hop writes for itself, in a case of its choice.
const FRAMING_HEADERS: [&str; 3] = ["content-length", "transfer-encoding", "trailer"];

/// The traffic of one comparison.
pub struct Input<'a> {
    pub requests: &'a [u8],
    pub response: &'a [u8],
}

/// Two running supervisors.
pub struct Comparison {
    direct: Subject,
    hyper: Subject,
}

/// Everything that one connection has caused.
#[derive(Debug, PartialEq, Eq)]
struct Outcome {
    requests: Vec<Message>,
    responses: Vec<Message>,
    records: Vec<Value>,
}

#[derive(Debug, PartialEq, Eq)]
struct Message {
    start_line: String,
    /// Sorted by name. Fields with the same name keep their order.
    fields: Vec<String>,
    /// `None` if the body is incomplete.
    body: Option<String>,
}

/// The requests that are pipelined on one connection.
#[derive(Default)]
struct Pipeline {
    bytes: Vec<u8>,
    kinds: Vec<RequestKind>,
}

#[derive(Default)]
struct App {
    response: Vec<u8>,
    received: Vec<Message>,
}

struct Subject {
    node: Node,
    client: IssuedCertificate,
    app: Shared<App>,
    log: BufReader<File>,
    _external: Upstream,
}

impl<'a> Input<'a> {
    /// Splits `REQUESTS<response>RESPONSE`. The response is optional.
    pub fn parse(bytes: &'a [u8]) -> Self {
        let bytes = &bytes[..bytes.len().min(MAX_INPUT_LEN)];
        match find(bytes, SEPARATOR) {
            Some(offset) => Self { requests: &bytes[..offset], response: &bytes[offset + SEPARATOR.len()..] },
            None => Self { requests: bytes, response: DEFAULT_RESPONSE },
        }
    }
}

impl Comparison {
    pub fn start() -> Self {
        Self { direct: Subject::start("on"), hyper: Subject::start("off") }
    }

    /// Kills the supervisors on any panic. libFuzzer aborts without unwinding, which would leave them running.
    #[must_use]
    pub fn with_panic_hook(self) -> Self {
        let pids = [self.direct.node.pid, self.hyper.node.pid];
        let previous = std::panic::take_hook();

        std::panic::set_hook(Box::new(move |info| {
            for pid in pids {
                let _ = kill(Pid::from_raw(pid.cast_signed()), Signal::SIGKILL);
            }
            previous(info);
        }));
        self
    }

    /// Panics if the paths differ. Returns the number of requests that reached the upstream on each.
    pub fn check(&mut self, input: &Input<'_>) -> usize {
        let pipeline = Pipeline::parse(input.requests);
        if pipeline.bytes.is_empty() {
            return 0;
        }

        let direct = self.direct.run(&pipeline, input.response);
        let hyper = self.hyper.run(&pipeline, input.response);
        assert!(
            direct == hyper,
            "sent: {}\nupstream: {}\ndirect: {direct:?}\nhyper:  {hyper:?}",
            pipeline.bytes.escape_ascii(),
            input.response.escape_ascii()
        );

        direct.requests.len()
    }
}

impl Pipeline {
    /// Takes the requests whose outcome does not depend on timing.
    ///
    /// That excludes a request with an invalid or incomplete body, of which any part may have been sent, and whatever
    /// follows a body, since a denial closes the connection unless the body has already been read.
    fn parse(mut input: &[u8]) -> Self {
        let mut validator = Validator::requests(MessageLimits::default());
        let mut pipeline = Self::default();

        loop {
            let Ok(head) = validator.step(input) else {
                // Only a proxy accepts `ws://`, and a first byte of 5 would start SOCKS5.
                if !pipeline.kinds.is_empty() && find(&input.to_ascii_lowercase(), b" ws").is_none() {
                    pipeline.push(input, RequestKind::Plain);
                }
                return pipeline;
            };

            let ValidatorEvent::Request(kind @ (RequestKind::Plain | RequestKind::Head)) = head.event else {
                return pipeline;
            };
            let Ok(body) = validator.step(&input[head.release..]) else { return pipeline };

            let (request, rest) = input.split_at(head.release + body.release);
            let waits_for_upstream = find(&request.to_ascii_lowercase(), b"100-continue").is_some();
            if body.event != ValidatorEvent::End || waits_for_upstream {
                return pipeline;
            }

            pipeline.push(request, kind);
            if body.release > 0 || pipeline.kinds.len() == MessageLimits::default().pipelined - 1 {
                return pipeline;
            }
            input = rest;
        }
    }

    fn push(&mut self, request: &[u8], kind: RequestKind) {
        self.bytes.extend_from_slice(request);
        self.kinds.push(kind);
    }
}

impl Subject {
    fn start(direct_path: &'static str) -> Self {
        let node = Node::start_with(NodeOptions {
            workers: 1,
            log: "warn",
            env: vec![("NOVA_DIRECT_HTTP1", direct_path)],
            audit: "denials_per_second = 100000",
            ..NodeOptions::default()
        });

        let app = Shared::<App>::default();
        let guest_app = Arc::clone(&app);
        node.guest(POD_A).serve(move |link, _| serve(link, &guest_app));

        let external_app = Arc::clone(&app);
        let external = Upstream::start(&node.addr(80, 8080), move |tcp| serve(tcp, &external_app));

        let log = BufReader::new(File::open(node.dir.path().join("audit.jsonl")).unwrap());
        Self { client: node.svid("x"), node, app, log, _external: external }
    }

    fn run(&mut self, pipeline: &Pipeline, response: &[u8]) -> Outcome {
        self.app.lock().unwrap().response = response.to_vec();

        let returned = self.exchange(&pipeline.bytes);
        let mut returned = returned.as_slice();
        let responses = pipeline.kinds.iter().map_while(|kind| read_response(&mut returned, *kind)).collect();

        let records = self.new_records();
        let requests = std::mem::take(&mut self.app.lock().unwrap().received);
        Outcome { requests, responses, records }
    }

    /// Sends `bytes` on a new connection, closes its write half, and returns all that arrives.
    fn exchange(&self, bytes: &[u8]) -> Vec<u8> {
        let mut returned = Vec::new();

        // A reset shows as an incomplete response.
        let _ = if find(bytes, EXTERNAL_HOST).is_some() {
            let mut link = self.node.connect_proxy(POD_X);
            link.send(bytes);
            link.finish();
            link.read_to_end(&mut returned)
        } else {
            // The same address on both nodes gives the same input hash.
            let mut tls = TlsClient::connect("127.0.0.1", &self.node.addr(21, HTTPS_PORT), Some(&self.client)).unwrap();
            tls.send(bytes);
            tls.close_notify();
            tls.read_to_end(&mut returned)
        };

        returned
    }

    /// Returns the request records since the last call.
    fn new_records(&mut self) -> Vec<Value> {
        let flush = format!("GET http://{FLUSH_HOST}/ HTTP/1.1\r\nHost: {FLUSH_HOST}\r\n\r\n");
        assert_eq!(self.node.connect_proxy(POD_X).round_trip(flush).status, 403);

        let mut records = Vec::new();
        loop {
            let record = self.next_record();
            if record["dest_host"] == FLUSH_HOST {
                return records;
            }

            // The validator's own rejections have no method, and are recorded only after a lingering close.
            if record["kind"] == "request" && record["method"].is_string() {
                records.push(comparable_record(record));
            }
        }
    }

    fn next_record(&mut self) -> Value {
        let mut line = Vec::new();
        wait_until("the next audit record", || {
            // Before the read, so that no record can be added to the old file after it.
            let successor = self.successor_of_log();

            if self.log.read_until(b'\n', &mut line).unwrap() == 0
                && let Some(file) = successor
            {
                self.log = BufReader::new(file);
            }
            line.ends_with(b"\n")
        });

        serde_json::from_slice(&line).unwrap()
    }

    /// Opens the current audit log if the one being read has been rotated, as happens in a long fuzzing run.
    fn successor_of_log(&self) -> Option<File> {
        let current = File::open(self.node.dir.path().join("audit.jsonl")).ok()?;
        let is_rotated = current.metadata().unwrap().ino() != self.log.get_ref().metadata().unwrap().ino();
        is_rotated.then_some(current)
    }
}

impl Message {
    fn new(head: &str, body: Option<&[u8]>) -> Self {
        let mut lines = head.trim_end_matches("\r\n").split("\r\n");
        let start_line = lines.next().unwrap_or_default().to_owned();

        let mut fields: Vec<String> = lines.flat_map(comparable_fields).collect();
        fields.sort_by_key(|field| field.split(':').next().map(str::to_ascii_lowercase));

        Self { start_line, fields, body: body.map(|body| body.escape_ascii().to_string()) }
    }
}

/// Records each request, and sends the scripted response. Closes the connection unless that is exactly one message.
fn serve(mut stream: impl Read + Write, app: &Shared<App>) {
    while let Ok(head) = read_raw_head(&mut stream)
        && let Ok(body) = read_body(&mut stream, &head, false)
    {
        let mut app = app.lock().unwrap();
        app.received.push(Message::new(&head, Some(&body)));

        let mut validator = Validator::responses(MessageLimits::default());
        validator.expect(if head.starts_with("HEAD ") { RequestKind::Head } else { RequestKind::Plain });
        let progress = validator.feed(&app.response);

        if stream.write_all(&app.response).is_err() || progress.messages != 1 || progress.rejection.is_some() {
            return;
        }
    }
}

/// Reads one final response.
fn read_response(input: &mut &[u8], kind: RequestKind) -> Option<Message> {
    let head = read_raw_head(input).ok()?;
    let status = head.get(9..12)?;
    if status.starts_with('1') {
        return read_response(input, kind);
    }

    let is_bodiless = kind == RequestKind::Head || matches!(status, "204" | "304");
    let length = header(&head, "content-length").and_then(|length| length.parse::<usize>().ok());
    let body = match length {
        _ if is_bodiless => Some(Vec::new()),
        Some(length) if length > input.len() => None,
        _ => read_body(input, &head, true).ok(),
    };

    if body.is_none() {
        *input = &[];
    }

    let mut message = Message::new(&head, body.as_deref());
    message.fields.retain(|field| !field.starts_with("connection:"));

    if let Some(id) = header(&head, "x-nova-decision-id") {
        message.fields.retain(|field| !field.contains(&id) && !field.starts_with("content-length:"));
        message.body = message.body.map(|body| without_log_path(&body.replace(&id, "ID")));
    }
    Some(message)
}

/// Removes the directory from the `nova why --log` advice in a response, since each node has its own.
fn without_log_path(body: &str) -> String {
    let Some((before, rest)) = body.split_once("--log ") else { return body.to_owned() };
    let after = rest.split_once("audit.jsonl").map_or(rest, |(_, after)| after);
    format!("{before}--log {after}")
}

/// Removes from a field line what may differ between the paths or the nodes.
fn comparable_fields(line: &str) -> Vec<String> {
    let (name, value) = line.split_once(':').unwrap_or((line, ""));
    let lower = name.to_ascii_lowercase();

    match lower.as_str() {
        "date" => vec![lower],
        "x-forwarded-client-cert" => {
            let elements = value.split(';').filter(|element| !element.starts_with("Hash="));
            elements.map(|element| format!("{name}:{element}")).collect()
        }
        _ if lower == "connection" || FRAMING_HEADERS.contains(&lower.as_str()) => {
            value.split(',').map(|element| format!("{lower}:{}", element.trim())).collect()
        }
        // hyper writes no space before an empty value.
        _ => vec![format!("{name}:{}", value.strip_prefix(' ').unwrap_or(value))],
    }
}

fn comparable_record(mut record: Value) -> Value {
    let is_error = record["verdict"] == "error";
    let fields = record.as_object_mut().unwrap();

    for name in UNIQUE_FIELDS {
        if let Some(value) = fields.get_mut(name) {
            *value = Value::Null;
        }
    }

    // Each node has its own upstream address.
    if let Some(Value::Array(skipped)) = fields.get_mut("dest_skipped") {
        for entry in skipped {
            entry["addr"] = Value::Null;
        }
    }

    // hyper may drop the data that it has read just before an error.
    if is_error {
        fields.remove("bytes_out");
    }
    record
}

fn find(bytes: &[u8], wanted: &[u8]) -> Option<usize> {
    bytes.windows(wanted.len()).position(|window| window == wanted)
}
