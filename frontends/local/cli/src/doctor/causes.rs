//! The problems that a running node can have, with their remedies. docs/operations/troubleshooting.md lists them all.

use nova_proto::admin::ProblemCode;

use super::Status::{self, Fail, Note, Warn};

/// A kind of problem.
pub(super) struct Cause {
    /// The stable identifier in the output.
    pub(super) id: &'static str,
    pub(super) status: Status,
    /// The remedy. `{start}` and `{log}` stand for the daemon's commands, and `{subject}` for the affected object.
    pub(super) fix: &'static str,
    /// The remedy on the local node, if it differs because `nova` generates the configuration.
    pub(super) local_fix: Option<&'static str>,
    /// Prefixes of the IDs of the problems that follow from this one.
    pub(super) explains: &'static [&'static str],
}

const RENEW: &str = "nova renews it while the node runs: check the clock, run `nova node start`, and read {log}";
const POLICY_SYMPTOMS: &[&str] = &["policy.expir", "policy.inactive", "endpoint.no_policy"];

/// A cause comes before its symptoms, and this is also the order of the output.
pub(super) const CAUSES: &[Cause] = &[
    fail("access.denied", "run `sudo nova doctor`, or join the group that owns the socket")
        .explains(&["config.unreadable"]),
    fail("config.invalid", "correct {subject}; the supervisor cannot start or restart until then").explains(&[
        "supervisor.down",
        "supervisor.unknown",
        "agent.no_supervisor",
    ]),
    warn("config.unreadable", "check the path {subject}, or run `sudo nova doctor`").explains(&["supervisor.unknown"]),
    fail("supervisor.unknown", "pass its admin socket with --socket"),
    fail("disk.full", "free space on the disk of the audit log, for example by archiving rotated logs")
        .locally("free space with `nova rm -f`, `nova volume rm` or `nova rmi`")
        .explains(&["disk.low", "audit.", "policy.store", "policy.inactive", "endpoint.no_"]),
    fail("node.down", "nova node start").explains(&[
        "agent.",
        "supervisor.down",
        "policy.expir",
        "policy.inactive",
        "svid.",
    ]),
    fail("agent.down", "{start}; if it exits again, read {log}").explains(&["agent.disconnected"]),
    fail("agent.hung", "kill -KILL {subject}; if it does not restart, {start}")
        .locally("kill -KILL {subject}; {start}")
        .explains(&["agent.disconnected"]),
    fail("supervisor.down", "read {log} for the cause, then {start}").explains(&["agent.no_supervisor", "app.blocked"]),
    fail("supervisor.hung", "kill -KILL {subject}; if it does not restart, {start}")
        .explains(&["agent.no_supervisor", "app.blocked"]),
    fail("admin.failed", "check that this is an admin socket, and that nova and the daemon are of the same release"),
    fail("agent.disconnected", "start the node agent, or set [endpoints] control to its socket")
        .explains(&["agent.no_supervisor"]),
    warn("clock.skew", "synchronize the clocks of this node and of the machine in the message, for example with NTP")
        .locally("check this host's clock"),
    fail("spire.unavailable", "start the SPIRE agent, and check that [identity] socket is its admin_socket_path")
        .explains(&["svid.", "identity.", "app.blocked"]),
    fail("spire.unauthorized", "register the supervisor in SPIRE, and add its ID to the agent's authorized_delegates")
        .explains(&["svid.", "identity.", "app.blocked"]),
    fail("identity.invalid", "correct the trust bundle, CRL or [identity] setting that the message names"),
    fail(
        "policy.wrong_key",
        "sign the bundle with a key in [policy] keys (nova-policy bundle build --key FILE --key-id ID), or add the \
         new public key to that file",
    )
    .locally("restore key.pem and policy/keys.json in NOVA_HOME/node from the same backup")
    .explains(POLICY_SYMPTOMS),
    fail("policy.unreachable", "start the bundle server, or correct [policy] url").explains(POLICY_SYMPTOMS),
    fail("policy.store", "make [policy] store writable by the supervisor's user").explains(POLICY_SYMPTOMS),
    fail("policy.rejected", "publish a corrected bundle; `nova-supervisor policy` shows whether it is accepted")
        .locally(RENEW)
        .explains(POLICY_SYMPTOMS),
    fail("policy.expired", "check the clock, then publish a new bundle with `nova-policy bundle build`")
        .locally(RENEW)
        .explains(&["policy.inactive", "endpoint.no_policy"]),
    warn(
        "policy.expiring",
        "run `nova-policy bundle build` now, and `nova-policy controller` to renew bundles in time",
    )
    .locally(RENEW),
    fail("policy.inactive", "publish a bundle for this node with `nova-policy bundle build`")
        .locally(RENEW)
        .explains(&["endpoint.no_policy"]),
    fail("audit.unwritable", "make the directory of [audit] file writable by the supervisor's user")
        .explains(&["endpoint.no_audit"]),
    fail("dns.failing", "restore the DNS server or the route to it, or correct [resolver] servers and restart")
        .locally("check this host's network, and the name servers in /etc/resolv.conf"),
    fail("vault.unavailable", "start or unseal Vault, and check [credentials] vault and the login")
        .explains(&["credential."]),
    fail("credential.invalid", "correct the credential that the message names").explains(&["credential.missing"]),
    fail("credential.missing", "store {subject} in [credentials] dir with mode 0600, or in Vault")
        .locally("run the workload again with its --secret"),
    fail("svid.missing", "register the workload in SPIRE, or put a valid certificate and key in [identity] dir")
        .locally(RENEW)
        .explains(&["svid.expiring", "app.blocked"]),
    warn("svid.expiring", "check that the SPIRE server is running, or renew the files in [identity] dir")
        .locally(RENEW),
    fail("route.missing", "add the route in the supervisor's network namespace, or set [routes] mode = \"managed\""),
    fail("endpoints.invalid", "correct the file; `nova-agent check` validates placements"),
    fail(
        "agent.no_supervisor",
        "start the supervisor, and set its [endpoints] control to the agent's --control-socket",
    )
    .locally("read {log}"),
    fail("agent.not_ready", "provide what the message names; {log} has details"),
    fail("endpoint.no_policy", "publish a bundle whose --workloads file includes {subject}").explains(&["app.blocked"]),
    warn("endpoint.port_mismatch", "give the port one name in the node agent's endpoint and in the workload table")
        .locally("wait; if it persists, read {log}"),
    fail("endpoint.no_audit", "free space on the disk of the audit log"),
    fail("endpoint.failed", "look up the reason {subject} in docs/reference/phases.md"),
    fail("app.exited", "read the pod's logs for the cause, then `nova-agent restart {subject}`")
        .locally("nova logs {subject}; nova start {subject}  # runs its command again"),
    fail("app.down", "restart the app of {subject}, and check that it listens on its target_port")
        .locally("nova logs {subject}; nova restart {subject}  # runs its command again"),
    fail("app.blocked", "correct what the message names, then `nova-agent restart {subject}`")
        .locally("nova restart {subject}  # runs its command again"),
    warn("app.starting", "wait; if it persists, check that the app of {subject} listens on its target_port")
        .locally("wait; if it persists, read `nova logs {subject}`"),
    fail("supervisor.not_ready", "follow the message; {log} has details"),
    warn("disk.low", "free space on the disk of the audit log, for example by archiving rotated logs")
        .locally("free space with `nova rm`, `nova volume rm` or `nova rmi`"),
    warn("supervisor.warning", "follow the message; {log} has details"),
    Cause { status: Note, ..warn("supervisor.settings", "") },
];

/// Returns the ID of a problem that `ready` reports, if it has a specific one.
pub(super) fn id_of(code: ProblemCode) -> Option<&'static str> {
    Some(match code {
        ProblemCode::DiskFull => "disk.full",
        ProblemCode::DiskLow => "disk.low",
        ProblemCode::AuditUnwritable => "audit.unwritable",
        ProblemCode::PolicyInactive => "policy.inactive",
        ProblemCode::PolicyWrongKey => "policy.wrong_key",
        ProblemCode::PolicyUnreachable => "policy.unreachable",
        ProblemCode::PolicyStore => "policy.store",
        ProblemCode::PolicyExpired => "policy.expired",
        ProblemCode::PolicyExpiring => "policy.expiring",
        ProblemCode::PolicyRejected => "policy.rejected",
        ProblemCode::ClockSkew => "clock.skew",
        ProblemCode::PortMismatch => "endpoint.port_mismatch",
        ProblemCode::SpireUnavailable => "spire.unavailable",
        ProblemCode::SpireUnauthorized => "spire.unauthorized",
        ProblemCode::IdentityInvalid => "identity.invalid",
        ProblemCode::SvidExpiring => "svid.expiring",
        ProblemCode::DnsFailing => "dns.failing",
        ProblemCode::VaultUnavailable => "vault.unavailable",
        ProblemCode::CredentialInvalid => "credential.invalid",
        ProblemCode::AgentDisconnected => "agent.disconnected",
        ProblemCode::EndpointsInvalid => "endpoints.invalid",
        ProblemCode::SupervisorUnavailable => "agent.no_supervisor",
        ProblemCode::LabSettings => "supervisor.settings",
        _ => return None,
    })
}

const fn fail(id: &'static str, fix: &'static str) -> Cause {
    Cause { id, status: Fail, fix, local_fix: None, explains: &[] }
}

const fn warn(id: &'static str, fix: &'static str) -> Cause {
    Cause { status: Warn, ..fail(id, fix) }
}

impl Cause {
    const fn locally(self, fix: &'static str) -> Self {
        Self { local_fix: Some(fix), ..self }
    }

    const fn explains(self, explains: &'static [&'static str]) -> Self {
        Self { explains, ..self }
    }
}

#[cfg(test)]
mod tests {
    use super::*;

    #[test]
    fn causes_precede_their_symptoms() {
        for (index, cause) in CAUSES.iter().enumerate() {
            for prefix in cause.explains {
                let matches = |other: &Cause| other.id.starts_with(prefix);
                assert!(CAUSES.iter().position(matches).is_some_and(|first| first > index), "{}: {prefix}", cause.id);
            }
        }
    }

    #[test]
    fn every_code_has_a_cause() {
        for id in <ProblemCode as strum::VariantArray>::VARIANTS.iter().copied().filter_map(id_of) {
            assert!(CAUSES.iter().any(|cause| cause.id == id), "{id}");
        }
    }

    #[test]
    fn every_cause_is_documented() {
        let page = include_str!("../../../../../docs/operations/troubleshooting.md");
        for cause in CAUSES {
            assert!(page.contains(&format!("`{}`", cause.id)), "{}", cause.id);
        }
    }
}
