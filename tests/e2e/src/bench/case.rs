//! Benchmark cases and the proxy configurations that each one compares.

use super::Args;
use super::table::Table;
use super::target::Target;
use super::testbed::Proxy;

/// Name of the row with the path that users get: through the relay, on a framed link.
pub(super) const NOVA: &str = "nova";
pub(super) const NOVA_UNFRAMED: &str = "nova, unframed";
/// Name of the row in which the app terminates an unframed link itself, so that there is one hop.
pub(super) const NOVA_NO_RELAY: &str = "nova, no relay";
pub(super) const HAPROXY: &str = "HAProxy";
pub(super) const TWO_HAPROXIES: &str = "two HAProxies";
pub(super) const TWO_ENVOYS: &str = "two Envoys";
pub(super) const NGINX: &str = "nginx";
pub(super) const ENVOY: &str = "Envoy";
pub(super) const GHOSTUNNEL: &str = "Ghostunnel";

/// A group of cases, and a section of the report.
pub(super) struct Suite {
    pub(super) name: &'static str,
    /// Introduction to the section, in Markdown.
    pub(super) description: &'static str,
    pub(super) cases: &'static [Case],
}

/// A measurement that produces one table.
pub(super) struct Case {
    /// Identifier used by `--case` and in JSON output.
    pub(super) id: &'static str,
    pub(super) title: &'static str,
    pub(super) run: fn(&Args) -> anyhow::Result<Table>,
}

/// The traffic that clients generate.
#[derive(Debug, Clone, Copy, PartialEq, Eq)]
pub(super) enum Pattern {
    /// Sequential requests on persistent connections.
    KeepAlive,
    /// This many requests per second on persistent connections, scheduled regardless of the responses.
    FixedRate(u32),
    /// Concurrent unary calls on each connection.
    Grpc,
    /// A new connection for every request.
    ConnectionPerRequest,
    /// Endless response bodies, counted in MiB.
    Download,
    /// Endless request bodies, counted in MiB.
    Upload,
    /// Endless streams of server-sent events, counted in events.
    Events,
}

/// A load on one route through one proxy.
#[derive(Clone)]
pub(super) struct Row {
    pub(super) name: &'static str,
    /// The quantity that the case varies, if any.
    pub(super) parameter: Option<u32>,
    /// Name of the row, with the same parameter, that ratios refer to.
    pub(super) baseline: &'static str,
    pub(super) proxy: Proxy,
    pub(super) pattern: Pattern,
    pub(super) connections: usize,
    pub(super) target: Target,
    /// Requests on the same route that the proxy must deny.
    pub(super) denied: Vec<(Target, Denial)>,
    /// The `kind` of audit record that the supervisor must write for every operation.
    pub(super) audit_kind: Option<&'static str>,
    /// Whether to report new upstream connections.
    pub(super) counts_dials: bool,
}

/// The expected form of a denial.
#[derive(Debug, Clone, Copy, PartialEq, Eq)]
pub(super) enum Denial {
    /// A 403 response or a closed connection.
    ForbiddenOrClosed,
    /// The connection is never established.
    ConnectFails,
}

impl Row {
    /// Creates a row of keep-alive requests on 64 connections.
    pub(super) fn new(
        name: &'static str,
        baseline: &'static str,
        proxy: &Proxy,
        target: Target,
        denied: Vec<(Target, Denial)>,
    ) -> Self {
        let proxy = proxy.clone();
        let pattern = Pattern::KeepAlive;
        let audit_kind = Some("request");
        Self {
            name,
            parameter: None,
            baseline,
            proxy,
            pattern,
            connections: 64,
            target,
            denied,
            audit_kind,
            counts_dials: false,
        }
    }
}
