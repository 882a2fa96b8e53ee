//! A scriptable app that makes syscalls on command and prints the resulting errno. It is the test binary, re-executed.

use std::ffi::CString;
use std::fs::{self, File};
use std::io::{self, BufRead, BufReader, Write};
use std::os::fd::{IntoRawFd, OwnedFd};
use std::path::Path;
use std::process::{ChildStdin, ChildStdout, Command, Stdio};

use nix::errno::Errno;
use nix::mount::{MsFlags, mount};
use nix::sched::{CloneFlags, unshare};
use nix::unistd::{Pid, chdir, execv, getsid};
use nova_testkit::programs::KillOnDrop;

use super::fixture::test_binary;
use super::sys;
use crate::common::process_guest::APP_ENV;

/// Prefix that distinguishes the app's results from libtest output.
const RESULT_PREFIX: &str = "errno ";

/// A handle to a running app.
pub(crate) struct App {
    _process: KillOnDrop,
    stdin: ChildStdin,
    stdout: BufReader<ChildStdout>,
}

impl App {
    /// Spawns `command`, whose last argument must be the test binary.
    pub(crate) fn start(mut command: Command) -> Self {
        command.args(["--exact", "shim::app::app_runs_commands", "--include-ignored", "--nocapture"]);
        let mut child = command.env(APP_ENV, "1").stdin(Stdio::piped()).stdout(Stdio::piped()).spawn().unwrap();
        let stdin = child.stdin.take().unwrap();
        let stdout = BufReader::new(child.stdout.take().unwrap());
        Self { _process: KillOnDrop(child), stdin, stdout }
    }

    /// Sends `command` to the app and returns the resulting errno, or 0 on success.
    pub(crate) fn run(&mut self, command: &str) -> i32 {
        writeln!(self.stdin, "{command}").unwrap();
        loop {
            let mut line = String::new();
            assert_ne!(self.stdout.read_line(&mut line).unwrap(), 0, "the app exited while running: {command}");
            // libtest leaves its own line unterminated, so the prefix may appear mid-line.
            if let Some((_, errno)) = line.split_once(RESULT_PREFIX) {
                return errno.trim().parse().unwrap();
            }
        }
    }
}

/// Checks the app without the shim, so that the other tests can attribute a denial to the shim. Also the app's entry point.
#[test]
fn app_runs_commands() {
    if std::env::var_os(APP_ENV).is_some() {
        return serve_commands();
    }

    let mut app = App::start(Command::new(test_binary()));
    assert_eq!(app.run("session"), 0);
    assert_eq!(app.run("start /bin/true"), 0);
    assert_eq!(app.run("read /dev/null"), 0);
    assert_eq!(app.run("read /no/such/file"), Errno::ENOENT as i32);
}

fn serve_commands() {
    for line in std::io::stdin().lines() {
        let line = line.unwrap();
        let (command, path) = line.split_once(' ').unwrap_or((line.as_str(), ""));
        let result = match command {
            "session" => getsid(Some(Pid::this())).map(drop),
            "mount" => mount(None::<&str>, "/no/such/dir", None::<&str>, MsFlags::MS_BIND, None::<&str>),
            "x32" => sys::x32_getpid(),
            "start-in-thread" => exec_in_thread(path),
            "listen" => sys::new_listener(),
            "start" => sys::spawn(&shared_path(path)),
            "read" => File::open(path).map(drop).map_err(|error| to_errno(&error)),
            "move-up" => move_up(Path::new(path)).map_err(|error| to_errno(&error)),
            "flip" => exec_with_path_race(path),
            "memory" => sys::exec_fd(&memfd_program()),
            "memory-by-path" => sys::spawn(&shared_path(&format!("/proc/self/fd/{}", memfd_program().into_raw_fd()))),
            "deleted" => {
                let file = File::open(path).unwrap();
                fs::remove_file(path).unwrap();
                sys::exec_fd(&file.into())
            }
            other => panic!("unknown command: {other}"),
        };
        println!("{RESULT_PREFIX}{}", result.err().map_or(0, |error: Errno| error as i32));
    }
}

fn to_errno(error: &io::Error) -> Errno {
    Errno::from_raw(error.raw_os_error().unwrap())
}

/// Moves a file up one directory.
fn move_up(path: &Path) -> io::Result<()> {
    let dir = path.parent().unwrap();
    let name = path.file_name().unwrap();
    fs::rename(path, dir.with_file_name(name))
}

fn shared_path(path: &str) -> sys::SharedPath {
    sys::SharedPath::new(&CString::new(path).unwrap())
}

/// Executes `path` while another thread toggles its directory name between `a` and `b`.
fn exec_with_path_race(path: &str) -> Result<(), Errno> {
    let offset = path.rfind("/a/").unwrap() + 1;
    let path = shared_path(path);
    std::thread::scope(|scope| {
        let flipper = scope.spawn(|| path.flip_until_done(offset));
        let result = sys::spawn(&path);
        path.finish();
        flipper.join().unwrap();
        result
    })
}

/// Execs `path` in a thread whose working directory is `thread`, below that of the thread group leader.
fn exec_in_thread(path: &str) -> Result<(), Errno> {
    let exec = || {
        unshare(CloneFlags::CLONE_FS)?;
        chdir("thread")?;
        execv(&CString::new(path).unwrap(), &[c"program"]).map(drop)
    };
    std::thread::scope(|scope| scope.spawn(exec).join().unwrap())
}

/// Returns a memfd that contains a copy of `/bin/true`.
fn memfd_program() -> OwnedFd {
    let memfd = rustix::fs::memfd_create("program", rustix::fs::MemfdFlags::empty()).unwrap();
    let mut file = File::from(memfd.try_clone().unwrap());
    file.write_all(&fs::read("/bin/true").unwrap()).unwrap();
    memfd
}
