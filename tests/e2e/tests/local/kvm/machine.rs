//! An emulated Debian 13 host that has KVM and the dependencies of nova's package.

use std::fs;
use std::io::{BufRead, BufReader, Write};
use std::os::unix::net::UnixStream;
use std::os::unix::process::CommandExt;
use std::path::PathBuf;
use std::process::{Child, Command, Stdio};
use std::time::Duration;

use nova_testkit::programs::{log_tail, try_run};
use nova_testkit::{free_port, oci, wait_until_within, workspace_root};
use tempfile::TempDir;

use crate::machine::{image, share_installation};

/// Sized for emulation on a busy machine.
const BOOT_TIMEOUT: Duration = Duration::from_secs(1200);

pub(super) struct Machine {
    dir: PathBuf,
    /// QEMU, if this test started it.
    process: Option<Child>,
    /// `None` if the machine is kept.
    temp_dir: Option<TempDir>,
}

impl Machine {
    /// Boots a machine. If `NOVA_KVM_HOST` names a directory, the machine in it is reused and left running.
    pub(super) fn start() -> Self {
        let mut machine = if let Some(dir) = std::env::var_os("NOVA_KVM_HOST") {
            Self { dir: dir.into(), process: None, temp_dir: None }
        } else {
            let dir = tempfile::tempdir_in(env!("CARGO_TARGET_TMPDIR")).unwrap();
            Self { dir: dir.path().to_owned(), process: None, temp_dir: Some(dir) }
        };

        machine.fill_share();
        if UnixStream::connect(machine.dir.join("monitor.sock")).is_err() {
            machine.boot();
        }

        wait_until_within(BOOT_TIMEOUT, "the host accepts a login", || machine.accepts_login());
        machine
    }

    /// Logs in and runs a function of `steps.sh`. Panics with its trace and the logs if it fails.
    pub(super) fn run_step(&self, user: &str, function: &str) {
        if let Err(output) = self.ssh(user, &format!("bash /mnt/steps.sh {function}")) {
            let logs = self.ssh(user, "bash /mnt/steps.sh print_logs").unwrap_or_else(|output| output);
            panic!("{}\n{logs}\n{output}\nstep {user}:{function} failed", log_tail(&self.dir.join("serial.log")));
        }
    }

    /// Suspends the machine to RAM for nine days, in which the bundle and the SVIDs expire.
    pub(super) fn suspend(&self) {
        let date = self.ssh("root", "date -ud '+9 days' '+%d %m %y'").unwrap();
        // Bash must not hold the script open, because it unmounts the share.
        let script = r#"bash -c "$(< /mnt/steps.sh)" steps.sh suspend_to_ram"#;

        std::thread::scope(|scope| {
            let session = scope.spawn(|| self.ssh("root", script).unwrap());
            let is_suspended = || session.is_finished() || self.monitor("info status").contains("suspended");
            wait_until_within(BOOT_TIMEOUT, "the host suspends", is_suspended);

            // Registers 7 to 9 hold the date in BCD. Bit 7 of register 11 stops the clock.
            self.write_rtc(11, "82");
            for (register, value) in (7..).zip(date.split_whitespace()) {
                self.write_rtc(register, value);
            }
            self.write_rtc(11, "02");
            self.monitor("system_wakeup");
        });
    }

    fn write_rtc(&self, register: u8, hex_value: &str) {
        self.monitor(&format!("o /b 0x70 {register}"));
        self.monitor(&format!("o /b 0x71 0x{hex_value}"));
    }

    /// Runs a command in QEMU's monitor, and returns its output.
    fn monitor(&self, command: &str) -> String {
        let mut stream = UnixStream::connect(self.dir.join("monitor.sock")).unwrap();
        // The empty line ends the line of the next prompt.
        writeln!(stream, "{command}\n").unwrap();

        let is_prompt = |line: &String| line.starts_with("(qemu)");
        let lines = BufReader::new(stream).lines().map(Result::unwrap);
        lines.skip_while(|line| !is_prompt(line)).skip(1).take_while(|line| !is_prompt(line)).collect()
    }

    /// Writes the files that the machine sees in `/mnt`.
    fn fill_share(&self) {
        let share = self.dir.join("share");
        fs::create_dir_all(share.join("busybox")).unwrap();
        oci::busybox().layer(oci::Layer::new().program("openssl")).write(&share.join("busybox"));
        fs::copy(script("steps.sh"), share.join("steps.sh")).unwrap();
        fs::copy(script("apparmor.sh"), share.join("apparmor.sh")).unwrap();
        fs::copy(workspace_root().join("xtask/src/apparmor/exempt.sh"), share.join("exempt.sh")).unwrap();

        let installation = std::env::var_os("NOVA_INSTALLATION").expect("run `cargo xtask test --group kvm`");
        share_installation(installation.as_ref(), &share);
    }

    fn boot(&mut self) {
        let image = image::kvm_host();
        let port = free_port();
        let config = format!(
            "HostName 127.0.0.1\nPort {port}\nIdentityFile \"{}/key\"\nIdentitiesOnly yes\nBatchMode yes\n\
             StrictHostKeyChecking no\nUserKnownHostsFile /dev/null\nLogLevel error\nConnectTimeout 120\n\
             ServerAliveInterval 120\nKexAlgorithms curve25519-sha256\n",
            image.display()
        );
        fs::write(self.dir.join("ssh_config"), config).unwrap();

        let mut boot = Command::new(script("boot.sh"));
        boot.arg(image).arg(&self.dir).arg(port.to_string());
        if self.temp_dir.is_none() {
            boot.process_group(0);
        }
        self.process = Some(boot.spawn().unwrap());
    }

    fn accepts_login(&mut self) -> bool {
        if let Some(process) = &mut self.process
            && let Some(status) = process.try_wait().unwrap()
        {
            let logs = ["qemu.log", "serial.log"].map(|name| log_tail(&self.dir.join(name)));
            panic!("QEMU exited ({status})\n{}", logs.join("\n"));
        }

        // Each attempt takes CPU time from the boot.
        std::thread::sleep(Duration::from_secs(1));
        self.ssh("root", "true").is_ok()
    }

    fn ssh(&self, user: &str, command: &str) -> Result<String, String> {
        let mut ssh = Command::new("ssh");
        ssh.arg("-F").arg(self.dir.join("ssh_config")).args(["-l", user, "kvm-host", command]);
        try_run(ssh.stdin(Stdio::null()))
    }
}

impl Drop for Machine {
    fn drop(&mut self) {
        if self.temp_dir.is_some()
            && let Some(process) = &mut self.process
        {
            process.kill().unwrap();
            process.wait().unwrap();
        }
    }
}

fn script(name: &str) -> PathBuf {
    workspace_root().join("tests/e2e/tests/local/kvm").join(name)
}
