//! One question, asked of every instance at the same time.

use std::io::{BufRead, BufReader, Read, Write};
use std::os::unix::net::UnixStream;
use std::path::{Path, PathBuf};
use std::thread;
use std::time::Duration;

use serde::Serialize;
use serde_json::Value;

use super::protocol::{Code, Failure, Response};
use super::server::DEADLINE;
use crate::terminal::CliError;

/// Largest answer that is read, in bytes. A node with thousands of endpoints answers a few MiB.
const MAX_ANSWER: u64 = 256 * 1024 * 1024;
/// Asks a daemon for the name of the instance. One that has no such question is called by its socket.
const NAME: &[u8] = b"{\"op\":\"instance\"}\n";

/// What the instances said.
pub(super) struct Round {
    pub(super) answers: Vec<Answer>,
    /// What those said that have no answer, or why they said nothing.
    pub(super) errors: Vec<CliError>,
}

/// What one instance said.
pub(super) struct Answer {
    /// Its name; none where only one was asked.
    pub(super) instance: Option<String>,
    pub(super) socket: PathBuf,
    pub(super) value: Value,
}

impl Round {
    /// Asks at each of the sockets.
    ///
    /// # Errors
    /// When the question cannot be written as JSON.
    pub(super) fn ask(sockets: &[PathBuf], request: &impl Serialize) -> Result<Self, CliError> {
        let mut question = serde_json::to_vec(request).map_err(|error| CliError::BadInput(error.to_string()))?;
        question.push(b'\n');
        let (question, is_one) = (question.as_slice(), sockets.len() == 1);
        let outcomes: Vec<Result<Answer, CliError>> = thread::scope(|scope| {
            // All of them first: one that hangs must not hold up the others.
            let asking: Vec<_> =
                sockets.iter().map(|socket| scope.spawn(move || ask_instance(socket, question, is_one))).collect();
            let died = |_| Err(CliError::Failure("asking an instance failed; see above".to_owned()));
            asking.into_iter().map(|one| one.join().unwrap_or_else(died)).collect()
        });
        let mut round = Self { answers: Vec::new(), errors: Vec::new() };
        for outcome in outcomes {
            match outcome {
                Ok(answer) => round.answers.push(answer),
                Err(error) => round.errors.push(error),
            }
        }
        round.tell_apart();
        Ok(round)
    }

    /// Instances that have the same name are called by their sockets.
    fn tell_apart(&mut self) {
        let names: Vec<_> = self.answers.iter().filter_map(|answer| answer.instance.clone()).collect();
        for answer in &mut self.answers {
            if names.iter().filter(|name| Some(*name) == answer.instance.as_ref()).count() > 1 {
                answer.instance = Some(answer.socket.display().to_string());
            }
        }
    }
}

fn ask_instance(socket: &Path, question: &[u8], is_one: bool) -> Result<Answer, CliError> {
    let said = ask(socket, question)?;
    let instance = (!is_one).then(|| name_of(socket));
    match said {
        Ok(value) => Ok(Answer { instance, socket: socket.to_owned(), value }),
        Err(failure) => {
            let who = instance.map(|name| format!("instance {name}: ")).unwrap_or_default();
            let text = format!("{who}{} (remedy: {})", failure.message, failure.remedy);
            Err(if failure.code == Code::BadInput { CliError::BadInput(text) } else { CliError::Failure(text) })
        }
    }
}

fn name_of(socket: &Path) -> String {
    match ask(socket, NAME) {
        Ok(Ok(Value::String(name))) => name,
        _ => socket.display().to_string(),
    }
}

/// Asks and waits for the answer, somewhat longer than the daemon takes at most.
fn ask(socket: &Path, question: &[u8]) -> Result<Result<Value, Failure>, CliError> {
    let shown = socket.display();
    let stream = UnixStream::connect(socket).map_err(|error| {
        let remedy = "is it running, is --socket the socket of its [admin] section, and are you root or its user?";
        CliError::Failure(format!("cannot reach {shown}: {error} ({remedy})"))
    })?;
    let patience = DEADLINE + Duration::from_secs(5);
    let failed = |error: std::io::Error| {
        let why = match error.kind() {
            std::io::ErrorKind::WouldBlock => {
                format!("nothing in {} s (remedy: kill the daemon if it hangs)", patience.as_secs())
            }
            _ => format!("{error} (remedy: see the daemon's log)"),
        };
        CliError::Failure(format!("{shown} does not answer: {why}"))
    };
    stream.set_read_timeout(Some(patience)).and_then(|()| stream.set_write_timeout(Some(patience))).map_err(failed)?;
    // A refusal may come before the question is read, and then the question cannot be written: read the answer anyway.
    let asked = (&stream).write_all(question);
    let mut line = Vec::new();
    let got = BufReader::new((&stream).take(MAX_ANSWER)).read_until(b'\n', &mut line);
    if line.is_empty() {
        asked.map_err(failed)?;
        got.map_err(failed)?;
    }
    match serde_json::from_slice(&line) {
        Ok(Response::Result(value)) => Ok(Ok(value)),
        Ok(Response::Error(failure)) => Ok(Err(failure)),
        Err(error) => Err(CliError::Failure(format!(
            "{shown} did not answer as an operator's socket does: {error} (remedy: check --socket)"
        ))),
    }
}
