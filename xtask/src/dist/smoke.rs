//! `cargo xtask smoke`: installs the Debian package on a disposable machine, and runs `smoke.sh` as the current user.

use std::path::{Path, PathBuf};
use std::process::{Command, ExitCode};

use anyhow::{Context, ensure};
use nix::unistd::{AccessFlags, access};

use crate::tools::apt;
use crate::{paths, report, sudo};

const KVM_DEVICE: &str = "/dev/kvm";
/// udev would undo a plain `chmod`. A rule in `/run` lasts until the next reboot.
const GRANT_SCRIPT: &str = r#"
mkdir -p /run/udev/rules.d
echo 'KERNEL=="kvm", MODE="0666"' > /run/udev/rules.d/99-nova-smoke.rules
udevadm control --reload
udevadm trigger --settle --name-match=kvm
"#;

/// Arguments of `cargo xtask smoke`.
#[derive(clap::Args)]
pub(crate) struct Args {
    /// The package that `cargo xtask dist` built; it stays installed
    package: PathBuf,
    /// An image with BusyBox
    #[arg(long, default_value = "busybox:stable")]
    image: String,
}

pub(crate) fn run(args: &Args) -> anyhow::Result<ExitCode> {
    let package = args.package.canonicalize().with_context(|| format!("failed to find {}", args.package.display()))?;
    ensure!(Path::new(KVM_DEVICE).exists(), "{KVM_DEVICE} does not exist; use a machine with KVM");
    ensure!(sudo::is_available(), "installing the package needs sudo");

    apt::update_lists();
    let mut install = sudo::command("apt-get");
    report::command("installing the package", install.args(["install", "--yes"]).arg(package))?;
    grant_kvm_access()?;

    let mut script = Command::new("bash");
    script.arg(paths::root().join("xtask/src/dist/smoke.sh")).arg(&args.image).env_remove("NOVA_ALLOW_EMULATION");
    ensure!(script.status()?.success(), "the smoke test failed");
    Ok(ExitCode::SUCCESS)
}

/// Membership of the group `kvm` would need a new login.
fn grant_kvm_access() -> anyhow::Result<()> {
    if access(KVM_DEVICE, AccessFlags::R_OK | AccessFlags::W_OK).is_err() {
        report::command("granting all users access to KVM", sudo::command("sh").args(["-ec", GRANT_SCRIPT]))?;
    }
    Ok(())
}
