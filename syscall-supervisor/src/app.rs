//! Starts everything in the one safe order: privileges go before a thread or a foreign byte comes.

use std::path::Path;
use std::sync::Arc;
use std::time::SystemTime;

use nova_daemon::admin;
use nova_daemon::admin::OperatorSocket;
use nova_daemon::audit::{self, Lines, Log, Purpose};
use nova_daemon::causes::on_one_line;
use nova_daemon::guest::VsockListener;
use nova_daemon::metrics::Sheet;
use nova_daemon::part::{Part, Parts};
use nova_daemon::pressure::Pressure;
use nova_daemon::privileges::{self, CapabilitySet};
use nova_daemon::process::{self, Ending};
use nova_daemon::sandbox::{self, Confinement, Sandbox};
use serde::Serialize;

use crate::config::Config;
use crate::endpoints;
use crate::guests::Guests;
use crate::judge::Judge;
use crate::profiles::Profiles;
use crate::questions::Office;

/// Serves until it is told to stop.
pub(crate) fn run(config: &Config) -> Result<(), String> {
    privileges::raise_file_limit().map_err(|error| format!("the limit of open files cannot be raised: {error}"))?;
    privileges::drop(CapabilitySet::empty(), config.run_as).map_err(|error| error.to_string())?;
    process::log_to_stderr().map_err(|error| error.to_string())?;
    let confinement = sandbox_of(config).enter().map_err(|error| on_one_line(&error))?;
    let runtime = tokio::runtime::Builder::new_multi_thread().enable_all().build();
    runtime.map_err(|error| format!("no threads can be started: {error}"))?.block_on(serve(config, confinement))
}

/// Lists everything that this daemon opens after startup.
fn sandbox_of(config: &Config) -> Sandbox {
    let mut sandbox = Sandbox::new(&config.sandbox);
    let profiles = &config.profiles;
    for path in [&config.endpoints, &profiles.dir, &profiles.keys].into_iter().chain(&profiles.bundle) {
        sandbox.read(path);
    }
    if let Some(file) = &profiles.serials {
        sandbox.write(file);
    }
    sandbox.log(&config.audit.file);
    sandbox.listen(&config.socket);
    sandbox.listen_beneath(&config.guests.root);
    sandbox
}

/// What is wrong with the files that the configuration names.
pub(crate) fn mistakes(config: &Config) -> Vec<String> {
    let profiles = Profiles::new(&config.profiles, &config.node);
    let mut mistakes = profiles.look();
    mistakes.extend(profiles.ignored());
    let confinable = sandbox::check(&config.sandbox, privileges::final_uid(config.run_as));
    mistakes.extend(confinable.err().map(|error| error.to_string()));
    match endpoints::read(&config.endpoints, &config.node) {
        Ok((_, rows)) => mistakes.extend(rows),
        Err(mistake) => mistakes.push(mistake),
    }
    for (key, path) in
        [("[guests] root", config.guests.root.as_path()), ("[audit] file", folder_of(&config.audit.file))]
    {
        if !path.is_dir() {
            mistakes.push(format!("{} is no folder, and {key} needs it; make it", path.display()));
        }
    }
    let log = std::fs::metadata(&config.audit.file).map_or(Ok(()), |there| audit::takes_lines(there.file_type()));
    mistakes.extend(log.err().map(|error| format!("{}: {error}; name another file", config.audit.file.display())));
    mistakes
}

fn folder_of(file: &Path) -> &Path {
    file.parent().filter(|folder| !folder.as_os_str().is_empty()).unwrap_or_else(|| Path::new("."))
}

async fn serve(config: &Config, confinement: Confinement) -> Result<(), String> {
    let mut ending = Ending::watch().map_err(|error| error.to_string())?;
    let while_it_fails =
        if config.audit.required { "every call that asks is refused until it can" } else { "calls go on without it" };
    let purpose = Purpose { name: "the audit log", while_it_fails };
    let log = Log::open_chained(&config.audit.file, purpose)
        .map_err(|error| format!("{}: {error}; let this daemon's user write it", config.audit.file.display()))?;
    // Whether it takes lines must be known before the first call.
    log.record(&Started {
        time: humantime::format_rfc3339_micros(SystemTime::now()).to_string(),
        node: &config.node,
        kind: "started",
    });
    let _ = log.flush(&mut Lines::default());
    let profiles = Arc::new(Profiles::new(&config.profiles, &config.node));
    let needed = config.audit.required.then(|| log.clone());
    let judge = Arc::new(Judge::new(&profiles, config.record, config.hold, needed));
    let pressure = Pressure::default();
    let guests = Guests::new(config, &judge, &log, &pressure);
    // Profiles first: no guest is told that there is none while they are read.
    for mistake in profiles.read() {
        tracing::error!("profiles: {mistake}");
    }
    if config.guests.vsock {
        let listener = VsockListener::bind(config.guests.port)
            .map_err(|error| format!("AF_VSOCK port {}: {error}; is vhost_vsock loaded?", config.guests.port))?;
        tokio::spawn(Arc::clone(&guests).accept_vsock(listener));
    }
    let record = Record { log: log.clone(), required: config.audit.required };
    let all: [Arc<dyn Part>; 5] =
        [profiles, Arc::clone(&guests) as _, Arc::new(record), Arc::new(pressure), Arc::new(confinement)];
    let parts = Parts::new(all.into());
    tokio::spawn(Arc::clone(&parts).follow());
    tokio::spawn(Arc::clone(&guests).keep_journals());
    let socket = OperatorSocket::bind(&config.socket).map_err(|error| error.to_string())?;
    let office =
        Office { node: config.node.clone(), parts, guests: Arc::clone(&guests), judge, log: config.audit.file.clone() };
    let answer = move |question| office.answer(question);
    admin::serve(&socket, answer, ending.wait()).await.map_err(|error| error.to_string())?;
    guests.close();
    match log.flush(&mut Lines::default()) {
        Some(0) => Ok(()),
        _ => Err("the last lines of the audit log may be missing".to_owned()),
    }
}

/// The first line of this process.
#[derive(Serialize)]
struct Started<'a> {
    time: String,
    node: &'a str,
    kind: &'a str,
}

/// The audit log, as a part.
struct Record {
    log: Log,
    required: bool,
}

impl Part for Record {
    fn name(&self) -> String {
        "audit".to_owned()
    }

    fn is_needed(&self) -> bool {
        self.required
    }

    fn problem(&self) -> Option<String> {
        let remedy = "free space on its disk, or let this daemon's user write it";
        self.log.problem().map(|problem| format!("{problem}; {remedy}"))
    }

    fn warnings(&self, _now: SystemTime) -> Vec<String> {
        // Where the log is needed, its problem is told as that.
        let problem = self.problem().filter(|_| !self.required);
        let unwritten = problem.map(|problem| format!("the audit log cannot be written: {problem}"));
        unwritten.into_iter().chain(self.log.warning()).collect()
    }

    fn measure(&self, sheet: &mut Sheet) {
        let help = "Lines of the audit log that could not be written.";
        sheet.counter("nova_syscall_audit_lost_total", help, &[], self.log.lost());
    }
}
