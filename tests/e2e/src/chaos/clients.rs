//! The clients of the chaos test, and the journal of their results.

use std::time::Duration;

use nova_programs::load::RequestResult;

use super::history::TimeSpan;
use crate::lab::files::{A, Workload, X};

/// Delay between a client's requests, chosen so that debug builds do not saturate a two-core machine.
pub(super) const REQUEST_INTERVAL: Duration = Duration::from_millis(150);

/// The parts of the node on which a call depends.
#[derive(Clone, Copy)]
pub(super) struct Route {
    /// The workload in whose guest the client runs, or `None` if it runs outside the node.
    pub(super) caller: Option<Workload>,
    /// The workload that it calls, or `None` for an external upstream.
    pub(super) callee: Option<Workload>,
    /// ID of the rule that lets the two connect.
    pub(super) rule: &'static str,
    pub(super) is_tls: bool,
}

/// The configuration of one request-sending client.
#[derive(Clone, Copy)]
pub(super) struct ClientSpec {
    pub(super) name: &'static str,
    /// The values of `--mode` and `--call` for `nova-lab load`.
    pub(super) mode: &'static str,
    pub(super) call: &'static str,
    pub(super) route: Route,
    /// Prefix of the client's request paths.
    pub(super) path_prefix: &'static str,
    /// Whether the policy allows the client's requests.
    pub(super) is_allowed: bool,
    /// Whether the supervisor adds a credential to them.
    pub(super) has_credential: bool,
    /// Length of a round. Each round starts a new client process with the current identity and trust bundle.
    pub(super) round_seconds: u32,
    /// The load in a soak run. Other runs use [`LIGHT_LOAD`].
    pub(super) soak_load: Load,
}

/// The amount of traffic from one client.
#[derive(Clone, Copy)]
pub(super) struct Load {
    pub(super) connections: u32,
    /// Delay between the requests on each connection.
    pub(super) interval: Duration,
}

/// A place where a supervisor decides and records a request.
#[derive(Clone, Copy)]
pub(super) struct Hop {
    pub(super) direction: &'static str,
    pub(super) workload: &'static str,
}

pub(super) const LIGHT_LOAD: Load = Load { connections: 1, interval: REQUEST_INTERVAL };
/// For requests that cost several times as much as others: handshakes, uploads and streams.
const MEDIUM_LOAD: Load = Load { connections: 2, interval: Duration::from_millis(200) };
const HEAVY_LOAD: Load = Load { connections: 14, interval: Duration::from_millis(20) };

const FROM_OUTSIDE: Route = Route { caller: None, callee: Some(A), rule: "partner-to-a", is_tls: true };
const FROM_APP: Route = Route { caller: Some(X), rule: "x-to-a", ..FROM_OUTSIDE };
const TO_STUB: Route = Route { callee: None, rule: "x-to-stub", ..FROM_APP };
const WITH_CREDENTIAL: Route = Route { caller: Some(A), rule: "a-to-stub", ..TO_STUB };

/// The routes of the two clients that send byte streams.
pub(super) const STREAM_ROUTES: [Route; 2] = [
    Route { rule: "outside-to-a-raw", is_tls: false, ..FROM_OUTSIDE },
    Route { rule: "x-to-db", is_tls: false, ..TO_STUB },
];

const EXTERNAL_CLIENT: ClientSpec = ClientSpec {
    name: "keep-alive",
    mode: "keep-alive",
    call: "get",
    route: FROM_OUTSIDE,
    path_prefix: "/v1/orders/",
    is_allowed: true,
    has_credential: false,
    round_seconds: 5,
    soak_load: MEDIUM_LOAD,
};
const APP_CLIENT: ClientSpec = ClientSpec { name: "app", route: FROM_APP, ..EXTERNAL_CLIENT };
const UPLOAD: ClientSpec = ClientSpec { name: "upload", call: "upload", path_prefix: "/v1/orders/echo/", ..APP_CLIENT };
const GRPC: ClientSpec = ClientSpec { name: "grpc", mode: "http2", call: "stream", ..APP_CLIENT };
const CREDENTIAL: ClientSpec =
    ClientSpec { name: "credential", route: WITH_CREDENTIAL, has_credential: true, ..EXTERNAL_CLIENT };

/// The clients that run all the time.
pub(super) const CLIENTS: [ClientSpec; 13] = [
    ClientSpec { soak_load: HEAVY_LOAD, ..EXTERNAL_CLIENT },
    ClientSpec { name: "new", mode: "new", ..EXTERNAL_CLIENT },
    ClientSpec { name: "http2", mode: "http2", soak_load: HEAVY_LOAD, ..EXTERNAL_CLIENT },
    ClientSpec { name: "refused", path_prefix: "/v1/secrets/", is_allowed: false, ..EXTERNAL_CLIENT },
    ClientSpec { soak_load: HEAVY_LOAD, ..APP_CLIENT },
    ClientSpec { name: "stub", mode: "new", route: TO_STUB, ..APP_CLIENT },
    ClientSpec { name: "refused-app", path_prefix: "/v1/secrets/", is_allowed: false, ..APP_CLIENT },
    ClientSpec { soak_load: HEAVY_LOAD, ..CREDENTIAL },
    UPLOAD,
    ClientSpec { name: "upload-http2", mode: "http2", route: FROM_OUTSIDE, ..UPLOAD },
    GRPC,
    ClientSpec { name: "grpc-outside", route: FROM_OUTSIDE, ..GRPC },
    ClientSpec { name: "grpc-slow", call: "slow-stream", soak_load: HEAVY_LOAD, ..GRPC },
];

impl ClientSpec {
    /// Returns the clients that run once for a short-lived workload. Its rules are never revoked.
    pub(super) fn for_job(job: Workload) -> [Self; 3] {
        let brief = Self { round_seconds: 1, ..EXTERNAL_CLIENT };
        let to_job = Route { caller: None, callee: Some(job), rule: job.id, is_tls: true };
        [
            Self { name: "outside-to-job", route: to_job, ..brief },
            Self { name: "app-to-job", route: Route { caller: Some(X), ..to_job }, ..brief },
            Self { name: "job", route: Route { caller: Some(job), callee: Some(A), ..to_job }, ..brief },
        ]
    }

    /// Returns the hops of a delivered request, in order.
    pub(super) fn hops(&self) -> impl Iterator<Item = Hop> + use<> {
        let egress = self.route.caller.map(|caller| Hop { direction: "egress", workload: caller.id });
        let ingress = self.route.callee.map(|callee| Hop { direction: "ingress", workload: callee.id });
        egress.into_iter().chain(ingress)
    }

    /// Returns whether a supervisor may send one of the client's requests twice (RFC 9110, section 9.2.2).
    pub(super) fn is_idempotent(&self) -> bool {
        self.call == "get"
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
    pub(super) route: Route,
    /// Number of bytes sent.
    pub(super) bytes: u64,
    pub(super) span: TimeSpan,
    /// Whether the server acknowledged every byte.
    pub(super) is_complete: bool,
    /// The way the stream ended, or an error if the client was killed with its guest.
    pub(super) end: Result<String, String>,
}

/// The results that have not been checked yet.
#[derive(Default)]
pub(super) struct Journal {
    pub(super) rounds: Vec<Round>,
    pub(super) streams: Vec<StreamResult>,
}

impl Journal {
    /// Removes and returns the results that ended before `time_ms`.
    pub(super) fn take_before(&mut self, time_ms: u64) -> Self {
        Self {
            rounds: self.rounds.extract_if(.., |round| round.span.end_ms < time_ms).collect(),
            streams: self.streams.extract_if(.., |stream| stream.span.end_ms < time_ms).collect(),
        }
    }
}
