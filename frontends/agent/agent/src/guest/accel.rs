//! Selects QEMU's accelerator for each boot. The emulator is not a security boundary, so it is never a silent fallback.

use std::fs;
use std::path::{Path, PathBuf};
use std::sync::OnceLock;
use std::sync::atomic::{AtomicBool, Ordering};
use std::time::{Duration, Instant};

use serde::{Deserialize, Serialize};

use super::kvm::{self, KvmError, check_kvm};
use super::platform::PLATFORM;
use super::sys::read_tsc;
use super::{BootSpec, GuestError, to_json, write_private};

/// Duration of the measurement of the TSC's frequency, for an error of a few parts per million.
const TSC_INTERVAL: Duration = Duration::from_millis(50);
/// A typical TSC frequency, for hosts without a TSC.
const DEFAULT_TSC_KHZ: u128 = 2_600_000;

/// The microVMs of a node that may be emulated.
#[derive(Debug, Clone, Copy, Default, PartialEq, Eq, clap::ValueEnum)]
pub enum AccelPolicy {
    /// Require hardware virtualization
    #[default]
    Kvm,
    /// Without KVM, emulate pods that set `guest.allow_emulation`
    PerPod,
    /// Without KVM, emulate every pod
    Auto,
    /// Always emulate
    Tcg,
}

/// A QEMU accelerator.
#[derive(Debug, Clone, Copy, PartialEq, Eq, Serialize, Deserialize)]
#[serde(rename_all = "lowercase")]
pub enum Accel {
    /// Hardware virtualization.
    Kvm,
    /// QEMU's software emulator.
    Tcg,
}

/// Applies a node's [`AccelPolicy`] to the current state of KVM.
#[derive(Debug)]
pub(crate) struct AccelSelector {
    policy: AccelPolicy,
    qemu: PathBuf,
    /// Whether the latest check passed.
    has_kvm: AtomicBool,
}

impl AccelPolicy {
    fn allows_emulation(self, has_opted_in: bool) -> bool {
        match self {
            Self::Kvm => false,
            Self::PerPod => has_opted_in,
            Self::Auto | Self::Tcg => true,
        }
    }
}

impl Accel {
    /// Returns the accelerator of a pod's latest microVM, which a previous agent may have started.
    pub(crate) fn recorded_in(private_dir: &Path) -> Option<Self> {
        let json = fs::read(record_path(private_dir)).ok()?;
        serde_json::from_slice(&json).ok()
    }

    /// Returns QEMU's arguments for the accelerator and the CPU model.
    pub fn qemu_args(self) -> [&'static str; 4] {
        match self {
            Self::Kvm => kvm::QEMU_ARGS,
            // The translation cache otherwise grows to 1 GiB per guest.
            Self::Tcg => ["-accel", "tcg,tb-size=128", "-cpu", PLATFORM.tcg_cpu],
        }
    }
}

impl AccelSelector {
    /// Checks KVM, and fails if no microVM could start.
    pub(super) fn new(policy: AccelPolicy, qemu: PathBuf) -> Result<Self, GuestError> {
        let mut has_kvm = false;
        if policy != AccelPolicy::Tcg {
            match check_kvm(&qemu) {
                Ok(()) => has_kvm = true,
                Err(error) if policy == AccelPolicy::Kvm => {
                    return Err(GuestError::Program(format!(
                        "{}\n`--accel auto` emulates instead, which is not a security boundary",
                        GuestError::Kvm(error)
                    )));
                }
                Err(error) => tracing::warn!(%error, "KVM does not work"),
            }
        }

        Ok(Self { policy, qemu, has_kvm: has_kvm.into() })
    }

    /// Returns the best accelerator as of the latest check.
    pub(crate) fn available(&self) -> Accel {
        if self.has_kvm.load(Ordering::Relaxed) { Accel::Kvm } else { Accel::Tcg }
    }

    /// Checks that KVM works now. After a success, QEMU runs again only if the device has become unusable.
    pub(crate) async fn check_kvm(&self) -> Result<(), KvmError> {
        if self.available() == Accel::Kvm && kvm::open_device().is_ok() {
            return Ok(());
        }

        let qemu = self.qemu.clone();
        let joined = tokio::task::spawn_blocking(move || check_kvm(&qemu)).await;
        let result = joined.unwrap_or_else(|error| Err(KvmError::Failed(error.to_string())));

        self.has_kvm.store(result.is_ok(), Ordering::Relaxed);
        result
    }

    /// Selects the accelerator of one boot, and records it for [`Accel::recorded_in`].
    pub(super) async fn select(&self, boot: &BootSpec<'_>) -> Result<Accel, GuestError> {
        let has_opted_in = boot.placement.guest.image.as_ref().is_some_and(|image| image.allow_emulation);
        let accel = match self.policy {
            AccelPolicy::Tcg => Accel::Tcg,
            policy => match self.check_kvm().await {
                Ok(()) => Accel::Kvm,
                Err(_) if policy.allows_emulation(has_opted_in) => Accel::Tcg,
                Err(error) => return Err(GuestError::Kvm(error)),
            },
        };

        if accel == Accel::Tcg {
            tracing::warn!(pod = boot.placement.pod_uid(), "the microVM is emulated, which is not a security boundary");
        }

        write_private(&record_path(&boot.dirs.private), &to_json(&accel)?)?;
        Ok(accel)
    }
}

fn record_path(private_dir: &Path) -> PathBuf {
    private_dir.join("accel.json")
}

/// Returns the TSC's frequency, for guests that cannot calibrate it. The first call blocks for [`TSC_INTERVAL`].
pub(super) fn tsc_khz() -> u128 {
    static KHZ: OnceLock<u128> = OnceLock::new();
    *KHZ.get_or_init(|| measure_tsc_khz().unwrap_or(DEFAULT_TSC_KHZ))
}

/// Measures the frequency of the host's TSC in kHz. TCG passes that counter to its guests.
fn measure_tsc_khz() -> Option<u128> {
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

#[cfg(test)]
mod tests {
    use super::*;

    #[test]
    fn pod_cannot_override_node() {
        assert!(!AccelPolicy::Kvm.allows_emulation(true));
    }

    #[test]
    fn node_that_requires_kvm_does_not_start() {
        let error = AccelSelector::new(AccelPolicy::Kvm, "/bin/false".into()).unwrap_err();
        assert!(error.to_string().contains("--accel auto"), "{error}");
    }
}
