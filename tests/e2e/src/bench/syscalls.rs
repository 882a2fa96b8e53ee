//! What control of syscalls costs an app: the same server measures itself in a microVM under its profile, and in one without any. Emulated
//! machines are slow, so only the ratios mean anything.

use std::collections::BTreeMap;
use std::process::ExitCode;
use std::time::Duration;

use anyhow::{Context, ensure};
use comfy_table::{CellAlignment, Table, presets};

use super::report::{machine, median, today};
use super::{Args, What, document};
use crate::lab::files::X;
use crate::lab::identities::Issuer;
use crate::lab::isolate::{self, Side};
use crate::lab::node::{Node, Setup};
use crate::lab::stage::{GuestKind, Stage};
use crate::lab::{recorded, web};

const ABOUT: &str = "One app, the HTTP server of Python, in two microVMs: under the profile that was recorded of it, and without control. \
It takes the time of each thing itself.\n\n\
- execve: of a file that is no program, so that nothing starts and only the question to the node is added.\n\
- start: of a program that the profile lists, until it has ended.\n\
- request: over loopback; what it calls, the filter in the guest's kernel allows or the node is asked.";

/// What is measured.
const NAMES: [&str; 3] = ["execve", "start", "request"];

/// Each line of its answer is a name and microseconds: the median.
const MEASURE: &str = r#"
def measure(name, times, action):
    took = []
    for _ in range(times):
        start = time.perf_counter()
        action()
        took.append(time.perf_counter() - start)
    say(f"{name} {sorted(took)[times // 2] * 1e6}")
def execve():
    try:
        os.execv(http.server.__file__, ["none"])
    except OSError:
        pass
def start():
    os.waitpid(os.posix_spawn("/usr/bin/python3", ["python3", "-V"], {}), 0)
def request():
    with socket.socket() as connection:
        connection.connect(("127.0.0.1", PORT))
        connection.sendall(b"GET / HTTP/1.0\r\n\r\n")
        while connection.recv(65536):
            pass
measure("execve", 100, execve)
measure("start", 20, start)
measure("request", 100, request)
"#;

/// Port of the plain one, beside the lab's own apps.
const PLAIN_PORT: u16 = 8090;
/// Starts the server, sends it what to measure, and ends it.
const PLAIN: &str = "/usr/bin/python3 -I -S -c \"$1\" & \
 curl -sS --noproxy '*' --retry 60 --retry-delay 1 --retry-connrefused --data-binary \"$2\" http://127.0.0.1:$3/; kill $!";
const PATIENCE: Duration = Duration::from_secs(120);

/// Microseconds by name.
type Measured = BTreeMap<String, f64>;

/// Starts a node, brings the app under its profile, measures, reports.
pub(super) fn run(args: &Args) -> anyhow::Result<ExitCode> {
    let run_dir = match isolate::enter(GuestKind::Microvm)? {
        Side::Outer(code) => return Ok(code),
        Side::Inner(run_dir) => run_dir,
    };
    let stage = Stage::from_env()?;
    let programs = [stage.host("nova-supervisor")];
    let setup = Setup { kind: GuestKind::Microvm, issuer: Issuer::Dev, programs: &programs, keeps_guests: false };
    let mut node = Node::start(&stage, &setup, &run_dir)?;
    recorded::place(&node)?;
    recorded::record(&mut node)?;
    // The profile must allow what is measured later.
    controlled(&node)?;
    recorded::enforce(&mut node)?;
    let mut rounds = Vec::new();
    for round in 1..=args.rounds.max(1) {
        eprintln!("round {round}");
        rounds.push((plain(&node)?, controlled(&node)?));
    }
    node.stop()?;
    let table = table(&rounds);
    println!("{table}");
    if let Some(file) = &args.out {
        let head = format!("- date: {}\n- machine: {}, guests emulated unless it has KVM", today()?, machine()?);
        let section = format!("{head}\n- {} rounds; medians\n\n{ABOUT}\n\n{table}\n", rounds.len());
        document::put(file, What::Syscalls, &section).with_context(|| file.display().to_string())?;
        eprintln!("written: {}", file.display());
    }
    Ok(ExitCode::SUCCESS)
}

fn controlled(node: &Node) -> anyhow::Result<Measured> {
    let answer = recorded::ask(node, Some(&MEASURE.replace("PORT", &web::PORT.to_string())))?;
    read(&answer.body)
}

fn plain(node: &Node) -> anyhow::Result<Measured> {
    let (app, port) = (web::app(PLAIN_PORT), PLAIN_PORT.to_string());
    let measure = MEASURE.replace("PORT", &port);
    let ended = node.guest(X).exec(&["sh", "-c", PLAIN, "sh", &app, &measure, &port], b"", PATIENCE)?;
    read(&ended.stdout).with_context(|| ended.stderr)
}

/// The server's own words may stand between.
fn read(text: &str) -> anyhow::Result<Measured> {
    let line = |line: &str| {
        let (name, micros) = line.split_once(' ')?;
        Some((name.to_owned(), micros.parse().ok()?))
    };
    let measured: Measured = text.lines().filter_map(line).collect();
    ensure!(NAMES.iter().all(|name| measured.contains_key(*name)), "not all was measured: {text}");
    Ok(measured)
}

fn table(rounds: &[(Measured, Measured)]) -> Table {
    let mut table = Table::new();
    table.load_style(presets::ASCII_MARKDOWN);
    table.set_header(["", "plain us", "under a profile us", "ratio"]);
    for name in NAMES {
        let of = |value: &dyn Fn(&(Measured, Measured)) -> f64| median(rounds.iter().map(value).collect());
        let (plain, controlled) = (of(&|(plain, _)| plain[name]), of(&|(_, controlled)| controlled[name]));
        let ratio = of(&|(plain, controlled)| controlled[name] / plain[name]);
        table.add_row([name.to_owned(), format!("{plain:.0}"), format!("{controlled:.0}"), format!("{ratio:.2}")]);
    }
    for column in table.column_iter_mut().skip(1) {
        column.set_cell_alignment(CellAlignment::Right);
    }
    table
}
