//! The virtual hardware and the kernel parameters that all microVMs have.

use std::num::NonZero;

use nova_images::{Machine, ModuleFormat};
use nova_model::Launch;

use super::accel::{Accel, tsc_khz};
use super::platform::{IS_X86_64, PLATFORM};

/// Guest memory in MiB if the placement does not specify it.
const DEFAULT_MEMORY_MIB: u32 = 256;
/// The vCPUs of an image without a CPU limit, under KVM.
const DEFAULT_IMAGE_CPUS: u64 = 2;

/// Slow initcalls for features that an app has no privileges to use. A kernel ignores the names that it lacks.
const UNUSED_INITCALLS: &[&str] = &[
    // Kernel tracing.
    "ftrace_check_for_weak_functions",
    "trace_eval_init",
    "tracer_init_tracefs",
    "init_kprobe_trace",
    // BPF struct_ops, which parse the kernel's BTF. Seccomp and cgroup programs do not need them.
    "bpf_dummy_struct_ops_init",
    "bpf_tcp_ca_kfunc_init",
    // The parameters of built-in modules in /sys/module.
    "param_sysfs_builtin_init",
];
/// Slow initcalls that only a kernel which requires signed modules needs: its certificates, and the entropy source of
/// FIPS mode. getrandom(2) does not use that source.
const SIGNATURE_INITCALLS: &[&str] = &["load_system_certificate_list", "jent_mod_init"];

/// The settings of a microVM, other than its files and sockets.
#[derive(Debug, Clone, Copy)]
pub struct VmConfig {
    pub machine: Machine,
    pub accel: Accel,
    pub size: VmSize,
    pub module_format: ModuleFormat,
}

/// The memory and CPUs of a microVM or of its host.
#[derive(Debug, Clone, Copy, PartialEq, Eq)]
pub struct VmSize {
    pub memory_mib: u64,
    pub cpus: u64,
}

impl VmConfig {
    /// Returns QEMU's arguments for the machine, without the accelerator.
    pub fn machine_args(&self) -> Vec<String> {
        let VmSize { memory_mib, cpus } = self.size;
        let machine = match self.machine {
            Machine::Microvm => PLATFORM.machine,
            Machine::Q35 => "q35",
        };
        let machine = format!("{machine},memory-backend=mem");

        let mut args = ["-no-user-config", "-nodefaults", "-display", "none", "-no-reboot", "-nic", "none"]
            .map(String::from)
            .to_vec();
        args.extend(["-smp", &cpus.to_string(), "-machine", &machine, "-m", &memory_mib.to_string()].map(String::from));

        // The vhost-user backend maps guest memory, so it must be shared.
        args.extend(["-object".into(), format!("memory-backend-memfd,id=mem,size={memory_mib}M,share=on")]);
        args.extend(["-device".into(), format!("virtio-balloon-{},free-page-reporting=on", bus(self.machine))]);
        args
    }

    /// Returns the kernel's command line, without the arguments of init.
    pub fn kernel_parameters(&self) -> String {
        let mut skipped = [UNUSED_INITCALLS, PLATFORM.skipped_initcalls].concat();
        if self.module_format == ModuleFormat::Stripped {
            skipped.extend(SIGNATURE_INITCALLS);
        }

        let console = PLATFORM.console;
        let mut line =
            format!("console={console} quiet panic=-1 cryptomgr.notests initcall_blacklist={}", skipped.join(","));
        // Report free blocks from 16 KiB up. Fragmented memory has few blocks of the default 2 MiB.
        line += " page_reporting.page_reporting_order=2";
        // Free pages on the per-CPU lists are not reported. Of 2 GiB, these lists then hold 4 MiB instead of 55.
        line += " sysctl.vm.percpu_pagelist_high_fraction=512";

        if self.accel == Accel::Tcg {
            // The emulator does not speculate.
            line += " mitigations=off";
        }
        if IS_X86_64 && self.accel == Accel::Tcg {
            // The emulator's timers are late on a busy host.
            line += " no_timer_check";
        }
        if IS_X86_64 && self.accel == Accel::Tcg && self.machine == Machine::Microvm {
            // This machine has no reference to calibrate the TSC against, and the kernel hangs. On a busy host it would
            // also reject the TSC, and count timer interrupts, of which many are lost.
            line += &format!(" tsc_early_khz={} tsc=reliable", tsc_khz());
        }

        line
    }
}

impl VmSize {
    pub(super) fn of_host() -> Self {
        let memory = nix::sys::sysinfo::sysinfo().map_or(u64::MAX, |info| info.ram_total());
        let cpus = std::thread::available_parallelism().map_or(1, NonZero::get);
        Self { memory_mib: memory >> 20, cpus: cpus as u64 }
    }

    /// Returns the size that `guest` asks for. The defaults of an image take at most the host's CPUs and half of its
    /// memory.
    pub(super) fn of_guest(guest: &Launch, accel: Accel, host: Self) -> Self {
        let mut memory_mib = u64::from(if guest.memory_mib == 0 { DEFAULT_MEMORY_MIB } else { guest.memory_mib });
        let Some(image) = &guest.image else { return Self { memory_mib, cpus: 1 } };

        if image.memory_limit_mib.is_none() {
            memory_mib = memory_mib.min(host.memory_mib / 2);
        }

        let cpus = match (image.options.millicpus, accel) {
            (Some(millicpus), _) => millicpus.div_ceil(1000),
            (None, Accel::Kvm) => DEFAULT_IMAGE_CPUS.min(host.cpus),
            (None, Accel::Tcg) => 1,
        };
        Self { memory_mib, cpus }
    }
}

/// Returns the suffix of the names of virtio devices.
pub(super) fn bus(machine: Machine) -> &'static str {
    match machine {
        Machine::Microvm => "device",
        Machine::Q35 => "pci",
    }
}

#[cfg(test)]
mod tests {
    use nova_model::ImageLaunch;

    use super::*;

    const SMALL_HOST: VmSize = VmSize { memory_mib: 1024, cpus: 1 };
    const LARGE_HOST: VmSize = VmSize { memory_mib: 65536, cpus: 32 };

    #[test]
    fn host_bounds_only_defaults() {
        let mut guest = Launch { memory_mib: 2048, image: Some(ImageLaunch::default()), ..Launch::default() };
        assert_eq!(VmSize::of_guest(&guest, Accel::Kvm, LARGE_HOST), VmSize { memory_mib: 2048, cpus: 2 });
        assert_eq!(VmSize::of_guest(&guest, Accel::Tcg, LARGE_HOST), VmSize { memory_mib: 2048, cpus: 1 });
        assert_eq!(VmSize::of_guest(&guest, Accel::Kvm, SMALL_HOST), VmSize { memory_mib: 512, cpus: 1 });

        let image = guest.image.as_mut().unwrap();
        image.memory_limit_mib = Some(2048);
        image.options.millicpus = Some(2500);
        assert_eq!(VmSize::of_guest(&guest, Accel::Tcg, SMALL_HOST), VmSize { memory_mib: 2048, cpus: 3 });
    }
}
