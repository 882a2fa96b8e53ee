//! What an app may call: its profile's answer, or a no with a reason.

use std::path::PathBuf;
use std::sync::Arc;
use std::time::Duration;

use nova_daemon::audit::Log;
use nova_profile::{Arch, Decision, Reason};
use nova_proto::syscalls::{Call, Plan};

use crate::endpoints::App;
use crate::event::{Event, Ruling, Verdict};
use crate::held::Held;
use crate::profiles::{Approved, Profiles};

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
pub(crate) struct Judge {
    profiles: Arc<Profiles>,
    /// Whether what nobody approved goes on.
    records: bool,
    /// Calls that wait for people.
    pub(crate) held: Held,
    /// The log without which nothing goes on.
    needed: Option<Log>,
}

/// A program does not start.
pub(crate) struct NoPlan {
    /// For the log.
    pub(crate) reason: &'static str,
    /// For people.
    pub(crate) why: String,
}

impl Judge {
    /// Decides by `profiles`, and while `needed` can be written.
    pub(crate) fn new(profiles: &Arc<Profiles>, records: bool, hold: Option<Duration>, needed: Option<Log>) -> Self {
        Self { profiles: Arc::clone(profiles), records, held: Held::new(hold), needed }
    }

    /// Whether this node records.
    pub(crate) fn records(&self) -> bool {
        self.records
    }

    /// The profile that this app runs under.
    pub(crate) fn profile(&self, app: &App) -> Option<Arc<Approved>> {
        self.profiles.of(app)
    }

    /// The newest profile of this app, in force or not, and the serial that the next one needs.
    pub(crate) fn newest(&self, app: &App) -> (Option<PathBuf>, u64) {
        self.profiles.newest(app)
    }

    /// Under which filter a program of this app starts.
    pub(crate) fn start(&self, app: &App, arch: u32) -> Result<Plan, NoPlan> {
        if self.is_off_record() {
            let why = "the log of the node's syscall supervisor cannot be written; free space on its disk".to_owned();
            return Err(NoPlan { reason: reason::LOG_UNWRITABLE, why });
        }
        let Some(arch) = Arch::from_audit(arch) else {
            let why = format!("the guest's architecture {arch:#x} has no filters; use x86-64 or aarch64");
            return Err(NoPlan { reason: reason::FOREIGN_ARCH, why });
        };
        if self.records {
            return Ok(nova_profile::plan_for_recording(arch));
        }
        let approved = self.profile(app).ok_or_else(|| NoPlan { reason: reason::NO_PROFILE, why: missing(app) })?;
        let hold = self.held.patience().unwrap_or_default().as_millis();
        Ok(Plan { hold_ms: u32::try_from(hold).unwrap_or(u32::MAX), ..approved.profile.plan(arch) })
    }

    /// Whether a call of this app goes on.
    pub(crate) fn call(&self, app: &App, call: &Call) -> Ruling {
        if self.is_off_record() { refusal(reason::LOG_UNWRITABLE) } else { self.ruling(app, call) }
    }

    /// The same, whatever the log does.
    pub(crate) fn ruling(&self, app: &App, call: &Call) -> Ruling {
        if self.records {
            return ruling(&nova_profile::decide_while_recording(call), Verdict::Recorded, "".into());
        }
        match self.profile(app) {
            Some(approved) => ruling(&approved.profile.decide(call), Verdict::Allow, Arc::clone(&approved.sha256)),
            None => refusal(reason::NO_PROFILE),
        }
    }

    /// Whether people are asked before a call fails: only about what is missing in the profile, and could stand there.
    pub(crate) fn asks_people(&self, call: &Call, ruling: &Ruling) -> bool {
        let is_missing = [Reason::CallNotListed, Reason::ProgramNotListed].map(Reason::as_str).contains(&ruling.reason);
        self.held.patience().is_some() && is_missing && nova_profile::could_allow(call)
    }

    /// What becomes of such a call, when somebody has said it or nobody has in time.
    pub(crate) async fn ask_people(&self, app: &App, call: &Call, ruling: Ruling) -> Ruling {
        let event = Event::new("syscall", &ruling).about(call);
        if !self.held.may_go_on(app.workload.as_str(), event).await {
            return ruling;
        }
        // The log may have failed since the call came.
        if self.is_off_record() {
            return refusal(reason::LOG_UNWRITABLE);
        }
        Ruling { errno: 0, verdict: Verdict::Allow, reason: reason::ALLOWED_BY_OPERATOR, ..ruling }
    }

    fn is_off_record(&self) -> bool {
        self.needed.as_ref().is_some_and(|log| !log.is_writable())
    }
}

/// Something that no profile decides on fails.
pub(crate) fn refusal(reason: &'static str) -> Ruling {
    Ruling { errno: EPERM, verdict: Verdict::Deny, reason, profile: "".into() }
}

fn ruling(decision: &Decision, otherwise: Verdict, profile: Arc<str>) -> Ruling {
    let verdict = if decision.errno == 0 { otherwise } else { Verdict::Deny };
    Ruling { errno: decision.errno, verdict, reason: decision.reason.as_str(), profile }
}

/// Why nothing starts, and what to do.
pub(crate) fn missing(app: &App) -> String {
    let App { tenant, workload, image } = app;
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
