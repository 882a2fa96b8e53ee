//! Explains AppArmor's restriction of user namespaces, which is the default since Ubuntu 24.04.

use std::fs;
use std::path::Path;

use nix::unistd::geteuid;

const SYSCTL: &str = "/proc/sys/kernel/apparmor_restrict_unprivileged_userns";
/// The directories to which `deploy/apparmor/nova-runtime` applies. Only root can write to them.
const COVERED_DIRS: [&str; 2] = ["/usr/lib/nova", "/usr/local/lib/nova"];

/// The likely reason why nova failed to create a user namespace.
#[derive(Debug)]
pub struct Restriction {
    pub cause: &'static str,
    /// A shell command, or instructions if there is none.
    pub remedy: String,
}

impl Restriction {
    /// Returns `None` unless AppArmor restricts this user. `install_dir` holds nova's programs.
    pub fn find(install_dir: &Path) -> Option<Self> {
        let is_enabled = fs::read_to_string(SYSCTL).is_ok_and(|value| value.trim() == "1");
        if !is_enabled || geteuid().is_root() {
            return None;
        }

        if COVERED_DIRS.map(Path::new).contains(&install_dir) {
            return Some(Self {
                cause: "AppArmor restricts user namespaces, so nova needs its profile",
                remedy: format!("sudo {}/apparmor.sh install", install_dir.display()),
            });
        }

        Some(Self {
            cause: "AppArmor restricts user namespaces, and nova's profile covers only /usr/bin/nova and \
                    /usr/local/bin/nova",
            remedy: "install the Debian package, unpack the tarball in /usr/local, or run \
                     `cargo xtask install --prefix /usr/local`"
                .to_owned(),
        })
    }
}
