//! Measures a microVM's boot and memory in ways that do not depend on the host's speed.
//!
//! A boot uses the agent's machine and kernel parameters for KVM, but runs in QEMU's emulator with `-icount`. The
//! emulator then counts instructions, and derives the guest's clock from them.

use std::fs::{self, File};
use std::io::{BufRead, BufReader, Write};
use std::os::unix::fs::MetadataExt;
use std::path::Path;
use std::process::{Command, Stdio};

use nova_agent::guest::{Accel, VmConfig, VmSize};
use nova_images::{ImageSpec, Machine, ModuleFormat, add_program, cpio};
use nova_testkit::programs::installed;
use serde_json::Value;

use crate::common::{TIMEOUT, kernel};

/// The size of `nova run` under KVM.
pub(crate) const DEFAULT_SIZE: VmSize = VmSize { memory_mib: 2048, cpus: 2 };
/// The kernel's message when init exits with 0.
const INIT_SUCCEEDED: &str = "Attempted to kill init! exitcode=0x00000000";

/// The cost of a boot, from the reset until the modules are loaded.
#[derive(Debug)]
pub(crate) struct BootCost {
    pub(crate) million_instructions: f64,
    /// The kernel's sleeps and delay loops, in seconds.
    pub(crate) timed_waits: f64,
    /// Whether the kernel's address differed between boots.
    pub(crate) has_kaslr: bool,
}

struct Boot {
    instructions: f64,
    /// In seconds.
    uptime: f64,
    kernel_offset: String,
}

impl BootCost {
    /// Boots the initramfs of containers three times, with the guest programs in `bin_dir`. They are only unpacked.
    pub(crate) fn measure(bin_dir: &Path) -> Self {
        let dir = tempfile::tempdir().unwrap();
        let initrd = dir.path().join("initrd");
        write_initrd(bin_dir, &initrd);

        let default = Boot::run(&initrd, DEFAULT_SIZE, 0);

        // At half the speed, everything but the waits takes twice as long. Emulated CPUs take turns, so with two
        // each would also wait for the other.
        let one_cpu = VmSize { cpus: 1, ..DEFAULT_SIZE };
        let fast = Boot::run(&initrd, one_cpu, 0);
        let slow = Boot::run(&initrd, one_cpu, 1);

        Self {
            million_instructions: default.instructions / 1e6,
            timed_waits: (2.0 * fast.uptime - slow.uptime).max(0.0),
            has_kaslr: default.kernel_offset != fast.kernel_offset || fast.kernel_offset != slow.kernel_offset,
        }
    }
}

impl Boot {
    /// Boots a VM in which an instruction takes 2^`shift` ns.
    fn run(initrd: &Path, size: VmSize, shift: u8) -> Self {
        let module_format = ModuleFormat::for_kernel(&kernel());
        let config = VmConfig { machine: Machine::Microvm, accel: Accel::Kvm, size, module_format };
        let log = initrd.with_extension("log");

        let mut qemu = Command::new("timeout");
        qemu.arg(TIMEOUT.as_secs().to_string()).arg(installed("qemu-system-x86_64"));
        qemu.args(Accel::Tcg.qemu_args()).args(["-icount", &format!("shift={shift},sleep=off")]);
        // The default under KVM, which the agent's arguments must override.
        qemu.args(["-machine", "rtc=off"]).args(config.machine_args());
        qemu.arg("-kernel").arg(kernel()).arg("-initrd").arg(initrd);
        qemu.args(["-serial", &format!("file:{}", log.display())]);

        // Under KVM, kvm-clock has the effect of these parameters.
        let clock = "tsc_early_khz=1000000 tsc=reliable no_timer_check";
        qemu.args(["-append", &format!("{} {clock} reboot=t rdinit=/load", config.kernel_parameters())]);
        let instructions = count_instructions(&mut qemu);

        let log = String::from_utf8_lossy(&fs::read(log).unwrap()).into_owned();
        let split_line = |text| log.lines().find_map(|line| line.split_once(text)).unwrap_or_else(|| panic!("{log}"));
        let (prefix, _) = split_line(INIT_SUCCEEDED);
        let (_, offset) = split_line("Kernel Offset: ");

        let uptime = prefix.split(['[', ']']).nth(1).unwrap().trim().parse().unwrap();
        Self { instructions, uptime, kernel_offset: offset.to_owned() }
    }
}

/// Returns the host memory that backs the RAM of the only VM in this PID namespace.
pub(crate) fn guest_ram_mib() -> f64 {
    let processes = fs::read_dir("/proc").unwrap().flatten();
    let descriptors = processes.flat_map(|process| fs::read_dir(process.path().join("fd"))).flatten().flatten();

    for path in descriptors.map(|entry| entry.path()) {
        if path.read_link().is_ok_and(|target| target.to_string_lossy().starts_with("/memfd:memory-backend")) {
            return allocated_mib(&path);
        }
    }
    panic!("no VM is running");
}

/// Returns the size of a file without its holes.
pub(crate) fn allocated_mib(path: &Path) -> f64 {
    path.metadata().unwrap().blocks() as f64 / 2048.0
}

/// Writes the agent's initramfs, and adds `/load`, which loads its modules and exits.
fn write_initrd(bin_dir: &Path, initrd: &Path) {
    let kernel = kernel();
    let version = kernel.file_name().unwrap().to_str().unwrap().strip_prefix("vmlinuz-").unwrap();
    let spec = ImageSpec {
        bin_dir: bin_dir.to_owned(),
        modules: kernel.ancestors().nth(2).unwrap().join("lib/modules").join(version),
        module_format: ModuleFormat::for_kernel(&kernel),
        ..ImageSpec::default()
    };
    let base = spec.build_lean(&installed("crun"), initrd.parent().unwrap()).unwrap();
    fs::rename(&base.file, initrd).unwrap();

    let script = format!("#!/busybox sh\nfor it in {}; do /busybox insmod $it || exit; done\n", base.modules.join(" "));
    let mut archive = cpio::Archive::default();
    archive.file("load", 0o755, script);
    add_program(&mut archive, &installed("busybox"), "busybox").unwrap();
    archive.write(&mut File::options().append(true).open(initrd).unwrap()).unwrap();
}

/// Runs a VM until it resets, and then reads its counter over QMP.
fn count_instructions(qemu: &mut Command) -> f64 {
    qemu.args(["-S", "-no-shutdown", "-qmp", "stdio"]).stdin(Stdio::piped()).stdout(Stdio::piped());
    let mut child = qemu.spawn().unwrap();
    let mut input = child.stdin.take().unwrap();
    let mut execute = |command: &str| writeln!(input, r#"{{"execute": "{command}"}}"#).unwrap();

    execute("qmp_capabilities");
    execute("cont");

    let mut instructions = None;
    for line in BufReader::new(child.stdout.take().unwrap()).lines() {
        let message: Value = serde_json::from_str(&line.unwrap()).unwrap();
        if message["event"] == "STOP" {
            execute("query-replay");
        } else if let Some(count) = message["return"]["icount"].as_f64() {
            instructions = Some(count);
            execute("quit");
        }
    }

    child.wait().unwrap();
    instructions.expect("the VM did not finish its boot")
}
