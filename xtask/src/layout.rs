//! The files of an installation. `cargo xtask install`, the tarball and the Debian package share this layout.
//!
//! ```text
//! bin/{nova,nova-agent,...} -> ../lib/nova/
//! lib/nova/{nova,nova-agent,...,virtiofsd,vhost-device-vsock,upgrade.sh,apparmor.sh}
//! lib/nova/{prestart,poststop}/         the hooks for Kata guests
//! lib/nova/kernel/{boot/{vmlinuz,config}-VERSION,lib/modules/VERSION}
//! lib/{systemd/system,sysusers.d,tmpfiles.d}
//! share/{man,bash-completion,fish,zsh}
//! share/doc/nova-runtime                the documentation and licences
//! share/nova-runtime/apparmor           the profile that apparmor.sh installs
//! share/nova-runtime/audit-export.yaml  the Collector's configuration, from the chart
//! share/nova-runtime/etc                the sample of /etc/nova
//! ```
//!
//! [`Contents::Platform`] adds:
//!
//! ```text
//! bin/nova-conform, lib/nova/{nova-conform,nova-cni}
//! share/nova-runtime/{proto,schemas,ovs,kata,observability,nginx,examples/node-agent}
//! ```

use std::fs::{self, Permissions};
use std::os::unix::fs::{PermissionsExt, symlink};
use std::path::{Path, PathBuf};
use std::process::Command;

use anyhow::Context;

use crate::arch::Arch;
use crate::tools::kernel;
use crate::tools::kernel::Kernel;
use crate::tools::pinned::{VHOST, VIRTIOFSD};
use crate::{paths, report};

pub(crate) const DOC_DIR: &str = "share/doc/nova-runtime";
pub(crate) const SAMPLE_DIR: &str = "share/nova-runtime/etc";
const PACKAGES: [&str; 6] =
    ["nova-relay", "nova-agent", "nova-supervisor", "nova-syscall-supervisor", "nova-policy", "nova-cli"];
const PLATFORM_PACKAGES: [&str; 2] = ["nova-conformance", "nova-kata"];
/// The Cargo profile of `cargo xtask install`.
pub(crate) const INSTALL_PROFILE: &str = "from-source";
/// A Cargo option for [`INSTALL_PROFILE`] that makes calls between crates direct, as link-time optimization would.
///
/// When rustc itself asks for full RELRO, it routes each such call through the GOT. `-z now` restores full RELRO.
pub(crate) const DIRECT_CALLS: &str = r#"--config=build.rustflags=["-Crelro-level=partial", "-Clink-arg=-Wl,-z,now"]"#;
/// The features of a release, which CI both lints and tests.
pub(crate) const WASM: &str = "--features=nova-supervisor/wasm,nova-policy/wasm";
pub(crate) const GUEST_PROGRAMS: [&str; 3] = ["nova-init", "nova-relay", "nova-shim"];
/// Host programs besides `nova`, with the summaries of their manual pages.
const NODE_PROGRAMS: [(&str, &str); 4] = [
    ("nova-agent", "run the guests of a node"),
    ("nova-policy", "compile, sign and publish policy bundles"),
    ("nova-supervisor", "authorize and proxy the traffic of a node's workloads"),
    ("nova-syscall-supervisor", "decide the system calls of a node's workloads"),
];
const CONFORM: (&str, &str) = ("nova-conform", "check that a node agent follows the control protocol");
/// Directories of the repository, and their names in `share/nova-runtime`.
const PLATFORM_DIRS: [(&str, &str); 6] = [
    ("deploy/kata", "kata"),
    ("deploy/nginx", "nginx"),
    ("deploy/observability", "observability"),
    ("deploy/ovs", "ovs"),
    ("docs/schemas", "schemas"),
    ("examples/node-agent", "examples/node-agent"),
];
/// The outputs of the example's `build.sh`, which a checkout may contain.
const EXAMPLE_OUTPUTS: [&str; 3] = ["bin", "novalet", "supervisorv1"];
/// The protocols that a platform implements. The directory's third file is SPIRE's.
const PROTOS: [&str; 2] = ["control.proto", "node.proto"];
/// Files in `deploy` and their destinations. They are written for the prefix `/usr`.
const SYSTEMD_FILES: [(&str, &str); 8] = [
    ("helm/nova/files/audit-export.yaml", "share/nova-runtime/audit-export.yaml"),
    ("systemd/nova-audit-export.service", "lib/systemd/system/nova-audit-export.service"),
    ("systemd/nova-agent.service", "lib/systemd/system/nova-agent.service"),
    ("systemd/nova-network.service", "lib/systemd/system/nova-network.service"),
    ("systemd/nova-supervisor@.service", "lib/systemd/system/nova-supervisor@.service"),
    ("systemd/nova-syscall-supervisor.service", "lib/systemd/system/nova-syscall-supervisor.service"),
    ("systemd/sysusers.conf", "lib/sysusers.d/nova.conf"),
    ("systemd/tmpfiles.conf", "lib/tmpfiles.d/nova.conf"),
];
/// Files in `deploy` that are installed beside the programs.
const SCRIPTS: [&str; 3] = ["apparmor/apparmor.sh", "apparmor/nova-unshare", "upgrade/upgrade.sh"];
const COMPLETIONS: [(&str, &str); 3] = [
    ("bash", "share/bash-completion/completions/nova"),
    ("fish", "share/fish/vendor_completions.d/nova.fish"),
    ("zsh", "share/zsh/vendor-completions/_nova"),
];
/// Prefixes of the files that guests need from the kernel's module directory.
const MODULE_PREFIXES: [&str; 8] = [
    "modules.builtin",
    "kernel/drivers/block/virtio_blk.",
    "kernel/drivers/net/tun.",
    "kernel/drivers/virtio/",
    "kernel/fs/fuse/",
    "kernel/fs/overlayfs/",
    "kernel/fs/squashfs/",
    "kernel/net/vmw_vsock/",
];

/// The extent of an installation.
#[derive(Clone, Copy, PartialEq, Eq)]
pub(crate) enum Contents {
    /// `nova`, and a node under `nova-agent`.
    Basic,
    /// Also the tools and files for a platform's own node agent. Releases have these.
    Platform,
}

/// The policy engines in the programs.
#[derive(Debug, Clone, Copy, PartialEq, Eq)]
pub(crate) enum Engines {
    /// Only regorus.
    Rego,
    /// Also opa-wasm, for which Wasmtime must be built. Releases have both.
    RegoAndWasm,
}

impl Contents {
    /// Returns the Cargo packages of the programs.
    pub(crate) fn packages(self) -> Vec<&'static str> {
        match self {
            Self::Basic => PACKAGES.to_vec(),
            Self::Platform => [&PACKAGES[..], &PLATFORM_PACKAGES].concat(),
        }
    }

    /// Returns the names of the programs that [`build`] produces.
    pub(crate) fn own_programs(self) -> impl Iterator<Item = &'static str> {
        let cni_plugin = (self == Self::Platform).then_some("nova-cni");
        GUEST_PROGRAMS.into_iter().chain(self.commands()).chain(cni_plugin)
    }

    /// Returns the programs that are linked into `bin`.
    pub(crate) fn commands(self) -> impl Iterator<Item = &'static str> {
        self.node_programs().map(|(name, _)| name).chain(["nova"])
    }

    fn node_programs(self) -> impl Iterator<Item = (&'static str, &'static str)> {
        let conform = (self == Self::Platform).then_some(CONFORM);
        NODE_PROGRAMS.into_iter().chain(conform)
    }
}

/// Builds nova's own programs.
pub(crate) fn build(contents: Contents, engines: Engines, profile: &str) -> anyhow::Result<()> {
    let mut cargo = paths::cargo();
    cargo.args(["build", "--locked", "--profile", profile]);
    cargo.args(contents.packages().into_iter().flat_map(|package| ["-p", package]));
    if engines == Engines::RegoAndWasm {
        cargo.arg(WASM);
    }
    if profile == INSTALL_PROFILE {
        cargo.arg(DIRECT_CALLS);
    }

    report::build("building nova", &mut cargo).map(drop)
}

/// Returns the paths of all programs in `lib/nova`, as built with `profile`.
pub(crate) fn programs(contents: Contents, profile: &str) -> anyhow::Result<Vec<PathBuf>> {
    let dir = paths::profile_dir(profile)?;
    let own = contents.own_programs().map(|program| dir.join(program));
    Ok([VHOST.program()?, VIRTIOFSD.program()?].into_iter().chain(own).collect())
}

/// Writes an installation of `programs` into `root`. Its systemd units expect to find it at `prefix`.
pub(crate) fn install(contents: Contents, programs: &[PathBuf], root: &Path, prefix: &Path) -> anyhow::Result<()> {
    let source = paths::root();
    let lib = root.join("lib/nova");
    install_programs(contents, programs, &kernel::install(Arch::HOST)?, root)?;
    for script in SCRIPTS.map(Path::new) {
        copy(&source.join("deploy").join(script), &lib.join(script.file_name().unwrap_or_default()), 0o755)?;
    }

    // kata-agent ignores a hook that is a symlink.
    for hook in ["prestart", "poststop"] {
        copy(&lib.join("nova-init"), &lib.join(hook).join("nova-init"), 0o755)?;
    }

    for (from, to) in SYSTEMD_FILES {
        relocate(&source.join("deploy").join(from), &root.join(to), prefix)?;
    }

    copy(&source.join("deploy/apparmor/nova-runtime"), &root.join("share/nova-runtime/apparmor/nova-runtime"), 0o644)?;
    copy_dir(&source.join("deploy/etc"), &root.join(SAMPLE_DIR))?;
    copy_dir(&source.join("docs"), &root.join(DOC_DIR).join("docs"))?;

    for file in ["ARCHITECTURE.md", "CHANGELOG.md", "CONTRIBUTING.md", "LICENSE", "NOTICE", "README.md", "SECURITY.md"]
    {
        copy(&source.join(file), &root.join(DOC_DIR).join(file), 0o644)?;
    }

    if contents == Contents::Platform {
        install_platform_files(&root.join("share/nova-runtime"), prefix)?;
    }

    install_help(contents, root)
}

/// Writes the part of an installation that `nova` needs to run. It may be for another architecture.
pub(crate) fn install_programs(
    contents: Contents,
    programs: &[PathBuf],
    kernel: &Kernel,
    root: &Path,
) -> anyhow::Result<()> {
    let lib = root.join("lib/nova");
    install_kernel(&kernel.image, &kernel.modules, &lib.join("kernel"))?;

    for program in programs {
        copy(program, &lib.join(program.file_name().unwrap_or_default()), 0o755)?;
    }

    for name in contents.commands() {
        replace(&root.join("bin").join(name), |temporary| symlink(format!("../lib/nova/{name}"), temporary))?;
    }

    Ok(())
}

fn install_platform_files(share: &Path, prefix: &Path) -> anyhow::Result<()> {
    let source = paths::root();
    for name in PROTOS {
        copy(&source.join("proto/proto").join(name), &share.join("proto").join(name), 0o644)?;
    }

    for (from, to) in PLATFORM_DIRS {
        for path in files(&source.join(from))? {
            let is_output = EXAMPLE_OUTPUTS.iter().any(|output| path.starts_with(output));
            if !is_output {
                relocate(&source.join(from).join(&path), &share.join(to).join(&path), prefix)?;
            }
        }
    }

    Ok(())
}

/// Copies a text file that was written for the prefix `/usr`. A script stays executable.
fn relocate(from: &Path, to: &Path, prefix: &Path) -> anyhow::Result<()> {
    let mut text = fs::read_to_string(from).with_context(|| format!("failed to read {}", from.display()))?;
    for dir in ["lib/nova", "share/nova-runtime", DOC_DIR] {
        text = text.replace(&format!("/usr/{dir}"), &prefix.join(dir).to_string_lossy());
    }

    let mode = if text.starts_with("#!") { 0o755 } else { 0o644 };
    replace(to, |temporary| {
        fs::write(temporary, &text)?;
        fs::set_permissions(temporary, Permissions::from_mode(mode))
    })
}

/// Generates the manual pages and shell completions with the installed programs.
fn install_help(contents: Contents, root: &Path) -> anyhow::Result<()> {
    let lib = root.join("lib/nova");
    let pages = root.join("share/man/man1");
    for (name, summary) in contents.node_programs() {
        let page = report::quiet(Command::new("help2man").args(["--no-info", "--name", summary]).arg(lib.join(name)))?;
        write(&pages.join(format!("{name}.1")), &page)?;
    }

    report::quiet(Command::new(lib.join("nova")).arg("man").arg(pages))?;
    for (shell, path) in COMPLETIONS {
        write(&root.join(path), &report::quiet(Command::new(lib.join("nova")).args(["completions", shell]))?)?;
    }

    Ok(())
}

/// Copies the needed modules and then the image, by which `nova` finds them. Older kernels stay, because a running
/// node boots from them.
fn install_kernel(image: &Path, modules: &Path, root: &Path) -> anyhow::Result<()> {
    let destination = root.join("lib/modules").join(modules.file_name().unwrap_or_default());
    for path in files(modules)? {
        if MODULE_PREFIXES.iter().any(|prefix| path.to_string_lossy().starts_with(prefix)) {
            copy(&modules.join(&path), &destination.join(path), 0o644)?;
        }
    }

    // The agent strips the modules only if this file shows that the kernel does not require signatures.
    let config = format!("config-{}", modules.file_name().unwrap_or_default().display());
    if image.with_file_name(&config).exists() {
        copy(&image.with_file_name(&config), &root.join("boot").join(config), 0o644)?;
    }

    copy(image, &root.join("boot").join(image.file_name().unwrap_or_default()), 0o644)
}

/// Lists the files and symbolic links below `root`, sorted and relative to it.
pub(crate) fn files(root: &Path) -> anyhow::Result<Vec<PathBuf>> {
    let mut files = Vec::new();
    let mut pending = vec![PathBuf::new()];
    while let Some(dir) = pending.pop() {
        for entry in fs::read_dir(root.join(&dir)).with_context(|| format!("failed to list {}", root.display()))? {
            let entry = entry?;
            let path = dir.join(entry.file_name());
            if entry.file_type()?.is_dir() {
                pending.push(path);
            } else {
                files.push(path);
            }
        }
    }

    files.sort();
    Ok(files)
}

pub(crate) fn copy_dir(from: &Path, to: &Path) -> anyhow::Result<()> {
    for path in files(from)? {
        copy(&from.join(&path), &to.join(&path), 0o644)?;
    }
    Ok(())
}

fn write(path: &Path, text: &str) -> anyhow::Result<()> {
    replace(path, |temporary| fs::write(temporary, text))
}

fn copy(from: &Path, to: &Path, mode: u32) -> anyhow::Result<()> {
    let write = |temporary: &Path| {
        fs::copy(from, temporary)?;
        fs::set_permissions(temporary, Permissions::from_mode(mode))?;
        fs::File::open(temporary)?.sync_all()
    };
    replace(to, write).with_context(|| format!("failed to copy {}", from.display()))
}

/// Creates a file beside `path` and renames it, so that running programs and interrupted installations are unharmed.
fn replace(path: &Path, create: impl FnOnce(&Path) -> std::io::Result<()>) -> anyhow::Result<()> {
    let temporary = path.with_file_name(format!(".nova-install-{}", std::process::id()));
    let replaced = fs::create_dir_all(path.parent().unwrap_or(path))
        .and_then(|()| create(&temporary))
        .and_then(|()| fs::rename(&temporary, path));
    replaced
        .inspect_err(|_| drop(fs::remove_file(&temporary)))
        .with_context(|| format!("failed to write {}", path.display()))
}

#[cfg(test)]
mod tests {
    use super::*;

    #[test]
    fn kata_files_follow_prefix() -> anyhow::Result<()> {
        let share = tempfile::tempdir()?;
        install_platform_files(share.path(), Path::new("/opt/x"))?;

        let script = fs::read_to_string(share.path().join("kata/qemu.sh"))?;
        assert!(script.contains("/opt/x/lib/nova") && !script.contains("/usr/lib/nova"), "{script}");
        Ok(())
    }

    #[test]
    fn replaces_kernel_without_changing_open_files() -> anyhow::Result<()> {
        let dir = tempfile::tempdir()?;
        let image = dir.path().join("vmlinuz-1");
        let modules = dir.path().join("1");
        let root = dir.path().join("kernel");
        fs::create_dir_all(modules.join("kernel/drivers/net"))?;

        for file in ["modules.builtin", "kernel/drivers/net/tun.ko.xz", "kernel/drivers/net/veth.ko.xz"] {
            fs::write(modules.join(file), "")?;
        }

        fs::write(&image, "old")?;
        install_kernel(&image, &modules, &root)?;
        let open = fs::File::open(root.join("boot/vmlinuz-1"))?;
        fs::write(&image, "new")?;
        install_kernel(&image, &modules, &root)?;
        assert_eq!([std::io::read_to_string(open)?, fs::read_to_string(root.join("boot/vmlinuz-1"))?], ["old", "new"]);

        let is_installed = |name: &str| root.join("lib/modules/1/kernel/drivers/net").join(name).exists();
        assert!(is_installed("tun.ko.xz") && !is_installed("veth.ko.xz"));
        Ok(())
    }
}
