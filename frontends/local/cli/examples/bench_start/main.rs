//! `cargo xtask bench start`: start-up time, memory per pod, the cost of transparent capture, and how a node scales.
//!
//! The report is Markdown, or JSON with `--json`.

#![allow(clippy::panic, clippy::unwrap_used, reason = "a failed measurement ends the benchmark")]

#[allow(dead_code, reason = "shared with the tests")]
#[path = "../../tests/common.rs"]
mod common;
mod node;
#[path = "../../tests/vm_cost.rs"]
mod vm_cost;

use std::fs::{self, File};
use std::io::{BufRead, BufReader};
use std::net::TcpStream;
use std::path::{Path, PathBuf};
use std::process::{Command, Stdio};
use std::thread::sleep;
use std::time::{Duration, Instant};

use clap::Parser;
use common::{Host, UPSTREAM};
use nova_testkit::oci::{Layer, busybox};
use nova_testkit::programs::installed;
use nova_testkit::wait_until;
use serde_json::json;
use vm_cost::{BootCost, DEFAULT_SIZE, guest_ram_mib};

const ISOLATIONS: [&str; 2] = ["microvm", "container"];
const DOWNLOAD_URL: &str = "http://files.example.com:8000/large";
/// Time allowed for a VM to report its free memory to the host.
const REPORTING_PERIOD: Duration = Duration::from_secs(30);
/// Rounds of the slow measurements that hardly depend on the machine's load.
const MAX_SLOW_ROUNDS: usize = 2;

#[derive(Parser)]
struct Args {
    #[arg(long)]
    rounds: usize,
    /// Duration of each download, in seconds
    #[arg(long)]
    seconds: u64,
    #[arg(long)]
    json: bool,
    /// Measure only these rows
    #[arg(long)]
    case: Option<Case>,
    /// Number of workloads beside the measured one
    #[arg(long, default_value_t = 100)]
    workloads: usize,
    /// Number of simultaneous runs
    #[arg(long, default_value_t = 500)]
    burst: usize,
    /// Measure the programs in this directory instead of this build
    #[arg(long)]
    programs: Option<PathBuf>,
}

#[derive(Clone, Copy, PartialEq, Eq, clap::ValueEnum)]
enum Case {
    /// The instructions and waits of a boot
    Boot,
    /// The costs of one workload
    Workload,
    /// The costs of an empty and of a busy node
    Node,
}

/// A measurement, with its value in each round.
struct Row {
    name: String,
    /// In ascending order.
    values: Vec<f64>,
}

impl Row {
    fn new(name: impl Into<String>, values: impl IntoIterator<Item = f64>) -> Self {
        let mut values: Vec<f64> = values.into_iter().collect();
        values.sort_by(f64::total_cmp);
        Self { name: name.into(), values }
    }

    fn median(&self) -> f64 {
        self.values[self.values.len() / 2]
    }

    fn range(&self) -> Option<[f64; 2]> {
        if let [lowest, .., highest] = self.values[..] { Some([lowest, highest]) } else { None }
    }
}

fn main() {
    let args = Args::parse();
    let host = Host::enter_program();
    if let Some(programs) = &args.programs {
        rustix::mount::mount_bind(programs, "/mnt/bin").unwrap();
    }

    let mut accel = "unused".to_owned();
    let mut results = Vec::new();
    let is_selected = |case| args.case.is_none_or(|selected| selected == case);
    if is_selected(Case::Workload) {
        (accel, results) = measure_workload(&args, &host);
        // The next node belongs to another user.
        fs::remove_dir_all("/mnt/user/.local").unwrap();
    }
    if is_selected(Case::Boot) {
        results.extend(measure_boot(&args));
    }
    if is_selected(Case::Node) {
        results.extend(node::measure(&args, &host.rootless()));
    }

    report(&args, &accel, &results);
}

/// Returns the accelerator and the rows.
fn measure_workload(args: &Args, host: &Host) -> (String, Vec<Row>) {
    let image = busybox().layer(Layer::new().program("curl")).write(&host.dir().join("image"));
    let run = |isolation| first_output(&mut host.command(&format!("run --rm --isolation {isolation} {image} echo up")));
    // Starts the node and fills the caches.
    let _ = ISOLATIONS.map(run);
    let accel = host.json("node status --json")["accel"].as_str().unwrap().to_owned();
    let mut qemu = bare_qemu(host, &accel);
    let starts = rounds(args.rounds, "start", || [first_output(&mut qemu), run("microvm"), run("container")]);
    let mut results = vec![
        Row::new("bare QEMU boot to first output (s)", starts.iter().map(|round| round[0])),
        Row::new("microvm: start to first output (s)", starts.iter().map(|round| round[1])),
        Row::new("microvm: start / bare boot", starts.iter().map(|round| round[1] / round[0])),
        Row::new("container: start to first output (s)", starts.iter().map(|round| round[2])),
    ];

    serve_large_file(host);
    for isolation in ISOLATIONS {
        host.nova(&format!(
            "run -d --name pod --isolation {isolation} --allow files.example.com:8000 {image} sleep 1d"
        ));
        let is_microvm = isolation == "microvm";
        if is_microvm {
            sleep(REPORTING_PERIOD);
        }

        results.push(Row::new(format!("{isolation}: memory of an idle pod (MiB, PSS)"), [pod_memory_mib(host)]));
        if is_microvm {
            results.extend(measure_guest_ram(args, host));
        }

        let download = |options: &str| {
            let curl = format!("curl -s -o /dev/null -w %{{speed_download}} -m {} {options}", args.seconds);
            host.try_nova(&format!("exec pod {curl} {DOWNLOAD_URL}")).stdout.parse::<f64>().unwrap() / 1048576.0
        };

        let rates = rounds(args.rounds, isolation, || [download("-p -x 127.0.0.1:15003"), download("")]);
        assert!(rates.iter().flatten().all(|rate| *rate > 0.1), "a download failed: {rates:?}");

        results.extend([
            Row::new(format!("{isolation}: proxy port (MiB/s)"), rates.iter().map(|round| round[0])),
            Row::new(format!("{isolation}: captured / proxy port"), rates.iter().map(|round| round[1] / round[0])),
        ]);

        host.nova("rm --force pod");
    }
    host.nova("node stop");
    (accel, results)
}

fn measure_guest_ram(args: &Args, host: &Host) -> [Row; 2] {
    let before = guest_ram_mib();
    let ratios = rounds(args.rounds.min(MAX_SLOW_ROUNDS), "freed memory", || {
        // Unlike a large buffer, a file has small pages, which are harder to return.
        host.nova("exec pod dd if=/dev/zero of=/dev/shm/file bs=1M count=300");
        host.nova("exec pod rm /dev/shm/file");

        sleep(REPORTING_PERIOD);
        guest_ram_mib() / before
    });

    [
        Row::new("microvm: guest RAM of an idle pod (MiB)", [before]),
        Row::new("microvm: RAM 30 s after freeing 300 MiB / before", ratios),
    ]
}

fn measure_boot(args: &Args) -> [Row; 2] {
    let costs = rounds(args.rounds.min(MAX_SLOW_ROUNDS), "boot", || BootCost::measure(Path::new("/mnt/bin")));
    assert!(costs.iter().all(|cost| cost.has_kaslr));

    [
        Row::new(
            "KVM settings: instructions to loaded modules (M)",
            costs.iter().map(|cost| cost.million_instructions),
        ),
        Row::new("KVM settings: timed waits in a boot (s)", costs.iter().map(|cost| cost.timed_waits)),
    ]
}

fn report(args: &Args, accel: &str, rows: &[Row]) {
    if args.json {
        let mut report = json!({"accel": accel, "rounds": args.rounds});
        for row in rows {
            report["results"][&row.name] = json!(row.median());
            report["ranges"][&row.name] = json!(row.range());
        }
        return println!("{report:#}");
    }

    let date = humantime::format_rfc3339(std::time::SystemTime::now()).to_string();
    let cores = std::thread::available_parallelism().unwrap();
    println!(
        "- date: {}\n- machine: {cores} cores, accelerator {accel}\n- up to {} rounds; medians and ranges\n",
        &date[..10],
        args.rounds
    );

    println!("| {:48} | {:>7} | {:>15} |\n|{:-<50}|{:->9}|{:->17}|", "measurement", "value", "range", "", ":", ":");
    for row in rows {
        let range = row.range().map(|[lowest, highest]| format!("{lowest:.2}-{highest:.2}")).unwrap_or_default();
        println!("| {:48} | {:7.2} | {range:>15} |", row.name, row.median());
    }
}

fn rounds<T>(count: usize, name: &str, mut measure: impl FnMut() -> T) -> Vec<T> {
    (1..=count.max(1)).inspect(|round| eprintln!("{name}, round {round}")).map(|_| measure()).collect()
}

/// Runs `command`, and returns the seconds until it printed the line `up`.
fn first_output(command: &mut Command) -> f64 {
    let start = Instant::now();
    let mut child = command.stdout(Stdio::piped()).stderr(Stdio::null()).spawn().unwrap();
    let mut lines = BufReader::new(child.stdout.take().unwrap()).split(b'\n').map(Result::unwrap);
    assert!(lines.any(|line| line.trim_ascii_end().ends_with(b"up")), "{command:?} printed nothing");

    let seconds = start.elapsed().as_secs_f64();
    lines.for_each(drop);
    child.wait().unwrap();
    seconds
}

/// Returns a QEMU command that boots nova's kernel with the same machine and memory, and only runs `echo up`.
fn bare_qemu(host: &Host, accel: &str) -> Command {
    let mut archive = nova_images::cpio::Archive::default();
    let initrd = host.dir().join("initrd");
    archive.character_device("dev/console", 0o600, 5, 1);
    nova_images::add_program(&mut archive, &installed("busybox"), "echo").unwrap();
    archive.write(&mut File::create(&initrd).unwrap()).unwrap();
    let (cpu, clock) = if accel == "kvm" { ("host", "") } else { ("max", "tsc_early_khz=2600000") };
    let mut qemu = Command::new(installed("qemu-system-x86_64"));
    qemu.args(["-no-user-config", "-nodefaults", "-display", "none", "-no-reboot", "-serial", "stdio"]);
    qemu.args(["-m", &DEFAULT_SIZE.memory_mib.to_string()]);
    qemu.args(["-machine", "microvm,rtc=on", "-accel", accel, "-cpu", cpu, "-kernel"]).arg(common::kernel());
    qemu.arg("-initrd").arg(initrd).stdin(Stdio::null());
    qemu.arg("-append").arg(format!("console=ttyS0 quiet panic=-1 reboot=t {clock} rdinit=/echo -- up"));
    qemu
}

fn serve_large_file(host: &Host) {
    File::create(host.internet_dir().join("www/large")).unwrap().set_len(1 << 40).unwrap();
    let mut server = host.internet(installed("busybox"));
    assert!(
        server.args(["httpd", "-p", "8000", "-h"]).arg(host.internet_dir().join("www")).status().unwrap().success()
    );
    wait_until("the server listens", || TcpStream::connect((UPSTREAM, 8000)).is_ok());
}

/// Returns the proportional set size of the only pod's processes and their descendants.
fn pod_memory_mib(host: &Host) -> f64 {
    let status = host.json("node status --json");
    let mut pids: Vec<String> =
        status["pods"][0]["pids"].as_array().unwrap().iter().map(|p| p[1].to_string()).collect();
    let mut kib = 0.0;
    while let Some(pid) = pids.pop() {
        let memory = fs::read_to_string(format!("/proc/{pid}/smaps_rollup")).unwrap();
        kib += memory.split("\nPss:").nth(1).unwrap().split_whitespace().next().unwrap().parse::<f64>().unwrap();
        let children = fs::read_to_string(format!("/proc/{pid}/task/{pid}/children")).unwrap();
        pids.extend(children.split_whitespace().map(str::to_owned));
    }

    kib / 1024.0
}
