//! Installs packages with the host's package manager.

use std::process::Command;

use anyhow::{Context, anyhow};
use nova_distro::PackageManager;

use super::apt;
use crate::{report, sudo};

/// Installs the equivalents of the given Debian packages, and returns an error for each that fails.
pub(crate) fn install(debian_names: &[&'static str]) -> Vec<anyhow::Error> {
    let manager = PackageManager::detect();
    let mut packages = Vec::new();
    let mut unknown = Vec::new();
    for name in debian_names {
        match manager.and_then(|manager| manager.package_name(name)) {
            Some(package) => packages.push(package),
            None => unknown.push(*name),
        }
    }

    let mut errors = match manager {
        Some(manager) if !packages.is_empty() => install_with(manager, &packages),
        _ => Vec::new(),
    };

    if !unknown.is_empty() {
        errors.push(anyhow!("install this system's equivalents of these Debian packages:\n{}", rows(&unknown)));
    }
    errors
}

/// Returns this host's name for a Debian package, or else Debian's.
pub(crate) fn package_name(debian_name: &str) -> &str {
    PackageManager::detect().and_then(|manager| manager.package_name(debian_name)).unwrap_or(debian_name)
}

fn install_with(manager: PackageManager, packages: &[&'static str]) -> Vec<anyhow::Error> {
    eprintln!("missing packages:\n{}", rows(packages));
    if !sudo::is_available() {
        let command = manager.install_command(packages);
        return vec![anyhow!("failed to install packages with sudo; run as root:\n  {command}")];
    }

    // dnf updates its lists itself, and Arch supports updating them only together with the whole system.
    if manager == PackageManager::Apt {
        apt::update_lists();
    }

    install_with_fallback(packages, |batch| install_batch(manager, batch))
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

fn install_batch(manager: PackageManager, packages: &[&str]) -> anyhow::Result<()> {
    report::command("installing packages", unattended_install(manager).args(packages))
        .with_context(|| format!("failed to run `{}`", manager.install_command(packages)))?;
    Ok(())
}

fn unattended_install(manager: PackageManager) -> Command {
    let [program, args @ ..] = match manager {
        PackageManager::Apt => ["sh", "-c", apt::INSTALL_SCRIPT, "sh"],
        PackageManager::Dnf => ["dnf", "install", "--assumeyes", "--setopt=install_weak_deps=False"],
        PackageManager::Pacman => ["pacman", "--sync", "--needed", "--noconfirm"],
    };

    let mut command = sudo::command(program);
    command.args(args);
    command
}

fn rows(packages: &[&str]) -> String {
    let rows: Vec<_> = packages.chunks(3).map(|row| format!("  {}", row.join(" "))).collect();
    rows.join("\n")
}

#[cfg(test)]
mod tests {
    use std::cell::RefCell;

    use anyhow::bail;

    use super::*;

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
