//! Who calls, and what they write down. Nobody tries anything twice.
//!
//! Each request has a path of its own, and each stream of bytes a length of its own: by these they are found again in the audit log and
//! at the other side.

use std::time::{Duration, Instant};

use anyhow::Context;

use super::history::Span;
use super::scene::Scene;
use crate::lab::files::{A, X};
use crate::lab::pki::Handover;
use crate::lab::spawn::{command, run};
use crate::lab::world::{TCP_FIRST_HOST, TCP_FIRST_PORT};
use crate::programs::load::{Call, Outcome};
use crate::programs::now_ms;
use crate::programs::talk::Step;
use crate::programs::tcp_first::GREETING;

/// Callers are started anew after so many seconds, with the identity and the roots of that moment.
const ROUND: &str = "5";
/// Between two requests of a caller: few enough that two cores have time for everything else.
const PAUSE: Duration = Duration::from_millis(150);
/// A round, with a last request that is late, on a busy machine.
const LIMIT: Duration = Duration::from_secs(90);
/// What takes longer than this hangs.
const PATIENCE: Duration = Duration::from_secs(30);
/// Where apps find their proxy.
const PROXY: &str = "tcp:127.0.0.1:3128";

/// Somebody who sends requests.
pub(super) struct Caller {
    pub(super) name: &'static str,
    way: &'static str,
    /// It is the app of x; otherwise somebody outside.
    pub(super) is_app: bool,
    host: &'static str,
    /// What its paths begin with.
    begin: &'static str,
    /// Whether a rule allows them.
    pub(super) is_allowed: bool,
    /// Direction and workload of each record that a request has if it arrives.
    pub(super) records: &'static [(&'static str, &'static str)],
}

const AT_A: (&str, &str) = ("ingress", "service-a");
const OF_X: (&str, &str) = ("egress", "x");
const OUTSIDE: Caller = Caller {
    name: "kept",
    way: "kept",
    is_app: false,
    host: "service-a.t.nova",
    begin: "/v1/orders/",
    is_allowed: true,
    records: &[AT_A],
};
const APP: Caller = Caller { name: "app", is_app: true, records: &[OF_X, AT_A], ..OUTSIDE };

/// All of them.
pub(super) static CALLERS: [Caller; 7] = [
    OUTSIDE,
    Caller { name: "new", way: "new", ..OUTSIDE },
    Caller { name: "http2", way: "http2", ..OUTSIDE },
    Caller { name: "refused", begin: "/v1/secrets/", is_allowed: false, ..OUTSIDE },
    APP,
    Caller { name: "stub", way: "new", host: "api.stripe.com", records: &[OF_X], ..APP },
    Caller { name: "refused-app", begin: "/v1/secrets/", is_allowed: false, ..APP },
];

/// What a caller wrote down of its requests of some seconds.
pub(super) struct Round {
    pub(super) caller: &'static Caller,
    /// What the paths of its requests begin with, and no others.
    pub(super) paths: String,
    pub(super) span: Span,
    /// Or why there is nothing: it ended with its guest.
    pub(super) calls: Result<Vec<Call>, String>,
}

/// A stream of bytes.
pub(super) struct Stream {
    pub(super) is_app: bool,
    /// What was sent; no other stream has the same length.
    pub(super) bytes: u64,
    pub(super) span: Span,
    /// Whether everything came back.
    pub(super) is_whole: bool,
    /// How it ended, or why nobody knows: its caller ended with its guest.
    pub(super) end: Result<String, String>,
}

/// What all callers wrote down.
#[derive(Default)]
pub(super) struct Journal {
    pub(super) rounds: Vec<Round>,
    pub(super) streams: Vec<Stream>,
}

/// Sends requests, round after round.
pub(super) fn keep_calling(scene: &Scene<'_>, caller: &'static Caller) -> anyhow::Result<Vec<Round>> {
    let mut rounds = Vec::new();
    while Instant::now() < scene.until {
        let (from, paths) = (now_ms(), format!("{}{}-{}-", caller.begin, caller.name, rounds.len()));
        let calls = if caller.is_app {
            from_guest(scene, caller, &paths).map_err(|error| format!("{error:#}"))
        } else {
            Ok(from_outside(scene, caller, &paths)?)
        };
        if calls.is_err() {
            std::thread::sleep(PAUSE);
        }
        rounds.push(Round { caller, paths, span: Span::since(from), calls });
    }
    Ok(rounds)
}

fn from_outside(scene: &Scene<'_>, caller: &Caller, paths: &str) -> anyhow::Result<Vec<Call>> {
    let (me, url) = (std::env::current_exe()?.display().to_string(), format!("https://{}{paths}", caller.host));
    let (to, roots) = (format!("tcp:{}:443", A.ip), scene.node.run.join("svids/bundle.pem").display().to_string());
    let handover = Handover::new(&scene.identity())?;
    let (number, pause) = (handover.number().to_string(), PAUSE.as_millis().to_string());
    let mut argv = vec![me.as_str()];
    argv.extend(load(caller, &url, &pause));
    argv.extend(["--to", &to, "--roots", &roots, "--identity-fd", &number]);
    let output = run(&mut command(scene.node.net.outside, argv)?)?;
    Ok(serde_json::from_slice::<Outcome>(&output.stdout)?.calls)
}

fn from_guest(scene: &Scene<'_>, caller: &Caller, paths: &str) -> anyhow::Result<Vec<Call>> {
    let (url, pause) = (format!("http://{}{paths}", caller.host), PAUSE.as_millis().to_string());
    let mut argv = vec!["nova-lab"];
    argv.extend(load(caller, &url, &pause));
    argv.extend(["--to", PROXY, "--proxy"]);
    let ended = scene.node.guest(X).exec(&argv, b"", LIMIT)?;
    let outcome: Outcome = serde_json::from_str(&ended.stdout).with_context(|| ended.stderr)?;
    Ok(outcome.calls)
}

fn load<'a>(caller: &Caller, url: &'a str, pause: &'a str) -> [&'a str; 10] {
    ["load", "--each", "--way", caller.way, "--seconds", ROUND, "--pause-ms", pause, "--url", url]
}

/// Opens streams of bytes, one after the other: from outside to the app of service-a, or from the app of x to a host outside.
pub(super) fn keep_talking(scene: &Scene<'_>, is_app: bool) -> anyhow::Result<Vec<Stream>> {
    let (mut streams, first) = (Vec::new(), if is_app { 50_000 } else { 10_000 });
    let address = format!("{}:5432", A.ip).parse()?;
    let (target, guest) = (format!("{TCP_FIRST_HOST}:{TCP_FIRST_PORT}"), scene.node.guest(X));
    while Instant::now() < scene.until {
        let (from, bytes) = (now_ms(), first + streams.len());
        let mut script = vec![Step::ReadUntil(GREETING.into()), Step::SendZeros(bytes), Step::Shutdown, Step::ReadAll];
        let outcome = if is_app {
            script.insert(0, Step::Send(format!("CONNECT {target} HTTP/1.1\r\nHost: {target}\r\n\r\n")));
            guest.talk(PROXY, &script, PATIENCE).map_err(|error| format!("{error:#}"))
        } else {
            Ok(scene.node.talk_from_outside(address, &script, PATIENCE)?)
        };
        let is_whole =
            outcome.as_ref().is_ok_and(|outcome| outcome.received.ends_with(&format!("bye after {bytes} bytes\n")));
        let end = outcome.map(|outcome| outcome.end);
        streams.push(Stream { is_app, bytes: bytes as u64, span: Span::since(from), is_whole, end });
        std::thread::sleep(PAUSE);
    }
    Ok(streams)
}
