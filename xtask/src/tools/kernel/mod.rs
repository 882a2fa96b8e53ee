//! The guest kernel: the current cloud kernel of Debian 13, on a host of any distribution.
//!
//! Debian removes a kernel from its mirrors soon after the next one appears, so a pinned digest would stop working, and
//! would miss security fixes. This module pins Debian's signing keys instead, and verifies as apt-secure(8) does:
//!
//! ```text
//! pinned key -> InRelease -> Packages.xz -> linux-image-VERSION.deb
//! ```

mod archive;
mod deb;
mod index;
#[cfg(test)]
mod tests;

use std::fs;
use std::path::{Path, PathBuf};

use anyhow::{Context, bail, ensure};

use self::archive::{Archive, Keyring, Suite};
use self::index::Package;
use super::apt;
use super::cache::Entry;
use crate::arch::Arch;
use crate::report;

/// Lists the URLs of Debian archives, separated by spaces. It replaces the defaults.
const MIRROR_VARIABLE: &str = "NOVA_DEBIAN_MIRROR";
/// Public archives. A release moves to the last two when its support ends.
const DEFAULT_MIRRORS: [&str; 5] = [
    "https://ftp.debian.org/debian",
    "https://security.debian.org/debian-security",
    "https://mirrors.kernel.org/debian",
    "https://archive.debian.org/debian",
    "https://archive.debian.org/debian-security",
];

/// The keys are the signing subkeys of those at <https://ftp-master.debian.org/keys.html>, and expire in 2035.
const DEBIAN_13: Distribution<'static> = Distribution {
    stable: Suite { codename: "trixie", key: "B8E5F13176D2A7A75220028078DBA3BC47EF2265" },
    security: Suite { codename: "trixie-security", key: "89C87ACEA5DD6B8E6A7068808E9F831205B4BA95" },
};

/// The oldest acceptable kernel. Old indexes have valid signatures too, so this limits a rollback by a mirror.
const MIN_VERSION: &str = "6.12.117";

/// An unpacked kernel.
pub(crate) struct Kernel {
    /// The root of the package's files.
    pub(crate) root: PathBuf,
    /// The output of `uname -r`, such as `6.12.57+deb13-cloud-amd64`.
    pub(crate) release: String,
    /// `boot/vmlinuz-RELEASE` in the root.
    pub(crate) image: PathBuf,
    /// `lib/modules/RELEASE` in the root.
    pub(crate) modules: PathBuf,
}

/// The suites of a Debian release. Either can have the newer kernel.
struct Distribution<'a> {
    stable: Suite<'a>,
    security: Suite<'a>,
}

/// A kernel package in a verified index.
struct Candidate {
    archive: Archive,
    package: Package,
}

/// Returns the kernel for `arch` if it is in the cache.
pub(crate) fn find(arch: Arch) -> Option<Kernel> {
    let root = cache_entry(arch).ok()?.get()?;
    Kernel::open(&root).ok()
}

/// Returns the kernel for `arch`, and first downloads it into the cache if necessary.
pub(crate) fn install(arch: Arch) -> anyhow::Result<Kernel> {
    let root = cache_entry(arch)?.get_or_install(|dir| download(&DEBIAN_13, &mirrors(), arch, dir));
    Kernel::open(&root.context("failed to download the guest kernel")?)
}

impl Kernel {
    fn open(root: &Path) -> anyhow::Result<Self> {
        let entry = fs::read_dir(root.join("lib/modules"))?.next().context("the kernel has no modules")??;
        let release = entry.file_name().to_string_lossy().into_owned();

        let image = root.join(format!("boot/vmlinuz-{release}"));
        ensure!(image.is_file(), "{} is missing; delete {}", image.display(), root.display());
        Ok(Self { root: root.to_owned(), release, image, modules: entry.path() })
    }
}

fn cache_entry(arch: Arch) -> anyhow::Result<Entry> {
    Entry::new(&format!("guest-kernel-{}", arch.debian_name()), DEBIAN_13.stable.codename)
}

fn mirrors() -> Vec<Archive> {
    let configured = std::env::var(MIRROR_VARIABLE).unwrap_or_default();
    if !configured.trim().is_empty() {
        return configured.split_whitespace().map(Archive::new).collect();
    }

    // A Debian host behind a firewall may reach only its own mirror.
    let local = apt::debian_mirrors();
    local.iter().map(String::as_str).chain(DEFAULT_MIRRORS).map(Archive::new).collect()
}

fn download(debian: &Distribution<'_>, mirrors: &[Archive], arch: Arch, dir: &Path) -> anyhow::Result<()> {
    let keyring = report::step("downloading Debian's keys", || {
        try_mirrors(mirrors, debian.stable.codename, |archive| archive.keyring(&debian.stable))
    })?;

    let mut candidates = Vec::new();
    for suite in [&debian.stable, &debian.security] {
        let candidate = report::step(&format!("verifying the index of {}", suite.codename), || {
            try_mirrors(mirrors, suite.codename, |archive| current_kernel(archive, suite, arch, &keyring))
        })?;
        candidates.extend(candidate);
    }

    let newest = candidates.into_iter().max_by_key(|candidate| version_numbers(&candidate.package.version));
    let Candidate { archive, package } = newest.context("the indexes list no cloud kernel")?;
    ensure!(
        version_numbers(&package.version) >= version_numbers(MIN_VERSION),
        "{archive} has Linux {}, older than {MIN_VERSION}; set {MIRROR_VARIABLE} to a current mirror",
        package.version
    );

    let file = report::step(&format!("downloading {}", package.name), || {
        try_mirrors(mirrors, &package.name, |mirror| mirror.download(&package.file))
    })?;
    deb::unpack(&file, dir)?;
    std::os::unix::fs::symlink("usr/lib", dir.join("lib"))?;
    Ok(())
}

/// Returns the first result that `attempt` gives. The error lists why each mirror failed.
fn try_mirrors<T>(
    mirrors: &[Archive],
    wanted: &str,
    attempt: impl Fn(&Archive) -> anyhow::Result<T>,
) -> anyhow::Result<T> {
    let mut failures = String::new();
    for archive in mirrors {
        match attempt(archive) {
            Ok(value) => return Ok(value),
            Err(error) => failures += &format!("  {archive}\n    {error:#}\n"),
        }
    }

    bail!(
        "no mirror has {wanted}:\n{failures}set {MIRROR_VARIABLE} to mirrors of Debian and of its security updates:\n  \
         {MIRROR_VARIABLE}='https://HOST/debian https://HOST/debian-security'"
    )
}

/// Returns the kernel that the suite's metapackage depends on. The security suite has none after a point release.
fn current_kernel(
    archive: &Archive,
    suite: &Suite<'_>,
    arch: Arch,
    keyring: &Keyring,
) -> anyhow::Result<Option<Candidate>> {
    let packages = archive.verified_packages(suite, arch, keyring)?;
    let name = format!("linux-image-cloud-{}", arch.debian_name());
    let metapackages = index::find_packages(&packages, &name);
    let Some(metapackage) = metapackages.max_by_key(|package| version_numbers(&package.version)) else {
        return Ok(None);
    };

    let image = metapackage.depends.iter().find(|name| name.starts_with("linux-image-"));
    let package = image.and_then(|image| index::find_packages(&packages, image).next());
    let package = package.with_context(|| format!("the index lacks the kernel that {name} depends on"))?;
    Ok(Some(Candidate { archive: archive.clone(), package }))
}

fn version_numbers(version: &str) -> Vec<u32> {
    version.split(|c: char| !c.is_ascii_digit()).filter_map(|number| number.parse().ok()).collect()
}
