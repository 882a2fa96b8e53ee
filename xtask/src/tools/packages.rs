//! npm, PyPI and conda-forge packages that are installed into the cache, and stay off `PATH`. Only the listed packages
//! are pinned, and their dependencies are resolved at installation.

use std::path::{Path, PathBuf};
use std::process::Command;

use super::cache::Entry;
use super::pinned;
use crate::report;

pub(crate) const MCP_PYTHON: PackageSet =
    PackageSet { name: "mcp-python", registry: Registry::PyPi, packages: &[("mcp", "2.4.1")] };
/// Both major versions of the SDK, which implement different revisions of the protocol.
pub(crate) const MCP_TYPESCRIPT: PackageSet = PackageSet {
    name: "mcp-typescript",
    registry: Registry::Npm,
    packages: &[
        ("@modelcontextprotocol/sdk", "1.32.3"),
        ("@modelcontextprotocol/client", "2.6.0"),
        ("@modelcontextprotocol/server", "2.6.0"),
        ("@modelcontextprotocol/node", "2.1.2"),
    ],
};
pub(crate) const CODEX: PackageSet =
    PackageSet { name: "codex", registry: Registry::Npm, packages: &[("@openai/codex", "0.177.4")] };
pub(crate) const AIDER: PackageSet =
    PackageSet { name: "aider", registry: Registry::PyPi, packages: &[("aider-chat", "0.86.2")] };
pub(crate) const BOTO3: PackageSet =
    PackageSet { name: "boto3", registry: Registry::PyPi, packages: &[("boto3", "1.45.15")] };
/// Keep this at the newest release. Git gains settings that run programs, such as `hook.*` in 2.54.
pub(crate) const GIT: PackageSet =
    PackageSet { name: "newest-git", registry: Registry::Conda, packages: &[("git", "2.56.0")] };
/// Debian's Node.js predates `NODE_USE_ENV_PROXY`, without which `fetch` ignores the proxy.
pub(crate) const NODEJS: PackageSet =
    PackageSet { name: "nodejs", registry: Registry::Conda, packages: &[("nodejs", "24.16.0")] };

/// Packages that share one relocatable directory. Tests locate it with `nova_testkit::programs::package_dir`.
pub(crate) struct PackageSet {
    pub(crate) name: &'static str,
    registry: Registry,
    /// Names and exact versions.
    packages: &'static [(&'static str, &'static str)],
}

enum Registry {
    /// The directory contains `node_modules`.
    Npm,
    /// The directory is a `PYTHONPATH` entry for the system's Python.
    PyPi,
    /// The directory is a prefix with `bin` and `lib`.
    Conda,
}

impl PackageSet {
    /// Returns the directory if the packages are installed.
    pub(crate) fn find(&self) -> Option<PathBuf> {
        self.entry().ok()?.get()
    }

    /// Installs the packages if necessary.
    pub(crate) fn install(&self) -> anyhow::Result<()> {
        let step = format!("downloading {}", self.name);
        self.entry()?.get_or_install(|dir| report::command(&step, &mut self.installer(dir)?).map(drop))?;
        Ok(())
    }

    fn entry(&self) -> anyhow::Result<Entry> {
        let versions: Vec<&str> = self.packages.iter().map(|(_, version)| *version).collect();
        Entry::new(self.name, &versions.join("-"))
    }

    /// Returns a command that installs the packages. npm and pip run none of their code.
    fn installer(&self, dir: &Path) -> anyhow::Result<Command> {
        match self.registry {
            Registry::Npm => {
                let mut npm = Command::new("npm");
                npm.args(["install", "--ignore-scripts", "--no-audit", "--no-fund", "--prefix"]).arg(dir);
                npm.args(self.packages.iter().map(|(name, version)| format!("{name}@{version}")));
                Ok(npm)
            }
            Registry::PyPi => {
                let mut pip = Command::new("/usr/bin/python3");
                pip.args(["-m", "pip", "install", "--quiet", "--only-binary", ":all:", "--target"]).arg(dir);
                pip.args(self.packages.iter().map(|(name, version)| format!("{name}=={version}")));
                Ok(pip)
            }
            Registry::Conda => {
                let mut conda = pinned::conda_installer(dir)?;
                conda.args(self.packages.iter().map(|(name, version)| format!("{name}={version}")));
                Ok(conda)
            }
        }
    }
}
