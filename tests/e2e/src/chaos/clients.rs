//! The clients of the chaos test and their journal. Clients never retry.
//!
//! Every request has a unique path and every byte stream a unique length, which identify them in the audit log and at
//! the upstream.

use std::time::{Duration, Instant};

use nova_programs::load::{LoadOutcome, RequestResult};
use nova_programs::now_ms;
use nova_programs::talk::Step;
use nova_programs::tcp_first::GREETING;

use super::context::ChaosContext;
use super::history::TimeSpan;
use crate::lab::external::{TCP_FIRST_HOST, TCP_FIRST_PORT};
use crate::lab::files::{A, X};
use crate::lab::guest::PROXY;
use crate::lab::spawn::run_client;

/// Length of a round in seconds. Each round starts a new client process with the current identity and trust bundle.
const ROUND_SECONDS: &str = "5";
/// Delay between a client's requests, chosen so that a two-core machine is not saturated.
const REQUEST_INTERVAL: Duration = Duration::from_millis(150);
/// Timeout for a whole round, allowing for a late final request on a busy machine.
const ROUND_TIMEOUT: Duration = Duration::from_secs(90);
/// A stream that takes longer than this counts as hung.
const STREAM_TIMEOUT: Duration = Duration::from_secs(30);

/// The configuration of one request-sending client.
pub(super) struct ClientSpec {
    pub(super) name: &'static str,
    mode: &'static str,
    /// Whether the client runs in the guest of workload x rather than outside the node.
    pub(super) is_app: bool,
    host: &'static str,
    /// Prefix of the client's request paths.
    path_prefix: &'static str,
    /// Whether the policy allows the client's requests.
    pub(super) is_allowed: bool,
    /// Direction and workload of each audit record expected for a delivered request.
    pub(super) expected_records: &'static [(&'static str, &'static str)],
}

const INGRESS_A: (&str, &str) = ("ingress", "service-a");
const EGRESS_X: (&str, &str) = ("egress", "x");
const EXTERNAL_CLIENT: ClientSpec = ClientSpec {
    name: "keep-alive",
    mode: "keep-alive",
    is_app: false,
    host: "service-a.t.nova",
    path_prefix: "/v1/orders/",
    is_allowed: true,
    expected_records: &[INGRESS_A],
};
const APP_CLIENT: ClientSpec =
    ClientSpec { name: "app", is_app: true, expected_records: &[EGRESS_X, INGRESS_A], ..EXTERNAL_CLIENT };

pub(super) static CLIENTS: [ClientSpec; 7] = [
    EXTERNAL_CLIENT,
    ClientSpec { name: "new", mode: "new", ..EXTERNAL_CLIENT },
    ClientSpec { name: "http2", mode: "http2", ..EXTERNAL_CLIENT },
    ClientSpec { name: "refused", path_prefix: "/v1/secrets/", is_allowed: false, ..EXTERNAL_CLIENT },
    APP_CLIENT,
    ClientSpec { name: "stub", mode: "new", host: "api.stripe.com", expected_records: &[EGRESS_X], ..APP_CLIENT },
    ClientSpec { name: "refused-app", path_prefix: "/v1/secrets/", is_allowed: false, ..APP_CLIENT },
];

/// The results of one client for one round.
pub(super) struct Round {
    pub(super) client: &'static ClientSpec,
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

/// Runs rounds of requests until the deadline.
pub(super) fn run_requests(context: &ChaosContext<'_>, client: &'static ClientSpec) -> anyhow::Result<Vec<Round>> {
    let mut rounds = Vec::new();
    while Instant::now() < context.deadline {
        let started_ms = now_ms();
        let path_prefix = format!("{}{}-{}-", client.path_prefix, client.name, rounds.len());
        let results = match run_round(context, client, &path_prefix) {
            // An app's client dies with its guest.
            Err(error) if client.is_app => Err(format!("{error:#}")),
            outcome => Ok(outcome?.calls),
        };

        if results.is_err() {
            std::thread::sleep(REQUEST_INTERVAL);
        }

        rounds.push(Round { client, path_prefix, span: TimeSpan::since(started_ms), results });
    }

    Ok(rounds)
}

fn run_round(context: &ChaosContext<'_>, client: &ClientSpec, path_prefix: &str) -> anyhow::Result<LoadOutcome> {
    let scheme = if client.is_app { "http" } else { "https" };
    let url = format!("{scheme}://{}{path_prefix}", client.host);

    let pause = REQUEST_INTERVAL.as_millis().to_string();
    let mut args = vec!["load", "--each", "--mode", client.mode, "--seconds", ROUND_SECONDS, "--pause-ms", &pause];
    if client.is_app {
        args.extend(["--url", &url, "--to", PROXY, "--proxy"]);
        return context.node.guest(X).run_client(&args, b"", ROUND_TIMEOUT);
    }

    let to = format!("tcp:{}:443", A.ip);
    let roots = context.node.run_dir.join("svids/bundle.pem").display().to_string();
    args.extend(["--url", &url, "--to", &to, "--roots", &roots]);
    run_client(context.node.net.outside, &args, Some(&context.identity()))
}

/// Runs byte streams in sequence until the deadline, either from outside to service-a or from the app of x to an
/// external host.
pub(super) fn run_streams(context: &ChaosContext<'_>, is_app: bool) -> anyhow::Result<Vec<StreamResult>> {
    let mut streams = Vec::new();
    let base_len = if is_app { 50_000 } else { 10_000 };
    let address = format!("{}:5432", A.ip).parse()?;

    let target = format!("{TCP_FIRST_HOST}:{TCP_FIRST_PORT}");
    let guest = context.node.guest(X);
    while Instant::now() < context.deadline {
        let started_ms = now_ms();
        let bytes = base_len + streams.len();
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
