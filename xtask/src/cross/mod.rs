//! Cross-compiles nova for the `arm64` test group, with Debian's compilers. Releases are built natively.

use std::fs;
use std::path::{Path, PathBuf};
use std::process::Command;

use anyhow::ensure;
use nix::sys::stat::{Mode, umask};

use crate::arch::Arch;
use crate::dist::images;
use crate::layout::Contents;
use crate::tools::cache::Entry;
use crate::tools::kernel;
use crate::tools::pinned::VHOST;
use crate::{layout, paths, report};

const TARGET: &str = "aarch64-unknown-linux-gnu";

/// The programs that `toolchain.sh` writes.
struct Toolchain {
    dir: PathBuf,
}

/// Builds an installation for arm64, and returns its directory. It lacks the documentation, and virtiofsd, which needs
/// C libraries.
pub(crate) fn installation() -> anyhow::Result<PathBuf> {
    ensure!(Arch::HOST == Arch::X86_64, "the arm64 group cross-compiles: run it on x86-64");
    umask(Mode::from_bits_truncate(0o022));
    let kernel = kernel::install(Arch::Aarch64)?;
    let toolchain = Toolchain::install()?;

    let mut programs = toolchain.build_nova()?;
    programs.push(toolchain.build_vsock_backend()?);

    let root = paths::work_dir("arm64-installation")?;
    fs::remove_dir_all(&root)?;
    layout::install_programs(Contents::Basic, &programs, &kernel, &root)?;

    for program in &programs {
        toolchain.strip(&root.join("lib/nova").join(program.file_name().unwrap_or_default()))?;
    }
    Ok(root)
}

impl Toolchain {
    fn install() -> anyhow::Result<Self> {
        let script = paths::root().join("xtask/src/cross/toolchain.sh");
        let root = Entry::new("arm64-toolchain", "bookworm")?.get_or_install(|dir| {
            report::command("downloading the compilers for arm64", Command::new(script).arg(dir)).map(drop)
        })?;

        Ok(Self { dir: root.join("cross") })
    }

    /// Builds nova's own programs, and returns their paths.
    fn build_nova(&self) -> anyhow::Result<Vec<PathBuf>> {
        // The build scripts have another compiler too, so nothing is shared with other builds.
        let target_dir = paths::work_dir("arm64-target")?;
        let mut cargo = self.cargo("build");
        cargo.arg("--target-dir").arg(&target_dir);
        cargo.args(Contents::Basic.packages().into_iter().flat_map(|package| ["-p", package]));
        report::build("building nova for arm64", &mut cargo)?;

        let dir = target_dir.join(TARGET).join("debug");
        for name in layout::GUEST_PROGRAMS {
            images::ensure_static(&dir.join(name))?;
        }
        Ok(Contents::Basic.own_programs().map(|name| dir.join(name)).collect())
    }

    fn build_vsock_backend(&self) -> anyhow::Result<PathBuf> {
        let root = Entry::new(&format!("{}-arm64", VHOST.name), VHOST.version)?.get_or_install(|dir| {
            let mut cargo = self.cargo("install");
            cargo.args(["--debug", "--version", VHOST.version, VHOST.name, "--root"]).arg(dir);
            cargo.env_remove("CARGO_TARGET_DIR");
            report::build(&format!("building {} for arm64", VHOST.name), &mut cargo).map(drop)
        })?;

        Ok(root.join("bin").join(VHOST.name))
    }

    fn strip(&self, program: &Path) -> anyhow::Result<()> {
        report::quiet(Command::new(self.dir.join("strip")).arg(program)).map(drop)
    }

    fn cargo(&self, subcommand: &str) -> Command {
        let mut cargo = paths::cargo();
        cargo.args([subcommand, "--locked", "--target", TARGET]);
        cargo.env("RUSTC", self.dir.join("rustc"));
        cargo.env("CARGO_TARGET_AARCH64_UNKNOWN_LINUX_GNU_LINKER", self.dir.join("cc"));
        cargo.env("CC_aarch64_unknown_linux_gnu", self.dir.join("cc"));
        cargo.env("AR_aarch64_unknown_linux_gnu", self.dir.join("ar"));
        cargo
    }
}
