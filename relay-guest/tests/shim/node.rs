//! The node's end, as a test wants it.

use std::collections::BTreeSet;
use std::io::{self, Read, Write};
use std::net::Shutdown;
use std::os::unix::net::{UnixListener, UnixStream};
use std::path::{Path, PathBuf};
use std::sync::{Arc, Mutex, MutexGuard};
use std::thread;
use std::time::{Duration, Instant};

use nova_proto::hello::{HEAD_LEN as HELLO_LEN, Kind, parse_head as parse_hello};
use nova_proto::syscalls::{Answer, Call, HEAD_LEN, Plan, Question, READS_LOADERS, parse_head};
use sha2::{Digest, Sha256};

use super::filter::filter;
use crate::common::{PATIENCE, TOKEN};

/// A node that allows the programs that it was told of, and every other call.
pub(crate) struct Node {
    socket: PathBuf,
    state: Arc<Mutex<State>>,
}

#[derive(Default)]
struct State {
    is_there: bool,
    connections: Vec<UnixStream>,
    allowed: BTreeSet<Vec<u8>>,
    allows_all: bool,
    execute: Vec<Vec<u8>>,
    more_filters: Vec<Vec<u8>>,
    no_plan: Option<String>,
    is_silent: bool,
    takes: Duration,
    hold_ms: u32,
    calls: Vec<Call>,
    refused: Vec<(u32, bool, u64)>,
}

/// The path without links, as a node is told it.
pub(crate) fn canonical(path: impl AsRef<Path>) -> Vec<u8> {
    path.as_ref().canonicalize().expect("a file").into_os_string().into_encoded_bytes()
}

pub(crate) fn digest(path: &str) -> [u8; 32] {
    Sha256::digest(std::fs::read(path).expect("a file")).into()
}

impl Node {
    pub(crate) fn new(socket: PathBuf) -> Self {
        let node = Self { socket, state: Arc::default() };
        // Whoever tests what comes too late takes this back.
        node.hold(PATIENCE);
        node.start();
        node
    }

    pub(crate) fn start(&self) {
        let listener = UnixListener::bind(&self.socket).expect("bound");
        self.state().is_there = true;
        let state = Arc::clone(&self.state);
        thread::spawn(move || {
            while let Ok((stream, _)) = listener.accept() {
                let mut locked = state.lock().expect("no panic");
                if !locked.is_there {
                    return;
                }
                locked.connections.push(stream.try_clone().expect("a second one"));
                drop(locked);
                let state = Arc::clone(&state);
                // It ends with the connection.
                thread::spawn(move || serve(stream, &state));
            }
        });
    }

    /// As if the program had been killed.
    pub(crate) fn stop(&self) {
        let mut state = self.state();
        state.is_there = false;
        for connection in state.connections.drain(..) {
            let _ = connection.shutdown(Shutdown::Both);
        }
        drop(state);
        // Wakes the thread that accepts, which then ends.
        let _ = UnixStream::connect(&self.socket);
        std::fs::remove_file(&self.socket).expect("removed");
    }

    pub(crate) fn allow(&self, program: &str) {
        self.state().allowed.insert(canonical(program));
    }

    pub(crate) fn allow_all(&self) {
        self.state().allows_all = true;
    }

    pub(crate) fn execute_only_in(&self, places: &[&str]) {
        self.state().execute = places.iter().map(|place| place.as_bytes().to_vec()).collect();
    }

    /// Programs start under this one too.
    pub(crate) fn add_filter(&self, filter: Vec<u8>) {
        self.state().more_filters.push(filter);
    }

    pub(crate) fn give_no_plan(&self, why: &str) {
        self.state().no_plan = Some(why.to_owned());
    }

    pub(crate) fn keep_silent(&self, is_silent: bool) {
        self.state().is_silent = is_silent;
    }

    pub(crate) fn take_time(&self, takes: Duration) {
        self.state().takes = takes;
    }

    /// Lets calls wait for people: those of apps that start from now on.
    pub(crate) fn hold(&self, time: Duration) {
        self.state().hold_ms = u32::try_from(time.as_millis()).expect("fits");
    }

    /// All that it was asked about, in order.
    pub(crate) fn calls(&self) -> Vec<Call> {
        self.state().calls.clone()
    }

    /// What the guest refused by itself: number of the call, whether for want of an answer, and how often.
    pub(crate) fn refused(&self) -> Vec<(u32, bool, u64)> {
        self.state().refused.clone()
    }

    fn state(&self) -> MutexGuard<'_, State> {
        self.state.lock().expect("no panic")
    }
}

/// Until the connection ends, or something comes that is no question.
fn serve(mut stream: UnixStream, state: &Mutex<State>) {
    let mut hello = [0; HELLO_LEN];
    if stream.read_exact(&mut hello).is_err() {
        return;
    }
    let hello = parse_hello(&hello).and_then(|head| head.with_target(b"")).expect("a hello");
    assert!(hello.kind == Kind::Syscalls && !hello.framed && hello.token == TOKEN, "{hello:?}");
    // It may be gone already.
    let _ = stream.write_all(&READS_LOADERS.encode());
    while let Ok(question) = read(&mut stream) {
        let answer = state.lock().expect("no panic").answer(question);
        let asked = Instant::now();
        // Looked at again and again: a test may want the answer sooner.
        while asked.elapsed() < state.lock().expect("no panic").takes {
            thread::sleep(Duration::from_millis(1));
        }
        if answer.is_some_and(|answer| stream.write_all(&answer.encode()).is_err()) {
            return;
        }
    }
}

fn read(stream: &mut UnixStream) -> io::Result<Question> {
    let mut head = [0; HEAD_LEN];
    stream.read_exact(&mut head)?;
    let mut message = vec![0; parse_head(head).expect("a length")];
    stream.read_exact(&mut message)?;
    Ok(Question::decode(&message).expect("a question"))
}

impl State {
    fn answer(&mut self, question: Question) -> Option<Answer> {
        let answer = match question {
            Question::Start { id, .. } => match &self.no_plan {
                Some(why) => Answer::NoPlan { id, why: why.clone() },
                None => {
                    let filters = self.more_filters.iter().cloned().chain([filter()]).collect();
                    Answer::Plan { id, plan: Plan { filters, execute: self.execute.clone(), hold_ms: self.hold_ms } }
                }
            },
            Question::Call(call) => {
                let errno = u16::from(!self.allows(&call));
                let id = call.id;
                self.calls.push(call);
                Answer::Verdict { id, errno }
            }
            Question::Refused { number, is_unanswered, count, .. } => {
                self.refused.push((number, is_unanswered, count));
                return None;
            }
        };
        (!self.is_silent).then_some(answer)
    }

    fn allows(&self, call: &Call) -> bool {
        let Some(start) = &call.start else { return true };
        self.allows_all || !start.files.is_empty() && start.files.iter().all(|file| self.allowed.contains(&file.path))
    }
}
