//! Terminals that close, `nova attach` and `nova start --attach`.

use std::fs::File;
use std::io::{Read, Write};
use std::process::Child;

use nix::sys::signal::Signal;
use nova_testkit::wait_until_within;
use rustix::pty::{OpenptFlags, ioctl_tiocgptpeer, openpt, unlockpt};

use crate::common::{Host, TIMEOUT};
use crate::terminal::{Background, resize, run, wait};

const EXIT_DETACHED: Option<i32> = Some(129);

/// A `nova` command on a pseudo-terminal of 30 rows.
struct Terminal {
    master: File,
    child: Child,
    output: Vec<u8>,
}

impl Terminal {
    /// Runs a command that gets `SIGHUP` when the terminal closes.
    fn open(host: &Host, columns: u16, args: &str) -> Self {
        Self::spawn(host, columns, &format!("setsid --ctty nova {args}"))
    }

    fn spawn(host: &Host, columns: u16, command_line: &str) -> Self {
        let flags = OpenptFlags::RDWR | OpenptFlags::NOCTTY | OpenptFlags::CLOEXEC;
        let master = File::from(openpt(flags).unwrap());
        unlockpt(&master).unwrap();
        resize(&master, 30, columns);
        rustix::io::ioctl_fionbio(&master, true).unwrap();

        let peer = ioctl_tiocgptpeer(&master, flags).unwrap();
        let mut command = host.program("/bin/sh");
        command.args(["-c", &format!("exec {command_line}")]);
        command.stdin(peer.try_clone().unwrap()).stdout(peer.try_clone().unwrap()).stderr(peer);

        Self { master, child: command.spawn().unwrap(), output: Vec::new() }
    }

    fn enter(&mut self, line: &str) {
        writeln!(self.master, "{line}").unwrap();
    }

    #[track_caller]
    fn expect(&mut self, text: &str) {
        wait_until_within(TIMEOUT, &format!("the terminal shows {text:?}"), || {
            let has_exited = self.child.try_wait().unwrap().is_some();
            let _would_block = self.master.read_to_end(&mut self.output);

            let output = String::from_utf8_lossy(&self.output);
            assert!(output.contains(text) || !has_exited, "{text:?} is not in {output:?}");
            output.contains(text)
        });
    }

    /// Closes the terminal, and returns the command's exit code.
    fn hang_up(mut self) -> Option<i32> {
        drop(self.master);
        wait(&mut self.child)
    }
}

#[test]
#[ignore = "needs root and nova tools"]
fn resumes_after_hangup() {
    let Some(host) = Host::enter(&resumes_after_hangup).map(Host::rootless) else { return };
    let mut first = Terminal::open(&host, 80, &run(&host, "-it --rm --name dev"));
    first.enter("trap exit HUP; n=6; echo first=$n");
    first.expect("first=6");
    assert_eq!(first.hang_up(), EXIT_DETACHED);

    assert!(host.error(&run(&host, "--name dev")).contains("`nova attach dev`"));
    assert!(host.error("attach dev").contains("not a terminal"));

    // Without a controlling terminal, only the end of the input reveals the hangup.
    let mut second = Terminal::spawn(&host, 100, "nova attach dev");
    second.enter("until stty size | grep -q 100; do :; done; echo second=$n");
    second.expect("second=6");
    assert_eq!(second.hang_up(), EXIT_DETACHED);

    let mut third = Terminal::open(&host, 80, "start -ai dev");
    third.enter("exit $n");
    assert_eq!(wait(&mut third.child), Some(6));
    assert!(host.workload("dev").is_null());
}

#[test]
#[ignore = "needs root and nova tools"]
fn failed_output_detaches() {
    let Some(host) = Host::enter(&failed_output_detaches).map(Host::rootless) else { return };
    let script = "sh -c 'until test -e /done; do echo tick; sleep 0.1; done'";
    let mut terminal = Terminal::spawn(&host, 80, &format!("nova {} {script}", run(&host, "-t --rm --name job")));
    terminal.expect("tick");
    assert_eq!(terminal.hang_up(), EXIT_DETACHED);

    host.script("nova attach job | head -n 1");
    assert_eq!(host.workload("job")["state"], "running");

    host.try_nova("exec job touch /done");
    wait_until_within(TIMEOUT, "the workload is removed", || host.workload("job").is_null());
}

#[test]
#[ignore = "needs root and nova tools"]
fn redraws_at_same_size() {
    let Some(host) = Host::enter(&redraws_at_same_size).map(Host::rootless) else { return };
    let script = r#"sh -c 'trap "stty size" WINCH; trap exit HUP; echo ready; while :; do sleep 0.1; done'"#;
    let mut first = Terminal::open(&host, 80, &format!("{} {script}", run(&host, "-t --name app")));
    first.expect("ready");
    assert_eq!(first.hang_up(), EXIT_DETACHED);

    Terminal::open(&host, 80, "attach app").expect("30 80");
}

#[test]
#[ignore = "needs root and nova tools"]
fn restarts_in_a_terminal() {
    let Some(host) = Host::enter(&restarts_in_a_terminal).map(Host::rootless) else { return };
    host.script("git init app; echo a > app/a");
    let script = "sh -c 'printf x >> /boots; echo $(cat /boots) $(stty size); read code; exit $code'";
    host.nova(&format!("{} {script}", run(&host, "-dit --name fix --repo app")));

    let mut first = Terminal::open(&host, 80, "attach fix");
    first.enter("3");
    first.expect("`nova fetch fix`");
    assert_eq!(wait(&mut first.child), Some(3));

    for args in ["attach fix", "exec fix true", "kill fix", &run(&host, "--name fix")] {
        assert!(host.error(args).contains("`nova start -ai fix` runs its command again"), "{args}");
    }

    let mut second = Terminal::open(&host, 90, "start -ai fix");
    second.expect("xx 30 90");
    second.enter("4");
    second.expect("`nova fetch fix`");
    assert_eq!(wait(&mut second.child), Some(4));
}

#[test]
#[ignore = "needs root and nova tools"]
fn start_copies_all_streams() {
    let Some(host) = Host::enter(&start_copies_all_streams).map(Host::rootless) else { return };
    host.nova(&format!("{} sh -c 'echo early; cat'", run(&host, "-i --init --name job")));

    assert_eq!(host.script("echo input | nova start -i job"), "early\ninput\n");
    assert!(host.error("start -a job job").contains("name one"));

    let mut attached = Background::spawn(host.command("start -a job"));
    attached.expect("early\n");
    attached.signal(Signal::SIGTERM);
    assert_eq!(attached.wait(), Some(143));
}

#[test]
#[ignore = "needs root and nova tools"]
fn restores_terminal_modes() {
    let Some(host) = Host::enter(&restores_terminal_modes).map(Host::rootless) else { return };
    let script = r#"sh -c 'test -e /ran && printf "\033[?1;1000;2004h\033[?1000l ready" && exec cat
                           touch /ran; printf "\033[?1049h"'"#;
    let mut first = Terminal::open(&host, 80, &format!("{} {script}", run(&host, "-it --name dev")));
    assert_eq!(wait(&mut first.child), Some(0));

    let mut second = Terminal::open(&host, 80, "start -ai dev");
    second.expect("ready");
    second.hang_up();

    // The alternate screen was set by the earlier boot.
    Terminal::open(&host, 80, "attach dev").expect("\x1b[?1h\x1b[?2004h");
}
