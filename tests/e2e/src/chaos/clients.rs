//! The clients of the chaos test and their journal. Clients never retry.
//!
//! Every request has a unique path and every byte stream a unique length, which identify them in the audit log and at
//! the upstream.

use std::time::{Duration, Instant};

use anyhow::Context;
use nova_programs::load::{LoadOutcome, RequestResult};
use nova_programs::now_ms;
use nova_programs::talk::Step;
use nova_programs::tcp_first::GREETING;
use serde::{Deserialize, Serialize};

use super::context::ChaosContext;
use super::history::TimeSpan;
use crate::lab::external::{STRIPE_HOST, TCP_FIRST_HOST, TCP_FIRST_PORT};
use crate::lab::files::{A, Workload, X};
use crate::lab::guest::PROXY;
use crate::lab::spawn::run_client;

/// Delay between a client's requests, chosen so that a two-core machine is not saturated.
const REQUEST_INTERVAL: Duration = Duration::from_millis(150);
/// Timeout for a whole round, allowing for a late final request on a busy machine.
const ROUND_TIMEOUT: Duration = Duration::from_secs(90);
/// A stream that takes longer than this counts as hung.
const STREAM_TIMEOUT: Duration = Duration::from_secs(30);

/// The configuration of one request-sending client.
#[derive(Clone, Copy)]
pub(super) struct ClientSpec {
    pub(super) name: &'static str,
    mode: &'static str,
    /// The workload in whose guest the client runs, or `None` if it runs outside the node.
    pub(super) caller: Option<Workload>,
    /// The workload that it calls, or `None` for the external upstream.
    callee: Option<Workload>,
    /// Prefix of the client's request paths.
    path_prefix: &'static str,
    /// Whether the policy allows the client's requests.
    pub(super) is_allowed: bool,
    /// Length of a round. Each round starts a new client process with the current identity and trust bundle.
    round_seconds: u32,
}

/// A place where a supervisor decides and records a request.
#[derive(Clone, Copy)]
pub(super) struct Hop {
    pub(super) direction: &'static str,
    pub(super) workload: &'static str,
}

const EXTERNAL_CLIENT: ClientSpec = ClientSpec {
    name: "keep-alive",
    mode: "keep-alive",
    caller: None,
    callee: Some(A),
    path_prefix: "/v1/orders/",
    is_allowed: true,
    round_seconds: 5,
};
const APP_CLIENT: ClientSpec = ClientSpec { name: "app", caller: Some(X), ..EXTERNAL_CLIENT };

/// The clients that run all the time.
pub(super) const CLIENTS: [ClientSpec; 7] = [
    EXTERNAL_CLIENT,
    ClientSpec { name: "new", mode: "new", ..EXTERNAL_CLIENT },
    ClientSpec { name: "http2", mode: "http2", ..EXTERNAL_CLIENT },
    ClientSpec { name: "refused", path_prefix: "/v1/secrets/", is_allowed: false, ..EXTERNAL_CLIENT },
    APP_CLIENT,
    ClientSpec { name: "stub", mode: "new", callee: None, ..APP_CLIENT },
    ClientSpec { name: "refused-app", path_prefix: "/v1/secrets/", is_allowed: false, ..APP_CLIENT },
];

impl ClientSpec {
    /// Returns the clients that run once for a short-lived workload.
    pub(super) fn for_job(job: Workload) -> [Self; 3] {
        let brief = Self { round_seconds: 1, ..EXTERNAL_CLIENT };
        [
            Self { name: "outside-to-job", callee: Some(job), ..brief },
            Self { name: "app-to-job", caller: Some(X), callee: Some(job), ..brief },
            Self { name: "job", caller: Some(job), ..brief },
        ]
    }

    /// Returns the hops of a delivered request, in order.
    pub(super) fn hops(&self) -> impl Iterator<Item = Hop> {
        let egress = self.caller.map(|caller| Hop { direction: "egress", workload: caller.id });
        let ingress = self.callee.map(|callee| Hop { direction: "ingress", workload: callee.id });
        egress.into_iter().chain(ingress)
    }
}

/// The results of one client for one round.
pub(super) struct Round {
    pub(super) client: ClientSpec,
    /// Path prefix unique to this round.
    pub(super) path_prefix: String,
    pub(super) span: TimeSpan,
    /// The results, or an error if the client was killed with its guest.
    pub(super) results: Result<Vec<RequestResult>, String>,
}

/// The result of one byte stream.
pub(super) struct StreamResult {
    pub(super) is_app: bool,
    /// Number of bytes sent, unique to this stream.
    pub(super) bytes: u64,
    pub(super) span: TimeSpan,
    /// Whether the server acknowledged every byte.
    pub(super) is_complete: bool,
    /// The way the stream ended, or an error if the client was killed with its guest.
    pub(super) end: Result<String, String>,
}

/// The results of all clients.
#[derive(Default)]
pub(super) struct Journal {
    pub(super) rounds: Vec<Round>,
    pub(super) streams: Vec<StreamResult>,
}

/// Numbers of requests, by their outcome at the client.
#[derive(Debug, Default, Serialize, Deserialize)]
pub struct RequestCounts {
    /// Responses with the status 200.
    pub succeeded: usize,
    /// Other responses, including denials.
    pub error_responses: usize,
    /// Requests whose connection or TLS handshake failed.
    pub unanswered: usize,
}

impl Journal {
    /// Counts the requests by their outcome at the client.
    pub(super) fn count_requests(&self) -> RequestCounts {
        let mut counts = RequestCounts::default();
        for request in self.rounds.iter().flat_map(|round| round.results.iter().flatten()) {
            match request.status {
                Some(200) => counts.succeeded += 1,
                Some(_) => counts.error_responses += 1,
                None => counts.unanswered += 1,
            }
        }
        counts
    }
}

/// Runs rounds of requests until the deadline.
pub(super) fn run_requests(context: &ChaosContext<'_>, client: ClientSpec) -> anyhow::Result<Vec<Round>> {
    let mut rounds = Vec::new();
    while Instant::now() < context.deadline {
        let round = run_round(context, client, rounds.len())?;
        if round.results.is_err() {
            std::thread::sleep(REQUEST_INTERVAL);
        }
        rounds.push(round);
    }

    Ok(rounds)
}

/// Runs one round of requests. `number` must be unique among the rounds of clients with this name.
pub(super) fn run_round(context: &ChaosContext<'_>, client: ClientSpec, number: usize) -> anyhow::Result<Round> {
    let started_ms = now_ms();
    let path_prefix = format!("{}{}-{number}-", client.path_prefix, client.name);

    let results = match run_load(context, &client, &path_prefix) {
        // An app's client dies with its guest.
        Err(error) if client.caller.is_some() => Err(format!("{error:#}")),
        outcome => Ok(outcome?.calls),
    };
    Ok(Round { client, path_prefix, span: TimeSpan::since(started_ms), results })
}

fn run_load(context: &ChaosContext<'_>, client: &ClientSpec, path_prefix: &str) -> anyhow::Result<LoadOutcome> {
    let scheme = if client.caller.is_some() { "http" } else { "https" };
    let host = client.callee.map_or(STRIPE_HOST.to_owned(), |callee| callee.host());
    let url = format!("{scheme}://{host}{path_prefix}");

    let seconds = client.round_seconds.to_string();
    let pause = REQUEST_INTERVAL.as_millis().to_string();
    let mut args = vec!["load", "--each", "--mode", client.mode, "--seconds", &seconds, "--pause-ms", &pause];
    if let Some(caller) = client.caller {
        args.extend(["--url", &url, "--to", PROXY, "--proxy"]);
        return context.node.guest(caller).run_client(&args, b"", ROUND_TIMEOUT);
    }

    let callee = client.callee.context("an external client must call a workload")?;
    let to = format!("tcp:{}:443", callee.ip);
    let roots = context.node.run_dir.join("svids/bundle.pem").display().to_string();
    args.extend(["--url", &url, "--to", &to, "--roots", &roots]);
    run_client(context.node.net.outside, &args, Some(&context.identity()))
}

/// Runs byte streams in sequence until the deadline, either from outside to service-a or from the app of x to an
/// external host.
pub(super) fn run_streams(context: &ChaosContext<'_>, is_app: bool) -> anyhow::Result<Vec<StreamResult>> {
    let mut streams = Vec::new();
    // The two clients' lengths interleave. They are odd, so that a stream that is cut after a full buffer matches none.
    let base_len = if is_app { 10_003 } else { 10_001 };
    let address = format!("{}:5432", A.ip).parse()?;

    let target = format!("{TCP_FIRST_HOST}:{TCP_FIRST_PORT}");
    let guest = context.node.guest(X);
    while Instant::now() < context.deadline {
        let started_ms = now_ms();
        let bytes = base_len + 4 * streams.len();
        let mut script = vec![Step::ReadUntil(GREETING.into()), Step::SendZeros(bytes), Step::Shutdown, Step::ReadAll];
        let outcome = if is_app {
            script.insert(0, Step::Send(format!("CONNECT {target} HTTP/1.1\r\nHost: {target}\r\n\r\n")));
            guest.run_script(PROXY, &script, STREAM_TIMEOUT).map_err(|error| format!("{error:#}"))
        } else {
            Ok(context.node.net.run_script_from_outside(address, &script, STREAM_TIMEOUT)?)
        };

        let is_complete =
            outcome.as_ref().is_ok_and(|outcome| outcome.received.ends_with(&format!("bye after {bytes} bytes\n")));
        let end = outcome.map(|outcome| outcome.end);
        streams.push(StreamResult { is_app, bytes: bytes as u64, span: TimeSpan::since(started_ms), is_complete, end });
        std::thread::sleep(REQUEST_INTERVAL);
    }

    Ok(streams)
}
