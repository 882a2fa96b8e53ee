//! Admin request handlers, and the responses that only this daemon's commands read.

use std::collections::BTreeMap;
use std::path::PathBuf;
use std::sync::Arc;
use std::time::SystemTime;

use nova_audit::{Field, SyscallReason, SyscallRecord};
use nova_daemon::admin::to_json;
use nova_daemon::audit;
use nova_daemon::component::ComponentRegistry;
use nova_profile::store::AppIdentity;
use nova_proto::admin::syscalls::{ActiveProfile, EndpointProfile, ReadyView, Request};
use nova_proto::admin::{AdminError, ErrorCode};
use nova_proto::ids::{ImageDigest, TenantId, WorkloadId};
use serde::{Deserialize, Serialize};
use serde_json::Value;

use crate::decider::SyscallDecider;
use crate::denials::DenialTotal;
use crate::event::{SyscallOutcome, to_call};
use crate::guests::{GuestHandler, GuestRegistry};

/// Maximum denials in a response. The most recent are kept.
const MAX_DENIALS: usize = 200;

/// The state needed to handle admin requests.
pub(crate) struct AdminState {
    pub(crate) node: String,
    pub(crate) components: Arc<ComponentRegistry>,
    pub(crate) guests: Arc<GuestRegistry>,
    pub(crate) decider: Arc<SyscallDecider>,
    /// Path of the audit log.
    pub(crate) log_path: PathBuf,
}

/// The response to `Denials`.
#[derive(Serialize, Deserialize)]
pub(crate) struct Denials {
    /// Most recent first.
    pub(crate) denials: Vec<Denial>,
    /// For each workload, the command that proposes a profile allowing its denied syscalls.
    pub(crate) propose: Vec<String>,
}

/// A group of identical denials for one workload.
#[derive(Serialize, Deserialize)]
pub(crate) struct Denial {
    pub(crate) last: String,
    pub(crate) workload: String,
    pub(crate) tenant: String,
    pub(crate) call: String,
    pub(crate) program: String,
    pub(crate) reason: String,
    pub(crate) count: u64,
    /// ID of the latest audit record, for `replay`.
    pub(crate) id: String,
}

/// A recorded syscall with its original and current outcome.
#[derive(Serialize, Deserialize)]
pub(crate) struct Replay {
    pub(crate) workload: String,
    pub(crate) tenant: String,
    pub(crate) call: String,
    pub(crate) program: String,
    pub(crate) then: ReplayOutcome,
    pub(crate) now: ReplayOutcome,
}

#[derive(Serialize, Deserialize)]
pub(crate) struct ReplayOutcome {
    pub(crate) verdict: String,
    pub(crate) reason: String,
    pub(crate) profile: String,
}

impl AdminState {
    /// Handles a request. May block while searching the audit log.
    pub(crate) fn handle(&self, request: Request) -> Result<Value, AdminError> {
        match request {
            Request::Ready => to_json(&ReadyView { node: self.node.clone(), readiness: self.components.readiness() }),
            Request::Reload => {
                nova_daemon::file_watch::check_now();
                Ok(Value::Bool(true))
            }
            Request::Metrics => to_json(&self.components.collect_metrics()),
            Request::Profiles => {
                to_json(&self.guests.list().iter().flat_map(|guest| self.endpoint_profiles(guest)).collect::<Vec<_>>())
            }
            Request::Denials => to_json(&self.denials()),
            Request::Waiting => to_json(&self.decider.approvals.calls()),
            Request::Word { id, allow } => self.resolve_held(id, allow),
            Request::Replay { id } => to_json(&self.replay(&id)?),
        }
    }

    /// Returns one row for the guest or, for a pod, one for each image that has a profile or is recorded.
    fn endpoint_profiles(&self, guest: &GuestHandler) -> Vec<EndpointProfile> {
        let mut images = guest.endpoint.recorded_images.clone();
        images.extend(self.decider.profiles.images(&guest.endpoint.app));

        let mut apps: Vec<_> = images.into_iter().filter_map(|image| guest.endpoint.app_for(Some(image))).collect();
        if apps.is_empty() {
            apps.push(guest.endpoint.app.clone());
        }
        apps.into_iter().map(|app| self.endpoint_profile(guest, app)).collect()
    }

    fn endpoint_profile(&self, guest: &GuestHandler, app: AppIdentity) -> EndpointProfile {
        let profile = self.decider.profiles.get(&app).map(|approved| ActiveProfile {
            sha256: approved.sha256.to_string(),
            serial: approved.profile.serial,
            approvals: approved.approvals.clone(),
            since: format_time(approved.loaded_at),
        });

        let AppIdentity { tenant, workload, image } = app;
        EndpointProfile {
            tenant,
            workload,
            image,
            pod_uid: guest.endpoint.pod_uid.to_string(),
            connected: guest.is_connected(),
            profile,
        }
    }

    fn denials(&self) -> Denials {
        let mut totals = self.guests.denials().newest_first();
        totals.truncate(MAX_DENIALS);

        let mut newest = BTreeMap::new();
        for ((workload, .., reason), total) in &totals {
            // Denials caused by an outage of this daemon do not belong in a profile.
            if !reason.parse().is_ok_and(SyscallReason::is_outage) {
                newest.entry(workload.clone()).or_insert(&total.app);
            }
        }

        let propose = newest.into_values().filter_map(|app| self.propose_command(app)).collect();

        let mut denials = Vec::with_capacity(totals.len());
        for ((workload, call, program, reason), DenialTotal { last_seen, id, count, .. }) in totals {
            denials.push(Denial {
                last: format_time(last_seen),
                workload: workload.name.into(),
                tenant: workload.tenant.into(),
                call,
                program,
                reason,
                count,
                id,
            });
        }

        Denials { propose, denials }
    }

    /// Returns the command that proposes a profile covering the app's denials.
    ///
    /// Returns `None` for an image that was never recorded, since the log has too few of its syscalls.
    fn propose_command(&self, app: &AppIdentity) -> Option<String> {
        let (from, serial) = self.decider.profiles.newest(app);
        if from.is_none() && !self.decider.is_recording() {
            return None;
        }

        // After an image update, the log also contains the previous image's syscalls.
        let image = app.image.as_ref().map(|image| format!(" --image {image}")).unwrap_or_default();
        let from = from.map(|path| format!(" --from {}", path.display())).unwrap_or_default();
        let log = self.log_path.display();
        let AppIdentity { tenant, workload, .. } = app;
        Some(format!(
            "nova-policy profile propose --log {log} --tenant {tenant} --workload {workload}{image}{from} --serial {serial}"
        ))
    }

    fn resolve_held(&self, id: u64, allow: bool) -> Result<Value, AdminError> {
        if self.decider.approvals.resolve(id, allow) {
            return Ok(Value::Bool(allow));
        }
        let remedy = "run `waiting` to list held syscalls; they are denied once [node] hold expires";
        Err(AdminError::new(ErrorCode::NotFound, format!("no held syscall with id {id}"), remedy))
    }

    fn replay(&self, id: &str) -> Result<Replay, AdminError> {
        let record: SyscallRecord = audit::find(&self.log_path, Field::Id, id)?;
        let event = &record.event;
        let (app, call) = recorded_app(&record).zip(to_call(event)).ok_or_else(|| {
            let remedy = "use the id of an audit record of kind syscall";
            AdminError::new(ErrorCode::NoDecision, "audit record does not describe a syscall", remedy)
        })?;

        let now = self.decider.evaluate(&app, &call);
        Ok(Replay {
            workload: app.workload.to_string(),
            tenant: app.tenant.to_string(),
            program: event.program().to_owned(),
            call: event.call.clone(),
            then: ReplayOutcome {
                verdict: event.verdict.to_string(),
                reason: event.reason.to_string(),
                profile: event.profile.clone(),
            },
            now: now.into(),
        })
    }
}

impl From<SyscallOutcome> for ReplayOutcome {
    fn from(SyscallOutcome { verdict, reason, profile, .. }: SyscallOutcome) -> Self {
        Self { verdict: verdict.as_str().to_owned(), reason: reason.as_str().to_owned(), profile: profile.to_string() }
    }
}

fn recorded_app(record: &SyscallRecord) -> Option<AppIdentity> {
    let tenant = TenantId::new(record.tenant.as_str()).ok()?;
    let workload = WorkloadId::new(record.workload.as_str()).ok()?;
    let image = match record.image.as_str() {
        "" => None,
        image => Some(ImageDigest::new(image).ok()?),
    };
    Some(AppIdentity { tenant, workload, image })
}

fn format_time(time: SystemTime) -> String {
    humantime::format_rfc3339_seconds(time).to_string()
}
