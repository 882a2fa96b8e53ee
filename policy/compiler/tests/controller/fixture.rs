//! A directory with the inputs of a controller.

use std::fs::{self, File};
use std::path::{Path, PathBuf};
use std::process::Output;

use nix::sys::signal::{Signal, kill};
use nix::unistd::Pid;
use nova_bundle::{VerifyKeys, VerifyOptions};
use nova_testkit::programs::{KillOnDrop, server_command};

use crate::cli_support::{assert_success, run_line};

pub(super) const A_TO_B: &str = "- {id: a-to-b, tenant: t, from: {workload: a}, to: {workload: b, port: web}}\n";
pub(super) const C_OUT: &str =
    "- {id: c-out, tenant: t, from: {workload: c}, to: {external: c.example.com, port: 443}}\n";
pub(super) const GATE: &str = "--approvers approvers.json --approvals approvals";
const COMMAND: &str = "controller --rules rules --key key.pem --key-id k1 --state state -o out";

pub(super) struct Fixture {
    dir: tempfile::TempDir,
    /// The value of `--workloads`.
    pub(super) workloads: &'static str,
}

impl Fixture {
    pub(super) fn new() -> Self {
        let fixture = Self { dir: tempfile::tempdir().unwrap(), workloads: "table.yaml" };
        for dir in ["rules", "approvals"] {
            fs::create_dir(fixture.path(dir)).unwrap();
        }

        fixture.write("rules/ab.yaml", A_TO_B);
        fixture.write("rules/c.yaml", C_OUT);
        fixture.write("table.yaml", &table("n2"));
        assert_success(&fixture.run("keygen -o key.pem --public keys.json --key-id k1"));
        assert_success(&fixture.run("keygen -o approver.pem --public approvers.json --key-id a1"));
        fixture
    }

    pub(super) fn path(&self, name: &str) -> PathBuf {
        self.dir.path().join(name)
    }

    pub(super) fn write(&self, name: &str, text: &str) {
        fs::write(self.path("new"), text).unwrap();
        fs::rename(self.path("new"), self.path(name)).unwrap();
    }

    pub(super) fn run(&self, args: &str) -> Output {
        run_line(self.dir.path(), args)
    }

    pub(super) fn once(&self, args: &str) -> Output {
        self.run(&format!("{COMMAND} --workloads {} --once {args}", self.workloads))
    }

    pub(super) fn start(&self, args: &str) -> KillOnDrop {
        let args = format!("{COMMAND} --workloads {} {args}", self.workloads);
        self.spawn(Path::new(env!("CARGO_BIN_EXE_nova-policy")), &args)
    }

    /// Starts a program whose output is appended to the log.
    pub(super) fn spawn(&self, program: &Path, args: &str) -> KillOnDrop {
        let log = File::options().create(true).append(true).open(self.path("log")).unwrap();
        let mut command = server_command(program);
        command.args(args.split_whitespace()).current_dir(&self.dir).env_remove("RUST_LOG");
        KillOnDrop(command.stdout(log.try_clone().unwrap()).stderr(log).spawn().unwrap())
    }

    pub(super) fn log(&self) -> String {
        fs::read_to_string(self.path("log")).unwrap_or_default()
    }

    pub(super) fn bundle_path(&self, node: &str) -> PathBuf {
        self.path(&format!("out/{node}/bundle.tar.gz"))
    }

    /// Returns whether the node has a bundle whose data contains `text`.
    pub(super) fn mentions(&self, node: &str, text: &str) -> bool {
        let bundle = nova_engine::dangerous_unverified(&fs::read(self.bundle_path(node)).unwrap_or_default());
        bundle.is_ok_and(|bundle| bundle.data_json().contains(text))
    }

    /// Verifies the node's bundle, whatever its age, and returns its serial and digest.
    pub(super) fn verified(&self, node: &str) -> (u64, String) {
        let keys = &VerifyKeys::from_json(&fs::read_to_string(self.path("keys.json")).unwrap()).unwrap();
        let file = fs::read(self.bundle_path(node)).unwrap();
        let now = nova_bundle::inspect(&file).unwrap().expires.unwrap() - 1;
        let options = VerifyOptions { keys, key_id: None, scope: node, now, stale_grace: 0, newer_than: None };
        let bundle = nova_engine::verify(&file, &options).unwrap();
        (bundle.manifest().serial().unwrap(), bundle.sha256().to_owned())
    }
}

impl Drop for Fixture {
    fn drop(&mut self) {
        if std::thread::panicking() {
            eprintln!("{}", self.log());
        }
    }
}

/// Returns a table with `a` and `b` on `n1`, and `c` on the given node.
pub(super) fn table(node_of_c: &str) -> String {
    let row = |(name, ip, node)| {
        format!(
            "- {{workload_id: {name}, tenant: t, pod_uid: pod-{name}, workload_ip: 10.0.0.{ip}, node: {node}, \
             ports: [{{name: web, port: 443, mode: mtls, protocol: http}}]}}\n"
        )
    };
    format!("endpoints:\n{}", [("a", 1, "n1"), ("b", 2, "n1"), ("c", 3, node_of_c)].map(row).concat())
}

pub(super) fn signal(process: &KillOnDrop, signal: Signal) {
    kill(Pid::from_raw(process.0.id().try_into().unwrap()), signal).unwrap();
}
