//! Decides an app's syscalls according to its profile, failing closed with a reason.

use std::sync::Arc;
use std::time::Duration;

use nova_audit::{SyscallKind, SyscallReason, Verdict};
use nova_daemon::audit::AuditLog;
use nova_profile::store::{AppIdentity, ProfileStore};
use nova_profile::{Arch, SyscallDecision};
use nova_proto::syscalls::{LaunchPlan, PendingCall};

use crate::approval::ApprovalQueue;
use crate::endpoints::Endpoint;
use crate::event::{self, SyscallOutcome};

/// The errno for denials that do not come from a profile.
const EPERM: u16 = 1;

/// Makes syscall decisions for all apps on the node.
pub(crate) struct SyscallDecider {
    pub(crate) profiles: Arc<ProfileStore>,
    /// Whether unapproved syscalls are recorded and allowed.
    record_mode: bool,
    pub(crate) approvals: ApprovalQueue,
    /// The audit log, if it is required. Everything is denied while it is unwritable.
    required_log: Option<AuditLog>,
}

/// The reason a program may not be launched.
pub(crate) struct LaunchError {
    /// The reason code for the audit record.
    pub(crate) reason: SyscallReason,
    /// A human-readable explanation.
    pub(crate) message: String,
}

impl SyscallDecider {
    pub(crate) fn new(
        profiles: &Arc<ProfileStore>,
        record_mode: bool,
        hold: Option<Duration>,
        required_log: Option<AuditLog>,
    ) -> Self {
        Self { profiles: Arc::clone(profiles), record_mode, approvals: ApprovalQueue::new(hold), required_log }
    }

    pub(crate) fn is_recording(&self) -> bool {
        self.record_mode
    }

    /// Returns whether the syscalls of `app` go into the recording of `endpoint`.
    pub(crate) fn is_recorded(&self, endpoint: &Endpoint, app: &AppIdentity) -> bool {
        let is_listed = app.image.as_ref().is_some_and(|image| endpoint.recorded_images.contains(image));
        endpoint.is_recorded || (is_listed && !self.profiles.has_profile(app))
    }

    /// Returns the launch plan, including the seccomp filter, for a program of `app` in `endpoint`.
    pub(crate) fn launch_plan(
        &self,
        endpoint: &Endpoint,
        app: &AppIdentity,
        arch: u32,
    ) -> Result<LaunchPlan, LaunchError> {
        if self.is_log_unwritable() {
            let message = "the syscall supervisor's audit log is unwritable; free up disk space on the node".to_owned();
            return Err(LaunchError { reason: SyscallReason::LogUnwritable, message });
        }

        let Some(arch) = Arch::from_audit(arch) else {
            let message = format!("unsupported guest architecture {arch:#x}; use x86-64 or aarch64");
            return Err(LaunchError { reason: SyscallReason::ForeignArch, message });
        };

        if self.record_mode || self.is_recorded(endpoint, app) {
            return Ok(nova_profile::plan_for_recording(arch));
        }

        let no_profile = || LaunchError { reason: SyscallReason::NoProfile, message: missing_profile_message(app) };
        let approved = self.profiles.get(app).ok_or_else(no_profile)?;
        let hold = self.approvals.hold_timeout.unwrap_or_default().as_millis();
        Ok(LaunchPlan { hold_ms: u32::try_from(hold).unwrap_or(u32::MAX), ..approved.profile.plan(arch) })
    }

    /// Decides a syscall, denying it if the required audit log is unwritable.
    pub(crate) fn decide(&self, endpoint: &Endpoint, app: &AppIdentity, call: &PendingCall) -> SyscallOutcome {
        if self.is_log_unwritable() {
            return denial(SyscallReason::LogUnwritable);
        }
        if self.is_recorded(endpoint, app) { recorded(call) } else { self.evaluate(app, call) }
    }

    /// Evaluates a syscall regardless of the audit log's state.
    pub(crate) fn evaluate(&self, app: &AppIdentity, call: &PendingCall) -> SyscallOutcome {
        if self.record_mode {
            return recorded(call);
        }
        match self.profiles.get(app) {
            Some(approved) => to_outcome(&approved.profile.decide(call), Verdict::Allow, Arc::clone(&approved.sha256)),
            None => denial(SyscallReason::NoProfile),
        }
    }

    /// Returns whether a denied syscall should be held for approval: the profile does not list it, but could.
    pub(crate) fn should_hold(&self, call: &PendingCall, outcome: &SyscallOutcome) -> bool {
        let is_unlisted = matches!(outcome.reason, SyscallReason::CallNotListed | SyscallReason::ProgramNotListed);
        self.approvals.hold_timeout.is_some() && is_unlisted && nova_profile::could_allow(call)
    }

    /// Holds a denied syscall until an operator responds or the hold times out.
    pub(crate) async fn hold_for_approval(
        &self,
        app: &AppIdentity,
        call: &PendingCall,
        outcome: SyscallOutcome,
    ) -> SyscallOutcome {
        let event = event::with_call(outcome.to_event(SyscallKind::Syscall), call);
        if !self.approvals.wait_for_approval(app.key(), event).await {
            return outcome;
        }

        // The log may have become unwritable while the syscall was held.
        if self.is_log_unwritable() {
            return denial(SyscallReason::LogUnwritable);
        }

        SyscallOutcome { errno: 0, verdict: Verdict::Allow, reason: SyscallReason::AllowedByOperator, ..outcome }
    }

    fn is_log_unwritable(&self) -> bool {
        self.required_log.as_ref().is_some_and(|log| !log.is_writable())
    }
}

/// Returns a denial that is not attributed to any profile.
pub(crate) fn denial(reason: SyscallReason) -> SyscallOutcome {
    SyscallOutcome { errno: EPERM, verdict: Verdict::Deny, reason, profile: "".into() }
}

fn recorded(call: &PendingCall) -> SyscallOutcome {
    to_outcome(&nova_profile::decide_while_recording(call), Verdict::Recorded, "".into())
}

fn to_outcome(decision: &SyscallDecision, allow_verdict: Verdict, profile: Arc<str>) -> SyscallOutcome {
    let verdict = if decision.errno == 0 { allow_verdict } else { Verdict::Deny };
    SyscallOutcome { errno: decision.errno, verdict, reason: decision.reason, profile }
}

/// Explains why `app` has no profile, and how to fix that.
pub(crate) fn missing_profile_message(app: &AppIdentity) -> String {
    let AppIdentity { tenant, workload, image } = app;
    let Some(image) = image else {
        return format!(
            "workload {workload} of tenant {tenant} has no image in the endpoints file; set image_digest: sha256:..."
        );
    };

    format!(
        "no approved syscall profile for workload {workload} of tenant {tenant} with image {image}; run it \
         on a node in record mode, then use nova-policy profile propose, approve and sign, and put the file \
         in this node's profile directory"
    )
}
