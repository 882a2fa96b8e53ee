//! Derives the `nova` handler from the node's Kata Containers installation. See `docs/kata.md`.

use std::path::{Path, PathBuf};

use anyhow::{Context, ensure};
use serde_json::{Value, json};

use super::fs;

/// Our copy of Kata's configuration. Kata reads drop-ins only from the `config.d` next to the main file.
const CONFIG_DIR: &str = "/var/lib/nova/kata";
/// The reason why the node has no `nova` handler.
const PROBLEM: &str = "/var/lib/nova/install/kata-problem";
const DROP_IN: &str = include_str!("../../../../deploy/kata/10-nova.toml");

/// Paths of a Kata installation on the host.
#[derive(Debug, clap::Args)]
#[group(requires_all = ["kata_shim", "kata_config", "kata_guest_image"])]
pub(super) struct KataOptions {
    /// Add the handler nova, with this containerd shim
    #[arg(long, required = false)]
    kata_shim: PathBuf,
    /// Kata's configuration.toml
    #[arg(long, required = false)]
    kata_config: PathBuf,
    /// Kata's guest image with the nova binaries added
    #[arg(long, required = false)]
    kata_guest_image: PathBuf,
}

/// Returns why `install` could not set up Kata on this node, if it was asked to.
pub(crate) fn kata_problem() -> Option<String> {
    fs::read(Path::new(PROBLEM)).unwrap_or_else(|error| Some(format!("{error:#}")))
}

/// Returns containerd's settings for the handler. A node without Kata records why, and can still run other classes.
pub(super) fn configure(options: Option<&KataOptions>) -> anyhow::Result<Option<Value>> {
    let result = match options {
        Some(options) => options.write_config(Path::new(CONFIG_DIR)).map(Some),
        None => Ok(None),
    };

    match result {
        Ok(handler) => {
            fs::remove(Path::new(PROBLEM))?;
            Ok(handler)
        }
        Err(error) => {
            let remedy = "install Kata and the guest image, then restart this node's agent";
            let problem = format!("class nova is unavailable: {error:#}; {remedy}");
            tracing::warn!("{problem}");
            fs::write(Path::new(PROBLEM), Some(&problem))?;
            Ok(None)
        }
    }
}

impl KataOptions {
    fn write_config(&self, dir: &Path) -> anyhow::Result<Value> {
        for path in [&self.kata_shim, &self.kata_config, &self.kata_guest_image] {
            ensure!(path.exists(), "{} does not exist", path.display());
        }

        let base = fs::read(&self.kata_config)?.unwrap_or_default();
        let own = self.drop_in(&base)?;
        let mut drop_ins = vec![(dir.join("config.d/zz-nova.toml"), Some(own))];

        let base_dir = self.kata_config.canonicalize()?.with_file_name("");
        for path in fs::list(&base_dir.join("config.d"))? {
            let relative = path.strip_prefix(&base_dir)?;
            let text = fs::read(&path)?;
            drop_ins.push((dir.join(relative), text));
        }

        // Pods may be starting, so our drop-in must never be missing.
        let mut stale = fs::list(&dir.join("config.d"))?;
        for (path, text) in &drop_ins {
            stale.retain(|other| other != path);
            fs::write(path, text.as_deref())?;
        }
        for path in &stale {
            fs::remove(path)?;
        }

        let config = dir.join("configuration.toml");
        fs::write(&config, Some(&base))?;

        Ok(json!({
            "runtime_type": "io.containerd.kata.v2",
            "runtime_path": self.kata_shim,
            "options": {"ConfigPath": config},
        }))
    }

    /// Adapts our drop-in to the hypervisor of the `base` configuration.
    fn drop_in(&self, base: &str) -> anyhow::Result<String> {
        let base: Value = toml::from_str(base).with_context(|| format!("{} is invalid", self.kata_config.display()))?;
        let hypervisor = base["hypervisor"].as_object().and_then(|hypervisors| hypervisors.keys().next());
        let hypervisor = hypervisor.with_context(|| format!("{} has no hypervisor", self.kata_config.display()))?;

        let mut drop_in: Value = toml::from_str(DROP_IN)?;
        drop_in["hypervisor"] =
            json!({hypervisor: {"image": self.kata_guest_image, "initrd": "", "enable_annotations": []}});
        Ok(toml::to_string(&drop_in)?)
    }
}

#[cfg(test)]
mod tests {
    use super::*;

    #[test]
    fn overrides_kata_network_and_image() {
        let root = tempfile::tempdir().unwrap();
        let path = |name: &str| root.path().join(name);
        let options =
            KataOptions { kata_shim: path("shim"), kata_config: path("clh.toml"), kata_guest_image: path("nova.img") };
        for (name, text) in [("shim", ""), ("clh.toml", "[hypervisor.clh]"), ("config.d/50-site.toml", "")] {
            fs::write(&path(name), Some(text)).unwrap();
        }
        let error = options.write_config(&path("out")).unwrap_err();
        assert!(error.to_string().ends_with("nova.img does not exist"), "{error}");

        for name in ["nova.img", "out/config.d/stale.toml"] {
            fs::write(&path(name), Some("")).unwrap();
        }
        let handler = options.write_config(&path("out")).unwrap();
        assert_eq!(handler["options"]["ConfigPath"], json!(path("out/configuration.toml")));
        let drop_ins = fs::list(&path("out/config.d")).unwrap();
        assert_eq!(drop_ins, [path("out/config.d/50-site.toml"), path("out/config.d/zz-nova.toml")]);
        let ours: Value = toml::from_str(&fs::read(&drop_ins[1]).unwrap().unwrap()).unwrap();
        assert_eq!(ours["runtime"]["internetworking_model"], "none");
        assert_eq!(ours["hypervisor"]["clh"]["image"], json!(path("nova.img")));
    }
}
