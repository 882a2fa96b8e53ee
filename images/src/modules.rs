//! Guest kernel modules and their load order.

use std::collections::BTreeMap;
use std::fs;
use std::path::{Path, PathBuf};
use std::process::Command;

use super::{ImageError, elf, io_error, read};

/// Returns free memory to the host. A guest also works without it.
const BALLOON: &str = "virtio_balloon";
/// The end of a signed module. The kernel treats a module without it as unsigned.
const SIGNATURE_MARKER: &[u8] = b"~Module signature appended~\n";
/// The settings with which a kernel may reject unsigned modules. The last three are parts of `CONFIG_CMDLINE`.
const SIGNATURE_SETTINGS: [&str; 7] = [
    "CONFIG_MODULE_SIG_FORCE=y",
    "CONFIG_LOCK_DOWN_KERNEL_FORCE_INTEGRITY=y",
    "CONFIG_LOCK_DOWN_KERNEL_FORCE_CONFIDENTIALITY=y",
    "CONFIG_IMA_APPRAISE_REQUIRE_MODULE_SIGS=y",
    "sig_enforce",
    "lockdown=",
    "fips=",
];

/// The form in which a guest receives its kernel modules.
#[derive(Debug, Clone, Copy, PartialEq, Eq, Default)]
pub enum ModuleFormat {
    /// As the kernel's package has them, but decompressed.
    #[default]
    Original,
    /// Without signatures and BTF type data, whose checks take a third of a boot. The host supplies the kernel too, so
    /// a signature proves nothing more.
    Stripped,
}

impl ModuleFormat {
    /// Returns the fastest format that `vmlinuz-VERSION` is known to accept, from `config-VERSION` in its directory.
    pub fn for_kernel(kernel: &Path) -> Self {
        match read_kernel_config(kernel) {
            Some(config) if !SIGNATURE_SETTINGS.iter().any(|setting| config.contains(setting)) => Self::Stripped,
            _ => Self::Original,
        }
    }

    pub(super) fn apply(self, module: &mut Vec<u8>) {
        if self == Self::Original {
            return;
        }

        if module.ends_with(SIGNATURE_MARKER) {
            module.truncate(module.len() - SIGNATURE_MARKER.len());
        }
        elf::hide_section(module, c".BTF");
    }
}

/// QEMU machine type, which determines the bus of the vsock device.
#[derive(Debug, Clone, Copy, PartialEq, Eq, Default, clap::ValueEnum)]
pub enum Machine {
    /// QEMU's `microvm`: virtio-mmio, no PCI.
    #[default]
    Microvm,
    /// QEMU's `q35`: virtio-pci.
    Q35,
}

impl Machine {
    /// Returns the modules in load order. Despite the names, `virtio.ko` depends on `virtio_ring.ko`.
    pub(super) fn modules(self) -> &'static [&'static str] {
        /// Needed for pings from the app.
        const TUN: &str = "tun";
        const VSOCK: [&str; 3] = ["vsock", "vmw_vsock_virtio_transport_common", "vmw_vsock_virtio_transport"];

        match self {
            Self::Microvm => &["virtio_ring", "virtio", "virtio_mmio", VSOCK[0], VSOCK[1], VSOCK[2], TUN, BALLOON],
            Self::Q35 => &[
                "virtio_ring",
                "virtio",
                "virtio_pci_modern_dev",
                "virtio_pci_legacy_dev",
                "virtio_pci",
                VSOCK[0],
                VSOCK[1],
                VSOCK[2],
                TUN,
                BALLOON,
            ],
        }
    }
}

/// An index of a `/lib/modules/<version>` directory.
pub(super) struct ModuleDir {
    root: PathBuf,
    files: BTreeMap<String, PathBuf>,
    builtin: String,
}

impl ModuleDir {
    pub(super) fn open(root: &Path) -> Result<Self, ImageError> {
        let mut files = BTreeMap::new();
        let kernel = root.join("kernel");
        if !kernel.is_dir() {
            let remedy = "install the guest kernel's package, see --modules";
            return Err(ImageError::Missing { path: kernel, remedy });
        }

        collect_modules(&kernel, &mut files)?;
        let builtin = fs::read_to_string(root.join("modules.builtin")).unwrap_or_default();
        Ok(Self { root: root.to_path_buf(), files, builtin })
    }

    /// Returns the decompressed module, or `None` if it is built into the kernel or is optional and missing.
    pub(super) fn read(&self, name: &str) -> Result<Option<Vec<u8>>, ImageError> {
        let Some(path) = self.files.get(name) else {
            let suffix = format!("/{name}.ko");
            if name == BALLOON || self.builtin.lines().any(|line| line.ends_with(&suffix)) {
                return Ok(None);
            }
            return Err(ImageError::NoModule { name: name.to_owned(), dir: self.root.clone() });
        };
        match path.extension().and_then(|extension| extension.to_str()) {
            Some("ko") => read(path).map(Some),
            Some("xz") => decompress(path, "xz").map(Some),
            Some("zst") => decompress(path, "zstd").map(Some),
            _ => decompress(path, "gzip").map(Some),
        }
    }
}

fn read_kernel_config(kernel: &Path) -> Option<String> {
    let version = kernel.file_name()?.to_str()?.strip_prefix("vmlinuz-")?;
    fs::read_to_string(kernel.with_file_name(format!("config-{version}"))).ok()
}

fn decompress(path: &Path, tool: &str) -> Result<Vec<u8>, ImageError> {
    match Command::new(tool).arg("-dc").arg(path).output() {
        Ok(output) if output.status.success() => Ok(output.stdout),
        _ => Err(ImageError::Tool(format!("{tool} -dc {}", path.display()))),
    }
}

fn collect_modules(dir: &Path, files: &mut BTreeMap<String, PathBuf>) -> Result<(), ImageError> {
    for entry in fs::read_dir(dir).map_err(io_error(dir))? {
        let entry = entry.map_err(io_error(dir))?;
        let path = entry.path();
        if entry.file_type().map_err(io_error(&path))?.is_dir() {
            collect_modules(&path, files)?;
        } else if let Some((name, _)) = entry.file_name().to_string_lossy().split_once(".ko") {
            files.insert(name.replace('-', "_"), path);
        }
    }
    Ok(())
}

#[cfg(test)]
mod tests {
    use super::*;

    #[test]
    fn keeps_signature_unless_known_optional() {
        let dir = tempfile::tempdir().unwrap();
        let signed = [b"module", SIGNATURE_MARKER].concat();
        let converted = || {
            let mut module = signed.clone();
            ModuleFormat::for_kernel(&dir.path().join("vmlinuz-1")).apply(&mut module);
            module
        };
        assert_eq!(converted(), signed);

        for (config, expected) in [
            ("CONFIG_MODULE_SIG=y\n# CONFIG_MODULE_SIG_FORCE is not set\n", &b"module"[..]),
            ("CONFIG_MODULE_SIG_FORCE=y\n", &signed),
            ("CONFIG_CMDLINE=\"lockdown=integrity\"\n", &signed),
        ] {
            fs::write(dir.path().join("config-1"), config).unwrap();
            assert_eq!(converted(), expected, "{config}");
        }
    }

    #[test]
    fn distinguishes_missing_from_builtin() {
        let root = tempfile::tempdir().unwrap();
        fs::create_dir_all(root.path().join("kernel/net")).unwrap();
        fs::write(root.path().join("kernel/net/vsock.ko"), "module").unwrap();
        fs::write(root.path().join("modules.builtin"), "kernel/drivers/virtio/virtio.ko\n").unwrap();
        let dir = ModuleDir::open(root.path()).unwrap();
        assert!(matches!(dir.read("virtio_mmio"), Err(ImageError::NoModule { .. })));
        assert_eq!(dir.read("virtio").unwrap(), None);
        assert_eq!(dir.read("vsock").unwrap().as_deref(), Some(&b"module"[..]));
    }
}
