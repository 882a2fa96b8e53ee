//! A Debian 12 container that runs systemd. It has the package's dependencies and no network.

use std::fs;
use std::path::{Path, PathBuf};
use std::process::{Child, Command, Stdio};

use nova_testkit::programs::{combined_output, try_run};
use nova_testkit::{wait_for, workspace_root};
use tempfile::TempDir;

use crate::machine::image;

/// Shell functions for the scripts.
const PRELUDE: &str = r#"
eventually() { for _ in $(seq 900); do eval "$1" > /dev/null 2>&1 && return; sleep 0.2; done; eval "$1"; }
fails() { if "$@"; then echo "unexpected success: $*"; return 1; fi; }
pid() { systemctl show --value --property MainPID "$1"; }
set -x
"#;

pub(super) struct Machine {
    process: Child,
    cgroup: PathBuf,
    dir: TempDir,
}

impl Machine {
    /// Boots a machine that has the `Depends` of `package`, and the package itself as `/mnt/nova.deb`.
    pub(super) fn boot(package: &Path) -> Self {
        let dir = tempfile::tempdir_in(env!("CARGO_TARGET_TMPDIR")).unwrap();
        fs::create_dir(dir.path().join("share")).unwrap();
        fs::copy(package, dir.path().join("share/nova.deb")).unwrap();
        let mount = try_run(Command::new("findmnt").args(["-nf", "-t", "cgroup2", "-o", "TARGET"])).unwrap();
        let cgroup =
            Path::new(mount.trim()).join(format!("nova-package-test{}", dir.path().file_name().unwrap().display()));
        let mut script = Command::new(workspace_root().join("tests/e2e/tests/package/machine.sh"));
        let process = script.arg(debian_tree(package)).arg(dir.path()).arg(&cgroup).stdin(Stdio::piped()).spawn();
        let machine = Self { process: process.unwrap(), cgroup, dir };
        machine.wait_for_boot(None);
        machine
    }

    /// Returns the directory that the machine sees as `/mnt`.
    pub(super) fn share(&self) -> PathBuf {
        self.dir.path().join("share")
    }

    /// Runs a Bash script as root and returns its output. Panics with the journal if a command fails.
    pub(super) fn run(&self, script: &str) -> String {
        let output = self.shell(&format!("{PRELUDE}{script}")).output().unwrap();
        if !output.status.success() {
            let journal = self.shell("journalctl --unit 'nova*' --lines 60").output().unwrap();
            panic!("{}\n{}", combined_output(&journal), combined_output(&output));
        }
        String::from_utf8_lossy(&output.stdout).into_owned()
    }

    pub(super) fn reboot(&self) {
        let init = self.init();
        self.run("systemd-run --quiet --no-block systemctl reboot");
        self.wait_for_boot(init);
    }

    fn wait_for_boot(&self, previous: Option<String>) {
        wait_for("systemd starts", || self.init().filter(|init| Some(init) != previous.as_ref()));
        // The kernel refuses to mount /proc in a user namespace while all other mounts of it are partly covered.
        self.run("eventually 'systemctl is-active multi-user.target'; mount --mkdir -t proc proc /run/full-proc");
    }

    /// Returns the host's PID of the machine's systemd.
    fn init(&self) -> Option<String> {
        let pids = fs::read_to_string(self.cgroup.join("payload/init.scope/cgroup.procs")).ok()?;
        let is_init = |pid: &&str| {
            let status = fs::read_to_string(format!("/proc/{pid}/status")).unwrap_or_default();
            status.lines().any(|line| line.starts_with("NSpid:") && line.ends_with("\t1"))
        };
        pids.lines().find(is_init).map(str::to_owned)
    }

    fn shell(&self, script: &str) -> Command {
        let mut command = Command::new("/usr/bin/nsenter");
        command.args(["--all", "--target", &self.init().unwrap(), "bash", "-euo", "pipefail", "-c", script]);
        command.env_clear().env("PATH", "/usr/local/bin:/usr/sbin:/usr/bin").env("HOME", "/root").stdin(Stdio::null());
        command
    }
}

impl Drop for Machine {
    fn drop(&mut self) {
        // `wait` closes the script's standard input.
        self.process.wait().unwrap();
    }
}

/// Returns a minimal Debian tree with an init system and the dependencies of `package`. It is built once.
fn debian_tree(package: &Path) -> PathBuf {
    let depends = try_run(Command::new("dpkg-deb").arg("--field").arg(package).arg("Depends")).unwrap();
    let arch = try_run(Command::new("dpkg-deb").arg("--field").arg(package).arg("Architecture")).unwrap();
    let script = workspace_root().join("tests/e2e/tests/package/image.sh");

    image::build("debian", &script, &depends, arch.trim()).join("tree")
}
