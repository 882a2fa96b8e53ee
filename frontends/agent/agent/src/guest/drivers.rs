//! The guest drivers of a node, which decide the kind of each pod's guest.

use std::path::Path;

use nova_proto::spec::Runtime;

use super::accel::AccelSelector;
use super::kata::{KataGuests, KataOptions};
use super::kind::GuestKind;
use super::microvm::{Microvm, VsockBackend};
use super::process::ProcessGuests;
use super::vm_options::VmOptions;
use super::{DriverError, Guest, GuestError};
use crate::children::PodRecord;
use crate::placement::{Placement, SandboxKind};

/// The name of the driver of bare processes and containers.
const PROCESS_DRIVER: &str = "process";

/// The way in which a node starts guests, which `--guests` selects.
#[derive(Debug, Clone, Copy, Default, PartialEq, Eq, clap::ValueEnum)]
pub enum GuestMode {
    /// QEMU microVMs
    #[default]
    Microvm,
    /// Processes in namespaces, behind the emulated muxer
    Process,
    /// Kata VMs started by the container runtime (see `nova-agent sandbox`)
    Kata,
    /// Only write `<run dir>/pods/<pod>/guest.json` for an external launcher
    None,
}

/// The options from which [`GuestDrivers`] are prepared.
pub(crate) struct DriverOptions<'a> {
    pub(crate) mode: GuestMode,
    pub(crate) process: ProcessGuests,
    pub(crate) microvm: &'a VmOptions,
    pub(crate) kata: &'a KataOptions,
    pub(crate) run_dir: &'a Path,
    pub(crate) runs_images: bool,
    pub(crate) supervises_syscalls: bool,
}

/// The drivers that start the guests of a node.
#[derive(Debug)]
pub struct GuestDrivers {
    mode: GuestMode,
    runs_images: bool,
    /// Also starts containers beside microVMs, and the helpers of runc pods beside Kata VMs.
    process: ProcessGuests,
    microvm: Option<Box<Microvm>>,
    kata: Option<KataGuests>,
}

impl GuestMode {
    /// Returns whether the agent itself starts VMMs.
    pub(crate) fn starts_vmms(self) -> bool {
        self == Self::Microvm
    }
}

impl GuestDrivers {
    /// Prepares the drivers of the node's mode, and checks that their programs are installed.
    pub(crate) fn prepare(options: DriverOptions<'_>) -> Result<Self, DriverError> {
        let DriverOptions { mode, process, runs_images, .. } = options;
        let mut microvm = None;
        let mut kata = None;

        match mode {
            GuestMode::None => {}
            GuestMode::Kata => kata = Some(options.kata.build()?),
            GuestMode::Process => {
                require_guest_program(&process.bin_dir, "nova-init")?;
                require_guest_program(&process.bin_dir, "nova-relay")?;
                if options.supervises_syscalls {
                    require_guest_program(&process.bin_dir, "nova-shim")?;
                }
            }
            GuestMode::Microvm => {
                let image = options.microvm.image(process.bin_dir.clone())?;
                let backend = options.microvm.backend(process.self_exe.clone())?;
                let driver = Microvm::prepare(backend, image, options.run_dir, runs_images)?;
                microvm = Some(Box::new(driver));
            }
        }

        Ok(Self { mode, runs_images, process, microvm, kata })
    }

    /// Returns whether the node can start microVMs.
    pub fn has_microvms(&self) -> bool {
        self.microvm.is_some()
    }

    /// Resolves the node's mode, the pod's requested runtime and its sandbox to the kind of its guest.
    pub(crate) fn kind_of<'a>(&'a self, placement: &'a Placement) -> GuestKind<'a> {
        let runtime = placement.guest.runtime;
        if runtime == Runtime::External || self.mode == GuestMode::None {
            return GuestKind::External;
        }

        if let Some(kata) = &self.kata {
            let Some(sandbox) = &placement.sandbox else { return GuestKind::Kata(kata) };
            return match &sandbox.kind {
                SandboxKind::Kata => GuestKind::KataPod(kata),
                SandboxKind::Runc { netns, cgroup_parent } => {
                    GuestKind::RuncPod { programs: &self.process, netns, cgroup: cgroup_parent }
                }
            };
        }

        let wants_container = runtime == Runtime::Container;
        match &self.microvm {
            Some(microvm) if !wants_container || !self.runs_images => GuestKind::Microvm(microvm),
            _ if wants_container => GuestKind::Container(&self.process),
            _ => GuestKind::Process(&self.process),
        }
    }

    /// Adopts the surviving parts of a guest recorded by a previous agent. The second value describes any part that is
    /// no longer running.
    pub(crate) async fn adopt(&self, record: &PodRecord) -> (Guest, Option<GuestError>) {
        // Only in a runc sandbox does the agent own processes.
        if let Some(kata) = &self.kata
            && let Some(boot) = &record.boot
            && let Some(sandbox) = &boot.sandbox
            && record.processes.is_empty()
        {
            return match kata.adopt(sandbox).await {
                Ok(guest) => (guest, None),
                Err(error) => (Guest::default(), Some(error)),
            };
        }

        Guest::adopt(&record.processes)
    }

    /// Checks that the files needed to start a guest still exist.
    pub(crate) fn check(&self) -> Result<(), GuestError> {
        let needed = match &self.microvm {
            Some(microvm) => microvm.required_files(),
            None if self.mode == GuestMode::Process => self.process.required_files(),
            None => Vec::new(),
        };

        match needed.into_iter().find(|path| !path.exists()) {
            Some(path) => Err(GuestError::MissingFile(path)),
            None => Ok(()),
        }
    }

    /// Returns whether a container runtime creates the node's sandboxes, and starts the apps in them.
    pub(crate) fn uses_sandboxes(&self) -> bool {
        self.kata.is_some()
    }

    /// Returns whether the agent allocates a CID for each boot, by which supervisors identify the guest.
    pub(crate) fn needs_cid(&self, kind: GuestKind<'_>) -> bool {
        self.uses_kernel_vsock() && !matches!(kind, GuestKind::Container(_))
    }

    /// Returns the selector of the microVMs' accelerator.
    pub(crate) fn accel(&self) -> Option<&AccelSelector> {
        self.microvm.as_deref().map(Microvm::accel)
    }

    /// Returns the name of the node's mode in status output.
    pub(crate) fn name(&self) -> &'static str {
        match self.mode {
            GuestMode::None => "none",
            GuestMode::Process => PROCESS_DRIVER,
            GuestMode::Microvm if self.uses_kernel_vsock() => "microvm on vhost-vsock",
            GuestMode::Microvm => "microvm",
            GuestMode::Kata => "kata",
        }
    }

    /// Returns the name of a guest's driver in its record. The next agent adopts the guest only under the same name.
    pub(crate) fn recorded_name(&self, kind: GuestKind<'_>) -> &'static str {
        if matches!(kind, GuestKind::Container(_)) { PROCESS_DRIVER } else { self.name() }
    }

    fn uses_kernel_vsock(&self) -> bool {
        self.microvm.as_ref().is_some_and(|microvm| *microvm.vsock() == VsockBackend::Kernel)
    }
}

fn require_guest_program(bin_dir: &Path, name: &str) -> Result<(), DriverError> {
    let path = bin_dir.join(name);
    if path.exists() { Ok(()) } else { Err(DriverError::MissingGuestProgram(path)) }
}

#[cfg(test)]
mod tests {
    use super::*;
    use crate::placement::Sandbox;
    use crate::placement::load::parse;

    fn drivers(mode: GuestMode) -> GuestDrivers {
        let process = ProcessGuests { self_exe: "/agent".into(), bin_dir: "/bin".into(), hide: Vec::new() };
        let kata = if mode == GuestMode::Kata { Some(KataOptions::default().build().unwrap()) } else { None };
        GuestDrivers { mode, runs_images: true, process, microvm: None, kata }
    }

    fn pod(guest: &str) -> Placement {
        let row = "workload_id: a, tenant: t, pod_uid: pod-a, workload_ip: 10.64.3.21";
        parse("p.yaml", &format!("endpoints: [{{{row}, guest: {{{guest}}}}}]"), None, None).unwrap().remove(0)
    }

    #[test]
    fn resolves_mode_and_runtime() {
        for (mode, guest, name, recorded) in [
            (GuestMode::None, "command: [x]", "external", "none"),
            (GuestMode::Process, "command: [x]", "process", "process"),
            (GuestMode::Process, "image: a, runtime: container", "container", "process"),
            (GuestMode::Process, "runtime_class: external", "external", "process"),
            (GuestMode::Kata, "command: [x]", "kata", "kata"),
            (GuestMode::Kata, "runtime_class: external", "external", "kata"),
        ] {
            let drivers = drivers(mode);
            let pod = pod(guest);

            let kind = drivers.kind_of(&pod);
            assert_eq!(kind.name(), name, "{mode:?}, {guest}");
            assert_eq!(drivers.recorded_name(kind), recorded, "{mode:?}, {guest}");
        }
    }

    #[test]
    fn microvm_image_never_runs_on_host_kernel() {
        for mode in [GuestMode::None, GuestMode::Process, GuestMode::Kata] {
            assert!(drivers(mode).kind_of(&pod("image: a")).check_image_support().is_err(), "{mode:?}");
        }
    }

    #[test]
    fn sandbox_selects_kubernetes_kind() {
        let drivers = drivers(GuestMode::Kata);
        let runc = SandboxKind::Runc { netns: "/ns".into(), cgroup_parent: "/pod".into() };

        for (sandbox, name) in [(SandboxKind::Kata, "kata_pod"), (runc, "runc_pod")] {
            let mut pod = pod("");
            pod.sandbox = Sandbox::new("id".to_owned(), sandbox, std::process::id());

            let kind = drivers.kind_of(&pod);
            assert_eq!(kind.name(), name);
            assert_eq!(drivers.recorded_name(kind), "kata");
            assert!(!kind.waits_for_sandbox());
        }
    }
}
