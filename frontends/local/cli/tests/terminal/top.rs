//! `nova top` in tmux.

use std::fs;
use std::time::{Duration, Instant};

use nova_testkit::oci::{Layer, busybox};
use nova_testkit::programs::installed;

use crate::common::Host;

const RUN: &str = "run -d --isolation container";

/// A shell in an 80x24 terminal.
struct Terminal<'a>(&'a Host);

impl<'a> Terminal<'a> {
    fn open(host: &'a Host) -> Self {
        let terminal = Self(host);
        terminal.tmux("-f /dev/null new-session -d -x 80 -y 24 sh");
        terminal
    }

    fn tmux(&self, args: &str) -> String {
        let mut command = self.0.program(installed("tmux").to_str().unwrap());
        let output = self.0.output(command.args(["-u", "-S", "tmux.sock"]).args(shlex::split(args).unwrap()));
        assert_eq!(output.code, Some(0), "{output:?}");
        output.stdout
    }

    /// Sends keys, and returns the screen once it shows `text`.
    #[track_caller]
    fn expect(&self, keys: &str, text: &str) -> String {
        self.tmux(&format!("send-keys {keys}"));
        let start = Instant::now();
        loop {
            let screen = self.tmux("capture-pane -p");
            if screen.contains(text) {
                return screen;
            }
            assert!(start.elapsed() < nova_testkit::TIMEOUT, "no {text:?} in:\n{screen}");
            std::thread::sleep(Duration::from_millis(50));
        }
    }

    fn assert_restored(&self) {
        assert_eq!(self.tmux("display -p '#{alternate_on} #{cursor_flag}'"), "0 1\n");
        assert!(!self.expect("'clear; stty -a' Enter", "icanon").contains("-icanon"));
    }
}

fn image(host: &Host) -> String {
    busybox().layer(Layer::new().program("curl")).write(&host.dir().join("curl"))
}

#[test]
#[ignore = "needs root and nova tools"]
fn explains_and_allows_selected_denial() {
    let Some(host) = Host::enter(&explains_and_allows_selected_denial) else { return };
    host.nova(&format!("{RUN} --name app --allow 'GET http://api.example.com/ok' {} sleep 9999", image(&host)));
    let curl = |path| host.try_nova(&format!("exec app -- curl -fsS http://api.example.com{path}")).code == Some(0);
    assert!(host.error("top").contains("--json"));
    let terminal = Terminal::open(&host);
    terminal.expect("'nova top; echo exit $?' Enter", "No denied or failed calls");

    assert!(curl("/ok") && !curl("/first"));
    terminal.expect("", "GET api.example.com/first");
    terminal.expect("Down", "\n> ");
    assert!(!curl("/second"));
    terminal.expect("", "GET api.example.com/second");
    terminal.expect("w", "Denied: app: GET api.example.com/first");
    terminal.expect("Enter", "RESULT");
    terminal.expect("a", "add this rule");
    terminal.expect("n", "RESULT");
    assert!(!curl("/first"));
    terminal.expect("a", "--allow 'GET http://api.example.com/first'");
    assert!(!curl("/third"));
    terminal.expect("y", "The grant is active");
    assert!(curl("/first") && !curl("/second") && !curl("/third"));
    terminal.expect("Enter", "/third x2");
    let app = &host.json("top --json")["workloads"][0];
    assert!(app["name"] == "app" && app["denied"].as_u64() >= Some(1) && app["p99_us"].is_u64(), "{app}");
    assert!(app["outbound_success_percent"] == 100.0 && app["requests"][0]["status"] == "2xx", "{app}");
    assert!(terminal.expect("", " 100% ").contains("DENIED FAILED\n"));

    // The supervisor rejects most of these in a request, so the record is also written to a log directly.
    let hostile = format!("\x1b]2;owned\x07\x1b[2J\u{9b}31m\u{202e}\r\n{}", "\u{754c}".repeat(2000));
    assert!(!curl("/%1b%5b2J%e2%80%ae") && !curl("/ -X TRACE"));
    terminal.expect("", "TRACE");
    let mut record = host.json("observe --denied --json --tail 1");
    for field in ["workload", "path", "dest_host", "detail", "reason"] {
        record[field] = hostile.clone().into();
    }
    let dir = host.nova_home().join("node/dedicated/hostile.local/own");
    fs::create_dir_all(&dir).and_then(|()| fs::write(dir.join("audit.jsonl"), format!("{record}\n"))).unwrap();
    let list = terminal.expect("", r"\u{1b}]2;ow");
    let why = terminal.expect("PageUp PageUp w", r"\u{1b}]2;owned\u{7}\u{1b}[2J\u{9b}31m\u{202e}");
    assert!([list, why].iter().all(|screen| screen.is_ascii() && screen.starts_with("nova top")));
    assert!(!terminal.tmux("display -p '#{pane_title}'").contains("owned"));
    terminal.expect("Enter", "RESULT");

    for (width, height, text) in [(1, 1, "T"), (20, 5, "Too small"), (40, 8, "RESULT"), (120, 30, "follow newest")] {
        terminal.tmux(&format!("resize-window -x {width} -y {height}"));
        terminal.expect("", text);
    }
    terminal.expect("q", "exit 0");
    terminal.assert_restored();
    terminal.expect(r#""sh -c 'echo \$\$ >pid; exec nova top'; echo exit \$?" Enter"#, "RESULT");
    host.output(host.program("sh").args(["-c", "kill $(cat pid)"]));
    terminal.expect("", "exit 143");
    terminal.assert_restored();
}
