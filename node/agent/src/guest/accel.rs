//! Selects QEMU's accelerator by test-booting a kernel, since `/dev/kvm` can exist and open yet fail to boot a guest.

use std::path::Path;
use std::process::{Command, Stdio};
use std::time::{Duration, Instant};

use super::GuestError;
use crate::launch::read_tsc;

/// Timeout for the test kernel to panic for lack of a root filesystem. This takes about half a second on working KVM.
const KVM_PROBE_TIMEOUT: Duration = Duration::from_secs(8);
/// Duration of the measurement of the TSC's frequency, for an error of a few parts per million.
const TSC_INTERVAL: Duration = Duration::from_millis(50);

/// The QEMU accelerator.
#[derive(Debug, Clone, Copy, PartialEq, Eq, Default, clap::ValueEnum, strum::IntoStaticStr)]
#[strum(serialize_all = "lowercase")]
pub enum Accel {
    /// KVM if a test boot succeeds, otherwise TCG
    #[default]
    Auto,
    /// QEMU's software emulator
    Tcg,
    /// Hardware virtualization
    Kvm,
}

impl Accel {
    /// Resolves [`Accel::Auto`] to an accelerator that boots `kernel`. Fails if the kernel is unreadable.
    pub fn resolve(self, qemu: &Path, kernel: &Path) -> Result<Self, GuestError> {
        if let Err(error) = std::fs::File::open(kernel) {
            let message =
                format!("cannot read the guest kernel {} ({error}): specify one with --kernel", kernel.display());
            return Err(GuestError::Program(message));
        }

        if self != Self::Auto {
            return Ok(self);
        }

        let works = may_have_kvm() && boots_with_kvm(qemu, kernel);
        Ok(if works { Self::Kvm } else { Self::Tcg })
    }

    pub(super) fn qemu_args(self) -> [&'static str; 4] {
        match self {
            Self::Kvm => ["-accel", "kvm", "-cpu", "host"],
            // The translation cache otherwise grows to 1 GiB per guest.
            Self::Tcg | Self::Auto => ["-accel", "tcg,tb-size=128", "-cpu", "max"],
        }
    }
}

/// Measures the frequency of the host's TSC in kHz. TCG passes that counter to its guests.
pub(super) fn measure_tsc_khz() -> Option<u128> {
    let first = TscSample::fastest()?;
    std::thread::sleep(TSC_INTERVAL);
    let last = TscSample::fastest()?;

    let cycles = last.counter.checked_sub(first.counter)?;
    Some(u128::from(cycles) * 1_000_000 / (last.at - first.at).as_nanos())
}

/// A reading of the TSC and of the monotonic clock.
struct TscSample {
    counter: u64,
    at: Instant,
    /// Duration of the reading, in cycles.
    latency: u64,
}

impl TscSample {
    /// Returns the fastest of several readings, which was not preempted.
    fn fastest() -> Option<Self> {
        (0..16).filter_map(|_| Self::read()).min_by_key(|sample| sample.latency)
    }

    fn read() -> Option<Self> {
        let counter = read_tsc()?;
        let at = Instant::now();
        let latency = read_tsc()?.wrapping_sub(counter);
        Some(Self { counter, at, latency })
    }
}

/// Returns whether a test boot is worthwhile. Without VMX or SVM, `/dev/kvm` may support only paravirtualized guests,
/// and an ordinary kernel hangs.
fn may_have_kvm() -> bool {
    let cpuinfo = std::fs::read_to_string("/proc/cpuinfo").unwrap_or_default();
    let flags = cpuinfo.lines().find(|line| line.starts_with("flags")).unwrap_or_default();
    Path::new("/dev/kvm").exists() && flags.split_whitespace().any(|flag| matches!(flag, "vmx" | "svm"))
}

/// Boots the kernel without a root filesystem. If KVM works, the kernel panics and `panic=-1 -no-reboot` makes QEMU
/// exit with 0.
fn boots_with_kvm(qemu: &Path, kernel: &Path) -> bool {
    let child = Command::new(qemu)
        .args(["-no-user-config", "-nodefaults", "-display", "none", "-no-reboot", "-nic", "none", "-m", "128"])
        .args(Accel::Kvm.qemu_args())
        .args(["-machine", "q35", "-append", "panic=-1 quiet", "-kernel"])
        .arg(kernel)
        .stdin(Stdio::null())
        .stdout(Stdio::null())
        .stderr(Stdio::null())
        .spawn();
    let Ok(mut child) = child else { return false };

    let deadline = Instant::now() + KVM_PROBE_TIMEOUT;
    while Instant::now() < deadline {
        match child.try_wait() {
            Ok(Some(status)) => return status.success(),
            Ok(None) => std::thread::sleep(Duration::from_millis(20)),
            Err(_) => break,
        }
    }

    let _ = child.kill();
    let _ = child.wait();
    false
}
