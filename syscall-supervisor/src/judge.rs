//! What an app may call: its profile's answer, or a no with a reason.

use std::path::PathBuf;
use std::sync::Arc;
use std::time::Duration;

use nova_daemon::audit::AuditLog;
use nova_profile::{Arch, SyscallDecision, SyscallReason};
use nova_proto::syscalls::{PendingCall, LaunchPlan};

use crate::endpoints::AppIdentity;
use crate::event::{AuditEvent, SyscallOutcome, Verdict};
use crate::held::ApprovalQueue;
use crate::profiles::{ApprovedProfile, ProfileStore};

/// What a call fails with that no profile decides on.
const EPERM: u16 = 1;

/// Reasons of this program, beside those of [`nova_profile::Reason`].
pub(crate) mod reason {
    /// No approved profile is in force for the image.
    pub(crate) const NO_PROFILE: &str = "no_profile";
    /// Somebody has let it go on.
    pub(crate) const ALLOWED_BY_OPERATOR: &str = "allowed_by_operator";
    /// What happens could not be put on record.
    pub(crate) const LOG_UNWRITABLE: &str = "log_unwritable";
    /// The guest's architecture is none that has filters.
    pub(crate) const FOREIGN_ARCH: &str = "foreign_arch";
    /// The guest has refused it by itself, because no profile can allow it or what it starts cannot be looked at.
    pub(crate) const REFUSED_IN_GUEST: &str = "refused_in_guest";
    /// The guest has refused it, because it had no answer in time.
    pub(crate) const UNANSWERED: &str = "unanswered";
    /// Somebody other than the VM's own VMM has connected.
    pub(crate) const WRONG_PEER: &str = "wrong_peer";
    /// No valid hello of the right kind in time.
    pub(crate) const BAD_HELLO: &str = "bad_hello";
    /// The boot token is not the endpoint's.
    pub(crate) const WRONG_TOKEN: &str = "wrong_token";
    /// Bytes that are no question.
    pub(crate) const BAD_MESSAGE: &str = "bad_message";
    /// More happened than the guest's lines may tell.
    pub(crate) const LOG_BUDGET: &str = "log_budget";
}

/// Decides for all apps of the node.
pub(crate) struct SyscallDecider {
    profiles: Arc<ProfileStore>,
    /// Whether what nobody approved goes on.
    record_mode: bool,
    /// Calls that wait for people.
    pub(crate) approvals: ApprovalQueue,
    /// The log without which nothing goes on.
    required_log: Option<AuditLog>,
}

/// A program does not start.
pub(crate) struct LaunchError {
    /// For the log.
    pub(crate) reason: &'static str,
    /// For people.
    pub(crate) message: String,
}

impl SyscallDecider {
    /// Decides by `profiles`, and while `needed` can be written.
    pub(crate) fn new(profiles: &Arc<ProfileStore>, record_mode: bool, hold: Option<Duration>, required_log: Option<AuditLog>) -> Self {
        Self { profiles: Arc::clone(profiles), record_mode, approvals: ApprovalQueue::new(hold), required_log }
    }

    /// Whether this node records.
    pub(crate) fn is_recording(&self) -> bool {
        self.record_mode
    }

    /// The profile that this app runs under.
    pub(crate) fn profile(&self, app: &AppIdentity) -> Option<Arc<ApprovedProfile>> {
        self.profiles.get(app)
    }

    /// The newest profile of this app, in force or not, and the serial that the next one needs.
    pub(crate) fn newest_profile(&self, app: &AppIdentity) -> (Option<PathBuf>, u64) {
        self.profiles.newest(app)
    }

    /// Under which filter a program of this app starts.
    pub(crate) fn launch_plan(&self, app: &AppIdentity, arch: u32) -> Result<LaunchPlan, LaunchError> {
        if self.is_log_unwritable() {
            let message = "the log of the node's syscall supervisor cannot be written; free space on its disk".to_owned();
            return Err(LaunchError { reason: reason::LOG_UNWRITABLE, message });
        }
        let Some(arch) = Arch::from_audit(arch) else {
            let message = format!("the guest's architecture {arch:#x} has no filters; use x86-64 or aarch64");
            return Err(LaunchError { reason: reason::FOREIGN_ARCH, message });
        };
        if self.record_mode {
            return Ok(nova_profile::plan_for_recording(arch));
        }
        let approved = self.profile(app).ok_or_else(|| LaunchError { reason: reason::NO_PROFILE, message: missing_profile_message(app) })?;
        let hold = self.approvals.hold_timeout().unwrap_or_default().as_millis();
        Ok(LaunchPlan { hold_ms: u32::try_from(hold).unwrap_or(u32::MAX), ..approved.profile.plan(arch) })
    }

    /// Whether a call of this app goes on.
    pub(crate) fn decide(&self, app: &AppIdentity, call: &PendingCall) -> SyscallOutcome {
        if self.is_log_unwritable() { denial(reason::LOG_UNWRITABLE) } else { self.evaluate(app, call) }
    }

    /// The same, whatever the log does.
    pub(crate) fn evaluate(&self, app: &AppIdentity, call: &PendingCall) -> SyscallOutcome {
        if self.record_mode {
            return to_outcome(&nova_profile::decide_while_recording(call), Verdict::Recorded, "".into());
        }
        match self.profile(app) {
            Some(approved) => to_outcome(&approved.profile.decide(call), Verdict::Allow, Arc::clone(&approved.sha256)),
            None => denial(reason::NO_PROFILE),
        }
    }

    /// Whether people are asked before a call fails: only about what is missing in the profile, and could stand there.
    pub(crate) fn should_hold(&self, call: &PendingCall, outcome: &SyscallOutcome) -> bool {
        let is_unlisted = [SyscallReason::CallNotListed, SyscallReason::ProgramNotListed].map(SyscallReason::as_str).contains(&outcome.reason);
        self.approvals.hold_timeout().is_some() && is_unlisted && nova_profile::could_allow(call)
    }

    /// What becomes of such a call, when somebody has said it or nobody has in time.
    pub(crate) async fn hold_for_approval(&self, app: &AppIdentity, call: &PendingCall, outcome: SyscallOutcome) -> SyscallOutcome {
        let event = AuditEvent::new("syscall", &outcome).with_call(call);
        if !self.approvals.wait_for_approval(app.workload.as_str(), event).await {
            return outcome;
        }
        // The log may have failed since the call came.
        if self.is_log_unwritable() {
            return denial(reason::LOG_UNWRITABLE);
        }
        SyscallOutcome { errno: 0, verdict: Verdict::Allow, reason: reason::ALLOWED_BY_OPERATOR, ..outcome }
    }

    fn is_log_unwritable(&self) -> bool {
        self.required_log.as_ref().is_some_and(|log| !log.is_writable())
    }
}

/// Something that no profile decides on fails.
pub(crate) fn denial(reason: &'static str) -> SyscallOutcome {
    SyscallOutcome { errno: EPERM, verdict: Verdict::Deny, reason, profile: "".into() }
}

fn to_outcome(decision: &SyscallDecision, allow_verdict: Verdict, profile: Arc<str>) -> SyscallOutcome {
    let verdict = if decision.errno == 0 { allow_verdict } else { Verdict::Deny };
    SyscallOutcome { errno: decision.errno, verdict, reason: decision.reason.as_str(), profile }
}

/// Why nothing starts, and what to do.
pub(crate) fn missing_profile_message(app: &AppIdentity) -> String {
    let AppIdentity { tenant, workload, image } = app;
    let Some(image) = image else {
        return format!(
            "workload {workload} of tenant {tenant} has no image in the endpoints file; write image: sha256:..."
        );
    };
    format!(
        "no approved syscall profile is in force for workload {workload} of tenant {tenant} with image {image}; run it on a node that \
         records, then use nova-policy profile propose, approve and sign, and put the file into the profiles folder of this node"
    )
}
