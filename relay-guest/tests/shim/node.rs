//! A scriptable mock of the node's syscall supervisor.

use std::collections::BTreeSet;
use std::io::{self, Read, Write};
use std::net::Shutdown;
use std::os::unix::net::{UnixListener, UnixStream};
use std::path::{Path, PathBuf};
use std::sync::{Arc, Mutex, MutexGuard};
use std::thread;
use std::time::{Duration, Instant};

use nova_proto::frame::Framing;
use nova_proto::hello::{HEADER_LEN as HELLO_LEN, HelloKind, parse_header as parse_hello};
use nova_proto::ids::ImageDigest;
use nova_proto::syscalls::{
    HEADER_LEN, LOADER_SUPPORTED, LaunchPlan, PendingCall, SyscallRequest, SyscallResponse, parse_header,
};
use nova_testkit::TIMEOUT;
use sha2::{Digest, Sha256};

use super::filter::default_filter;
use crate::common::TOKEN;

/// A mock node that allows every syscall except `execve` of programs that are not on its allowlist.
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
    /// Programs that only containers of one image may execute.
    allowed_for: BTreeSet<(Option<ImageDigest>, Vec<u8>)>,
    executable_paths: Vec<Vec<u8>>,
    extra_filters: Vec<Vec<u8>>,
    plan_error: Option<String>,
    is_silent: bool,
    delay: Duration,
    hold_ms: u32,
    calls: Vec<PendingCall>,
    denials: Vec<(u32, bool, u64)>,
}

/// Returns `path` with symlinks resolved, as the shim reports it.
pub(crate) fn canonical(path: impl AsRef<Path>) -> Vec<u8> {
    path.as_ref().canonicalize().unwrap().into_os_string().into_encoded_bytes()
}

pub(crate) fn sha256(path: &str) -> [u8; 32] {
    Sha256::digest(std::fs::read(path).unwrap()).into()
}

impl MockNode {
    pub(crate) fn new(socket: PathBuf) -> Self {
        let node = Self { socket, state: Arc::default() };
        // A long hold time prevents spurious timeouts. Tests of late verdicts reset it.
        node.set_hold(TIMEOUT);
        node.start();
        node
    }

    pub(crate) fn start(&self) {
        let listener = UnixListener::bind(&self.socket).unwrap();
        self.state().is_running = true;

        let state = Arc::clone(&self.state);
        thread::spawn(move || {
            while let Ok((stream, _)) = listener.accept() {
                let mut locked = state.lock().unwrap();
                if !locked.is_running {
                    return;
                }

                locked.connections.push(stream.try_clone().unwrap());
                drop(locked);
                let state = Arc::clone(&state);

                // The thread exits when the connection closes.
                thread::spawn(move || serve(stream, &state));
            }
        });
    }

    /// Closes all connections and the listener, as if the supervisor had been killed.
    pub(crate) fn stop(&self) {
        let mut state = self.state();
        state.is_running = false;

        for connection in state.connections.drain(..) {
            let _ = connection.shutdown(Shutdown::Both);
        }

        drop(state);

        // Wake the accept thread so that it exits.
        let _ = UnixStream::connect(&self.socket);
        std::fs::remove_file(&self.socket).unwrap();
    }

    pub(crate) fn allow(&self, program: &str) {
        self.state().allowed.insert(canonical(program));
    }

    pub(crate) fn allow_for(&self, image: &ImageDigest, program: &str) {
        self.state().allowed_for.insert((Some(image.clone()), canonical(program)));
    }

    pub(crate) fn allow_all(&self) {
        self.state().allows_all = true;
    }

    /// Restricts execution in future launch plans to the system directories and `paths`.
    pub(crate) fn restrict_exec_to(&self, paths: &[&str]) {
        let paths = ["/usr", "/bin", "/lib", "/lib64"].iter().chain(paths);
        self.state().executable_paths = paths.map(|path| path.as_bytes().to_vec()).collect();
    }

    /// Adds a seccomp filter to future launch plans.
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

    /// Sets the time for which syscalls may be held for an operator. Applies to apps started afterwards.
    pub(crate) fn set_hold(&self, time: Duration) {
        self.state().hold_ms = u32::try_from(time.as_millis()).unwrap();
    }

    /// Returns all syscalls received so far, in order.
    pub(crate) fn calls(&self) -> Vec<PendingCall> {
        self.state().calls.clone()
    }

    /// Returns the denials reported by the guest as `(syscall number, timed out, count)`.
    pub(crate) fn denials(&self) -> Vec<(u32, bool, u64)> {
        self.state().denials.clone()
    }

    fn state(&self) -> MutexGuard<'_, State> {
        self.state.lock().unwrap()
    }
}

/// Serves requests until the connection closes.
fn serve(mut stream: UnixStream, state: &Mutex<State>) {
    let mut hello = [0; HELLO_LEN];
    if stream.read_exact(&mut hello).is_err() {
        return;
    }

    let hello = parse_hello(&hello).and_then(|head| head.with_target(b"")).unwrap();
    assert!(hello.kind == HelloKind::Syscalls && hello.framing == Framing::Raw && hello.token == TOKEN, "{hello:?}");

    // The forwarder may have disconnected already.
    let _ = stream.write_all(&LOADER_SUPPORTED.encode());
    while let Ok((image, request)) = read_request(&mut stream) {
        let response = state.lock().unwrap().respond(image, request);
        let received_at = Instant::now();

        // Poll, so that a test can shorten the delay of a pending response.
        while received_at.elapsed() < state.lock().unwrap().delay {
            thread::sleep(Duration::from_millis(1));
        }

        if response.is_some_and(|response| stream.write_all(&response.encode()).is_err()) {
            return;
        }
    }
}

fn read_request(stream: &mut UnixStream) -> io::Result<(Option<ImageDigest>, SyscallRequest)> {
    let mut head = [0; HEADER_LEN];
    stream.read_exact(&mut head)?;
    let mut message = vec![0; parse_header(head).unwrap()];
    stream.read_exact(&mut message)?;
    Ok(SyscallRequest::decode_with_image(&message).unwrap())
}

impl State {
    fn respond(&mut self, image: Option<ImageDigest>, request: SyscallRequest) -> Option<SyscallResponse> {
        let response = match request {
            SyscallRequest::Start { id, .. } => match &self.plan_error {
                Some(reason) => SyscallResponse::NoPlan { id, reason: reason.clone() },
                None => {
                    let filters = self.extra_filters.iter().cloned().chain([default_filter()]).collect();
                    let executable_paths = self.executable_paths.clone();
                    SyscallResponse::Plan { id, plan: LaunchPlan { filters, executable_paths, hold_ms: self.hold_ms } }
                }
            },
            SyscallRequest::Call(call) => {
                let errno = u16::from(!self.allows(image, &call));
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

    fn allows(&self, image: Option<ImageDigest>, call: &PendingCall) -> bool {
        let Some(target) = &call.exec else { return true };
        let is_listed =
            |path: &Vec<u8>| self.allowed.contains(path) || self.allowed_for.contains(&(image.clone(), path.clone()));
        self.allows_all || !target.files.is_empty() && target.files.iter().all(|file| is_listed(&file.path))
    }
}
