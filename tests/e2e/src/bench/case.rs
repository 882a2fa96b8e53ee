//! Benchmark cases and the proxy configurations that each one compares.

use super::target::Target;

/// A load pattern, measured against several proxy configurations.
pub(super) struct Case {
    /// Identifier used by `--case` and in JSON output.
    pub(super) id: &'static str,
    pub(super) title: &'static str,
    /// Number of concurrent clients.
    pub(super) clients: usize,
    pub(super) pattern: Pattern,
    /// The first row is the baseline for the others.
    pub(super) rows: Vec<Row>,
}

/// The traffic that clients generate.
#[derive(Debug, Clone, Copy, PartialEq, Eq)]
pub(super) enum Pattern {
    /// Sequential requests on persistent connections.
    KeepAlive,
    /// A new connection for every request.
    ConnectionPerRequest,
    /// Endless response bodies, counted in MiB.
    Download,
    /// Endless request bodies, counted in MiB.
    Upload,
}

/// One route through one proxy.
pub(super) struct Row {
    pub(super) name: &'static str,
    /// Index into the testbed's proxies.
    pub(super) proxy: usize,
    /// Whether traffic passes through the muxer and the relay.
    pub(super) relayed: bool,
    pub(super) target: Target,
    /// Requests on the same route that the proxy must deny.
    pub(super) denied: Vec<(Target, Denial)>,
    /// The `kind` of audit record expected for every counted operation.
    pub(super) audit_kind: Option<&'static str>,
}

/// The expected form of a denial.
#[derive(Debug, Clone, Copy, PartialEq, Eq)]
pub(super) enum Denial {
    /// A 403 response or a closed connection.
    ForbiddenOrClosed,
    /// The connection is never established.
    ConnectFails,
}

impl Pattern {
    /// Returns the unit of the result columns.
    pub(super) fn unit(self) -> &'static str {
        match self {
            Self::KeepAlive | Self::ConnectionPerRequest => "request",
            Self::Download | Self::Upload => "MiB",
        }
    }
}
