//! Changes containerd's configuration and restarts it. Runs in the host's mount namespace.

use std::os::unix::net::UnixStream;
use std::path::{Path, PathBuf};
use std::process::Command;
use std::time::{Duration, Instant};

use anyhow::{Context, bail, ensure};

use super::drop_in::{DropIn, EffectiveConfig, NRI_SOCKET};
use super::{fs, imports};

/// The first version whose NRI can change a container's arguments and require a plugin.
const MIN_VERSION: (u32, u32) = (2, 2);
/// containerd reloads every container before it serves, which is slow on a full node.
const START_TIMEOUT: Duration = Duration::from_secs(120);
const POLL_INTERVAL: Duration = Duration::from_millis(200);
const HOST_PATH: &str = "/usr/local/sbin:/usr/local/bin:/usr/sbin:/usr/bin:/sbin:/bin";

/// Exists while the running containerd may have other settings than its files, so that a later run restarts it.
const RESTART_PENDING: &str = "/var/lib/nova/install/restart-pending";
/// Exists if the drop-in's directory is ours to remove.
const CREATED_DIRECTORY: &str = "/var/lib/nova/install/created-directory";
/// A drop-in with which containerd did not start. Without this record, each retry would cause another outage.
const FAILED_DROP_IN: &str = "/var/lib/nova/install/failed.toml";

/// The node's containerd installation.
#[derive(Debug, clap::Args)]
pub(super) struct Containerd {
    /// The containerd binary on the host
    #[arg(long = "containerd", default_value = "containerd")]
    binary: String,
    /// Its main configuration file
    #[arg(long = "containerd-config", default_value = "/etc/containerd/config.toml")]
    config: PathBuf,
    /// The file for nova's settings
    #[arg(long = "containerd-drop-in", default_value = "/etc/containerd/conf.d/nova.toml")]
    drop_in: String,
    /// One word of the command that restarts it (repeat for each)
    #[arg(long, default_values = ["systemctl", "restart", "containerd"])]
    restart_command: Vec<String>,
}

/// The contents of the two files that nova changes. `None` is a missing file.
#[derive(PartialEq)]
struct ConfigFiles {
    main: Option<String>,
    drop_in: Option<String>,
}

impl Containerd {
    pub(super) fn check_version(&self) -> anyhow::Result<()> {
        let output = run(&[&self.binary, "--version"])
            .context("failed to find containerd; set the chart's node.containerd.binary")?;
        ensure!(
            parse_version(&output).is_some_and(|version| version >= MIN_VERSION),
            "nova needs containerd 2.2 or later, but this node has `{}`; upgrade it, or exclude the node with the \
             chart's node.nodeSelector",
            output.trim()
        );

        Ok(())
    }

    pub(super) fn effective_config(&self) -> anyhow::Result<EffectiveConfig> {
        let dump = run(&[&self.binary, "--config", &self.config.to_string_lossy(), "config", "dump"])?;
        toml::from_str(&dump).map(EffectiveConfig).context("failed to parse the output of `containerd config dump`")
    }

    /// Puts `drop_in` into effect. On failure, containerd runs with its previous configuration.
    pub(super) fn configure(&self, drop_in: &DropIn) -> anyhow::Result<()> {
        let before = self.read()?;
        let main: toml::Table = before.main.as_deref().unwrap_or_default().parse()?;
        let version = main.get("version").and_then(toml::Value::as_integer).filter(|version| *version >= 2);
        let text = drop_in.render(version.unwrap_or(3))?;

        if fs::read(Path::new(FAILED_DROP_IN))?.as_ref() == Some(&text) {
            bail!("containerd did not start with {FAILED_DROP_IN}; see its log, then delete that file to try again");
        }

        let was_pending = Path::new(RESTART_PENDING).exists();
        fs::write(Path::new(RESTART_PENDING), Some(""))?;

        if let Err(error) = self.stage(drop_in, &text, before.main.as_deref()) {
            self.write(&before)?;
            return Err(error.context(format!("failed to add {} to {}", self.drop_in, self.config.display())));
        }

        if (was_pending || self.read()? != before)
            && let Err(error) = self.restart(&[NRI_SOCKET])
        {
            self.write(&before)?;
            fs::write(Path::new(FAILED_DROP_IN), Some(&text))?;
            self.restart(&[]).with_context(|| format!("failed to roll back after: {error:#}"))?;
            return Err(error.context("restored containerd's previous configuration"));
        }

        fs::remove(Path::new(RESTART_PENDING))
    }

    /// Undoes [`Self::configure`].
    pub(super) fn restore(&self) -> anyhow::Result<()> {
        let before = self.read()?;
        let main = match &before.main {
            Some(main) => imports::remove(main, &self.drop_in)?,
            None => None,
        };
        let after = ConfigFiles { main, drop_in: None };

        if after != before || Path::new(RESTART_PENDING).exists() {
            fs::write(Path::new(RESTART_PENDING), Some(""))?;
            self.write(&after)?;
            self.restart(&[])?;
        }

        if let Some(dir) = Path::new(&self.drop_in).parent()
            && Path::new(CREATED_DIRECTORY).exists()
        {
            fs::remove_if_empty(dir)?;
        }
        Ok(())
    }

    /// Writes the drop-in, and imports it if containerd does not load it already.
    fn stage(&self, drop_in: &DropIn, text: &str, main: Option<&str>) -> anyhow::Result<()> {
        if Path::new(&self.drop_in).parent().is_some_and(|dir| !dir.exists()) {
            fs::write(Path::new(CREATED_DIRECTORY), Some(""))?;
        }

        fs::write(Path::new(&self.drop_in), Some(text))?;
        if drop_in.verify(&self.effective_config()?).is_ok() {
            return Ok(());
        }

        let main = imports::add(main, &self.drop_in)?;
        fs::write(&self.config, Some(&main))?;
        drop_in.verify(&self.effective_config()?).context("another containerd setting conflicts; remove it")
    }

    /// Restarts containerd, and waits until its API socket and `sockets` accept connections.
    fn restart(&self, sockets: &[&str]) -> anyhow::Result<()> {
        tracing::info!("restarting containerd");
        let config = self.effective_config()?;
        run(&self.restart_command).context("failed to restart containerd; check node.containerd.restartCommand")?;

        let deadline = Instant::now() + START_TIMEOUT;
        for socket in [config.socket()].iter().chain(sockets) {
            while let Err(error) = UnixStream::connect(socket) {
                ensure!(Instant::now() < deadline, "containerd does not serve {socket} after its restart: {error}");
                std::thread::sleep(POLL_INTERVAL);
            }
        }

        Ok(())
    }

    fn read(&self) -> anyhow::Result<ConfigFiles> {
        let main = fs::read(&self.config)?;
        let drop_in = fs::read(Path::new(&self.drop_in))?;
        Ok(ConfigFiles { main, drop_in })
    }

    fn write(&self, files: &ConfigFiles) -> anyhow::Result<()> {
        fs::write(&self.config, files.main.as_deref())?;
        fs::write(Path::new(&self.drop_in), files.drop_in.as_deref())
    }
}

/// Runs a program of the host and returns its standard output.
fn run(words: &[impl AsRef<str>]) -> anyhow::Result<String> {
    let words: Vec<&str> = words.iter().map(AsRef::as_ref).collect();
    let (program, args) = words.split_first().context("the command is empty")?;
    let output = Command::new(program).args(args).env_clear().env("PATH", HOST_PATH).output();
    let output = output.with_context(|| format!("failed to run {program}"))?;

    let stderr = String::from_utf8_lossy(&output.stderr);
    ensure!(output.status.success(), "`{}` failed with {}: {}", words.join(" "), output.status, stderr.trim());
    Ok(String::from_utf8(output.stdout)?)
}

/// Parses the major and minor version from `containerd PACKAGE VERSION REVISION`.
fn parse_version(output: &str) -> Option<(u32, u32)> {
    let mut numbers = output.split_whitespace().nth(2)?.trim_start_matches('v').split('.');
    let major = numbers.next()?.parse().ok()?;
    let minor = numbers.next()?.parse().ok()?;
    Some((major, minor))
}

#[cfg(test)]
mod tests {
    use super::*;

    #[test]
    fn parses_versions_of_distributions() {
        assert_eq!(parse_version("containerd github.com/containerd/containerd 1.6.20~ds1 1.6.20~ds1-1"), Some((1, 6)));
        assert_eq!(parse_version("containerd github.com/k3s-io/containerd/v2 v2.10.1-k3s1 \n"), Some((2, 10)));
        assert_eq!(parse_version("containerd"), None);
    }
}
