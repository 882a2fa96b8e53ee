//! Derives the `nova` handler from the node's Kata Containers installation. See `docs/reference/kubernetes/kata.md`.
//!
//! containerd's settings name only files in [`HANDLER_DIR`], so Kata can come and change without a restart of containerd.

use std::collections::BTreeMap;
use std::os::unix::fs::symlink;
use std::path::{Path, PathBuf};

use anyhow::{Context, bail, ensure};
use nova_daemon::config::file::merge;
use serde::Deserialize;
use serde_json::json;
use toml::{Table, toml};

use super::fs;

/// The directory with the handler's shim and configuration.
pub(crate) const HANDLER_DIR: &str = "/var/lib/nova/kata";
/// Name of the link to Kata's shim.
const SHIM: &str = "containerd-shim-kata-v2";
/// Name of Kata's configuration, merged with its drop-ins and ours. A single file can be replaced atomically.
const CONFIG: &str = "configuration.toml";
const DROP_IN: &str = include_str!("../../../../../deploy/kata/10-nova.toml");
/// The drop-in's key for QEMU's option `-sandbox`.
const SECCOMP_KEY: &str = "seccomp_sandbox";
/// The drop-in's key for the memory that a VM has beyond its containers' limits. The Go runtime ignores it.
const OVERHEAD_KEY: &str = "overhead_memory";
/// Devices without which Kata cannot start QEMU, and how to get them.
const DEVICES: [(&str, &str); 2] = [
    ("/dev/kvm", "use a node with hardware or nested virtualization"),
    ("/dev/vhost-vsock", "load the kernel module vhost_vsock"),
];

/// Kata's default runtime since version 4.0.
const RUNTIME_RS: Runtime = Runtime {
    shim: "runtime-rs/bin/containerd-shim-kata-v2",
    config: "share/defaults/kata-containers/runtime-rs/configuration-qemu-runtime-rs.toml",
    guest_mounts: "/run/kata-containers/shared/containers/passthrough/sandbox-mounts",
    seccomp_key: SECCOMP_KEY,
};
const RUNTIME_GO: Runtime = Runtime {
    shim: "bin/containerd-shim-kata-v2",
    config: "share/defaults/kata-containers/configuration-qemu.toml",
    guest_mounts: "/run/kata-containers/shared/containers/sandbox-mounts",
    seccomp_key: "seccompsandbox",
};

/// Where to look for Kata on the host.
#[derive(Debug, Clone, clap::Args)]
pub(crate) struct KataOptions {
    /// The directory that Kata is installed in
    #[arg(long, value_name = "DIR", default_value = "/opt/kata")]
    kata_prefix: PathBuf,
    /// Kata's configuration [default: that for QEMU, preferring runtime-rs]
    #[arg(long, value_name = "FILE")]
    kata_config: Option<PathBuf>,
}

/// A Kata installation that nova supports.
#[derive(Debug)]
pub(crate) struct Installation {
    runtime: Runtime,
    shim: PathBuf,
    /// The site's configuration, including its drop-ins.
    config: Table,
    bind_mounts: Vec<String>,
    /// The site's [`OVERHEAD_KEY`], or 0.
    overhead_mib: i64,
}

/// One of Kata's two shim implementations.
#[derive(Debug, Clone, Copy)]
struct Runtime {
    /// Path of the shim below the prefix.
    shim: &'static str,
    /// Path of its configuration for QEMU below the prefix.
    config: &'static str,
    /// The guest's directory in which each of `sandbox_bind_mounts` appears under its base name.
    guest_mounts: &'static str,
    /// Its name for [`SECCOMP_KEY`].
    seccomp_key: &'static str,
}

/// The keys of Kata's configuration that nova depends on.
#[derive(Default, Deserialize)]
#[serde(default)]
struct Settings {
    hypervisor: BTreeMap<String, HypervisorSettings>,
    runtime: RuntimeSettings,
}

#[derive(Default, Deserialize)]
#[serde(default)]
struct HypervisorSettings {
    path: String,
    kernel: String,
    image: String,
    initrd: String,
    virtio_fs_daemon: String,
    shared_fs: String,
    guest_hook_path: String,
    rootless: bool,
    overhead_memory: i64,
}

#[derive(Default, Deserialize)]
#[serde(default)]
struct RuntimeSettings {
    /// Selects a `hypervisor` section. Only runtime-rs has this key, and requires it.
    hypervisor_name: Option<String>,
    sandbox_bind_mounts: Vec<String>,
}

/// Returns containerd's settings for the handler, which are the same with and without Kata.
pub(super) fn handler() -> serde_json::Value {
    let dir = Path::new(HANDLER_DIR);
    json!({
        "runtime_type": "io.containerd.kata.v2",
        "runtime_path": dir.join(SHIM),
        "options": {"ConfigPath": dir.join(CONFIG)},
    })
}

/// Returns whether the handler in `dir` has ever been configured, so that Kata pods may be running.
pub(crate) fn is_configured(dir: &Path) -> bool {
    dir.join(SHIM).is_symlink()
}

/// Checks that the host can run Kata's VMs.
pub(crate) fn check_devices() -> anyhow::Result<()> {
    for (device, remedy) in DEVICES {
        ensure!(Path::new(device).exists(), "{device} does not exist; {remedy}");
    }
    Ok(())
}

impl KataOptions {
    /// Finds the installation. The error names the missing file or the unsupported setting, and a remedy.
    pub(crate) fn detect(&self) -> anyhow::Result<Installation> {
        let path = self.config_path()?;
        let config = read_config(&path)?;

        let settings: Settings = config.clone().try_into().with_context(|| format!("{} is invalid", path.display()))?;
        settings.check().with_context(|| format!("cannot use {}", path.display()))?;

        let runtime = if settings.runtime.hypervisor_name.is_some() { RUNTIME_RS } else { RUNTIME_GO };
        let shim = self.kata_prefix.join(runtime.shim);
        ensure!(shim.exists(), "{} does not exist; install it, or set the chart's kata.prefix", shim.display());

        let overhead_mib = settings.hypervisor["qemu"].overhead_memory;
        Ok(Installation { runtime, shim, config, bind_mounts: settings.runtime.sandbox_bind_mounts, overhead_mib })
    }

    fn config_path(&self) -> anyhow::Result<PathBuf> {
        if let Some(path) = &self.kata_config {
            ensure!(path.exists(), "{} does not exist; create it, or change the chart's kata.config", path.display());
            return Ok(path.clone());
        }

        for runtime in [RUNTIME_RS, RUNTIME_GO] {
            let path = self.kata_prefix.join(runtime.config);
            if path.exists() && self.kata_prefix.join(runtime.shim).exists() {
                return Ok(path);
            }
        }

        let prefix = self.kata_prefix.display();
        bail!("Kata for QEMU is not installed in {prefix}; install it, or set the chart's kata.prefix")
    }
}

impl Installation {
    /// Makes the handler in `dir` start new pods with this installation, and with the programs in `release`.
    pub(crate) fn configure(self, dir: &Path, release: &Path) -> anyhow::Result<()> {
        let Self { runtime, shim, mut config, mut bind_mounts, overhead_mib } = self;
        let name = release.file_name().context("the release directory has no name")?;
        let hook_path = format!("{}/{}", runtime.guest_mounts, name.display());
        bind_mounts.push(release.display().to_string());

        let paths = toml! {
            hypervisor = { qemu = { guest_hook_path = (hook_path) } }
            runtime = { sandbox_bind_mounts = (bind_mounts) }
        };
        merge(&mut config, drop_in(runtime, overhead_mib)?);
        merge(&mut config, paths);

        let text = format!("# Written by nova-kube-agent. Edit Kata's own configuration instead.\n{config}");
        fs::write(&dir.join(CONFIG), Some(&text))?;

        let link = dir.join(SHIM);
        if !link.read_link().is_ok_and(|target| target == shim) {
            tracing::info!("the class nova now uses {}", shim.display());
            fs::replace(&link, |temporary| symlink(&shim, temporary))?;
        }
        Ok(())
    }
}

impl Settings {
    fn check(&self) -> anyhow::Result<()> {
        // The Go runtime uses any one of the sections.
        let names: Vec<_> = match &self.runtime.hypervisor_name {
            Some(name) => vec![name],
            None => self.hypervisor.keys().collect(),
        };

        // Other VMMs connect through Unix sockets that only root can reach.
        if let Some(name) = names.into_iter().find(|name| *name != "qemu") {
            bail!("hypervisor {name} is unsupported; set the chart's kata.config to a configuration for QEMU");
        }

        self.hypervisor.get("qemu").context("it has no [hypervisor.qemu] section; add one")?.check()
    }
}

impl HypervisorSettings {
    fn check(&self) -> anyhow::Result<()> {
        const REMEDY: &str = "change it, or set the chart's kata.config to a changed copy";

        ensure!(self.guest_hook_path.is_empty(), "guest_hook_path must be empty, because nova needs it; {REMEDY}");
        ensure!(self.shared_fs == "virtio-fs", "shared_fs is {:?}, not \"virtio-fs\"; {REMEDY}", self.shared_fs);
        ensure!(!self.rootless, "rootless = true gives nova's hooks another path in each guest; {REMEDY}");

        // kata-deploy unpacks one component at a time.
        for file in [&self.path, &self.kernel, &self.image, &self.initrd, &self.virtio_fs_daemon] {
            ensure!(file.is_empty() || Path::new(file).exists(), "{file} does not exist; complete Kata's installation");
        }
        Ok(())
    }
}

/// Returns nova's settings for `runtime`. A site may give its VMs more memory than they do.
fn drop_in(runtime: Runtime, site_overhead_mib: i64) -> anyhow::Result<Table> {
    let mut settings: Table = DROP_IN.parse()?;
    let qemu = settings["hypervisor"]["qemu"].as_table_mut().context("the drop-in has no settings for QEMU")?;

    let sandbox = qemu.remove(SECCOMP_KEY).context("the drop-in does not confine QEMU")?;
    qemu.insert(runtime.seccomp_key.to_owned(), sandbox);

    if qemu[OVERHEAD_KEY].as_integer() < Some(site_overhead_mib) {
        qemu.remove(OVERHEAD_KEY);
    }
    Ok(settings)
}

/// Reads a configuration as Kata does: resolves symlinks, and applies the adjacent `config.d` in name order.
fn read_config(path: &Path) -> anyhow::Result<Table> {
    let path = path.canonicalize().with_context(|| format!("failed to resolve {}", path.display()))?;

    let mut config = read_table(&path)?;
    for drop_in in fs::list(&path.with_file_name("config.d"))? {
        merge(&mut config, read_table(&drop_in)?);
    }
    Ok(config)
}

fn read_table(path: &Path) -> anyhow::Result<Table> {
    let text = fs::read(path)?.with_context(|| format!("{} does not exist", path.display()))?;
    match text.parse::<Table>() {
        Ok(table) => Ok(table),
        // The full error quotes the file, which readers of the node's status must not see.
        Err(error) => bail!("{} is not valid TOML: {}; correct it", path.display(), error.message()),
    }
}

#[cfg(test)]
mod tests {
    use tempfile::TempDir;

    use super::*;

    const GO_CONFIG: &str = "[hypervisor.qemu]\nshared_fs = 'virtio-fs'\nenable_annotations = ['kernel_params']\n\
                             [runtime]\ninternetworking_model = 'tcfilter'\n";

    /// A directory with kata-deploy's layout, and the handler's directory.
    struct Host(TempDir);

    impl Host {
        fn new() -> Self {
            Self(tempfile::tempdir().unwrap())
        }

        fn path(&self, name: &str) -> PathBuf {
            self.0.path().join(name)
        }

        fn write(&self, name: &str, text: &str) {
            fs::write(&self.path(name), Some(text)).unwrap();
        }

        fn install_go(&self) {
            self.write(RUNTIME_GO.shim, "");
            self.write(RUNTIME_GO.config, GO_CONFIG);
        }

        fn install_rs(&self) {
            self.write(RUNTIME_RS.shim, "");
            self.write("runtimes/qemu.toml", &format!("{GO_CONFIG}hypervisor_name = 'qemu'"));
            fs::replace(&self.path(RUNTIME_RS.config), |link| symlink(self.path("runtimes/qemu.toml"), link)).unwrap();
        }

        fn detect(&self, config: Option<&str>) -> anyhow::Result<Installation> {
            KataOptions { kata_prefix: self.path(""), kata_config: config.map(|name| self.path(name)) }.detect()
        }

        fn configure(&self, release: &str) -> Table {
            self.detect(None).unwrap().configure(&self.path("handler"), Path::new(release)).unwrap();
            read_config(&self.path("handler").join(CONFIG)).unwrap()
        }

        fn shim(&self) -> PathBuf {
            self.path("handler").join(SHIM).read_link().unwrap()
        }
    }

    fn hook_path(config: &Table) -> &str {
        config["hypervisor"]["qemu"]["guest_hook_path"].as_str().unwrap()
    }

    #[test]
    fn follows_installation_and_upgrades() {
        let host = Host::new();
        assert!(host.detect(None).is_err());

        host.install_go();
        let config = host.configure("/releases/1");
        assert_eq!(host.shim(), host.path(RUNTIME_GO.shim));
        assert_eq!(hook_path(&config), "/run/kata-containers/shared/containers/sandbox-mounts/1");

        host.install_rs();
        let config = host.configure("/releases/2");
        assert_eq!(host.shim(), host.path(RUNTIME_RS.shim));
        assert_eq!(hook_path(&config), "/run/kata-containers/shared/containers/passthrough/sandbox-mounts/2");
        assert_eq!(config["runtime"]["sandbox_bind_mounts"], vec!["/releases/2"].into());
    }

    #[test]
    fn stays_configured_while_kata_is_missing() {
        let host = Host::new();
        host.install_rs();
        assert!(!is_configured(&host.path("handler")));

        host.configure("/releases/1");
        fs::remove(&host.shim()).unwrap();
        assert!(is_configured(&host.path("handler")));
    }

    #[test]
    fn explicit_config_selects_its_shim() {
        let host = Host::new();
        host.install_go();
        host.install_rs();

        assert_eq!(host.detect(Some(RUNTIME_GO.config)).unwrap().shim, host.path(RUNTIME_GO.shim));
        assert!(host.detect(Some("missing.toml")).is_err());
    }

    #[test]
    fn site_drop_ins_cannot_add_network() {
        let host = Host::new();
        host.install_rs();
        host.write("runtimes/config.d/10-site.toml", "hypervisor.qemu.default_memory = 512");
        host.write(
            "runtimes/config.d/zzz.toml",
            "[runtime]\ninternetworking_model = 'macvtap'\nsandbox_bind_mounts = ['/site:ro']",
        );

        let config = host.configure("/releases/1");
        assert_eq!(config["runtime"]["internetworking_model"], "none".into());
        assert_eq!(config["runtime"]["sandbox_bind_mounts"], vec!["/site:ro", "/releases/1"].into());
        assert_eq!(config["hypervisor"]["qemu"]["default_memory"], 512.into());
        assert_eq!(config["hypervisor"]["qemu"]["enable_annotations"], Vec::<String>::new().into());
    }

    #[test]
    fn confines_qemu_under_both_shims() {
        let host = Host::new();
        let is_confined = |key: &str| {
            let config = host.configure("/releases/1");
            config["hypervisor"]["qemu"][key].as_str().unwrap().starts_with("on,obsolete=deny")
        };

        host.install_go();
        assert!(is_confined("seccompsandbox"));

        host.install_rs();
        host.write("runtimes/config.d/site.toml", "hypervisor.qemu.seccomp_sandbox = 'off'");
        assert!(is_confined("seccomp_sandbox"));
    }

    #[test]
    fn site_can_only_raise_overhead() {
        let host = Host::new();
        host.install_rs();

        for (site, expected) in [(32, 256), (512, 512)] {
            host.write("runtimes/config.d/site.toml", &format!("hypervisor.qemu.overhead_memory = {site}"));
            assert_eq!(host.configure("/releases/1")["hypervisor"]["qemu"][OVERHEAD_KEY], expected.into());
        }
    }

    #[test]
    fn names_unsupported_settings() {
        let host = Host::new();
        // A working Go runtime must not hide the problem.
        host.install_go();
        host.install_rs();

        for (setting, expected) in [
            ("runtime.hypervisor_name = 'dragonball'", "hypervisor dragonball"),
            ("hypervisor.qemu.guest_hook_path = '/hooks'", "guest_hook_path"),
            ("hypervisor.qemu.shared_fs = 'none'", "shared_fs is \"none\""),
            ("hypervisor.qemu.rootless = true", "rootless"),
            ("hypervisor.qemu.image = '/missing.img'", "/missing.img"),
            ("[hypervisor", "site.toml is not valid"),
        ] {
            host.write("runtimes/config.d/site.toml", setting);
            let problem = format!("{:#}", host.detect(None).unwrap_err());
            assert!(problem.contains(expected), "{problem}");
        }

        host.write("clh.toml", "[hypervisor.clh]");
        let problem = format!("{:#}", host.detect(Some("clh.toml")).unwrap_err());
        assert!(problem.contains("hypervisor clh"), "{problem}");
    }
}
