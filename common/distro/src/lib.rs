//! Package managers and package names of Linux distributions, for `nova doctor` and `cargo xtask`.
//!
//! Callers identify a package by its name in Debian.

#![warn(missing_docs)]

use std::fs;

/// The package with QEMU for this architecture.
pub const QEMU_PACKAGE: &str = if cfg!(target_arch = "aarch64") { "qemu-system-arm" } else { "qemu-system-x86" };

/// The packages that nova, its demo and the default tests need. The other test groups run only on Debian.
#[rustfmt::skip]
const PACKAGES: &[Package] = &[
    Package { apt: "busybox-static",  dnf: "busybox",                  pacman: "busybox" },
    Package { apt: "crun",            dnf: "crun",                     pacman: "crun" },
    Package { apt: "curl",            dnf: "curl",                     pacman: "curl" },
    Package { apt: "e2fsprogs",       dnf: "e2fsprogs",                pacman: "e2fsprogs" },
    Package { apt: "git",             dnf: "git-core",                 pacman: "git" },
    Package { apt: "gpgv",            dnf: "gnupg2",                   pacman: "gnupg" },
    Package { apt: "help2man",        dnf: "help2man",                 pacman: "help2man" },
    Package { apt: "iproute2",        dnf: "iproute",                  pacman: "iproute2" },
    Package { apt: "iputils-ping",    dnf: "iputils",                  pacman: "iputils" },
    Package { apt: "libc6-dev",       dnf: "glibc-static",             pacman: "glibc" },
    Package { apt: "libcap-ng-dev",   dnf: "libcap-ng-devel",          pacman: "libcap-ng" },
    Package { apt: "libseccomp-dev",  dnf: "libseccomp-devel",         pacman: "libseccomp" },
    Package { apt: "nginx",           dnf: "nginx-core",               pacman: "nginx" },
    Package { apt: "openssl",         dnf: "openssl",                  pacman: "openssl" },
    Package { apt: "procps",          dnf: "procps-ng",                pacman: "procps-ng" },
    Package { apt: "python3",         dnf: "python3",                  pacman: "python" },
    Package { apt: "qemu-system-arm", dnf: "qemu-system-aarch64-core", pacman: "qemu-system-aarch64" },
    Package { apt: "qemu-system-x86", dnf: "qemu-system-x86-core",     pacman: "qemu-system-x86" },
    Package { apt: "redis-tools",     dnf: "valkey-compat-redis",      pacman: "valkey" },
    Package { apt: "squashfs-tools",  dnf: "squashfs-tools",           pacman: "squashfs-tools" },
    Package { apt: "uidmap",          dnf: "shadow-utils",             pacman: "shadow" },
    Package { apt: "util-linux",      dnf: "util-linux",               pacman: "util-linux" },
    Package { apt: "xz-utils",        dnf: "xz",                       pacman: "xz" },
];

/// A distribution's package manager.
#[derive(Debug, Clone, Copy, PartialEq, Eq)]
pub enum PackageManager {
    /// Debian, Ubuntu and their derivatives.
    Apt,
    /// Fedora and its derivatives.
    Dnf,
    /// Arch Linux and its derivatives.
    Pacman,
}

/// The names of one package.
struct Package {
    apt: &'static str,
    dnf: &'static str,
    pacman: &'static str,
}

impl PackageManager {
    /// Returns this host's package manager, or `None` on another distribution.
    ///
    /// It reads os-release(5) rather than `PATH`, because distributions package each other's package managers.
    pub fn detect() -> Option<Self> {
        Self::from_os_release(&read_os_release())
    }

    /// Returns the name of the equivalent of a Debian package, if it is known.
    pub fn package_name(self, debian_name: &str) -> Option<&str> {
        let package = PACKAGES.iter().find(|package| package.apt == debian_name);
        match self {
            Self::Apt => Some(debian_name),
            Self::Dnf => Some(package?.dnf),
            Self::Pacman => Some(package?.pacman),
        }
    }

    /// Returns the command line with which root installs `packages`, as this package manager names them.
    pub fn install_command(self, packages: &[&str]) -> String {
        let command = match self {
            Self::Apt => "apt-get install",
            Self::Dnf => "dnf install",
            Self::Pacman => "pacman -S",
        };
        format!("{command} {}", packages.join(" "))
    }

    fn from_os_release(text: &str) -> Option<Self> {
        let values = ["ID", "ID_LIKE"].into_iter().filter_map(|key| parse_field(text, key));
        values.flat_map(str::split_whitespace).find_map(Self::from_id)
    }

    fn from_id(id: &str) -> Option<Self> {
        match id {
            "debian" | "ubuntu" => Some(Self::Apt),
            "fedora" | "rhel" => Some(Self::Dnf),
            "arch" => Some(Self::Pacman),
            _ => None,
        }
    }
}

/// Returns a field of this host's os-release(5), such as `VERSION_CODENAME`.
pub fn os_release_field(key: &str) -> Option<String> {
    parse_field(&read_os_release(), key).map(str::to_owned)
}

fn read_os_release() -> String {
    let paths = ["/etc/os-release", "/usr/lib/os-release"];
    paths.into_iter().find_map(|path| fs::read_to_string(path).ok()).unwrap_or_default()
}

fn parse_field<'a>(text: &'a str, key: &str) -> Option<&'a str> {
    let value = text.lines().find_map(|line| line.strip_prefix(key)?.strip_prefix('='))?;
    Some(value.trim().trim_matches(['"', '\'']))
}

#[cfg(test)]
mod tests {
    use super::PackageManager::{Apt, Dnf, Pacman};
    use super::*;

    #[test]
    fn detects_derivatives() {
        for (text, expected) in [
            ("VERSION_ID=\"12\"\nID=debian\n", Some(Apt)),
            ("ID=linuxmint\nID_LIKE=\"ubuntu debian\"\n", Some(Apt)),
            ("ID=fedora\n", Some(Dnf)),
            ("ID_LIKE=\"rhel centos fedora\"\nID=\"rocky\"\n", Some(Dnf)),
            ("ID='endeavouros'\nID_LIKE='arch'\n", Some(Pacman)),
            ("ID=nixos\n", None),
            ("", None),
        ] {
            assert_eq!(PackageManager::from_os_release(text), expected, "{text}");
        }
    }

    #[test]
    fn does_not_guess_package_names() {
        assert_eq!(Apt.package_name("mmdebstrap"), Some("mmdebstrap"));
        assert_eq!(Dnf.package_name("mmdebstrap"), None);
        assert_eq!(Dnf.package_name("uidmap"), Some("shadow-utils"));
    }
}
