//! Test fixture that runs the real forwarder between a mock node and apps.

use std::cell::RefCell;
use std::io::{Read, Write};
use std::os::fd::{AsFd, OwnedFd};
use std::os::unix::net::UnixStream;
use std::path::{Path, PathBuf};
use std::process::{Child, Command, Output, Stdio};
use std::thread;
use std::time::Duration;

use nix::sys::signal::Signal;
use nix::unistd::geteuid;
use nova_proto::guest::HostLink;
use nova_proto::ids::BootToken;
use nova_proto::syscalls::ticket::{TICKET_VARIABLE, Ticket};
use nova_proto::syscalls::{HEADER_LEN, SyscallRequest, parse_header};
use nova_relay::relay::handover::send_with_fds;
use nova_relay::shim::config::ForwardConfig;
use nova_relay::shim::socket::abstract_address;
use rustix::process::Uid;
use rustix::thread::set_thread_uid;
use tempfile::TempDir;

use super::app::App;
use super::node::MockNode;
use crate::common::{TOKEN, first_line, send_signal};

pub(crate) const SHIM: &str = env!("CARGO_BIN_EXE_nova-shim");
/// Verdict timeout without a hold time. Long enough for a loaded machine, yet short enough for tests to wait out.
pub(crate) const VERDICT_TIMEOUT_MS: u64 = 5000;
pub(crate) const VERDICT_TIMEOUT: Duration = Duration::from_millis(VERDICT_TIMEOUT_MS);

/// A running forwarder, its mock node and a scratch directory.
pub(crate) struct Fixture {
    pub(crate) node: MockNode,
    dir: TempDir,
    pub(crate) socket: String,
    forwarder: RefCell<Child>,
    userns: Option<Child>,
}

/// Returns the path of the test binary, which doubles as the app.
pub(crate) fn test_binary() -> String {
    std::env::current_exe().unwrap().display().to_string()
}

impl Fixture {
    pub(crate) fn new() -> Self {
        let dir = tempfile::tempdir().unwrap();
        let node = MockNode::new(dir.path().join("host_15010"));
        let socket = format!("@nova-shim{}", dir.path().display());
        let userns = (!geteuid().is_root()).then(spawn_userns_holder);
        let mut config = ForwardConfig::new(BootToken(TOKEN), HostLink::Unix { dir: dir.path().to_owned() });
        config.socket = socket.clone();
        config.verdict_timeout_ms = VERDICT_TIMEOUT_MS;
        let mut command = command_in(userns.as_ref(), Path::new(SHIM));
        let mut forwarder = command.arg("forward").stdin(Stdio::piped()).stdout(Stdio::piped()).spawn().unwrap();
        let config_json = serde_json::to_vec(&config).unwrap();
        forwarder.stdin.take().unwrap().write_all(&config_json).unwrap();
        assert_eq!(first_line(&mut forwarder), "ready\n");
        Self { node, dir, socket, forwarder: RefCell::new(forwarder), userns }
    }

    pub(crate) fn path(&self, name: &str) -> PathBuf {
        self.dir.path().join(name)
    }

    pub(crate) fn create_dirs(&self, names: &[&str]) {
        names.iter().for_each(|name| std::fs::create_dir(self.path(name)).unwrap());
    }

    /// Builds a `nova-shim exec` invocation of `command`.
    pub(crate) fn command(&self, command: &[&str]) -> Command {
        let mut exec = command_in(self.userns.as_ref(), Path::new(SHIM));
        exec.args(["exec", "--socket", &self.socket, "--"]).args(command);
        exec
    }

    pub(crate) fn run(&self, command: &[&str]) -> Output {
        self.command(command).output().unwrap()
    }

    /// Like [`Self::run`], but requires the forwarder to run as `uid`.
    pub(crate) fn run_with_forwarder_uid(&self, uid: u32, command: &[&str]) -> Output {
        let mut exec = command_in(self.userns.as_ref(), Path::new(SHIM));
        exec.args(["exec", "--socket", &self.socket, "--forwarder-uid", &uid.to_string(), "--"]).args(command);
        exec.output().unwrap()
    }

    /// Like [`Self::command`], but in a private mount namespace in which `mount` is first run with the given arguments
    /// from the scratch directory.
    pub(crate) fn command_with_mount(&self, mount: &str, command: &[&str]) -> Command {
        self.command_in_namespaces(&[], mount, command)
    }

    /// Like [`Self::command_with_mount`], with further options for `unshare`.
    pub(crate) fn command_in_namespaces(&self, options: &[&str], mount: &str, command: &[&str]) -> Command {
        let script = format!("(cd \"$0\" && mount {mount}) && exec \"$@\"");
        let mut unshare = command_in(self.userns.as_ref(), Path::new("unshare"));
        unshare.args(options).args(["-Urm", "sh", "-c", &script]).arg(self.dir.path());
        unshare.args([SHIM, "exec", "--socket", &self.socket, "--"]).args(command);
        unshare
    }

    /// Runs `command` as a container of a pod does: in its own PID and mount namespaces, and with `ticket` if it has one.
    pub(crate) fn run_in_container(&self, ticket: Option<&Ticket>, command: &[&str]) -> Output {
        let mut unshare = command_in(self.userns.as_ref(), Path::new("unshare"));
        unshare.args(["-Urmpf", SHIM, "exec", "--socket", &self.socket, "--pod", "--"]).args(command);
        unshare.envs(ticket.map(|ticket| (TICKET_VARIABLE, ticket.to_string()))).output().unwrap()
    }

    /// Returns whether the forwarder has `file` open.
    pub(crate) fn forwarder_has_open(&self, file: &Path) -> bool {
        let descriptors = format!("/proc/{}/fd", self.forwarder.borrow().id());
        let mut descriptors = std::fs::read_dir(descriptors).unwrap().flatten();
        descriptors.any(|descriptor| std::fs::read_link(descriptor.path()).is_ok_and(|opened| opened == file))
    }

    /// Starts a scriptable app under the shim.
    pub(crate) fn app(&self) -> App {
        let program = test_binary();
        self.node.allow(&program);
        App::start(self.command(&[&program]))
    }

    /// Passes a descriptor to the forwarder, as any guest process can. The forwarder is stopped meanwhile so that it
    /// holds the last reference.
    pub(crate) fn pass_to_forwarder(&self, descriptor: OwnedFd) -> UnixStream {
        let forwarder = self.forwarder.borrow().id();
        let stream = self.request_plan();
        send_signal(forwarder, Signal::SIGSTOP);
        send_fd(&stream, descriptor).unwrap();
        send_signal(forwarder, Signal::SIGCONT);
        stream
    }

    /// Performs the `nova-shim exec` handshake with `descriptor` in place of a seccomp listener. Returns whether the
    /// forwarder accepts it.
    pub(crate) fn accepts_as_listener(&self, descriptor: OwnedFd) -> bool {
        let mut stream = self.request_plan();
        send_fd(&stream, descriptor).unwrap();
        matches!(stream.read(&mut [0]), Ok(1))
    }

    /// Returns whether a client that has not requested a plan can pass a descriptor to the forwarder.
    pub(crate) fn accepts_fd_before_plan(&self) -> bool {
        let file = std::fs::File::open("/dev/null").unwrap();
        send_fd(&self.connect(), file.into()).is_ok()
    }

    fn request_plan(&self) -> UnixStream {
        let mut stream = self.connect();
        stream.write_all(&SyscallRequest::Start { id: 1, arch: 1 }.encode()).unwrap();
        let mut head = [0; HEADER_LEN];
        stream.read_exact(&mut head).unwrap();
        stream.read_exact(&mut vec![0; parse_header(head).unwrap()]).unwrap();
        stream
    }

    /// Opens `count` idle connections as `uid`. Requires root.
    pub(crate) fn idle_connections_as(&self, uid: u32, count: usize) -> Vec<UnixStream> {
        let address = abstract_address(&self.socket).unwrap();
        // The UID changes for this thread only, and the kernel records it at `connect` for `SO_PEERCRED`.
        let connecting = thread::spawn(move || {
            set_thread_uid(Uid::from_raw(uid)).unwrap();
            (0..count).map(|_| UnixStream::connect_addr(&address).unwrap()).collect()
        });
        connecting.join().unwrap()
    }

    fn connect(&self) -> UnixStream {
        let address = abstract_address(&self.socket).unwrap();
        UnixStream::connect_addr(&address).unwrap()
    }

    /// Pins the forwarder to one CPU.
    pub(crate) fn pin_forwarder(&self, core: &str) {
        let pinned = Command::new("taskset").args(["-apc", core, &self.forwarder.borrow().id().to_string()]).output();
        assert!(pinned.expect("failed to run taskset").status.success());
    }

    pub(crate) fn terminate_forwarder(&self) {
        let mut forwarder = self.forwarder.borrow_mut();
        send_signal(forwarder.id(), Signal::SIGTERM);
        assert!(forwarder.wait().unwrap().success());
    }

    pub(crate) fn kill_forwarder(&self) {
        let mut forwarder = self.forwarder.borrow_mut();
        forwarder.kill().unwrap();
        forwarder.wait().unwrap();
    }
}

impl Drop for Fixture {
    fn drop(&mut self) {
        for child in [Some(self.forwarder.get_mut()), self.userns.as_mut()].into_iter().flatten() {
            let _ = child.kill();
            let _ = child.wait();
        }
    }
}

/// Sends `descriptor` with one byte of data and closes the local copy.
fn send_fd(stream: &UnixStream, descriptor: OwnedFd) -> rustix::io::Result<()> {
    send_with_fds(stream, 0, &[descriptor.as_fd()])
}

/// Spawns a process that holds a new user namespace. Where ptrace is restricted, an unprivileged user can only inspect
/// processes inside such a namespace.
fn spawn_userns_holder() -> Child {
    let args = ["-Ur", "sh", "-c", "echo; exec sleep 1000"];
    let mut holder = Command::new("unshare").args(args).stdout(Stdio::piped()).spawn().expect("failed to run unshare");
    assert_eq!(first_line(&mut holder), "\n");
    holder
}

fn command_in(userns: Option<&Child>, program: &Path) -> Command {
    let Some(holder) = userns else { return Command::new(program) };
    let mut nsenter = Command::new("nsenter");
    nsenter.args(["--user", "--preserve-credentials", "--target", &holder.id().to_string(), "--"]).arg(program);
    nsenter
}
