//! Runs nova, cross-compiled, as an ordinary user of an emulated arm64 host. The checks are in `steps.sh`.
//!
//! ```text
//! test --> QEMU (emulated, with EL2): Debian 13, nova --> containers, and QEMU (KVM): a microVM
//! ```

use std::fs::{self, Permissions};
use std::os::unix::fs::PermissionsExt;
use std::process::{Command, Stdio};

use nova_testkit::workspace_root;

use crate::machine::{image, share_installation};

/// Limits the host's run time, so that the test can print the console of a host that hangs.
const TIMEOUT: &str = "40m";

#[test]
#[ignore = "arm64: needs root, mmdebstrap, faketime and QEMU for arm64"]
fn runs_containers_and_microvm() {
    let installation = std::env::var_os("NOVA_ARM64_INSTALLATION").expect("run `cargo xtask test --group arm64`");
    let scripts = workspace_root().join("tests/e2e/tests/local/arm64");
    let image = image::build("arm64-host", &scripts.join("image.sh"), &image::declared_dependencies(), "arm64");

    let dir = tempfile::tempdir_in(env!("CARGO_TARGET_TMPDIR")).unwrap();
    let share = dir.path();
    fs::copy(scripts.join("steps.sh"), share.join("steps.sh")).unwrap();
    fs::set_permissions(share.join("steps.sh"), Permissions::from_mode(0o755)).unwrap();
    share_installation(installation.as_ref(), share);

    let mut boot = Command::new("timeout");
    boot.args(["--foreground", TIMEOUT]).arg(scripts.join("boot.sh")).arg(image).arg(share);
    let output = boot.stdin(Stdio::null()).stderr(Stdio::inherit()).output().unwrap();

    let console = String::from_utf8_lossy(&output.stdout);
    assert!(console.lines().any(|line| line == "result: passed"), "{console}\nQEMU: {}", output.status);
}
