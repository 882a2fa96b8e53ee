//! Runs the clients, which never retry.
//!
//! Every request has a unique path and every byte stream a length that no recent one has, which identify them in the
//! audit log and at the upstream.

use std::time::{Duration, Instant};

use anyhow::Context;
use nova_programs::load::LoadOutcome;
use nova_programs::now_ms;
use nova_programs::talk::Step;
use nova_programs::tcp_first::GREETING;

use super::clients::{ClientSpec, LIGHT_LOAD, Load, REQUEST_INTERVAL, Round, Route, StreamResult};
use super::context::{ChaosContext, Mode};
use super::history::TimeSpan;
use crate::lab::external::{STRIPE_HOST, TCP_FIRST_HOST, TCP_FIRST_PORT};
use crate::lab::files::A;
use crate::lab::guest::PROXY;
use crate::lab::spawn::run_client;

/// Timeout for a whole round, allowing for a late final request on a busy machine.
const ROUND_TIMEOUT: Duration = Duration::from_secs(90);
/// A stream that takes longer than this counts as hung.
const STREAM_TIMEOUT: Duration = Duration::from_secs(30);
/// Number of lengths of each client's streams. One is used again only after its stream has been checked.
const STREAM_LENGTHS: usize = 5_000;

/// Runs rounds of requests until the deadline.
pub(super) fn run_requests(context: &ChaosContext<'_>, client: ClientSpec) -> anyhow::Result<()> {
    let mut number = 0;
    while Instant::now() < context.deadline {
        let round = run_round(context, client, number)?;
        if round.results.is_err() {
            std::thread::sleep(REQUEST_INTERVAL);
        }

        context.journal().rounds.push(round);
        number += 1;
    }

    Ok(())
}

/// Runs one round of requests. `number` must be unique among the rounds of clients with this name.
pub(super) fn run_round(context: &ChaosContext<'_>, client: ClientSpec, number: usize) -> anyhow::Result<Round> {
    let started_ms = now_ms();
    let path_prefix = format!("{}{}-{number}-", client.path_prefix, client.name);

    let results = match run_load(context, &client, &path_prefix) {
        // An app's client dies with its guest.
        Err(error) if client.route.caller.is_some() => Err(format!("{error:#}")),
        outcome => Ok(outcome?.calls),
    };
    Ok(Round { client, path_prefix, span: TimeSpan::since(started_ms), results })
}

fn run_load(context: &ChaosContext<'_>, client: &ClientSpec, path_prefix: &str) -> anyhow::Result<LoadOutcome> {
    let Route { caller, callee, .. } = client.route;
    let scheme = if caller.is_some() { "http" } else { "https" };
    let host = callee.map_or(STRIPE_HOST.to_owned(), |callee| callee.host());
    let url = format!("{scheme}://{host}{path_prefix}");

    let Load { connections, interval } = if context.mode == Mode::Soak { client.soak_load } else { LIGHT_LOAD };
    let pause = format!("--pause-ms={}", interval.as_millis());
    let clients = format!("--clients={connections}");
    let seconds = format!("--seconds={}", client.round_seconds);

    let mut args = vec!["load", "--each", "--mode", client.mode, "--call", client.call, "--url", &url];
    args.extend([&pause, &clients, &seconds].map(String::as_str));

    if let Some(caller) = caller {
        args.extend(["--to", PROXY, "--proxy"]);
        return context.node.guest(caller).run_client(&args, b"", ROUND_TIMEOUT);
    }

    let callee = callee.context("an external client must call a workload")?;
    let to = format!("tcp:{}:443", callee.ip);
    let roots = context.node.run_dir.join("svids/bundle.pem").display().to_string();
    args.extend(["--to", &to, "--roots", &roots]);
    run_client(context.node.net.outside, &args, Some(&context.identity()))
}

/// Runs byte streams in sequence until the deadline.
pub(super) fn run_streams(context: &ChaosContext<'_>, route: Route) -> anyhow::Result<()> {
    // The two clients' lengths interleave. They are odd, so that a stream that is cut after a full buffer matches none.
    let base_len = if route.caller.is_some() { 10_003 } else { 10_001 };
    let address = format!("{}:5432", A.ip).parse()?;
    let target = format!("{TCP_FIRST_HOST}:{TCP_FIRST_PORT}");

    let mut number = 0;
    while Instant::now() < context.deadline {
        let started_ms = now_ms();
        let bytes = base_len + 4 * (number % STREAM_LENGTHS);
        let mut script = vec![Step::ReadUntil(GREETING.into()), Step::SendZeros(bytes), Step::Shutdown, Step::ReadAll];

        let outcome = if let Some(caller) = route.caller {
            script.insert(0, Step::Send(format!("CONNECT {target} HTTP/1.1\r\nHost: {target}\r\n\r\n")));
            context.node.guest(caller).run_script(PROXY, &script, STREAM_TIMEOUT).map_err(|error| format!("{error:#}"))
        } else {
            Ok(context.node.net.run_script_from_outside(address, &script, STREAM_TIMEOUT)?)
        };

        let is_complete =
            outcome.as_ref().is_ok_and(|outcome| outcome.received.ends_with(&format!("bye after {bytes} bytes\n")));
        let end = outcome.map(|outcome| outcome.end);
        let span = TimeSpan::since(started_ms);
        context.journal().streams.push(StreamResult { route, bytes: bytes as u64, span, is_complete, end });

        number += 1;
        std::thread::sleep(REQUEST_INTERVAL);
    }

    Ok(())
}
