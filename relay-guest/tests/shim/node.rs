//! The node's end, as a test wants it.

use std::collections::BTreeSet;
use std::io::{self, Read, Write};
use std::net::Shutdown;
use std::os::unix::net::{UnixListener, UnixStream};
use std::path::{Path, PathBuf};
use std::sync::{Arc, Mutex, MutexGuard};
use std::thread;
use std::time::{Duration, Instant};

use nova_proto::hello::{HEADER_LEN as HELLO_LEN, HelloKind, parse_header as parse_hello};
use nova_proto::syscalls::{SyscallResponse, PendingCall, HEADER_LEN, LaunchPlan, SyscallRequest, LOADER_SUPPORTED, parse_header};
use sha2::{Digest, Sha256};

use super::filter::default_filter;
use crate::common::{TIMEOUT, TOKEN};

/// A node that allows the programs that it was told of, and every other call.
pub(crate) struct MockNode {
    socket: PathBuf,
    state: Arc<Mutex<State>>,
}

#[derive(Default)]
struct State {
    is_running: bool,
    connections: Vec<UnixStream>,
    allowed: BTreeSet<Vec<u8>>,
    allows_all: bool,
    executable_paths: Vec<Vec<u8>>,
    extra_filters: Vec<Vec<u8>>,
    plan_error: Option<String>,
    is_silent: bool,
    delay: Duration,
    hold_ms: u32,
    calls: Vec<PendingCall>,
    denials: Vec<(u32, bool, u64)>,
}

/// The path without links, as a node is told it.
pub(crate) fn canonical(path: impl AsRef<Path>) -> Vec<u8> {
    path.as_ref().canonicalize().expect("a file").into_os_string().into_encoded_bytes()
}

pub(crate) fn sha256(path: &str) -> [u8; 32] {
    Sha256::digest(std::fs::read(path).expect("a file")).into()
}

impl MockNode {
    pub(crate) fn new(socket: PathBuf) -> Self {
        let node = Self { socket, state: Arc::default() };
        // Whoever tests what comes too late takes this back.
        node.set_hold(TIMEOUT);
        node.start();
        node
    }

    pub(crate) fn start(&self) {
        let listener = UnixListener::bind(&self.socket).expect("bound");
        self.state().is_running = true;
        let state = Arc::clone(&self.state);
        thread::spawn(move || {
            while let Ok((stream, _)) = listener.accept() {
                let mut locked = state.lock().expect("no panic");
                if !locked.is_running {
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
        state.is_running = false;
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

    pub(crate) fn restrict_exec_to(&self, paths: &[&str]) {
        self.state().executable_paths = paths.iter().map(|path| path.as_bytes().to_vec()).collect();
    }

    /// Programs start under this one too.
    pub(crate) fn add_filter(&self, filter: Vec<u8>) {
        self.state().extra_filters.push(filter);
    }

    pub(crate) fn deny_plans(&self, reason: &str) {
        self.state().plan_error = Some(reason.to_owned());
    }

    pub(crate) fn set_silent(&self, is_silent: bool) {
        self.state().is_silent = is_silent;
    }

    pub(crate) fn set_delay(&self, delay: Duration) {
        self.state().delay = delay;
    }

    /// Lets calls wait for people: those of apps that start from now on.
    pub(crate) fn set_hold(&self, time: Duration) {
        self.state().hold_ms = u32::try_from(time.as_millis()).expect("fits");
    }

    /// All that it was asked about, in order.
    pub(crate) fn calls(&self) -> Vec<PendingCall> {
        self.state().calls.clone()
    }

    /// What the guest refused by itself: number of the call, whether for want of an answer, and how often.
    pub(crate) fn denials(&self) -> Vec<(u32, bool, u64)> {
        self.state().denials.clone()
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
    assert!(hello.kind == HelloKind::Syscalls && !hello.framed && hello.token == TOKEN, "{hello:?}");
    // It may be gone already.
    let _ = stream.write_all(&LOADER_SUPPORTED.encode());
    while let Ok(request) = read_request(&mut stream) {
        let response = state.lock().expect("no panic").respond(request);
        let received_at = Instant::now();
        // Looked at again and again: a test may want the answer sooner.
        while received_at.elapsed() < state.lock().expect("no panic").delay {
            thread::sleep(Duration::from_millis(1));
        }
        if response.is_some_and(|response| stream.write_all(&response.encode()).is_err()) {
            return;
        }
    }
}

fn read_request(stream: &mut UnixStream) -> io::Result<SyscallRequest> {
    let mut head = [0; HEADER_LEN];
    stream.read_exact(&mut head)?;
    let mut message = vec![0; parse_header(head).expect("a length")];
    stream.read_exact(&mut message)?;
    Ok(SyscallRequest::decode(&message).expect("a question"))
}

impl State {
    fn respond(&mut self, request: SyscallRequest) -> Option<SyscallResponse> {
        let response = match request {
            SyscallRequest::Start { id, .. } => match &self.plan_error {
                Some(reason) => SyscallResponse::NoPlan { id, reason: reason.clone() },
                None => {
                    let filters = self.extra_filters.iter().cloned().chain([default_filter()]).collect();
                    SyscallResponse::Plan { id, plan: LaunchPlan { filters, executable_paths: self.executable_paths.clone(), hold_ms: self.hold_ms } }
                }
            },
            SyscallRequest::Call(call) => {
                let errno = u16::from(!self.allows(&call));
                let id = call.id;
                self.calls.push(call);
                SyscallResponse::Verdict { id, errno }
            }
            SyscallRequest::Denied { number, timed_out, count, .. } => {
                self.denials.push((number, timed_out, count));
                return None;
            }
        };
        (!self.is_silent).then_some(response)
    }

    fn allows(&self, call: &PendingCall) -> bool {
        let Some(target) = &call.exec else { return true };
        self.allows_all || !target.files.is_empty() && target.files.iter().all(|file| self.allowed.contains(&file.path))
    }
}
