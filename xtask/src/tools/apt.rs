//! The host's apt: its package lists and mirrors, and test tools that are unpacked rather than installed.

use std::collections::BTreeSet;
use std::path::{Path, PathBuf};
use std::process::Command;
use std::sync::Once;

use nix::unistd::geteuid;

use super::cache::Entry;
use crate::{report, sudo};

/// Node components other than Kubernetes itself. `busybox-static` is the only content of the test containers.
const NODE_PACKAGES: [&str; 5] = ["etcd-server", "containerd", "runc", "containernetworking-plugins", "busybox-static"];

/// Install script. A temporary `policy-rc.d` keeps Debian from starting services. An existing one is left untouched.
pub(crate) const INSTALL_SCRIPT: &str = r#"
policy=/usr/sbin/policy-rc.d
if [ ! -e "$policy" ]; then
  trap 'rm -f "$policy"' EXIT
  trap 'exit 1' INT TERM HUP
  printf '#!/bin/sh\nexit 101\n' > "$policy" && chmod 755 "$policy"
fi
DEBIAN_FRONTEND=noninteractive apt-get install -y -qq --no-install-recommends "$@" || exit

# Tests start their own servers, so these must not listen after the next boot.
for package; do
  case $package in docker-registry | haproxy | nginx | openvswitch-switch | postgresql)
    if command -v systemctl; then systemctl disable "$package"; fi
  esac
done
"#;

/// Returns the URLs of the Debian archives in apt's sources. There are none on other distributions.
pub(crate) fn debian_mirrors() -> BTreeSet<String> {
    let mut apt = Command::new("apt-get");
    apt.args(["indextargets", "--no-release-info", "--format=$(REPO_URI)", "Component: main"]);
    let urls = report::quiet(&mut apt).unwrap_or_default();

    let is_debian = |url: &&str| url.ends_with("/debian/") || url.ends_with("/debian-security/");
    urls.lines().filter(is_debian).map(str::to_owned).collect()
}

/// Updates the package lists once. Failure is ignored, since the existing lists may suffice.
pub(crate) fn update_lists() {
    static UPDATED: Once = Once::new();
    UPDATED.call_once(|| {
        if sudo::is_available() {
            let _ = report::command("updating the package lists", sudo::command("apt-get").args(["update", "-qq"]));
        }
    });
}

/// Runs a download that needs current package lists. An ordinary user is asked for sudo only if it fails.
fn with_package_lists(download: impl Fn() -> anyhow::Result<()>) -> anyhow::Result<()> {
    if !geteuid().is_root() && download().is_ok() {
        return Ok(());
    }

    update_lists();
    download()
}

/// Unpacks the Kubernetes node packages into the cache. Installing them would start their services.
pub(crate) fn unpack_node() -> anyhow::Result<()> {
    let install =
        |dir: &Path| with_package_lists(|| unpack("downloading containerd, runc and etcd", &NODE_PACKAGES, dir));
    cache_entry("containerd")?.get_or_install(install).map(drop)
}

/// Unpacks Prometheus and `promtool` into `dir/bin`. Installing them would enable a service.
pub(crate) fn unpack_prometheus(dir: &Path) -> anyhow::Result<()> {
    with_package_lists(|| unpack("downloading prometheus", &["prometheus"], dir))?;
    // It has its own package after Debian 12.
    if !dir.join("usr/bin/promtool").exists() {
        unpack("downloading promtool", &["promtool"], dir)?;
    }
    Ok(std::os::unix::fs::symlink("usr/bin", dir.join("bin"))?)
}

/// Returns the directory populated by [`unpack_node`], if it exists.
pub(crate) fn node_dir() -> Option<PathBuf> {
    cache_entry("containerd").ok()?.get()
}

/// Unpacked packages are versioned by the distribution release, whose libraries they need.
fn cache_entry(name: &str) -> anyhow::Result<Entry> {
    let value = |key| nova_distro::os_release_field(key).unwrap_or_default().replace('/', "-");
    Entry::new(name, &format!("{}-{}", value("ID"), value("VERSION_CODENAME")))
}

/// Downloads packages and unpacks them into `dir`.
fn unpack(description: &str, packages: &[&str], dir: &Path) -> anyhow::Result<()> {
    std::fs::create_dir_all(dir)?;
    report::command(description, Command::new("apt-get").args(["download", "-qq"]).args(packages).current_dir(dir))?;

    let is_package = |path: &PathBuf| path.extension().is_some_and(|extension| extension == "deb");
    for file in entries(dir).into_iter().filter(is_package) {
        report::quiet(Command::new("dpkg-deb").arg("-x").arg(&file).arg(dir))?;
        std::fs::remove_file(file)?;
    }

    Ok(())
}

fn entries(dir: &Path) -> Vec<PathBuf> {
    let Ok(entries) = std::fs::read_dir(dir) else { return Vec::new() };
    let mut paths: Vec<PathBuf> = entries.flatten().map(|entry| entry.path()).collect();
    paths.sort();
    paths
}
