//! Derives the `nova` handler from the node's Kata Containers installation. See `docs/reference/kubernetes/kata.md`.
//!
//! containerd's settings name only files in [`HANDLER_DIR`], so Kata can come and change without a restart of containerd.

use std::collections::BTreeMap;
use std::fs::Permissions;
use std::os::unix::fs::{PermissionsExt, symlink};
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
/// Name of the script that runs QEMU in its jail. `deploy/kata` has the same for the package.
const QEMU_SCRIPT: &str = "qemu.sh";
const DROP_IN: &str = include_str!("../../../../../deploy/kata/10-nova.toml");
/// Path of runtime-rs below the prefix.
const KATA_SHIM: &str = "runtime-rs/bin/containerd-shim-kata-v2";
/// Path of its configuration for QEMU below the prefix.
const KATA_CONFIG: &str = "share/defaults/kata-containers/runtime-rs/configuration-qemu-runtime-rs.toml";
/// The guest's directory in which each of `sandbox_bind_mounts` appears under its base name.
const GUEST_MOUNTS: &str = "/run/kata-containers/shared/containers/passthrough/sandbox-mounts";
/// The paths of the drop-in's settings that a site may raise.
const MINIMUMS: [[&str; 3]; 2] = [["hypervisor", "qemu", "overhead_memory"], ["agent", "kata", "reconnect_timeout_ms"]];
/// The drop-in's arguments for virtiofsd that are not Kata's defaults.
const VIRTIOFSD_ARGS: [&str; 2] = ["--inode-file-handles=never", "--modcaps=-mknod"];
/// Parts of the names of the options that confine virtiofsd, in its own syntax and in that of `-o`.
const VIRTIOFSD_CONFINEMENT: [&str; 5] = ["sandbox", "seccomp", "modcaps", "file-handles", "file_handles"];
/// Devices without which Kata cannot start QEMU, and how to get them.
const DEVICES: [(&str, &str); 2] = [
    ("/dev/kvm", "use a node with hardware or nested virtualization"),
    ("/dev/vhost-vsock", "load the kernel module vhost_vsock"),
];

/// Where to look for Kata on the host.
#[derive(Debug, Clone, clap::Args)]
pub(crate) struct KataOptions {
    /// The directory that Kata is installed in
    #[arg(long, value_name = "DIR", default_value = "/opt/kata")]
    kata_prefix: PathBuf,
    /// Kata's configuration [default: that of runtime-rs for QEMU]
    #[arg(long, value_name = "FILE")]
    kata_config: Option<PathBuf>,
}

/// A Kata installation that nova supports.
#[derive(Debug)]
pub(crate) struct Installation {
    shim: PathBuf,
    /// The site's configuration, including its drop-ins.
    config: Table,
    bind_mounts: Vec<String>,
    qemu: HypervisorSettings,
}

/// The keys of Kata's configuration that nova depends on.
#[derive(Default, Deserialize)]
#[serde(default)]
struct Settings {
    hypervisor: BTreeMap<String, HypervisorSettings>,
    runtime: RuntimeSettings,
}

#[derive(Debug, Default, Deserialize)]
#[serde(default)]
struct HypervisorSettings {
    path: String,
    kernel: String,
    image: String,
    firmware: String,
    initrd: String,
    virtio_fs_daemon: String,
    virtio_fs_extra_args: Vec<String>,
    shared_fs: String,
    guest_hook_path: String,
    rootless: bool,
    cold_plug_vfio: String,
    extra_monitor_socket: String,
    factory: FactorySettings,
}

#[derive(Debug, Default, Deserialize)]
#[serde(default)]
struct FactorySettings {
    enable_template: bool,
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
        "privileged_without_host_devices": true,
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
        let shim = self.kata_prefix.join(KATA_SHIM);
        ensure!(
            shim.exists(),
            "Kata's runtime-rs is not installed in {}; install Kata 4.1 or later, or set the chart's kata.prefix",
            self.kata_prefix.display()
        );
        nova_kata::version::check(&shim)?;

        let path = self.kata_config.clone().unwrap_or_else(|| self.kata_prefix.join(KATA_CONFIG));
        ensure!(path.exists(), "{} does not exist; create it, or change the chart's kata.config", path.display());
        let config = read_config(&path)?;

        let settings: Settings = config.clone().try_into().with_context(|| format!("{} is invalid", path.display()))?;
        let bind_mounts = settings.runtime.sandbox_bind_mounts.clone();
        let qemu = settings.into_qemu().with_context(|| format!("cannot use {}", path.display()))?;

        Ok(Installation { shim, config, bind_mounts, qemu })
    }
}

impl Installation {
    /// Makes the handler in `dir` start new pods with this installation, and with the programs in `release`.
    pub(crate) fn configure(self, dir: &Path, release: &Path) -> anyhow::Result<()> {
        let Self { shim, mut config, mut bind_mounts, qemu } = self;
        let name = release.file_name().context("the release directory has no name")?;
        let hook_path = format!("{GUEST_MOUNTS}/{}", name.display());
        bind_mounts.push(release.display().to_string());

        let mut virtiofsd_args: Vec<&str> = qemu.own_virtiofsd_args().collect();
        virtiofsd_args.extend(VIRTIOFSD_ARGS);

        let script = dir.join(QEMU_SCRIPT);
        write_qemu_script(&script, &release.join("nova-agent"), Path::new(&qemu.path))?;
        let script = script.display().to_string();

        let drop_in = drop_in(&config)?;
        let derived = toml! {
            hypervisor = { qemu = { path = (script), guest_hook_path = (hook_path), virtio_fs_extra_args = (virtiofsd_args) } }
            runtime = { sandbox_bind_mounts = (bind_mounts) }
        };
        merge(&mut config, drop_in);
        merge(&mut config, derived);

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
    /// Returns the settings of the selected hypervisor, if nova can use them.
    fn into_qemu(mut self) -> anyhow::Result<HypervisorSettings> {
        const REMEDY: &str = "set the chart's kata.config to a configuration of runtime-rs for QEMU";

        let Some(name) = self.runtime.hypervisor_name else { bail!("the Go runtime is unsupported; {REMEDY}") };
        // Other VMMs connect through Unix sockets that only root can reach.
        ensure!(name == "qemu", "hypervisor {name} is unsupported; {REMEDY}");

        let qemu = self.hypervisor.remove("qemu").context("it has no [hypervisor.qemu] section; add one")?;
        qemu.check()?;
        Ok(qemu)
    }
}

impl HypervisorSettings {
    fn check(&self) -> anyhow::Result<()> {
        const REMEDY: &str = "change it, or set the chart's kata.config to a changed copy";

        ensure!(self.guest_hook_path.is_empty(), "guest_hook_path must be empty, because nova needs it; {REMEDY}");
        ensure!(self.shared_fs == "virtio-fs", "shared_fs is {:?}, not \"virtio-fs\"; {REMEDY}", self.shared_fs);
        ensure!(!self.rootless, "rootless = true gives nova's hooks another path in each guest; {REMEDY}");

        for (key, is_set) in [
            ("cold_plug_vfio", !matches!(self.cold_plug_vfio.as_str(), "" | "no-port")),
            ("extra_monitor_socket", !self.extra_monitor_socket.is_empty()),
            ("enable_template", self.factory.enable_template),
        ] {
            ensure!(!is_set, "{key} does not work in the jail of QEMU; {REMEDY}");
        }

        for arg in self.own_virtiofsd_args() {
            let is_confinement = VIRTIOFSD_CONFINEMENT.iter().any(|name| arg.contains(name));
            ensure!(!is_confinement, "{arg} in virtio_fs_extra_args changes how virtiofsd is confined; {REMEDY}");
        }

        ensure!(!self.path.is_empty(), "path does not name QEMU; {REMEDY}");
        let qemu_files = [&self.path, &self.kernel, &self.image, &self.initrd, &self.firmware];

        // kata-deploy unpacks one component at a time.
        for file in qemu_files.into_iter().chain([&self.virtio_fs_daemon]).filter(|file| !file.is_empty()) {
            ensure!(Path::new(file).exists(), "{file} does not exist; complete Kata's installation");
        }

        for file in qemu_files.into_iter().filter(|file| !file.is_empty()) {
            let is_readable = std::fs::metadata(file)?.permissions().mode() & 0o004 != 0;
            ensure!(is_readable, "QEMU runs without root, and cannot read {file}; run chmod o+r on it");
        }
        Ok(())
    }

    /// Returns the site's arguments without those that nova adds, because virtiofsd rejects a repeated option.
    fn own_virtiofsd_args(&self) -> impl Iterator<Item = &str> {
        self.virtio_fs_extra_args.iter().map(String::as_str).filter(|arg| !VIRTIOFSD_ARGS.contains(arg))
    }
}

fn write_qemu_script(path: &Path, agent: &Path, qemu: &Path) -> anyhow::Result<()> {
    let text = format!("#!/bin/sh\nexec {} jail-qemu \"/proc/$PPID/exe\" {} -- \"$@\"\n", quote(agent), quote(qemu));
    fs::write(path, Some(&text))?;

    std::fs::set_permissions(path, Permissions::from_mode(0o755))
        .with_context(|| format!("failed to make {} executable", path.display()))
}

/// Quotes a path for the shell.
fn quote(path: &Path) -> String {
    format!("'{}'", path.to_string_lossy().replace('\'', r"'\''"))
}

/// Returns nova's settings, without the [`MINIMUMS`] that `site` exceeds.
fn drop_in(site: &Table) -> anyhow::Result<Table> {
    let mut settings: Table = DROP_IN.parse()?;

    for [kind, name, key] in MINIMUMS {
        let section = settings[kind][name].as_table_mut().with_context(|| format!("the drop-in has no {kind}"))?;
        let raised = site.get(kind).and_then(|sections| sections.get(name)?.get(key)?.as_integer());
        if raised > section[key].as_integer() {
            section.remove(key);
        }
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
    use nova_testkit::kata::write_shim;
    use nova_testkit::programs::write_script;
    use tempfile::TempDir;

    use super::*;

    const SITE_CONFIG: &str = "[hypervisor.qemu]\npath = '/bin/sh'\nshared_fs = 'virtio-fs'\n\
                               enable_annotations = ['kernel_params']\n\
                               [runtime]\ninternetworking_model = 'tcfilter'\nhypervisor_name = 'qemu'";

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

        fn install(&self) {
            write_shim(&self.path(KATA_SHIM), "4.1.0");
            self.write("runtimes/qemu.toml", SITE_CONFIG);
            fs::replace(&self.path(KATA_CONFIG), |link| symlink(self.path("runtimes/qemu.toml"), link)).unwrap();
        }

        fn problem(&self, config: Option<&str>) -> String {
            format!("{:#}", self.detect(config).unwrap_err())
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

        host.install();
        host.configure("/releases/1");
        let config = host.configure("/releases/2");
        assert_eq!(host.shim(), host.path(KATA_SHIM));
        assert_eq!(hook_path(&config), "/run/kata-containers/shared/containers/passthrough/sandbox-mounts/2");
        assert_eq!(config["runtime"]["sandbox_bind_mounts"], vec!["/releases/2"].into());
    }

    #[test]
    fn stays_configured_while_kata_is_missing() {
        let host = Host::new();
        host.install();
        assert!(!is_configured(&host.path("handler")));

        host.configure("/releases/1");
        fs::remove(&host.shim()).unwrap();
        assert!(is_configured(&host.path("handler")));
    }

    #[test]
    fn refuses_older_kata() {
        let host = Host::new();
        host.install();
        write_shim(&host.path(KATA_SHIM), "3.30.0");

        assert_eq!(host.problem(None), "Kata 3.30.0 is too old; install Kata 4.1 or later");
    }

    #[test]
    fn site_drop_ins_cannot_add_network() {
        let host = Host::new();
        host.install();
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
    fn runs_qemu_through_jail() {
        let host = Host::new();
        host.install();
        host.write("it's a release/nova-agent", "");
        write_script(&host.path("it's a release/nova-agent"), "#!/bin/sh\nprintf '%s|' \"$@\"");

        let config = host.configure(host.path("it's a release").to_str().unwrap());
        let script = config["hypervisor"]["qemu"]["path"].as_str().unwrap();
        let output = std::process::Command::new("sh").args([script, "-append", "a b"]).output().unwrap();

        let expected = format!("jail-qemu|/proc/{}/exe|/bin/sh|--|-append|a b|", std::process::id());
        assert_eq!(String::from_utf8_lossy(&output.stdout), expected);
    }

    #[test]
    fn narrows_virtiofsd() {
        let host = Host::new();
        host.install();
        host.write("runtimes/config.d/site.toml", "hypervisor.qemu.virtio_fs_extra_args = ['--modcaps=-mknod', '-d']");

        let args = |config: Table| config["hypervisor"]["qemu"]["virtio_fs_extra_args"].as_array().unwrap().clone();
        let ours = VIRTIOFSD_ARGS.map(toml::Value::from);
        assert_eq!(args(host.configure("/releases/1")), [&["-d".into()], &ours[..]].concat());
        assert!(args(DROP_IN.parse().unwrap()).ends_with(&ours));
    }

    #[test]
    fn site_can_only_raise_minimums() {
        let host = Host::new();
        host.install();

        for ([kind, name, key], minimum) in MINIMUMS.into_iter().zip([256, 45_000]) {
            for (site, expected) in [(minimum - 1, minimum), (minimum + 1, minimum + 1)] {
                host.write("runtimes/config.d/site.toml", &format!("{kind}.{name}.{key} = {site}"));
                assert_eq!(host.configure("/releases/1")[kind][name][key], expected.into());
            }
        }
    }

    #[test]
    fn names_unsupported_settings() {
        let host = Host::new();
        host.install();

        for (setting, expected) in [
            ("runtime.hypervisor_name = 'dragonball'", "hypervisor dragonball"),
            ("hypervisor.qemu.guest_hook_path = '/hooks'", "guest_hook_path"),
            ("hypervisor.qemu.shared_fs = 'none'", "shared_fs is \"none\""),
            ("hypervisor.qemu.rootless = true", "rootless"),
            ("hypervisor.qemu.virtio_fs_extra_args = ['-o', 'sandbox=none']", "sandbox=none in"),
            ("hypervisor.qemu.cold_plug_vfio = 'root-port'", "cold_plug_vfio does not work"),
            ("hypervisor.qemu.factory.enable_template = true", "enable_template does not work"),
            ("hypervisor.qemu.kernel = '/proc/self/environ'", "cannot read /proc/self/environ"),
            ("hypervisor.qemu.image = '/missing.img'", "/missing.img"),
            ("[hypervisor", "site.toml is not valid"),
        ] {
            host.write("runtimes/config.d/site.toml", setting);
            let problem = host.problem(None);
            assert!(problem.contains(expected), "{problem}");
        }

        host.write("go.toml", "[hypervisor.qemu]");
        assert!(host.problem(Some("go.toml")).contains("the Go runtime is unsupported"));
        assert!(host.problem(Some("missing.toml")).contains("missing.toml does not exist"));
    }
}
