//! What an operator can ask, and the answers.

use std::collections::BTreeMap;
use std::path::PathBuf;
use std::sync::Arc;
use std::time::SystemTime;

use nova_daemon::admin::{Code, Failure};
use nova_daemon::audit;
use nova_daemon::part::Parts;
use nova_profile::OUTAGES;
use serde::{Deserialize, Serialize};
use serde_json::Value;

use crate::endpoints::App;
use crate::event::{Event, Ruling};
use crate::guests::{Guest, Guests};
use crate::judge::Judge;
use crate::refusals::Sum;

/// Most denials that are shown: the last ones.
const SHOWN: usize = 200;

/// A question.
#[derive(Debug, Serialize, Deserialize)]
#[serde(tag = "op", rename_all = "snake_case", deny_unknown_fields)]
pub(crate) enum Question {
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
pub(crate) struct Office {
    /// The node's name.
    pub(crate) node: String,
    /// All parts of the daemon.
    pub(crate) parts: Arc<Parts>,
    /// Whom it decides for.
    pub(crate) guests: Arc<Guests>,
    /// What it decides by.
    pub(crate) judge: Arc<Judge>,
    /// The audit log.
    pub(crate) log: PathBuf,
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
pub(crate) struct Row {
    #[serde(flatten)]
    pub(crate) app: App,
    pub(crate) pod_uid: String,
    pub(crate) connected: bool,
    /// None: it may call nothing that its filter does not allow.
    pub(crate) profile: Option<InForce>,
}

/// A profile that is in force.
#[derive(Serialize, Deserialize)]
pub(crate) struct InForce {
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
    pub(crate) then: Outcome,
    pub(crate) now: Outcome,
}

/// What became of a call, or would.
#[derive(Serialize, Deserialize)]
pub(crate) struct Outcome {
    pub(crate) verdict: String,
    pub(crate) reason: String,
    pub(crate) profile: String,
}

impl Office {
    /// Answers. May block: it may search the log.
    pub(crate) fn answer(&self, question: Question) -> Result<Value, Failure> {
        match question {
            Question::Ready => json(&self.ready()),
            Question::Metrics => json(&self.parts.measure()),
            Question::Profiles => json(&self.guests.all().iter().map(|guest| self.row(guest)).collect::<Vec<_>>()),
            Question::Denials => json(&self.denials()),
            Question::Waiting => json(&self.judge.held.calls()),
            Question::Word { id, allow } => self.word(id, allow),
            Question::Replay { id } => json(&self.replay(&id)?),
        }
    }

    fn ready(&self) -> Readiness {
        let checks: Vec<_> = self.parts.needed().collect();
        let ready = checks.iter().all(|(_, problem)| problem.is_none());
        Readiness { node: self.node.clone(), ready, checks, warnings: self.parts.warnings(SystemTime::now()) }
    }

    fn row(&self, guest: &Guest) -> Row {
        let app = guest.endpoint.app.clone();
        let profile = self.judge.profile(&app).map(|approved| InForce {
            sha256: approved.sha256.to_string(),
            serial: approved.profile.serial,
            approvals: approved.approvals.clone(),
            since: shown(approved.since),
        });
        Row { app, pod_uid: guest.endpoint.pod_uid.to_string(), connected: guest.is_open(), profile }
    }

    fn denials(&self) -> Denials {
        let mut sums = self.guests.refusals().newest_first();
        sums.truncate(SHOWN);
        let mut newest: BTreeMap<String, &App> = BTreeMap::new();
        for ((workload, .., reason), sum) in &sums {
            // An outage of this program is nothing to allow.
            if OUTAGES.contains(&reason.as_str()) {
                continue;
            }
            newest.entry(workload.clone()).or_insert(&sum.app);
        }
        let propose = newest.into_values().filter_map(|app| self.propose(app)).collect();
        let denial = |((workload, call, program, reason), Sum { last, id, count, .. })| {
            let last = shown(last);
            Denial { last, workload, call, program, reason, count, id }
        };
        Denials { propose, denials: sums.into_iter().map(denial).collect() }
    }

    /// The command that allows what this app was refused. None for an image that was never recorded: the log has too little of it.
    fn propose(&self, app: &App) -> Option<String> {
        let (from, serial) = self.judge.newest(app);
        if from.is_none() && !self.judge.records() {
            return None;
        }
        // After an update the log has calls of the image before, too.
        let image = app.image.as_ref().map(|image| format!(" --image {image}")).unwrap_or_default();
        let from = from.map(|path| format!(" --from {}", path.display())).unwrap_or_default();
        let (log, App { tenant, workload, .. }) = (self.log.display(), app);
        Some(format!(
            "nova-policy profile propose --log {log} --tenant {tenant} --workload {workload}{image}{from} --serial {serial}"
        ))
    }

    fn word(&self, id: u64, allow: bool) -> Result<Value, Failure> {
        if self.judge.held.answer(id, allow) {
            return Ok(Value::Bool(allow));
        }
        let remedy = "look at waiting; what nobody answers fails after [node] hold";
        Err(Failure::new(Code::NotFound, format!("no call with the id {id} waits"), remedy))
    }

    fn replay(&self, id: &str) -> Result<Replay, Failure> {
        let line = audit::find(&self.log, "id", id)?;
        let parsed = App::deserialize(&line).and_then(|app| Ok((app, Event::deserialize(&line)?))).ok();
        let call = parsed.and_then(|(app, event)| event.call().map(|call| (app, event, call)));
        let (app, event, call) = call.ok_or_else(|| {
            let remedy = "take the id of a line of kind syscall";
            Failure::new(Code::NoDecision, "the line is about no call", remedy)
        })?;
        let now = self.judge.ruling(&app, &call);
        Ok(Replay {
            workload: app.workload.to_string(),
            program: event.program().to_owned(),
            call: event.call.clone(),
            then: Outcome { verdict: event.verdict, reason: event.reason, profile: event.profile },
            now: now.into(),
        })
    }
}

impl From<Ruling> for Outcome {
    fn from(ruling: Ruling) -> Self {
        Self {
            verdict: ruling.verdict.as_str().to_owned(),
            reason: ruling.reason.to_owned(),
            profile: ruling.profile.to_string(),
        }
    }
}

fn json(answer: &impl Serialize) -> Result<Value, Failure> {
    let failed = |error| Failure::new(Code::Failed, format!("the answer cannot be written: {error}"), "report this");
    serde_json::to_value(answer).map_err(failed)
}

fn shown(time: SystemTime) -> String {
    humantime::format_rfc3339_seconds(time).to_string()
}
