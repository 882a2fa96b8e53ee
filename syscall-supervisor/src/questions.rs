//! What an operator can ask, and the answers.

use std::collections::BTreeMap;
use std::path::PathBuf;
use std::sync::Arc;
use std::time::SystemTime;

use nova_daemon::admin::{ErrorCode, AdminError};
use nova_daemon::audit;
use nova_daemon::part::ComponentRegistry;
use nova_profile::OUTAGE_REASONS;
use serde::{Deserialize, Serialize};
use serde_json::Value;

use crate::endpoints::AppIdentity;
use crate::event::{AuditEvent, SyscallOutcome};
use crate::guests::{GuestHandler, GuestRegistry};
use crate::judge::SyscallDecider;
use crate::refusals::DenialTotal;

/// Most denials that are shown: the last ones.
const MAX_DENIALS: usize = 200;

/// A question.
#[derive(Debug, Serialize, Deserialize)]
#[serde(tag = "op", rename_all = "snake_case", deny_unknown_fields)]
pub(crate) enum AdminRequest {
    /// Whether the node can decide.
    Ready,
    /// Counters and gauges.
    Metrics,
    /// Which endpoint runs under which profile.
    Profiles,
    /// What was refused.
    Denials,
    /// Which calls wait for somebody's word.
    Waiting,
    /// Somebody's word on a call that waits.
    Word {
        /// That of `waiting`.
        id: u64,
        /// Whether it goes on.
        allow: bool,
    },
    /// Decides a recorded call again.
    Replay {
        /// That of its audit line.
        id: String,
    },
}

/// What answers are made from.
pub(crate) struct AdminState {
    /// The node's name.
    pub(crate) node: String,
    /// All parts of the daemon.
    pub(crate) components: Arc<ComponentRegistry>,
    /// Whom it decides for.
    pub(crate) guests: Arc<GuestRegistry>,
    /// What it decides by.
    pub(crate) decider: Arc<SyscallDecider>,
    /// The audit log.
    pub(crate) log_path: PathBuf,
}

/// Whether the node can decide.
#[derive(Serialize, Deserialize)]
pub(crate) struct Readiness {
    pub(crate) node: String,
    pub(crate) ready: bool,
    /// Each part that is needed, and what keeps it from working.
    pub(crate) checks: Vec<(String, Option<String>)>,
    pub(crate) warnings: Vec<String>,
}

/// An endpoint and its profile.
#[derive(Serialize, Deserialize)]
pub(crate) struct EndpointProfile {
    #[serde(flatten)]
    pub(crate) app: AppIdentity,
    pub(crate) pod_uid: String,
    pub(crate) connected: bool,
    /// None: it may call nothing that its filter does not allow.
    pub(crate) profile: Option<ActiveProfile>,
}

/// A profile that is in force.
#[derive(Serialize, Deserialize)]
pub(crate) struct ActiveProfile {
    pub(crate) sha256: String,
    pub(crate) serial: u64,
    pub(crate) approvals: Vec<String>,
    pub(crate) since: String,
}

/// What was refused, and how to allow it.
#[derive(Serialize, Deserialize)]
pub(crate) struct Denials {
    /// The last one first.
    pub(crate) denials: Vec<Denial>,
    /// For each workload, the command that makes a proposal of them.
    pub(crate) propose: Vec<String>,
}

/// Refusals of one workload that are the same.
#[derive(Serialize, Deserialize)]
pub(crate) struct Denial {
    pub(crate) last: String,
    pub(crate) workload: String,
    pub(crate) call: String,
    pub(crate) program: String,
    pub(crate) reason: String,
    pub(crate) count: u64,
    /// Of the last audit line, for `replay`.
    pub(crate) id: String,
}

/// A recorded call, then and now.
#[derive(Serialize, Deserialize)]
pub(crate) struct Replay {
    pub(crate) workload: String,
    pub(crate) call: String,
    pub(crate) program: String,
    pub(crate) then: ReplayOutcome,
    pub(crate) now: ReplayOutcome,
}

/// What became of a call, or would.
#[derive(Serialize, Deserialize)]
pub(crate) struct ReplayOutcome {
    pub(crate) verdict: String,
    pub(crate) reason: String,
    pub(crate) profile: String,
}

impl AdminState {
    /// Answers. May block: it may search the log.
    pub(crate) fn handle(&self, request: AdminRequest) -> Result<Value, AdminError> {
        match request {
            AdminRequest::Ready => to_json(&self.ready()),
            AdminRequest::Metrics => to_json(&self.components.collect_metrics()),
            AdminRequest::Profiles => to_json(&self.guests.list().iter().map(|guest| self.endpoint_profile(guest)).collect::<Vec<_>>()),
            AdminRequest::Denials => to_json(&self.denials()),
            AdminRequest::Waiting => to_json(&self.decider.approvals.calls()),
            AdminRequest::Word { id, allow } => self.resolve_held(id, allow),
            AdminRequest::Replay { id } => to_json(&self.replay(&id)?),
        }
    }

    fn ready(&self) -> Readiness {
        let checks: Vec<_> = self.components.required().collect();
        let ready = checks.iter().all(|(_, problem)| problem.is_none());
        Readiness { node: self.node.clone(), ready, checks, warnings: self.components.warnings(SystemTime::now()) }
    }

    fn endpoint_profile(&self, guest: &GuestHandler) -> EndpointProfile {
        let app = guest.endpoint.app.clone();
        let profile = self.decider.profile(&app).map(|approved| ActiveProfile {
            sha256: approved.sha256.to_string(),
            serial: approved.profile.serial,
            approvals: approved.approvals.clone(),
            since: format_time(approved.loaded_at),
        });
        EndpointProfile { app, pod_uid: guest.endpoint.pod_uid.to_string(), connected: guest.is_connected(), profile }
    }

    fn denials(&self) -> Denials {
        let mut totals = self.guests.denials().newest_first();
        totals.truncate(MAX_DENIALS);
        let mut newest: BTreeMap<String, &AppIdentity> = BTreeMap::new();
        for ((workload, .., reason), total) in &totals {
            // An outage of this program is nothing to allow.
            if OUTAGE_REASONS.contains(&reason.as_str()) {
                continue;
            }
            newest.entry(workload.clone()).or_insert(&total.app);
        }
        let propose = newest.into_values().filter_map(|app| self.propose_command(app)).collect();
        let denial = |((workload, call, program, reason), DenialTotal { last_seen: last, id, count, .. })| {
            let last = format_time(last);
            Denial { last, workload, call, program, reason, count, id }
        };
        Denials { propose, denials: totals.into_iter().map(denial).collect() }
    }

    /// The command that allows what this app was refused. None for an image that was never recorded: the log has too little of it.
    fn propose_command(&self, app: &AppIdentity) -> Option<String> {
        let (from, serial) = self.decider.newest_profile(app);
        if from.is_none() && !self.decider.is_recording() {
            return None;
        }
        // After an update the log has calls of the image before, too.
        let image = app.image.as_ref().map(|image| format!(" --image {image}")).unwrap_or_default();
        let from = from.map(|path| format!(" --from {}", path.display())).unwrap_or_default();
        let (log, AppIdentity { tenant, workload, .. }) = (self.log_path.display(), app);
        Some(format!(
            "nova-policy profile propose --log {log} --tenant {tenant} --workload {workload}{image}{from} --serial {serial}"
        ))
    }

    fn resolve_held(&self, id: u64, allow: bool) -> Result<Value, AdminError> {
        if self.decider.approvals.resolve(id, allow) {
            return Ok(Value::Bool(allow));
        }
        let remedy = "look at waiting; what nobody answers fails after [node] hold";
        Err(AdminError::new(ErrorCode::NotFound, format!("no call with the id {id} waits"), remedy))
    }

    fn replay(&self, id: &str) -> Result<Replay, AdminError> {
        let record = audit::find(&self.log_path, "id", id)?;
        let parsed = AppIdentity::deserialize(&record).and_then(|app| Ok((app, AuditEvent::deserialize(&record)?))).ok();
        let call = parsed.and_then(|(app, event)| event.to_call().map(|call| (app, event, call)));
        let (app, event, call) = call.ok_or_else(|| {
            let remedy = "take the id of a line of kind syscall";
            AdminError::new(ErrorCode::NoDecision, "the line is about no call", remedy)
        })?;
        let now = self.decider.evaluate(&app, &call);
        Ok(Replay {
            workload: app.workload.to_string(),
            program: event.program().to_owned(),
            call: event.call.clone(),
            then: ReplayOutcome { verdict: event.verdict, reason: event.reason, profile: event.profile },
            now: now.into(),
        })
    }
}

impl From<SyscallOutcome> for ReplayOutcome {
    fn from(outcome: SyscallOutcome) -> Self {
        Self {
            verdict: outcome.verdict.as_str().to_owned(),
            reason: outcome.reason.to_owned(),
            profile: outcome.profile.to_string(),
        }
    }
}

fn to_json(response: &impl Serialize) -> Result<Value, AdminError> {
    let failed = |error| AdminError::new(ErrorCode::Failed, format!("the answer cannot be written: {error}"), "report this");
    serde_json::to_value(response).map_err(failed)
}

fn format_time(time: SystemTime) -> String {
    humantime::format_rfc3339_seconds(time).to_string()
}
