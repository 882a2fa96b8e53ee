//! A whole daemon: configuration with all mistakes at once, privileges dropped, a file that is followed, an audit log, an operator's
//! socket with its commands. Its purpose: it says which words are allowed, and keeps a record of who asked for others.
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
use nova_daemon::admin::{Ask, Code, Failure, OperatorSocket};
use nova_daemon::audit::{Lines, Log, Purpose};
use nova_daemon::config::{self, Document};
use nova_daemon::file_watch::Versions;
use nova_daemon::part::{Part, Parts};
use nova_daemon::privileges::{self, CapabilitySet};
use nova_daemon::process::{self, Ending};
use nova_daemon::report::Report;
use nova_daemon::terminal::{CliError, table};
use nova_daemon::{admin, file_watch};
use serde::{Deserialize, Serialize};
use serde_json::{Value, json};

/// Says which words are allowed.
#[derive(Parser)]
enum Command {
    /// Run in the foreground
    Run {
        #[arg(long)]
        config: PathBuf,
    },
    /// Check the configuration; changes nothing
    Check {
        #[arg(long)]
        config: PathBuf,
    },
    /// Say whether it works
    Ready(Ask),
    /// Ask for a word
    Ask {
        #[command(flatten)]
        how: Ask,
        word: String,
    },
}

/// What can be asked on the socket.
#[derive(Serialize, Deserialize)]
#[serde(tag = "op", rename_all = "snake_case")]
enum Question {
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
        document.only_sections(&["node", "words", "audit", "admin"]);
        let mut node = document.optional_section("node");
        let run_as = config::run_as(&mut node);
        node.finish();
        let mut section = document.section("words");
        let words = section.file("file", "write the path of a file with one word a line");
        section.finish();
        let mut section = document.section("audit");
        let audit = config::audit_file(&mut section);
        section.finish();
        let socket = config::admin_socket(&document);
        document.finish()?;
        let all = || Some(Self { run_as, words: words?, audit: audit?, socket: socket? });
        all().ok_or_else(Report::default)
    }
}

/// The words that are allowed, as their file says now.
struct Words {
    file: PathBuf,
    allowed: Mutex<BTreeSet<String>>,
}

impl Part for Words {
    fn name(&self) -> String {
        "words".to_owned()
    }

    fn is_needed(&self) -> bool {
        true
    }

    fn problem(&self) -> Option<String> {
        let is_empty = self.allowed.lock().unwrap_or_else(PoisonError::into_inner).is_empty();
        is_empty.then(|| format!("no word is allowed; write some into {}", self.file.display()))
    }

    fn files(&self) -> Versions {
        file_watch::versions([self.file.clone()])
    }

    fn reload(&self) -> Result<(), String> {
        let bytes = file_watch::read(&self.file, 1 << 20).map_err(|error| error.to_string())?;
        let text = String::from_utf8(bytes).map_err(|_| "it is not UTF-8; the words of before stay".to_owned())?;
        *self.allowed.lock().unwrap_or_else(PoisonError::into_inner) = text.lines().map(str::to_owned).collect();
        Ok(())
    }
}

fn main() -> ExitCode {
    let outcome = match Command::parse() {
        Command::Run { config } => load(&config).and_then(|config| run(&config).map_err(CliError::Failure)),
        Command::Check { config } => load(&config).map(|_| println!("no mistakes")),
        Command::Ready(how) => how.show(&Question::Ready, render).map(drop),
        Command::Ask { how, word } => how.show(&Question::Ask { word }, render).map(drop),
    };
    outcome.map_or_else(
        |error| {
            eprintln!("{error}");
            error.code()
        },
        |()| ExitCode::SUCCESS,
    )
}

fn load(path: &Path) -> Result<Config, CliError> {
    Config::load(path).map_err(|report| CliError::BadInput(report.to_string()))
}

fn render(answer: &Value) -> Result<String, serde_json::Error> {
    let rows = answer.as_object().into_iter().flatten().map(|(name, value)| [name.clone(), value.to_string()]);
    Ok(table(["what", "how"], rows.collect(), "nothing"))
}

fn run(config: &Config) -> Result<(), String> {
    privileges::drop(CapabilitySet::empty(), config.run_as).map_err(|error| error.to_string())?;
    process::log_to_stderr().map_err(|error| error.to_string())?;
    let runtime = tokio::runtime::Runtime::new().map_err(|error| error.to_string())?;
    runtime.block_on(serve(config))
}

async fn serve(config: &Config) -> Result<(), String> {
    let mut ending = Ending::watch().map_err(|error| error.to_string())?;
    let purpose = Purpose { name: "the log of words", while_it_fails: "no word is allowed until it can" };
    let log = Log::open(&config.audit, purpose).map_err(|error| format!("{}: {error}", config.audit.display()))?;
    let words = Arc::new(Words { file: config.words.clone(), allowed: Mutex::default() });
    let parts = Parts::new(vec![Arc::clone(&words) as _]);
    tokio::spawn(Arc::clone(&parts).follow());
    let socket = OperatorSocket::bind(&config.socket).map_err(|error| error.to_string())?;
    let records = log.clone();
    let answer = move |question| match question {
        Question::Ready => {
            let needed: Vec<_> = parts.needed().collect();
            let ready = needed.iter().all(|(_, problem)| problem.is_none());
            Ok(json!({"ready": ready, "needed": needed, "warnings": parts.warnings(SystemTime::now())}))
        }
        Question::Ask { word } => {
            let allowed =
                records.is_writable() && words.allowed.lock().unwrap_or_else(PoisonError::into_inner).contains(&word);
            records.record(&json!({"word": word, "allowed": allowed}));
            if allowed {
                return Ok(json!({"allowed": word}));
            }
            Err(Failure::new(Code::Forbidden, format!("{word:?} is not allowed"), "add it to the file of words"))
        }
    };
    admin::serve(&socket, answer, ending.wait()).await.map_err(|error| error.to_string())?;
    match log.flush(&mut Lines::default()) {
        Some(0) => Ok(()),
        _ => Err("the last lines of the log may be missing".to_owned()),
    }
}
