//! Passes the locations of installed tools to tests and `nova-scenario` through environment variables.

use std::collections::BTreeMap;
use std::ffi::OsString;
use std::fs;
use std::path::PathBuf;

use serde_json::json;

use crate::arch::Arch;
use crate::paths;
use crate::tools::pinned::{CONTAINERD, COREDNS, HELM, KUBECTL, KUBERNETES, Pinned, SPIRE, TRAEFIK, VHOST};
use crate::tools::{TOOLS, Tool, apt, kernel};

/// Builds besides the current one. Each is made only if a selected test uses it.
#[derive(Default)]
pub(crate) struct Stage {
    /// The supervisor of the latest release.
    pub(crate) previous: Option<PathBuf>,
    /// Directory of optimized binaries.
    pub(crate) optimized: Option<PathBuf>,
    /// Directory of the container images.
    pub(crate) images: Option<PathBuf>,
    /// Directory of the release files.
    pub(crate) dist: Option<PathBuf>,
    /// An installation for the prefix `/usr/local`.
    pub(crate) installation: Option<PathBuf>,
    /// The same, cross-compiled.
    pub(crate) arm64_installation: Option<PathBuf>,
}

impl Stage {
    /// Returns the environment variables. `NOVA_STAGE` holds the tool paths as JSON, which the lab deserializes.
    pub(crate) fn env(&self) -> anyhow::Result<Vec<(&'static str, OsString)>> {
        let kernel = kernel::find(Arch::HOST);
        let kubernetes = apt::node_dir().map(|packages| {
            let programs = [KUBERNETES, KUBECTL, HELM].iter().flat_map(Pinned::paths).collect::<Vec<_>>();
            let cluster = [CONTAINERD, COREDNS, TRAEFIK].iter().flat_map(Pinned::paths).collect::<Vec<_>>();
            json!({"programs": programs, "cluster_programs": cluster, "packages": packages, "images": self.images})
        });

        let stage = json!({
            "qemu": paths::find(Arch::HOST.qemu()),
            "kernel": kernel.as_ref().map(|kernel| &kernel.image),
            "modules": kernel.as_ref().map(|kernel| &kernel.modules),
            "vhost_device_vsock": VHOST.find().map(|dir| dir.join(VHOST.name)),
            "spire": SPIRE.find(),
            "kubernetes": kubernetes,
            "previous": self.previous,
            "optimized": self.optimized,
        });

        let path = std::env::join_paths([link_tools()?].into_iter().chain(paths::search_path()))?;
        let mut env = vec![("NOVA_STAGE", stage.to_string().into()), ("PATH", path)];
        env.push(("NOVA_PACKAGES", serde_json::to_string(&package_dirs())?.into()));
        env.extend(self.dist.clone().map(|dir| ("NOVA_DIST", dir.into())));
        env.extend(self.installation.clone().map(|dir| ("NOVA_INSTALLATION", dir.into())));
        env.extend(self.arm64_installation.clone().map(|dir| ("NOVA_ARM64_INSTALLATION", dir.into())));
        env.extend(paths::GO_ENV.map(|(name, value)| (name, value.into())));
        Ok(env)
    }
}

/// Returns the directory of each installed set of packages, by name.
fn package_dirs() -> BTreeMap<&'static str, PathBuf> {
    let sets = TOOLS.iter().map(|(_, tool)| tool).filter(|tool| matches!(tool, Tool::Packages(_)));
    sets.filter_map(|set| Some((set.name(), set.find()?))).collect()
}

/// Links the pinned programs into one directory. A whole conda prefix on `PATH` would shadow system programs.
fn link_tools() -> anyhow::Result<PathBuf> {
    let links = paths::work_dir("bin")?;
    for (_, tool) in TOOLS {
        let Tool::Cached(tool) = tool else { continue };
        let Some(dir) = tool.find().filter(|dir| *dir != links) else { continue };
        for program in tool.programs {
            // Replaced atomically, because another run may be using the link.
            let temp_link = links.join(format!(".{}", std::process::id()));
            std::os::unix::fs::symlink(dir.join(program), &temp_link)?;
            fs::rename(temp_link, links.join(program))?;
        }
    }

    Ok(links)
}
