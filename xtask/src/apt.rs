//! Debian and Ubuntu packages: tools, a guest kernel and Kubernetes node components.

use std::path::{Path, PathBuf};
use std::process::Command;
use std::sync::Once;

use anyhow::{Context, bail};
use nix::unistd::geteuid;

use crate::cache::Entry;
use crate::{paths, report};

/// The guest kernel on Debian 12, from `bookworm-security`. Its default kernel, 6.1, lacks `vm.memfd_noexec`.
pub(crate) const KERNEL_PACKAGE: &str = "linux-image-6.12-cloud-amd64";
/// The guest kernel on later releases.
const DEFAULT_KERNEL_PACKAGE: &str = "linux-image-cloud-amd64";
/// Oldest guest kernel, as major and minor version.
const MIN_KERNEL: (u32, u32) = (6, 12);
const KERNEL_CACHE: &str = "kernel-6.12";

/// Node components other than Kubernetes itself. `busybox-static` is the only content of the test containers.
const NODE_PACKAGES: [&str; 5] = ["etcd-server", "containerd", "runc", "containernetworking-plugins", "busybox-static"];

/// Install script. A temporary `policy-rc.d` keeps Debian from starting services. An existing one is left untouched.
const INSTALL_SCRIPT: &str = r#"
policy=/usr/sbin/policy-rc.d
if [ ! -e "$policy" ]; then
  trap 'rm -f "$policy"' EXIT
  trap 'exit 1' INT TERM HUP
  printf '#!/bin/sh\nexit 101\n' > "$policy" && chmod 755 "$policy"
fi
DEBIAN_FRONTEND=noninteractive apt-get install -y -qq --no-install-recommends "$@"
"#;

/// Installs `packages`, through sudo for an ordinary user, and returns an error for each that fails.
pub(crate) fn install(packages: &[&'static str]) -> Vec<anyhow::Error> {
    if packages.is_empty() {
        return Vec::new();
    }
    if let Err(error) = check_can_install(packages) {
        return vec![error];
    }

    update_lists();
    install_with_fallback(packages, install_batch)
}

fn check_can_install(packages: &[&str]) -> anyhow::Result<()> {
    let missing = packages.join(" ");
    if paths::find("apt-get").is_none() {
        bail!("missing: {missing}; apt-get is not available, so install the equivalent packages manually");
    }

    eprintln!("missing packages:");
    for row in packages.chunks(3) {
        eprintln!("  {}", row.join(" "));
    }

    if !can_become_root() {
        bail!("failed to install packages with sudo; run as root:\n  {}", manual_command(packages));
    }
    Ok(())
}

fn install_batch(packages: &[&'static str]) -> anyhow::Result<()> {
    let mut install = as_root("sh");
    install.args(["-c", INSTALL_SCRIPT, "sh"]).args(packages);

    report::command("installing packages", &mut install)
        .with_context(|| format!("failed to run `{}`", manual_command(packages)))?;
    Ok(())
}

fn manual_command(packages: &[&str]) -> String {
    format!("apt-get install --no-install-recommends {}", packages.join(" "))
}

/// Updates the package lists once. Failure is ignored, since the existing lists may suffice.
fn update_lists() {
    static UPDATED: Once = Once::new();
    UPDATED.call_once(|| {
        if can_become_root() {
            let _ = report::command("updating the package lists", as_root("apt-get").args(["update", "-qq"]));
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

/// Returns whether [`as_root`] works. sudo asks for a password here, where no status line hides its prompt.
fn can_become_root() -> bool {
    if geteuid().is_root() {
        return true;
    }

    let mut sudo = Command::new("sudo");
    sudo.args(["--prompt", "[sudo] password for %p, to run apt-get: ", "true"]);
    sudo.status().is_ok_and(|status| status.success())
}

fn as_root(program: &str) -> Command {
    if geteuid().is_root() {
        return Command::new(program);
    }

    let mut sudo = Command::new("sudo");
    sudo.arg(program);
    sudo
}

/// Installs all packages at once, falling back to one at a time so that an unavailable package does not block the rest.
fn install_with_fallback(
    packages: &[&'static str],
    install: impl Fn(&[&'static str]) -> anyhow::Result<()>,
) -> Vec<anyhow::Error> {
    match install(packages) {
        Ok(()) => Vec::new(),
        Err(error) if packages.len() == 1 => vec![error],
        Err(_) => packages.iter().filter_map(|package| install(&[package]).err()).collect(),
    }
}

/// Unpacks Debian's cloud kernel into the cache. Installing it would change the host's boot kernel.
pub(crate) fn unpack_kernel() -> anyhow::Result<()> {
    with_package_lists(download_kernel)
        .with_context(|| format!("failed to download a guest kernel; install the package {KERNEL_PACKAGE}"))
}

fn download_kernel() -> anyhow::Result<()> {
    let package = [KERNEL_PACKAGE, DEFAULT_KERNEL_PACKAGE].into_iter().find_map(kernel_image);
    let package = package.context("the package lists have no suitable kernel")?;

    cache_entry(KERNEL_CACHE)?.get_or_install(|dir| unpack(&format!("downloading {package}"), &[&package], dir))?;
    Ok(())
}

/// Returns the kernel package that a metapackage depends on, if it is recent enough.
fn kernel_image(metapackage: &str) -> Option<String> {
    let depends = report::quiet(Command::new("apt-cache").args(["depends", metapackage])).ok()?;
    let mut packages = depends.lines().filter_map(|line| line.trim().strip_prefix("Depends: "));
    packages.find(|name| name.strip_prefix("linux-image-").is_some_and(is_guest_kernel)).map(str::to_owned)
}

/// Checks a kernel release such as `6.12.57+deb12-cloud-amd64`.
fn is_guest_kernel(release: &str) -> bool {
    let mut numbers = release.split('.').map_while(|number| number.parse().ok());
    release.ends_with("-cloud-amd64") && numbers.next().zip(numbers.next()) >= Some(MIN_KERNEL)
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
    let release = std::fs::read_to_string("/etc/os-release").unwrap_or_default();
    let value = |key: &str| {
        let line = release.lines().find_map(|line| line.strip_prefix(key)?.strip_prefix('='));
        line.unwrap_or("unknown").trim_matches('"').replace('/', "-")
    };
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

/// Returns the guest kernel image and its module directory, from the cache or else the host.
pub(crate) fn kernel() -> Option<(PathBuf, PathBuf)> {
    let cache = cache_entry(KERNEL_CACHE).ok()?.get();
    cache.into_iter().chain([PathBuf::from("/")]).find_map(|root| {
        entries(&root.join("boot")).into_iter().rev().find_map(|image| {
            let version = image.file_name()?.to_str()?.strip_prefix("vmlinuz-")?.to_owned();
            let modules = ["lib/modules", "usr/lib/modules"].map(|dir| root.join(dir).join(&version));
            let modules = modules.into_iter().find(|dir| dir.is_dir())?;
            is_guest_kernel(&version).then_some((image, modules))
        })
    })
}

fn entries(dir: &Path) -> Vec<PathBuf> {
    let Ok(entries) = std::fs::read_dir(dir) else { return Vec::new() };
    let mut paths: Vec<PathBuf> = entries.flatten().map(|entry| entry.path()).collect();
    paths.sort();
    paths
}

#[cfg(test)]
mod tests {
    use std::cell::RefCell;

    use super::*;

    #[test]
    fn rejects_old_guest_kernels() {
        assert!(is_guest_kernel("6.12.57+deb12-cloud-amd64") && is_guest_kernel("7.0.1-cloud-amd64"));
        for release in ["6.1.0-59-cloud-amd64", "6.5.0-1-cloud-amd64", "6.12.57+deb12-amd64", "cloud-amd64"] {
            assert!(!is_guest_kernel(release), "{release}");
        }
    }

    #[test]
    fn installs_others_when_one_package_fails() {
        let installed = RefCell::new(Vec::new());
        let failed = install_with_fallback(&["curl", "no-such-package", "git"], |packages| {
            if packages.contains(&"no-such-package") {
                bail!("unable to locate {packages:?}");
            }
            installed.borrow_mut().extend_from_slice(packages);
            Ok(())
        });
        assert_eq!(installed.into_inner(), ["curl", "git"]);
        assert_eq!(failed.len(), 1, "{failed:?}");
    }
}
