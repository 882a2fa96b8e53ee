//! Queries a node's daemons, and traces the problems that they report to their root causes.

use std::io::ErrorKind;
use std::os::unix::fs::MetadataExt;
use std::os::unix::net::UnixStream;
use std::path::{Path, PathBuf};
use std::sync::{Arc, OnceLock, mpsc};
use std::time::Duration;
use std::{fs, thread};

use nix::sys::socket::{getsockopt, sockopt};
use nova_agent::admin::{AdminRequest, NodeStatus, SOCKET_NAME};
use nova_agent::pods::{FailureReason, Phase, PodStatus};
use nova_daemon::admin::{CallError, call};
use nova_proto::admin::supervisor::{EndpointView, Prerequisite, Request};
use nova_proto::admin::{ErrorCode, Problem, ProblemCode, Readiness};
use nova_proto::phase::{Phase as EndpointPhase, PhaseReason};
use nova_supervisor_config::Config;

use super::causes::{CAUSES, Cause, id_of};
use super::discover::{Agent, Daemon, LOCAL_SUPERVISOR, Node, Supervisor};
use super::{Check, Scope, Status};

/// A problem that was observed, which may be a symptom of another.
struct Finding {
    /// An ID in [`CAUSES`].
    id: &'static str,
    detail: String,
    /// Replaces `{subject}` in the remedy.
    subject: String,
}

/// The findings of one daemon.
struct Examined {
    daemon: Daemon,
    /// Whether its problems can cause, or follow from, those of any other daemon of the node.
    is_node_wide: bool,
    findings: Vec<Finding>,
}

/// A finding that can explain later ones.
struct ReportedCause {
    /// The index of its daemon.
    source: usize,
    explains: &'static [&'static str],
    /// The index of the check that reports it.
    check: usize,
}

/// The agent's responses.
struct AgentState {
    status: NodeStatus,
    readiness: Readiness,
}

/// Checks all daemons. Takes at most twice `timeout`: once for the agent, and once for all supervisors.
pub(super) fn check(mut node: Node, timeout: Duration) -> Vec<Check> {
    let is_local = node.is_local;
    let mut examined = Vec::new();
    if let Some(agent) = node.agent.take() {
        let findings = match agent_state(&agent, timeout) {
            Ok(AgentState { status, readiness }) => {
                for managed in &status.supervisors {
                    let supervisor = agent.supervisor(&managed.name, managed.pid);
                    if managed.pid == 0 {
                        // The agent knows why, so the local node's own entry for it adds nothing.
                        let is_shared = managed.name == nova_agent::shared_name(0);
                        let local_name = if is_shared { LOCAL_SUPERVISOR } else { &supervisor.daemon.name };
                        node.supervisors.retain(|known| known.daemon.name != local_name);
                        let findings =
                            vec![Finding::new("supervisor.down", format!("not running: {}", managed.reason))];
                        examined.push(Examined { daemon: supervisor.daemon, is_node_wide: false, findings });
                    } else {
                        node.add(supervisor);
                    }
                }
                agent_findings(&status, &readiness, is_local)
            }
            Err(finding) if is_local && finding.id == "agent.down" => {
                vec![Finding::new("node.down", "`nova node run` has exited, so nothing is restarted or renewed")]
            }
            Err(finding) => vec![finding],
        };

        examined.insert(0, Examined { daemon: agent.daemon, is_node_wide: true, findings });
    }

    thread::scope(|scope| {
        let mut threads = Vec::new();
        for supervisor in &node.supervisors {
            threads.push(scope.spawn(move || supervisor_findings(supervisor, timeout)));
        }

        for (supervisor, thread) in node.supervisors.iter().zip(threads) {
            let findings = thread.join().unwrap_or_else(|panic| std::panic::resume_unwind(panic));
            examined.push(Examined { daemon: supervisor.daemon.clone(), is_node_wide: false, findings });
        }
    });

    diagnose(&examined, is_local)
}

/// Returns whether the agent responds and can run workloads.
pub(super) fn is_settled(node: &Node, timeout: Duration) -> bool {
    let is_ready = |agent| agent_state(agent, timeout).is_ok_and(|state| state.readiness.ready);
    node.agent.as_ref().is_none_or(is_ready)
}

/// Returns whether nothing listens on any admin socket of the node.
pub(super) fn is_stopped(node: &Node, timeout: Duration) -> bool {
    let agent = node.agent.iter().map(|agent| agent.run_dir.join(SOCKET_NAME));
    let supervisors = node.supervisors.iter().filter_map(|supervisor| supervisor.socket.clone());

    agent.chain(supervisors).all(|socket| {
        let connected = query(socket, ["node.down", "agent.hung"], timeout, |_| Ok(()));
        connected.is_err_and(|finding| finding.id == "node.down")
    })
}

/// Turns findings into checks, with root causes first and each symptom listed under its cause.
fn diagnose(examined: &[Examined], is_local: bool) -> Vec<Check> {
    let mut checks: Vec<Check> = Vec::new();
    let mut seen: Vec<ReportedCause> = Vec::new();
    for cause in CAUSES {
        for (source, Examined { daemon, is_node_wide, findings }) in examined.iter().enumerate() {
            for finding in findings.iter().filter(|finding| finding.id == cause.id) {
                // On a developer's machine, it is normal for a workload to fail.
                let status = if is_local && cause.id.starts_with("app.") { Status::Warn } else { cause.status };
                let fix = remedy(cause, daemon, finding, is_local);

                let root = seen.iter().find(|other| {
                    let is_related = other.source == source || *is_node_wide || examined[other.source].is_node_wide;
                    is_related && other.explains.iter().any(|prefix| cause.id.starts_with(prefix))
                });

                let is_same =
                    |check: &Check| check.id == cause.id && check.detail == finding.detail && check.fix == fix;
                let index = if let Some(ReportedCause { check: index, .. }) = root {
                    let root = &mut checks[*index];
                    root.status = root.status.min(status);
                    if !root.symptoms.contains(&finding.detail) {
                        root.symptoms.push(finding.detail.clone());
                    }
                    *index
                } else if let Some(index) = checks.iter().position(is_same) {
                    checks[index].name += &format!(", {}", daemon.name);
                    index
                } else {
                    checks.push(Check { status, fix, ..node_check(cause.id, daemon, &finding.detail) });
                    checks.len() - 1
                };

                if !cause.explains.is_empty() {
                    seen.push(ReportedCause { source, explains: cause.explains, check: index });
                }
            }
        }
    }

    for Examined { daemon, is_node_wide, findings } in examined {
        if findings.iter().all(|finding| finding.id == "supervisor.settings") {
            checks.push(node_check(if *is_node_wide { "agent" } else { "supervisor" }, daemon, "healthy"));
        }
    }

    checks
}

/// Fills in the remedy of `cause`, if it has one.
fn remedy(cause: &Cause, daemon: &Daemon, finding: &Finding, is_local: bool) -> Option<String> {
    let template = match cause.local_fix {
        Some(fix) if is_local => fix,
        _ => cause.fix,
    };

    let fix =
        template.replace("{start}", &daemon.start).replace("{log}", &daemon.log).replace("{subject}", &finding.subject);
    if fix.is_empty() { None } else { Some(fix) }
}

fn node_check(id: &str, daemon: &Daemon, detail: &str) -> Check {
    Check { id: id.to_owned(), ..Check::new(&daemon.name, Scope::Node, Ok(detail.to_owned())) }
}

fn agent_state(agent: &Agent, timeout: Duration) -> Result<AgentState, Finding> {
    query(agent.run_dir.join(SOCKET_NAME), ["agent.down", "agent.hung"], timeout, |socket| {
        Ok(AgentState { status: call(socket, &AdminRequest::Status)?, readiness: call(socket, &AdminRequest::Ready)? })
    })
}

fn agent_findings(status: &NodeStatus, readiness: &Readiness, is_local: bool) -> Vec<Finding> {
    let problems = readiness.failures().chain(&readiness.warnings);
    let problems = problems.map(|problem| Finding::from_problem(problem, "agent.not_ready"));
    let pods = status.pods.iter().filter_map(|summary| pod_finding(&summary.status, is_local));

    problems.chain(pods).collect()
}

fn pod_finding(pod: &PodStatus, is_local: bool) -> Option<Finding> {
    let id = match (pod.phase, pod.failure) {
        (
            Phase::Failed,
            Some(FailureReason::SupervisorUnavailable | FailureReason::SvidTimeout | FailureReason::PolicyMissing),
        ) => "app.blocked",
        (Phase::Failed, _) => "app.exited",
        (Phase::Exited | Phase::Restarting, _) if pod.exit_code != Some(0) => "app.exited",
        _ => return None,
    };

    let detail = format!("workload {} ({}): {}", pod.workload, pod.pod_uid, pod.reason);
    Some(Finding::new(id, detail).about(if is_local { &pod.workload } else { &pod.pod_uid }))
}

fn supervisor_findings(supervisor: &Supervisor, timeout: Duration) -> Vec<Finding> {
    let mut findings = Vec::from_iter(supervisor.config.as_deref().and_then(config_finding));
    let Some(socket) = supervisor.socket.clone() else {
        // The daemon was not examined, which must not pass for healthy.
        findings.push(Finding::new("supervisor.unknown", "its admin socket is unknown"));
        return findings;
    };

    match query(socket, ["supervisor.down", "supervisor.hung"], timeout, readiness_findings) {
        Ok(reported) => findings.extend(reported),
        Err(finding) => findings.push(finding),
    }

    findings
}

fn readiness_findings(socket: &Path) -> Result<Vec<Finding>, CallError> {
    let readiness: Readiness = call(socket, &Request::Ready)?;
    let endpoints: Vec<EndpointView> = match call(socket, &Request::Endpoints) {
        // A syscall supervisor has no such request.
        Err(CallError::Rejected(error)) if error.code == ErrorCode::BadInput => Vec::new(),
        result => result?,
    };

    let failed = readiness.failures().map(|problem| Finding::from_problem(problem, "supervisor.not_ready"));

    // The endpoint list has the reasons behind the warnings about endpoints, and is not truncated.
    let warnings = readiness.warnings.iter().filter(|warning| warning.code != ProblemCode::EndpointStatus);
    let warnings = warnings.map(|warning| Finding::from_problem(warning, "supervisor.warning"));
    Ok(failed.chain(warnings).chain(endpoints.iter().flat_map(endpoint_findings)).collect())
}

/// Parses a configuration file. Unlike `nova-supervisor check`, this does not depend on the user or network namespace.
fn config_finding(path: &Path) -> Option<Finding> {
    let finding = match fs::read_to_string(path) {
        Err(error) => Finding::new("config.unreadable", format!("cannot read {}: {error}", path.display())),
        Ok(text) if text.lines().any(|line| line.trim() == "[profiles]") => {
            // The syscall supervisor's file, which has another schema.
            let error = text.parse::<toml::Table>().err()?;
            Finding::new("config.invalid", error.message())
        }
        Ok(text) => {
            let error = Config::parse(&text, path).err()?;
            Finding::new("config.invalid", error.to_string().replace('\n', "; "))
        }
    };
    Some(finding.about(&path.display().to_string()))
}

fn endpoint_findings(endpoint: &EndpointView) -> Vec<Finding> {
    let EndpointView { workload, pod_uid, phase, reason, message, lacks, .. } = endpoint;
    let name = if workload.is_empty() { format!("pod {pod_uid}") } else { format!("workload {workload} ({pod_uid})") };

    let workload = workload.as_str();
    let kind = match reason {
        _ if !reason.needs_attention() => None,
        PhaseReason::WaitingForSvid | PhaseReason::SvidTimeout | PhaseReason::SvidExpired => {
            Some(("svid.missing", workload))
        }
        PhaseReason::SvidNotRenewed => Some(("svid.expiring", workload)),
        PhaseReason::RouteMissing => Some(("route.missing", workload)),
        PhaseReason::WaitingForPolicy => Some(("endpoint.no_policy", workload)),
        PhaseReason::AuditUnavailable => Some(("endpoint.no_audit", workload)),
        PhaseReason::PresenceLost => Some(("app.down", workload)),
        PhaseReason::GuestRefused
        | PhaseReason::GuestUnreachable
        | PhaseReason::UpstreamTimeout
        | PhaseReason::WaitingForBackend => {
            Some((if *phase == EndpointPhase::Unhealthy { "app.down" } else { "app.starting" }, workload))
        }
        _ => Some(("endpoint.failed", reason.as_str())),
    };

    let mut findings = Vec::new();
    if let Some((id, subject)) = kind {
        findings.push(Finding::new(id, format!("{name}: {message} ({reason})")).about(subject));
    }
    for need in lacks {
        let Prerequisite::Credential(credential) = need else { continue };
        let detail = format!("{name}: credential {credential} has no value");
        findings.push(Finding::new("credential.missing", detail).about(credential));
    }

    findings
}

/// Runs `exchange` with the daemon on `socket`. The thread is abandoned after `timeout`, since even `connect` blocks
/// once a hung daemon's backlog is full.
fn query<T: Send + 'static>(
    socket: PathBuf,
    [down, hung]: [&'static str; 2],
    timeout: Duration,
    exchange: impl FnOnce(&Path) -> Result<T, CallError> + Send + 'static,
) -> Result<T, Finding> {
    let path = socket.display().to_string();
    let pid = Arc::new(OnceLock::new());
    let (result_tx, result_rx) = mpsc::channel();

    let peer_pid = Arc::clone(&pid);
    thread::spawn(move || {
        let result = query_blocking(&socket, down, &peer_pid, exchange);
        let _ = result_tx.send(result);
    });

    if let Ok(result) = result_rx.recv_timeout(timeout) {
        return result;
    }

    let pid = pid.get().map_or("PID".to_owned(), |pid| pid.to_string());
    Err(Finding::new(hung, format!("no response on {path} within {} s", timeout.as_secs())).about(&pid))
}

/// Stores the daemon's PID in `pid` if it is visible, and then runs `exchange`.
fn query_blocking<T>(
    socket: &Path,
    down: &'static str,
    pid: &OnceLock<i32>,
    exchange: impl FnOnce(&Path) -> Result<T, CallError>,
) -> Result<T, Finding> {
    let path = socket.display();

    // A daemon owns its socket's directory, and could otherwise point root at another service.
    let is_foreign = |link: &std::fs::Metadata| ![0, nix::unistd::geteuid().as_raw()].contains(&link.uid());
    if socket.symlink_metadata().is_ok_and(|link| link.is_symlink() && is_foreign(&link)) {
        return Err(Finding::new("admin.failed", format!("{path} is a symbolic link of another user")));
    }

    let stream = UnixStream::connect(socket).map_err(|error| match error.kind() {
        ErrorKind::PermissionDenied => Finding::new("access.denied", format!("permission denied on {path}")),
        ErrorKind::NotFound => Finding::new(down, format!("not running: {path} does not exist")),
        ErrorKind::ConnectionRefused => Finding::new(down, format!("not running: nothing listens on {path}")),
        _ => Finding::new("admin.failed", format!("failed to connect to {path}: {error}")),
    })?;

    // The PID is 0 if the daemon is in another PID namespace.
    if let Ok(peer) = getsockopt(&stream, sockopt::PeerCredentials)
        && peer.pid() > 1
    {
        let _ = pid.set(peer.pid());
    }
    drop(stream);

    exchange(socket).map_err(|error| Finding::new("admin.failed", format!("admin request failed: {error}")))
}

impl Finding {
    fn new(id: &'static str, detail: impl Into<String>) -> Self {
        debug_assert!(CAUSES.iter().any(|cause| cause.id == id), "{id}");
        Self { id, detail: detail.into(), subject: String::new() }
    }

    fn from_problem(problem: &Problem, default: &'static str) -> Self {
        Self::new(id_of(problem.code).unwrap_or(default), &problem.message)
    }

    fn about(self, subject: &str) -> Self {
        Self { subject: subject.to_owned(), ..self }
    }
}

#[cfg(test)]
mod tests {
    use super::*;

    fn examined(name: &str, ids: &[&'static str]) -> Examined {
        let daemon = Daemon { name: name.to_owned(), start: String::new(), log: String::new() };
        Examined {
            daemon,
            is_node_wide: name == "agent",
            findings: ids.iter().map(|id| Finding::new(id, *id)).collect(),
        }
    }

    #[test]
    fn folds_only_related_symptoms() {
        let node = [
            examined("agent", &["app.blocked"]),
            examined("a", &["endpoint.no_policy", "policy.inactive", "dns.failing", "policy.wrong_key"]),
            examined("b", &["dns.failing", "policy.expiring"]),
        ];

        let checks = diagnose(&node, false);
        let summary: Vec<_> = checks.iter().map(|check| (&*check.id, &*check.name, check.symptoms.len())).collect();
        assert_eq!(summary, [("policy.wrong_key", "a", 3), ("policy.expiring", "b", 0), ("dns.failing", "a, b", 0)]);
    }
}
