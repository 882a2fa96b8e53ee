//! Sends audit logs through real OpenTelemetry Collectors, with the package's unit and the guide's examples.

use std::collections::BTreeSet;
use std::fs::{self, File};
use std::io::Write;
use std::os::unix::fs::symlink;
use std::path::{Path, PathBuf};
use std::process::Command;

use nix::sys::signal::{Signal, kill};
use nix::unistd::Pid;
use nova_daemon::audit::{AuditLog, LogDescription, LogLimits, RecordBuffer};
use nova_identity::DevCa;
use nova_testkit::audit_export::{CREATE_TLS_FILES, example};
use nova_testkit::programs::{KillOnDrop, copy_program, installed, log_tail, server_command, try_run};
use nova_testkit::{Node, NodeOptions, free_port, supervisor_binary, wait_until, workspace_root};
use serde_json::{Value, json};

use super::export::{audit, fill_file, read_log, stop};

/// The UID and GID of the sending Collector.
const READER: &str = "64321";
const TRACE_ID: &str = "4bf92f3577b34da6a3ce929d0e0e4736";
/// The directories of the logs besides the supervisor's, which is in `logs/a`.
const OTHER_LOGS: [&str; 3] = ["logs/b", "logs/syscalls", "dedicated/web.shop/own"];

#[test]
#[ignore = "collector: needs root and an OpenTelemetry Collector"]
fn collector_loses_no_record() {
    let mut node = start_node();
    let pipeline = Pipeline::new(node.dir.path());
    let receiver = pipeline.start_receiver();

    // One rotation precedes the Collector's first start, and one happens while it reads.
    fill_file(&node);
    let sender = pipeline.start_sender();
    pipeline.wait_for_lines(&read_log(&node));
    fill_file(&node);

    // The Collector crashes, and misses a rotation.
    drop(sender);
    fill_file(&node);
    let mut sender = pipeline.start_sender();
    pipeline.wait_for_lines(&read_log(&node));

    // The supervisor crashes during a write.
    node.kill();
    let mut log = File::options().append(true).open(node.dir.path().join("audit.jsonl")).unwrap();
    log.write_all(br#"{"fault":"torn "#).unwrap();
    node.restart();

    // During an outage, the Collector is stopped and killed with a batch in flight.
    end(receiver, Signal::SIGTERM);
    for signal in [Signal::SIGTERM, Signal::SIGKILL] {
        // Less than a full batch, which the Collector loses without the unit's feature gate.
        node.connect_https().round_trip("GET /admin HTTP/1.1\r\nHost: a\r\n\r\n");
        pipeline.wait_for_retry();
        end(sender, signal);
        sender = pipeline.start_sender();
    }

    fill_file(&node);
    pipeline.wait_for_retry();
    let receiver = pipeline.start_receiver();

    stop(&node);
    pipeline.wait_for_lines(&read_log(&node));
    end(receiver, Signal::SIGTERM);

    let (is_intact, original) = audit(&node, "verify audit.jsonl");
    assert!(is_intact && original["files"].as_u64() >= Some(5), "{original}");
    let report = pipeline.verify("logs/a").unwrap();
    assert!(report.contains(&format!("\n{} records form an unbroken chain", original["lines"])), "{report}");
    assert!(report.contains(original["last"].as_str().unwrap()) && report.contains("was torn"), "{report}");
    assert!(audit(&node, "export --unordered copy.jsonl --bundles store --out export").0);

    // The offsets survived the restarts.
    let copy = pipeline.read("copy.jsonl");
    assert_eq!(copy.matches(read_log(&node).lines().next().unwrap()).count(), 1);

    shell(&pipeline.dir, "sed -i /rotated/d received.jsonl").unwrap();
    assert!(pipeline.verify("logs/a").is_err());
}

#[test]
#[ignore = "collector: needs root and an OpenTelemetry Collector"]
fn collector_labels_each_log() {
    let dir = tempfile::tempdir().unwrap();
    let pipeline = Pipeline::new(dir.path());
    let receiver = pipeline.start_receiver();
    let _sender = pipeline.start_sender();

    for name in OTHER_LOGS {
        create_log_dir(dir.path(), name);
        let path = dir.path().join(name).join("audit.jsonl");
        let log = AuditLog::open_chained(&path, LogLimits::default(), LogDescription { name, impact: "" }).unwrap();
        log.record(&json!({"time": "2001-09-09T01:46:40.000001Z", "trace_id": TRACE_ID, "path": name}));
        assert_eq!(log.flush(&mut RecordBuffer::default()), Some(0));

        pipeline.wait_for_lines(&fs::read_to_string(path).unwrap());
    }
    end(receiver, Signal::SIGTERM);

    for name in OTHER_LOGS {
        pipeline.verify(name).unwrap();
        assert!(pipeline.read("copy.jsonl").contains(name));
    }
    for record in pipeline.received() {
        assert_eq!(record["traceId"], TRACE_ID);
        assert_eq!(record["timeUnixNano"], "1000000000000001000");
    }
}

/// The files of a sending and a receiving Collector.
struct Pipeline {
    dir: PathBuf,
}

impl Pipeline {
    fn new(dir: &Path) -> Self {
        let port = free_port().to_string();
        fs::write(dir.join("receiver.yaml"), example("Start a receiver").replace("4318", &port)).unwrap();

        let config = workspace_root().join("deploy/helm/nova/files/audit-export.yaml");
        fs::copy(config, dir.join("audit-export.yaml")).unwrap();
        copy_program(installed("otelcol"), dir.join("otelcol-contrib"));

        let commands = example("Send from the package").replace("4318", &port).replace("nova-export", READER);
        let (setup, _) = commands.split_once("systemctl").unwrap();
        shell(dir, CREATE_TLS_FILES).unwrap();
        shell(dir, &setup.replace("/etc/nova", ".")).unwrap();
        shell(dir, &format!("chmod 755 .; install -d -o {READER} offsets")).unwrap();

        Self { dir: dir.to_owned() }
    }

    fn start_receiver(&self) -> KillOnDrop {
        self.spawn(server_command(&installed("otelcol")).arg("--config=receiver.yaml"), "receiver.log")
    }

    /// Runs the unit's command as a user that has only the logs' group.
    fn start_sender(&self) -> KillOnDrop {
        let unit = fs::read_to_string(workspace_root().join("deploy/systemd/nova-audit-export.service")).unwrap();
        let unit = unit.replace("\\\n", "").replace("/usr/share/nova-runtime", ".").replace("/etc/nova", ".");
        let words = unit.lines().find_map(|line| line.strip_prefix("ExecStart=")).unwrap().split_whitespace();

        let mut command = Command::new(installed("setpriv"));
        command.args(["--reuid", READER, "--regid", READER, "--clear-groups", "--pdeathsig", "KILL"]).args(words);
        command.env("PATH", &self.dir).env("NOVA_NODE", "node-1");
        command.env("NOVA_LOG_DIR", self.dir.join("logs"));
        command.env("NOVA_DEDICATED_DIR", self.dir.join("dedicated"));
        command.env("NOVA_EXPORT_DIR", self.dir.join("offsets"));
        self.spawn(&mut command, "sender.log")
    }

    fn spawn(&self, command: &mut Command, log: &str) -> KillOnDrop {
        let stderr = File::create(self.dir.join(log)).unwrap();
        let mut process = KillOnDrop(command.current_dir(&self.dir).stderr(stderr).spawn().unwrap());

        wait_until("the Collector is ready", || {
            assert_eq!(process.0.try_wait().unwrap(), None);
            self.read(log).contains("Everything is ready")
        });
        process
    }

    fn wait_for_retry(&self) {
        wait_until("the Collector retries", || self.read("sender.log").contains("Will retry"));
    }

    /// Waits until the receiver has every complete line of `log`.
    fn wait_for_lines(&self, log: &str) {
        wait_until("all records have arrived", || {
            let records = self.received();
            let bodies: BTreeSet<_> = records.iter().filter_map(|it| it["body"]["stringValue"].as_str()).collect();
            complete_lines(log).all(|line| bodies.contains(line))
        });
    }

    /// Returns the OTLP log records that the receiver has written.
    fn received(&self) -> Vec<Value> {
        let mut records = Vec::new();
        for line in complete_lines(&self.read("received.jsonl")) {
            let batch: Value = serde_json::from_str(line).unwrap();
            for resource in batch["resourceLogs"].as_array().unwrap() {
                records.extend_from_slice(resource["scopeLogs"][0]["logRecords"].as_array().unwrap());
            }
        }
        records
    }

    fn verify(&self, log_dir: &str) -> Result<String, String> {
        let script = example("Verify the copy").replace("/var/log/nova/a", self.dir.join(log_dir).to_str().unwrap());
        shell(&self.dir, &script.replace("nova-supervisor", supervisor_binary().to_str().unwrap()))
    }

    fn read(&self, name: &str) -> String {
        fs::read_to_string(self.dir.join(name)).unwrap()
    }
}

impl Drop for Pipeline {
    fn drop(&mut self) {
        if std::thread::panicking() {
            for log in ["sender.log", "receiver.log"] {
                eprintln!("--- {log}\n{}", log_tail(&self.dir.join(log)));
            }
        }
    }
}

fn start_node() -> Node {
    let prepare = |dir: &Path, _: &DevCa| {
        create_log_dir(dir, "logs/a");
        symlink("logs/a/audit.jsonl", dir.join("audit.jsonl")).unwrap();
    };
    Node::start_with(NodeOptions { prepare, audit: "rotate_bytes = 1048576", log: "warn", ..NodeOptions::default() })
}

fn create_log_dir(parent: &Path, name: &str) {
    shell(parent, &format!("install -d -m 2750 -g {READER} {name}")).unwrap();
}

fn end(mut process: KillOnDrop, signal: Signal) {
    kill(Pid::from_raw(process.0.id().cast_signed()), signal).unwrap();
    wait_until("the Collector has exited", || process.0.try_wait().unwrap().is_some());
}

fn shell(dir: &Path, script: &str) -> Result<String, String> {
    try_run(Command::new("sh").args(["-ec", script]).current_dir(dir))
}

pub(super) fn complete_lines(text: &str) -> impl Iterator<Item = &str> {
    text.split_inclusive('\n').filter_map(|line| line.strip_suffix('\n'))
}
