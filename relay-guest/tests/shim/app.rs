//! An app that makes the calls that a test tells it to, and says how each ended. It is the test binary itself, started once more.

use std::ffi::CString;
use std::fs::{self, File};
use std::io::{self, BufRead, BufReader, Write};
use std::os::fd::{AsRawFd, OwnedFd};
use std::path::Path;
use std::process::{Child, ChildStdin, ChildStdout, Command, Stdio};

use nix::errno::Errno;
use nix::mount::{MsFlags, mount};
use nix::sched::{CloneFlags, unshare};
use nix::unistd::{Pid, chdir, execv, getsid};

use super::sys;
use super::world::own_program;

/// Set in the copy of the test binary that is the app.
const APP: &str = "NOVA_TEST_APP";
/// Before each answer, to tell it from what the test runner prints.
const MARK: &str = "errno ";

/// One that runs.
pub(crate) struct App {
    child: Child,
    to: ChildStdin,
    from: BufReader<ChildStdout>,
}

impl App {
    /// Spawns `command`, whose last word must be the test binary.
    pub(crate) fn start(mut command: Command) -> Self {
        command.args(["--exact", "shim::app::plays_the_app", "--include-ignored", "--nocapture"]);
        let mut child =
            command.env(APP, "1").stdin(Stdio::piped()).stdout(Stdio::piped()).spawn().expect("nova-shim starts");
        let to = child.stdin.take().expect("a pipe");
        let from = BufReader::new(child.stdout.take().expect("a pipe"));
        Self { child, to, from }
    }

    /// Makes it do something; the error that it got, 0 if none.
    pub(crate) fn ask(&mut self, what: &str) -> i32 {
        writeln!(self.to, "{what}").expect("the app lives");
        loop {
            let mut line = String::new();
            assert_ne!(self.from.read_line(&mut line).expect("a line"), 0, "the app ended over: {what}");
            // The test runner leaves its own line open.
            if let Some((_, number)) = line.split_once(MARK) {
                return number.trim().parse().expect("a number");
            }
        }
    }
}

impl Drop for App {
    fn drop(&mut self) {
        let _ = self.child.kill();
        let _ = self.child.wait();
    }
}

/// Checks the app without the shim, so that the other tests can attribute a denial to the shim. Also the app's entry point.
#[test]
fn plays_the_app() {
    if std::env::var_os(APP).is_some() {
        return serve_commands();
    }
    let mut app = App::start(Command::new(own_program()));
    assert_eq!(app.ask("session"), 0);
    assert_eq!(app.ask("start /bin/true"), 0);
    assert_eq!(app.ask("read /dev/null"), 0);
    assert_eq!(app.ask("read /no/such/file"), Errno::ENOENT as i32);
}

fn serve_commands() {
    for line in std::io::stdin().lines() {
        let line = line.expect("text");
        let (what, path) = line.split_once(' ').unwrap_or((line.as_str(), ""));
        let done = match what {
            "session" => getsid(Some(Pid::this())).map(drop),
            "mount" => mount(None::<&str>, "/no/such/folder", None::<&str>, MsFlags::MS_BIND, None::<&str>),
            "x32" => sys::x32_getpid(),
            "start-in-thread" => start_in_thread(path),
            "listen" => sys::listen(),
            "start" => sys::start(&shared(path)),
            "read" => File::open(path).map(drop).map_err(|error| number(&error)),
            "move-up" => move_up(Path::new(path)).map_err(|error| number(&error)),
            "flip" => flip(path),
            "memory" => sys::start_opened(&in_memory()),
            "memory-by-path" => sys::start(&shared(&format!("/proc/self/fd/{}", in_memory_for_ever()))),
            "deleted" => {
                let file = File::open(path).expect("a file");
                fs::remove_file(path).expect("removed");
                sys::start_opened(&file.into())
            }
            other => panic!("the app does not know {other}"),
        };
        println!("{MARK}{}", done.err().map_or(0, |error: Errno| error as i32));
    }
}

fn number(error: &io::Error) -> Errno {
    Errno::from_raw(error.raw_os_error().expect("an error of the kernel"))
}

/// Moves a file to the folder above its own.
fn move_up(path: &Path) -> io::Result<()> {
    let (folder, name) = (path.parent().expect("a folder"), path.file_name().expect("a name"));
    fs::rename(path, folder.with_file_name(name))
}

fn shared(path: &str) -> sys::SharedPath {
    sys::SharedPath::new(&CString::new(path).expect("no zero"))
}

/// Starts the program while another thread writes `b` for the `a` in the name of its folder, and back.
fn flip(path: &str) -> Result<(), Errno> {
    let at = path.rfind("/a/").expect("a folder named a") + 1;
    let path = shared(path);
    std::thread::scope(|scope| {
        let flipping = scope.spawn(|| path.flip_until_done(at));
        let started = sys::start(&path);
        path.finish();
        flipping.join().expect("no panic");
        started
    })
}

/// Execs `path` in a thread whose working directory is `thread`, below that of the thread group leader.
fn start_in_thread(path: &str) -> Result<(), Errno> {
    let exec = || {
        unshare(CloneFlags::CLONE_FS)?;
        chdir("thread")?;
        execv(&CString::new(path).expect("no zero"), &[c"program"]).map(drop)
    };
    std::thread::scope(|scope| scope.spawn(exec).join().expect("no panic"))
}

/// A copy of a program that no folder names.
fn in_memory() -> OwnedFd {
    let memory = rustix::fs::memfd_create("program", rustix::fs::MemfdFlags::empty()).expect("a file in memory");
    let mut file = File::from(memory.try_clone().expect("a second one"));
    file.write_all(&fs::read("/bin/true").expect("a program")).expect("written");
    memory
}

/// The number of such a file, which stays open.
fn in_memory_for_ever() -> i32 {
    let memory = in_memory();
    let number = memory.as_raw_fd();
    std::mem::forget(memory);
    number
}
