//! The commands that ask: one question to each instance of a daemon, and the answers for people or for programs.

use std::path::PathBuf;
use std::process::ExitCode;

use serde::{Deserialize, Serialize};
use serde_json::{Value, json};

use super::find;
use super::question::{Answer, Round};
use crate::metrics::Sheet;
use crate::terminal::{self, CliError, cell};

/// How to ask the running daemon: options of a command.
#[derive(Debug, clap::Args)]
// By default the group is called as the type, and a command `ask` would have a group of that name as well.
#[group(id = "operator_socket")]
pub struct Ask {
    /// The [admin] socket of its configuration, once for each instance; `/**/` stands for one folder or none
    #[arg(long, value_name = "PATH", default_value = "/run/nova/**/admin.sock")]
    pub socket: Vec<PathBuf>,
    /// Print the raw JSON object; where several instances are asked, one a line for each, with its name
    #[arg(long)]
    pub json: bool,
}

/// Makes text for people out of an answer.
pub type Render = fn(&Value) -> Result<String, serde_json::Error>;

impl Ask {
    /// Asks all instances, and prints their answers. Exit code 0 says that all have answered.
    ///
    /// # Errors
    /// When no instance has an answer, or nobody reads it.
    pub fn show(&self, request: &impl Serialize, render: Render) -> Result<ExitCode, CliError> {
        self.check(request, render, |_| true)
    }

    /// The same, where exit code 0 also says that each answer `holds`.
    ///
    /// # Errors
    /// When no instance has an answer, or nobody reads it.
    pub fn check(
        &self,
        request: &impl Serialize,
        render: Render,
        holds: fn(&Value) -> bool,
    ) -> Result<ExitCode, CliError> {
        let round = self.ask(request)?;
        let all_hold = round.answers.iter().all(|answer| holds(&answer.value));
        let code = self.print(round, render)?;
        Ok(if all_hold { code } else { ExitCode::FAILURE })
    }

    /// Asks for something that one of the instances has: the others may well not know it.
    ///
    /// # Errors
    /// When no instance has it, or nobody reads it.
    pub fn find(&self, request: &impl Serialize, render: Render) -> Result<ExitCode, CliError> {
        let mut round = self.ask(request)?;
        if !round.answers.is_empty() {
            round.errors.clear();
        }
        self.print(round, render)
    }

    /// Asks for metrics, and prints those of all instances as one text: each number says whose it is in the label `supervisor`. That one
    /// has no answer is a number as well: who collects them must get those of the others, and so exit code 0.
    ///
    /// # Errors
    /// When no instance has an answer, or nobody reads it.
    pub fn metrics(&self, request: &impl Serialize) -> Result<ExitCode, CliError> {
        let mut silent = find::sockets(&self.socket);
        let mut round = Round::ask(&silent, request)?;
        if self.json {
            return self.print(round, |answer| Ok(answer.to_string()));
        }
        let (mut all, mut has_any) = (Sheet::default(), false);
        for answer in std::mem::take(&mut round.answers) {
            match Sheet::deserialize(&answer.value) {
                Ok(sheet) => {
                    has_any = true;
                    silent.retain(|socket| *socket != answer.socket);
                    all.join(sheet, answer.instance.as_deref().map(|name| ("supervisor", name)));
                }
                Err(error) => round.errors.push(other_release(&answer, &error)),
            }
        }
        for socket in &silent {
            all.gauge("nova_instance_silent", "Instances without an answer.", &[("supervisor", &socket.display())], 1);
        }
        finish(has_any.then(|| all.to_string()), round.errors).map(|_| ExitCode::SUCCESS)
    }

    fn ask(&self, request: &impl Serialize) -> Result<Round, CliError> {
        Round::ask(&find::sockets(&self.socket), request)
    }

    fn print(&self, round: Round, render: Render) -> Result<ExitCode, CliError> {
        let Round { answers, mut errors } = round;
        let mut texts = Vec::new();
        for answer in &answers {
            match self.text(answer, render) {
                Ok(text) => texts.push(text),
                Err(error) => errors.push(other_release(answer, &error)),
            }
        }
        let between = if self.json { "" } else { "\n" };
        finish((!texts.is_empty()).then(|| texts.join(between)), errors)
    }

    fn text(&self, answer: &Answer, render: Render) -> Result<String, serde_json::Error> {
        let Answer { instance, value, .. } = answer;
        Ok(match (instance, self.json) {
            (None, true) => format!("{value}\n"),
            (None, false) => render(value)?,
            (Some(instance), true) => format!("{}\n", json!({"instance": instance, "answer": value})),
            (Some(instance), false) => format!("instance {}:\n{}", cell(instance), render(value)?),
        })
    }
}

fn other_release(answer: &Answer, error: &serde_json::Error) -> CliError {
    let problem = "answered in a form this release does not know";
    CliError::Failure(format!("{} {problem}: {error} (remedy: use --json)", answer.socket.display()))
}

/// Prints what there is, and after it what is missing. With nothing to print, the errors are all there is to say.
fn finish(text: Option<String>, errors: Vec<CliError>) -> Result<ExitCode, CliError> {
    let Some(text) = text else { return Err(all_of(&errors)) };
    terminal::print(&text)?;
    for error in &errors {
        eprintln!("{error}");
    }
    Ok(if errors.is_empty() { ExitCode::SUCCESS } else { ExitCode::FAILURE })
}

fn all_of(errors: &[CliError]) -> CliError {
    let text = errors.iter().map(ToString::to_string).collect::<Vec<_>>().join("\n");
    let is_input = errors.iter().all(|error| matches!(error, CliError::BadInput(_)));
    if is_input { CliError::BadInput(text) } else { CliError::Failure(text) }
}
