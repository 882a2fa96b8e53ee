//! Standard streams, terminals and signals of `nova run`, `nova exec` and `nova logs`.

mod attach;
mod top;

use std::fs::{self, File};
use std::io::{Read, Write};
use std::os::fd::{AsFd, OwnedFd};
use std::process::{Child, Command, Stdio};
use std::sync::{Arc, Mutex};

use nix::sys::signal::{Signal, kill};
use nix::unistd::Pid;
use nova_testkit::oci::{Layer, busybox};
use nova_testkit::{wait_for, wait_for_within, wait_until_within};
use rustix::pty::{OpenptFlags, ioctl_tiocgptpeer, openpt, unlockpt};
use rustix::termios::{LocalModes, Winsize, tcgetattr, tcsetwinsize};
use serde_json::Value;

use crate::common::{Host, TIMEOUT};

/// A command that runs in the background, and its combined output so far.
pub(crate) struct Background {
    child: Child,
    output: Arc<Mutex<Vec<u8>>>,
}

impl Background {
    pub(crate) fn spawn(command: Command) -> Self {
        let (reader, writer) = std::io::pipe().unwrap();
        Self::with_output(command, writer.into(), reader)
    }

    fn with_output(mut command: Command, writer: OwnedFd, mut reader: impl Read + Send + 'static) -> Self {
        let child = command.stdout(writer.try_clone().unwrap()).stderr(writer).spawn().unwrap();
        let output = Arc::new(Mutex::new(Vec::new()));
        let shared = Arc::clone(&output);
        let mut buffer = [0; 4096];
        std::thread::spawn(move || {
            while let Ok(length @ 1..) = reader.read(&mut buffer) {
                shared.lock().unwrap().extend(&buffer[..length]);
            }
        });

        Self { child, output }
    }

    pub(crate) fn output(&self) -> String {
        String::from_utf8_lossy(&self.output.lock().unwrap()).into_owned()
    }

    #[track_caller]
    pub(crate) fn expect(&self, text: &str) {
        wait_until_within(TIMEOUT, &format!("the output has {text:?}"), || self.output().contains(text));
    }

    pub(crate) fn signal(&self, signal: Signal) {
        kill(Pid::from_raw(self.child.id().try_into().unwrap()), signal).unwrap();
    }

    #[track_caller]
    pub(crate) fn wait(&mut self) -> Option<i32> {
        wait(&mut self.child)
    }
}

impl Drop for Background {
    fn drop(&mut self) {
        if std::thread::panicking() {
            eprintln!("output of the command:\n{}", self.output());
        }
    }
}

#[track_caller]
pub(crate) fn wait(child: &mut Child) -> Option<i32> {
    wait_for_within(TIMEOUT, "the command exits", || child.try_wait().unwrap()).code()
}

/// Returns `run --isolation container FLAGS IMAGE`.
pub(crate) fn run(host: &Host, flags: &str) -> String {
    format!("run --isolation container {flags} {}", busybox().write(&host.dir().join("busybox")))
}

pub(crate) fn resize(terminal: impl AsFd, ws_row: u16, ws_col: u16) {
    tcsetwinsize(terminal, Winsize { ws_row, ws_col, ws_xpixel: 0, ws_ypixel: 0 }).unwrap();
}

/// Pipes more bytes than all buffers hold through `cat`, which `prefix` starts.
fn check_binary_streams(host: &Host, prefix: &str) {
    let data: Vec<u8> = (0..3_000_000u32).map(|index| index.wrapping_mul(2_654_435_761).to_be_bytes()[0]).collect();
    let [input, output, errors] = ["input", "output", "errors"].map(|name| host.dir().join(name));
    fs::write(&input, &data).unwrap();
    let mut command = host.command(&format!("{prefix} sh -c 'cat; echo err >&2; exit 5'"));
    command.stdin(File::open(input).unwrap()).stdout(File::create(&output).unwrap());
    let code = wait(&mut command.stderr(File::create(&errors).unwrap()).spawn().unwrap());
    assert_eq!((code, fs::read_to_string(errors).unwrap().as_str()), (Some(5), "err\n"), "{prefix}");
    assert!(fs::read(output).unwrap() == data, "{prefix}");
}

#[test]
#[ignore = "needs root and nova tools"]
fn copies_streams_exactly() {
    let Some(host) = Host::enter(&copies_streams_exactly) else { return };
    host.nova(&format!("{} sleep 9999", run(&host, "-d --name idle -e A=1")));
    for prefix in [run(&host, "--rm -i"), "exec -i idle --".to_owned()] {
        check_binary_streams(&host, &prefix);
        let mut yes = host.command(&format!("{prefix} yes")).stdout(Stdio::piped()).spawn().unwrap();
        yes.stdout.take().unwrap().read_exact(&mut [0; 2]).unwrap();
        assert_eq!(wait(&mut yes), Some(141), "{prefix}");
    }
    assert_eq!(host.json("ps --all --json").as_array().unwrap().len(), 1);
    wait_until_within(TIMEOUT, "yes has been killed", || !host.nova("exec idle ps").contains("yes"));

    let script = "sh -c 'cat; echo $A $B $PWD $(id -un)'";
    assert_eq!(host.nova(&format!("exec -e B=2 -w /tmp -u nobody idle {script}")), "1 2 /tmp nobody\n");
    let missing = host.try_nova("exec idle missing");
    assert!(missing.code == Some(127) && missing.stderr.contains("missing"), "{missing:?}");
    assert!(host.error("exec -it idle sh").contains("not a terminal"));
    host.nova("rm -f idle");
}

#[test]
#[ignore = "needs root and nova tools"]
fn drives_a_terminal() {
    let Some(host) = Host::enter(&drives_a_terminal) else { return };
    host.nova(&format!("{} sleep 9999", run(&host, "-d --name idle")));

    for (prefix, is_killed) in [(run(&host, "--rm -it"), false), ("exec -it idle".to_owned(), true)] {
        let flags = OpenptFlags::RDWR | OpenptFlags::NOCTTY | OpenptFlags::CLOEXEC;
        let mut master = File::from(openpt(flags).unwrap());
        unlockpt(&master).unwrap();
        resize(&master, 31, 101);
        let terminal = ioctl_tiocgptpeer(&master, flags).unwrap();
        let is_raw = || !tcgetattr(&terminal).unwrap().local_modes.contains(LocalModes::ICANON);
        // crun 1.8 sets the size of an exec's terminal only after it has started the process.
        let script = "until stty size | grep 101; do sleep 0.1; done; exec sh";
        let mut command = host.command(&format!("{prefix} sh -c '{script}'"));
        command.stdin(terminal.try_clone().unwrap());
        let mut shell = Background::with_output(command, terminal.try_clone().unwrap(), master.try_clone().unwrap());
        shell.expect("31 101\r\n");
        assert!(is_raw());

        resize(&master, 42, 120);
        shell.signal(Signal::SIGWINCH);
        master.write_all(b"sh -c 'while sleep 0.1; do stty size; done'\r").unwrap();
        shell.expect("42 120\r\n");
        master.write_all(b"\x03").unwrap();
        wait_for("the shell prompts again", || shell.output().split_once("^C")?.1.find("# "));
        if is_killed {
            host.nova("rm -f idle");
            assert_ne!(shell.wait(), Some(0));
        } else {
            master.write_all(b"exit 9\r").unwrap();
            assert_eq!(shell.wait(), Some(9));
        }
        assert!(!is_raw());
    }
}

#[test]
#[ignore = "needs root and nova tools"]
fn forwards_signals() {
    let Some(host) = Host::enter(&forwards_signals) else { return };
    let script =
        "sh -c 'for s in HUP QUIT TERM; do trap \"echo $s\" $s; done; echo ready; while :; do sleep 0.1; done'";
    let mut command = host.command(&format!("{} {script}", run(&host, "-i --name app")));
    // Input that is never read must not delay signals.
    command.stdin(File::open("/dev/zero").unwrap());
    let mut app = Background::spawn(command);
    app.expect("ready");
    for signal in [Signal::SIGHUP, Signal::SIGQUIT, Signal::SIGTERM] {
        app.signal(signal);
        app.expect(&signal.as_str()[3..]);
    }

    let mut exec = Background::spawn(host.command("exec app sh -c 'echo ready; exec sleep 9999'"));
    exec.expect("ready");
    exec.signal(Signal::SIGTERM);
    assert_eq!(exec.wait(), Some(143));

    // In an exec session, unread input is ahead of the signals.
    let mut command = host.command("exec -i app sh -c 'sleep 0.2; echo ready; exec sleep 8888'");
    command.stdin(File::open("/dev/zero").unwrap());
    let mut blocked = Background::spawn(command);
    blocked.expect("ready");
    blocked.signal(Signal::SIGTERM);
    blocked.signal(Signal::SIGHUP);
    assert_ne!(blocked.wait(), Some(0));
    wait_until_within(TIMEOUT, "the process has been killed", || !host.nova("exec app ps").contains("8888"));

    let mut sleep = Background::spawn(host.command(&format!("{} sh -c 'echo ready; exec sleep 9999'", run(&host, ""))));
    sleep.expect("ready");
    sleep.signal(Signal::SIGINT);
    sleep.expect("press Ctrl-C again");
    sleep.signal(Signal::SIGINT);
    assert_eq!(sleep.wait(), Some(137));

    app.signal(Signal::SIGKILL);
    app.wait();
    assert_eq!(host.nova("exec app echo alive"), "alive\n");
}

#[test]
#[ignore = "needs root and nova tools"]
fn prints_and_follows_logs() {
    let Some(host) = Host::enter(&prints_and_follows_logs) else { return };
    host.nova(&format!(
        "{} sh -c 'echo a; echo b; sleep 0.2; echo err >&2; sleep 0.2; printf c'",
        run(&host, "--name job")
    ));
    let output = host.try_nova("logs -f job");
    assert_eq!((output.stdout.as_str(), output.stderr.as_str()), ("a\nb\nc", "err\n"));
    assert_eq!((host.nova("logs -n 3 job").as_str(), host.nova("logs --tail 0 job").as_str()), ("b\nc", ""));
    let stamped = host.nova("logs -t job");
    assert!(stamped.lines().all(|line| humantime::parse_rfc3339(line.split(' ').next().unwrap()).is_ok()), "{stamped}");
    let json: Vec<Value> = host.nova("logs --json job").lines().map(|line| line.parse().unwrap()).collect();
    assert!(json.len() == 4 && json[2]["stream"] == "stderr" && json[2]["text"] == "err\n", "{json:?}");
    assert!(host.error("exec job true").contains("job is not running"));

    let script =
        "sh -c 'echo boot; test -e /again && exec echo done; until test -e /again; do sleep 0.1; done; exit 1'";
    host.nova(&format!("{} {script}", run(&host, "-d --name flaky --restart on-failure")));
    let mut follower = Background::spawn(host.command("logs -f flaky"));
    follower.expect("boot\n");
    host.try_nova("exec flaky touch /again");
    assert_eq!(follower.wait(), Some(0));
    follower.expect("boot\nboot\ndone\n");
}

#[test]
#[ignore = "needs root and nova tools"]
fn resets_terminal_before_summary() {
    let Some(host) = Host::enter(&resets_terminal_before_summary) else { return };
    let args = format!(r#"{} sh -c 'wget -q api.example.com; printf "\033[8m\033Pend"'"#, run(&host, "--rm"));
    let flags = OpenptFlags::RDWR | OpenptFlags::NOCTTY | OpenptFlags::CLOEXEC;
    let master = File::from(openpt(flags).unwrap());
    unlockpt(&master).unwrap();

    let terminal = ioctl_tiocgptpeer(&master, flags).unwrap();
    let command = Background::with_output(host.command(&args), terminal, master);
    let summary = wait_for_within(TIMEOUT, "the summary appears", || {
        let output = command.output();
        let (_, rest) = output.split_once("Pend")?;
        Some(rest.split_once("nova")?.0.to_owned())
    });
    assert!(summary.contains("\x18\x1b\\") && summary.contains("\x1b[m"), "{summary:?}");

    assert!(!host.try_nova(&args).stderr.contains('\x1b'), "a file needs no reset");
}

#[test]
#[ignore = "needs root and nova tools"]
fn fits_term_and_locale_to_image() {
    let Some(host) = Host::enter(&fits_term_and_locale_to_image).map(Host::rootless) else { return };
    let layer = Layer::new()
        .file("usr/share/terminfo/f/foot", 0o644, "")
        .file("etc/terminfo/x/xterm-256color", 0o644, "")
        .file("usr/lib/locale/C.utf8/LC_CTYPE", 0o644, "");
    let image = busybox().layer(layer);
    let full = image.write(&host.dir().join("full"));
    let german = image.env("LANG=de_DE").write(&host.dir().join("german"));
    host.nova(&format!("run --isolation container -d --name idle {full} sleep 9999"));

    for (term, args, expected) in [
        ("foot", format!("run --isolation container -t {full}").as_str(), "foot,C.UTF-8"),
        ("foot", &format!("run --isolation container -t -e TERM=own {german}"), "own,de_DE"),
        ("foot", &run(&host, "-t"), "xterm,"),
        ("foot", "exec -t idle", "foot,C.UTF-8"),
        ("xterm-kitty", "exec -t idle", "xterm-256color,C.UTF-8"),
        ("dumb", "exec -t idle", "dumb,C.UTF-8"),
        ("foot", "exec idle", ","),
    ] {
        let output = host.script(&format!("TERM={term} nova {args} sh -c 'echo $TERM,$LANG'"));
        assert_eq!(output.trim(), expected, "{args}");
    }
}
