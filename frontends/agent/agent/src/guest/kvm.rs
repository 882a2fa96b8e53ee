//! Checks that KVM works. `/dev/kvm` can exist and open, yet fail to run a guest.

use std::fs::{self, File};
use std::io::{self, ErrorKind};
use std::os::unix::fs::MetadataExt;
use std::path::Path;
use std::process::{Child, Command, ExitStatus, Stdio};
use std::time::{Duration, Instant};

use serde::{Deserialize, Serialize};

use super::platform::{IS_X86_64, PLATFORM};

/// Selects KVM.
pub(super) const QEMU_ARGS: [&str; 4] = ["-accel", "kvm", "-cpu", PLATFORM.kvm_cpu];

const DEVICE: &str = "/dev/kvm";
/// Time allowed for the test VM, which normally takes a fraction of a second. QEMU pauses a VM that KVM fails to enter.
const TEST_TIMEOUT: Duration = Duration::from_secs(30);
const POLL_INTERVAL: Duration = Duration::from_millis(5);

/// The reason why KVM does not work. The strings are QEMU's messages.
#[derive(Debug, Clone, PartialEq, Eq, thiserror::Error, Serialize, Deserialize)]
#[serde(rename_all = "snake_case")]
pub enum KvmError {
    /// This process may not open the device.
    #[error("{0}")]
    Denied(String),
    /// The device may support only paravirtualized guests, and an ordinary kernel hangs.
    #[error("{DEVICE} opens, but the CPU has neither VMX nor SVM")]
    NoCpuSupport,
    #[error("{0}")]
    Failed(String),
}

impl KvmError {
    /// Returns the command that fixes the problem, or instructions if there is none.
    pub fn remedy(&self) -> &'static str {
        match self {
            Self::Denied(_) if is_open_to_group() => "sudo usermod -aG kvm $USER  # then log in again",
            Self::Denied(_) => "sudo chgrp kvm /dev/kvm && sudo chmod 660 /dev/kvm",
            Self::NoCpuSupport | Self::Failed(_) => "enable hardware virtualization, or nested virtualization in a VM",
        }
    }
}

/// Checks KVM with the credentials of this process. Blocks for up to 30 seconds.
pub fn check_kvm(qemu: &Path) -> Result<(), KvmError> {
    let opened = open_device();
    if IS_X86_64 && opened.is_ok() && !has_cpu_support() {
        return Err(KvmError::NoCpuSupport);
    }

    match run_test_vm(qemu) {
        Err(message) if opened == Err(ErrorKind::PermissionDenied) => Err(KvmError::Denied(message)),
        Err(message) => Err(KvmError::Failed(message)),
        Ok(()) => Ok(()),
    }
}

/// Runs a VM that stops itself at once.
fn run_test_vm(program: &Path) -> Result<(), String> {
    let mut qemu = Command::new(program);
    qemu.args(["-no-user-config", "-nodefaults", "-display", "none", "-no-reboot", "-nic", "none"]);
    qemu.args(PLATFORM.test_vm.as_flattened()).args(["-m", "16"]).args(QEMU_ARGS);
    qemu.stdin(Stdio::null()).stdout(Stdio::null()).stderr(Stdio::piped());

    let describe = |error| format!("failed to run {}: {error}", program.display());
    let mut child = qemu.spawn().map_err(describe)?;
    let fallback = match wait_or_kill(&mut child).map_err(describe)? {
        Some(status) if status.success() => return Ok(()),
        Some(status) => format!("QEMU failed ({status})"),
        None => format!("a test VM did not finish within {TEST_TIMEOUT:?}"),
    };

    // A register dump may follow the cause.
    let stderr = child.wait_with_output().map_err(describe)?.stderr;
    let stderr = String::from_utf8_lossy(&stderr);
    let cause = stderr.lines().find(|line| !line.is_empty() && !line.contains("warning:"));
    Err(cause.map_or(fallback, str::to_owned))
}

/// Returns `None` if the process had to be killed.
fn wait_or_kill(child: &mut Child) -> io::Result<Option<ExitStatus>> {
    let deadline = Instant::now() + TEST_TIMEOUT;
    while Instant::now() < deadline {
        if let Some(status) = child.try_wait()? {
            return Ok(Some(status));
        }
        std::thread::sleep(POLL_INTERVAL);
    }

    child.kill()?;
    Ok(None)
}

pub(super) fn open_device() -> Result<(), ErrorKind> {
    File::options().read(true).write(true).open(DEVICE).map(drop).map_err(|error| error.kind())
}

/// Returns whether a group other than root's can open the device.
fn is_open_to_group() -> bool {
    fs::metadata(DEVICE).is_ok_and(|device| device.gid() != 0 && device.mode() & 0o060 == 0o060)
}

fn has_cpu_support() -> bool {
    let cpuinfo = fs::read_to_string("/proc/cpuinfo").unwrap_or_default();
    let flags = cpuinfo.lines().find(|line| line.starts_with("flags")).unwrap_or_default();
    flags.split_whitespace().any(|flag| matches!(flag, "vmx" | "svm"))
}
