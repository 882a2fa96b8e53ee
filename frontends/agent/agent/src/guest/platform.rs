//! The settings of microVMs that depend on the host's architecture, which is also the guest's.

/// Whether this host is x86-64. Otherwise it is arm64.
pub(crate) const IS_X86_64: bool = cfg!(target_arch = "x86_64");
pub(crate) const PLATFORM: Platform = if IS_X86_64 { X86_64 } else { ARM64 };

/// The settings of QEMU and of the guest kernel for one architecture.
pub(crate) struct Platform {
    /// Default path of QEMU.
    pub(crate) qemu: &'static str,
    /// The machine whose devices are on virtio-mmio, with its options.
    pub(super) machine: &'static str,
    pub(super) kvm_cpu: &'static str,
    pub(super) tcg_cpu: &'static str,
    /// The guest's name for its serial port.
    pub(super) console: &'static str,
    /// Initcalls that the guest kernel skips on this architecture only.
    pub(super) skipped_initcalls: &'static [&'static str],
    /// QEMU's arguments for a VM that runs without a kernel, and makes QEMU exit with 0.
    pub(super) test_vm: &'static [[&'static str; 2]],
}

const X86_64: Platform = Platform {
    qemu: "/usr/bin/qemu-system-x86_64",
    // Under KVM there is no RTC by default, and the guest kernel waits a second for one.
    machine: "microvm,rtc=on",
    // With VMX or SVM, a guest could attack the host's code for nested virtualization.
    kvm_cpu: "host,vmx=off,svm=off",
    // Without SVM, QEMU 7.2 also drops the CPUID leaves of the cache sizes, and glibc then miscopies memory.
    tcg_cpu: "max,vmx=off,svm=off,min-xlevel=0x8000000a",
    console: "ttyS0",
    skipped_initcalls: &[],
    // The firmware finds nothing to boot, and resets the VM.
    test_vm: &[["-machine", "q35,smm=off,sata=off"], ["-boot", "reboot-timeout=0"]],
};

const ARM64: Platform = Platform {
    qemu: "/usr/bin/qemu-system-aarch64",
    // Under KVM, `max` is the version of the host's interrupt controller. The guest gets no nested virtualization.
    machine: "virt,gic-version=max,virtualization=off,acpi=off",
    kvm_cpu: "host",
    // `max` has pointer authentication and SVE, which are slow to emulate.
    tcg_cpu: "neoverse-n1",
    console: "ttyAMA0",
    // `virt` always has an empty PCI bus. Without its driver, a nested container finds nothing in /proc/bus/pci.
    skipped_initcalls: &["gen_pci_driver_init"],
    // `virt` has no firmware, so the VM runs three instructions that call PSCI's SYSTEM_OFF. They are placed after the
    // device tree, which is at the start of RAM.
    test_vm: &[
        ["-machine", "virt,gic-version=max"],
        ["-device", "loader,addr=0x40800000,data-len=4,data=0x52b08000"], // mov w0, #0x84000000
        ["-device", "loader,addr=0x40800004,data-len=4,data=0x72800100"], // movk w0, #8
        ["-device", "loader,addr=0x40800008,data-len=4,data=0xd4000002"], // hvc #0
        ["-device", "loader,addr=0x40800000,cpu-num=0"],
    ],
};
