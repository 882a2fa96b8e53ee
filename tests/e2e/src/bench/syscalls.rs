//! Measures the overhead of syscall supervision.
//!
//! The same server times itself in two microVMs, one with its profile enforced and one unsupervised. Emulated VMs are
//! slow, so only the ratios are meaningful.

use std::collections::BTreeMap;
use std::process::ExitCode;
use std::time::Duration;

use anyhow::{Context, ensure};

use super::report::{describe_machine, today};
use super::table::{Format, median};
use super::{Args, document};
use crate::lab::artifacts::{Artifacts, GuestKind};
use crate::lab::deployment::Deployment;
use crate::lab::files::X;
use crate::lab::identities::Issuer;
use crate::lab::isolate::{self, Role};
use crate::lab::node::{LabNode, NodeOptions};
use crate::lab::{profiling, web};

const DESCRIPTION: &str = "Python's HTTP server runs in two microVMs, one with its recorded profile enforced and one unsupervised. \
     It times each operation itself.\n\n- execve: of a non-executable file, so that nothing starts and the \
     only added cost is the round trip to the node.\n- start: runs a program listed in the profile to \
     completion.\n- request: one request over loopback; each syscall is either allowed by the guest kernel's \
     filter or decided by the node.";

/// Names of the measured operations.
const OPERATIONS: [&str; 3] = ["execve", "start", "request"];

/// Python script that prints one line per operation: its name and median duration in microseconds.
const MEASURE_SCRIPT: &str = r#"
def measure(name, times, action):
    durations = []
    for _ in range(times):
        start = time.perf_counter()
        action()
        durations.append(time.perf_counter() - start)
    emit(f"{name} {sorted(durations)[times // 2] * 1e6}")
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

/// Port of the unsupervised server, distinct from those of the lab's apps.
const BASELINE_PORT: u16 = 8090;
/// Shell script that starts the server, posts the measurement script to it and kills it.
const BASELINE_SCRIPT: &str = "/usr/bin/python3 -I -S -c \"$1\" & \
 curl -sS --noproxy '*' --retry 60 --retry-delay 1 --retry-connrefused --data-binary \"$2\" http://127.0.0.1:$3/; kill $!";
const EXEC_TIMEOUT: Duration = Duration::from_secs(120);

/// Median duration in microseconds, by operation.
type Timings = BTreeMap<String, f64>;

/// Starts a node, records and enforces the app's profile, then measures and reports.
pub(super) fn run(args: &Args) -> anyhow::Result<ExitCode> {
    let run_dir = match isolate::enter(GuestKind::Microvm)? {
        Role::Outer(code) => return Ok(code),
        Role::Inner(run_dir) => run_dir,
    };

    let stage = Artifacts::from_env()?;
    let programs = [stage.binary("nova-supervisor")];
    let setup = NodeOptions {
        kind: GuestKind::Microvm,
        deployment: Deployment::standard(GuestKind::Microvm)?,
        issuer: Issuer::Dev,
        programs: &programs,
        keep_guests: false,
    };
    let mut node = LabNode::start(&stage, &setup, &run_dir)?;
    profiling::place_without_profile(&node)?;
    profiling::record(&mut node)?;

    // Run once while recording, so that the profile allows the measured operations.
    measure_supervised(&node)?;
    profiling::enforce(&mut node)?;

    let mut rounds = Vec::new();
    for round in 1..=args.rounds() {
        eprintln!("round {round}");
        rounds.push((measure_baseline(&node)?, measure_supervised(&node)?));
    }

    node.stop()?;
    let table = table(&rounds);
    println!("{table}");

    if let Some(file) = &args.out {
        let head =
            format!("- date: {}\n- machine: {}, guests emulated unless it has KVM", today()?, describe_machine()?);
        let section = format!("{head}\n- {} rounds; medians\n\n{DESCRIPTION}\n\n{table}\n", rounds.len());
        document::write_section(file, "`cargo xtask bench syscalls`", &section)?;
    }

    Ok(ExitCode::SUCCESS)
}

fn measure_supervised(node: &LabNode) -> anyhow::Result<Timings> {
    let response = profiling::request(node, Some(&MEASURE_SCRIPT.replace("PORT", &web::PORT.to_string())))?;
    parse_timings(&response.body)
}

fn measure_baseline(node: &LabNode) -> anyhow::Result<Timings> {
    let app = web::app_source(BASELINE_PORT);
    let port = BASELINE_PORT.to_string();
    let script = MEASURE_SCRIPT.replace("PORT", &port);
    let output = node.guest(X).exec(&["sh", "-c", BASELINE_SCRIPT, "sh", &app, &script, &port], b"", EXEC_TIMEOUT)?;
    parse_timings(&output.stdout).with_context(|| output.stderr)
}

/// Parses the script's output, skipping any interleaved server output.
fn parse_timings(text: &str) -> anyhow::Result<Timings> {
    let parse_line = |line: &str| {
        let (name, micros) = line.split_once(' ')?;
        Some((name.to_owned(), micros.parse().ok()?))
    };
    let timings: Timings = text.lines().filter_map(parse_line).collect();
    ensure!(OPERATIONS.iter().all(|name| timings.contains_key(*name)), "missing measurements in output: {text}");
    Ok(timings)
}

fn table(rounds: &[(Timings, Timings)]) -> String {
    let rows = OPERATIONS.into_iter().map(|name| {
        let median_of = |value: &dyn Fn(&(Timings, Timings)) -> f64| median(rounds.iter().map(value).collect());
        let baseline = median_of(&|(baseline, _)| baseline[name]);
        let supervised = median_of(&|(_, supervised)| supervised[name]);
        let ratio = median_of(&|(baseline, supervised)| supervised[name] / baseline[name]);
        vec![name.to_owned(), format!("{baseline:.0}"), format!("{supervised:.0}"), format!("{ratio:.2}")]
    });
    Format::Markdown.render(vec!["", "unsupervised us", "supervised us", "ratio"], rows)
}
