//! The response to `ready`, and the codes of the problems that it reports.

use std::fmt;

use serde::{Deserialize, Serialize};

/// The readiness of a daemon.
#[derive(Debug, Clone, PartialEq, Eq, Serialize, Deserialize)]
pub struct Readiness {
    /// Whether all checks pass.
    pub ready: bool,
    /// The state of each required component.
    pub checks: Vec<ReadinessCheck>,
    /// Problems that do not prevent the daemon from serving.
    pub warnings: Vec<Problem>,
}

impl Readiness {
    /// Summarizes the results of a daemon's checks.
    pub fn new(checks: Vec<ReadinessCheck>, warnings: Vec<Problem>) -> Self {
        Self { ready: checks.iter().all(|check| check.ok), checks, warnings }
    }

    /// Returns the problems of the failed checks.
    pub fn failures(&self) -> impl Iterator<Item = &Problem> {
        self.checks.iter().filter_map(|check| check.problem.as_ref())
    }
}

/// The state of one required component.
#[derive(Debug, Clone, PartialEq, Eq, Serialize, Deserialize)]
pub struct ReadinessCheck {
    /// The component's name.
    pub name: String,
    /// Whether the check passes.
    pub ok: bool,
    /// The cause, if it fails.
    #[serde(flatten)]
    pub problem: Option<Problem>,
}

impl ReadinessCheck {
    /// Creates a check that passes unless there is a problem.
    pub fn new(name: impl Into<String>, problem: Option<Problem>) -> Self {
        Self { name: name.into(), ok: problem.is_none(), problem }
    }
}

/// A failed check or a warning.
#[derive(Debug, Clone, PartialEq, Eq, Serialize, Deserialize)]
pub struct Problem {
    /// The category, for programs.
    pub code: ProblemCode,
    /// The description and remedy, for operators.
    pub message: String,
}

impl Problem {
    /// Creates a problem with a specific code.
    pub fn new(code: ProblemCode, message: impl Into<String>) -> Self {
        Self { code, message: message.into() }
    }

    /// Creates a problem that no program needs to recognize. A warning should have a code instead, for alerts.
    pub fn other(message: impl Into<String>) -> Self {
        Self::new(ProblemCode::Other, message)
    }
}

impl fmt::Display for Problem {
    fn fmt(&self, f: &mut fmt::Formatter<'_>) -> fmt::Result {
        f.write_str(&self.message)
    }
}

/// The category of a [`Problem`], and the label of the metric `nova_warning`.
#[derive(Debug, Clone, Copy, Default, PartialEq, Eq, Serialize, Deserialize, strum::Display, strum::VariantArray)]
#[strum(serialize_all = "snake_case")]
#[serde(rename_all = "snake_case")]
pub enum ProblemCode {
    /// The audit log's disk is full.
    DiskFull,
    /// The audit log's disk will soon be full.
    DiskLow,
    /// The audit log cannot be written for another reason.
    AuditUnwritable,
    /// No policy is active.
    PolicyInactive,
    /// The last bundle is not signed by a trusted key.
    PolicyWrongKey,
    /// The bundle server does not respond.
    PolicyUnreachable,
    /// The last bundle could not be stored.
    PolicyStore,
    /// The active or the last bundle has expired.
    PolicyExpired,
    /// The active bundle is overdue for renewal.
    PolicyExpiring,
    /// The last bundle was rejected for another reason.
    PolicyRejected,
    /// The node's clock differs from that of the bundle's signer or server.
    ClockSkew,
    /// An endpoint has a port that the bundle does not list under that name.
    PortMismatch,
    /// The SPIRE agent does not respond.
    SpireUnavailable,
    /// The supervisor is not a delegate of the SPIRE agent.
    SpireUnauthorized,
    /// A trust bundle or revocation list is unusable.
    IdentityInvalid,
    /// An SVID is overdue for renewal.
    SvidExpiring,
    /// The name servers do not respond.
    DnsFailing,
    /// Vault does not respond, or rejects the login.
    VaultUnavailable,
    /// A credential is unusable.
    CredentialInvalid,
    /// The supervisor is not connected to the node agent.
    AgentDisconnected,
    /// The node agent lacks a working network or syscall supervisor.
    SupervisorUnavailable,
    /// The endpoints or placements file was rejected.
    EndpointsInvalid,
    /// An endpoint does not serve as specified. The endpoint list has the reason.
    EndpointStatus,
    /// A setting is unsafe outside a lab.
    LabSettings,
    /// The audit log cannot be rotated or pruned.
    AuditMaintenance,
    /// A workload's calls are delayed, because it exceeds its share of the audit log.
    AuditThrottled,
    /// A workload's repeated calls are only counted, because it exceeds its share of the audit log.
    AuditSummarized,
    /// A tenant is in audit mode.
    AuditMode,
    /// An SVID is valid for longer than `max_ttl`.
    SvidTooLong,
    /// A server certificate or an interception CA has expired, or soon will.
    CertificateExpiring,
    /// A token issuer's keys cannot be refreshed.
    TokenKeysUnavailable,
    /// Keys or credentials may be swapped to disk.
    MemoryUnlocked,
    /// No name server or host is configured.
    ResolverMissing,
    /// The node agent's address table is missing, empty or incomplete.
    AddressesMissing,
    /// The system's CAs are unusable.
    WebRootsMissing,
    /// A guest has never connected to this instance.
    GuestNotConnected,
    /// The socket broker does not respond.
    BrokerUnavailable,
    /// The route helper has exited.
    RouteHelperExited,
    /// `net.ipv4.tcp_migrate_req` is 0.
    TcpMigrationOff,
    /// The metrics server cannot use its address.
    MetricsUnavailable,
    /// The daemon runs without Landlock.
    LandlockMissing,
    /// A watched path now leads outside the sandbox.
    FileOutsideSandbox,
    /// A changed file was rejected.
    ReloadFailed,
    /// A syscall profile is not used.
    ProfileIgnored,
    /// An app has no syscall profile.
    ProfileMissing,
    /// Syscalls are recorded instead of denied.
    RecordMode,
    /// Any other problem. Also stands for the codes of later releases.
    #[default]
    #[serde(other)]
    Other,
}

impl ProblemCode {
    /// Every code.
    pub const ALL: &[Self] = <Self as strum::VariantArray>::VARIANTS;
}
