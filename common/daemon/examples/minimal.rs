//! A complete example daemon that checks words against an allowlist and audits each query.
//!
//! It demonstrates configuration validation, dropping privileges, file watching, the audit log, and an admin socket
//! with its commands.
//!
//! ```text
//! minimal run --config minimal.toml        minimal ready --socket ./minimal.sock
//! minimal check --config minimal.toml      minimal ask --socket ./minimal.sock hello
//! ```

use std::collections::BTreeSet;
use std::path::{Path, PathBuf};
use std::process::ExitCode;
use std::sync::{Arc, Mutex, PoisonError};
use std::time::SystemTime;

use clap::Parser;
use nova_daemon::admin::{AdminClient, AdminError, AdminSocket, ErrorCode};
use nova_daemon::audit::{AuditLog, LogDescription, RecordBuffer};
use nova_daemon::component::{Component, ComponentRegistry};
use nova_daemon::config::{self, Document};
use nova_daemon::error_chain::{BoxError, format_error_chain};
use nova_daemon::file_watch::FileVersions;
use nova_daemon::privileges::{self, CapabilitySet};
use nova_daemon::process::ShutdownSignal;
use nova_daemon::report::Report;
use nova_daemon::terminal::{CliError, table};
use nova_daemon::{admin, file_watch, logging};
use serde::{Deserialize, Serialize};
use serde_json::{Value, json};

/// Checks words against an allowlist.
#[derive(Parser)]
enum Command {
    /// Run in the foreground
    Run {
        #[arg(long)]
        config: PathBuf,
    },
    /// Validate the configuration without changing anything
    Check {
        #[arg(long)]
        config: PathBuf,
    },
    /// Report whether the daemon is ready
    Ready(AdminClient),
    /// Check whether a word is allowed
    Ask {
        #[command(flatten)]
        client: AdminClient,
        word: String,
    },
}

/// A request on the admin socket.
#[derive(Serialize, Deserialize)]
#[serde(tag = "op", rename_all = "snake_case")]
enum AdminRequest {
    Ready,
    Ask { word: String },
}

struct Config {
    run_as: Option<(u32, u32)>,
    words: PathBuf,
    audit: PathBuf,
    socket: PathBuf,
}

impl Config {
    fn load(path: &Path) -> Result<Self, Report> {
        let text = config::read(path)?;
        let document = Document::new(&text, path);
        document.deny_unknown_sections(&["node", "words", "audit", "admin"]);
        let mut node = document.optional_section("node");
        let run_as = config::run_as(&mut node);
        node.finish();
        let mut section = document.section("words");
        let words = section.file("file", "set it to the path of a file with one word per line");
        section.finish();
        let mut section = document.section("audit");
        let audit = config::audit_file(&mut section);
        section.finish();
        let socket = config::admin_socket(&document);
        document.finish()?;
        let build = || Some(Self { run_as, words: words?, audit: audit?, socket: socket? });
        build().ok_or_else(Report::default)
    }
}

/// The allowlist, reloaded whenever its file changes.
struct Allowlist {
    file: PathBuf,
    allowed: Mutex<BTreeSet<String>>,
}

impl Component for Allowlist {
    fn name(&self) -> String {
        "words".to_owned()
    }

    fn is_required(&self) -> bool {
        true
    }

    fn problem(&self) -> Option<String> {
        let is_empty = self.allowed.lock().unwrap_or_else(PoisonError::into_inner).is_empty();
        is_empty.then(|| format!("the allowlist is empty; add words to {}", self.file.display()))
    }

    fn watched_files(&self) -> FileVersions {
        file_watch::versions([self.file.clone()])
    }

    fn reload(&self) -> Result<(), BoxError> {
        let bytes = file_watch::read(&self.file, 1 << 20)?;
        let text = String::from_utf8(bytes).map_err(|_| "file is not valid UTF-8; keeping the previous allowlist")?;
        *self.allowed.lock().unwrap_or_else(PoisonError::into_inner) = text.lines().map(str::to_owned).collect();
        Ok(())
    }
}

fn main() -> ExitCode {
    let outcome = match Command::parse() {
        Command::Run { config } => load(&config)
            .and_then(|config| run(&config).map_err(|error| CliError::Failure(format_error_chain(&*error)))),
        Command::Check { config } => load(&config).map(|_| println!("configuration is valid")),
        Command::Ready(client) => client.show(&AdminRequest::Ready, render).map(drop),
        Command::Ask { client, word } => client.show(&AdminRequest::Ask { word }, render).map(drop),
    };

    let Err(error) = outcome else { return ExitCode::SUCCESS };
    eprintln!("{error}");
    error.exit_code()
}

fn load(path: &Path) -> Result<Config, CliError> {
    Config::load(path).map_err(|report| CliError::BadInput(report.to_string()))
}

fn render(response: &Value) -> Result<String, serde_json::Error> {
    let rows = response.as_object().into_iter().flatten().map(|(name, value)| [name.clone(), value.to_string()]);
    Ok(table(["field", "value"], rows.collect(), "no data"))
}

fn run(config: &Config) -> Result<(), BoxError> {
    privileges::drop(CapabilitySet::empty(), config.run_as)?;
    logging::init()?;
    let runtime = tokio::runtime::Runtime::new()?;
    runtime.block_on(serve(config))
}

async fn serve(config: &Config) -> Result<(), BoxError> {
    let mut shutdown = ShutdownSignal::install()?;
    let description = LogDescription { name: "the query log", impact: "all words are denied until it is writable" };
    let log =
        AuditLog::open(&config.audit, description).map_err(|error| format!("{}: {error}", config.audit.display()))?;
    let words = Arc::new(Allowlist { file: config.words.clone(), allowed: Mutex::default() });
    let components = ComponentRegistry::new(vec![Arc::clone(&words) as _]);
    tokio::spawn(Arc::clone(&components).watch());
    let socket = AdminSocket::bind(&config.socket)?;

    let audit_log = log.clone();
    let handler = move |request| match request {
        AdminRequest::Ready => {
            let required: Vec<_> = components.required().collect();
            let ready = required.iter().all(|(_, problem)| problem.is_none());
            Ok(json!({"ready": ready, "needed": required, "warnings": components.warnings(SystemTime::now())}))
        }
        AdminRequest::Ask { word } => {
            let allowed =
                audit_log.is_writable() && words.allowed.lock().unwrap_or_else(PoisonError::into_inner).contains(&word);
            audit_log.record(&json!({"word": word, "allowed": allowed}));

            if allowed {
                return Ok(json!({"allowed": word}));
            }

            let message = format!("{word:?} is not allowed");
            Err(AdminError::new(ErrorCode::Forbidden, message, "add it to the allowlist file"))
        }
    };

    admin::serve(&socket, handler, shutdown.wait()).await?;
    match log.flush(&mut RecordBuffer::default()) {
        Some(0) => Ok(()),
        _ => Err("the last audit records may have been lost".into()),
    }
}
