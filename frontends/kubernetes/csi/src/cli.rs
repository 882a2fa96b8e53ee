//! Command-line interface.

use std::os::unix::net::UnixStream;
use std::path::PathBuf;
use std::process::ExitCode;

use clap::Parser;
use nova_daemon::admin::AdminClient;
use nova_daemon::error_chain::format_error_chain;
use nova_daemon::logging;
use nova_daemon::process::privileges;
use nova_daemon::terminal::{CliError, EXIT_CODES};
use nova_proto::admin::Readiness;
use nova_proto::uds;
use serde::Deserialize;
use serde_json::Value;

use crate::app::{self, Config, SocketPaths};
use crate::broker::BrokerOptions;
use crate::provisioner::VolumeProvisioner;
use crate::servers::AdminRequest;

/// Maximum volume size in bytes. Sockets take up no space.
const MAX_VOLUME_SIZE: u64 = 1 << 30;

/// CSI node driver providing symlink-free volumes for Unix sockets
#[derive(Parser)]
#[command(max_term_width = 80, name = "nova-uds-csi", version, after_help = EXIT_CODES)]
struct Options {
    /// Kubernetes name of this node
    #[arg(long, value_name = "NAME", value_parser = parse_node_name)]
    node_id: Option<String>,
    /// Kubelet root directory, under which the driver's sockets are created
    #[arg(long, value_name = "DIR", default_value = "/var/lib/kubelet", value_parser = parse_absolute_path)]
    kubelet_root: PathBuf,
    /// Parent directory of the pod volumes, as used by the supervisor
    #[arg(long, value_name = "DIR", default_value = uds::ROOT, value_parser = parse_absolute_path)]
    root: PathBuf,
    /// Driver name, as referenced by pods
    #[arg(long, value_name = "NAME", default_value = uds::DRIVER, value_parser = parse_driver_name)]
    driver: String,
    /// Size limit of each volume, at most 1Gi
    #[arg(long, value_name = "BYTES", default_value = "1Mi", value_parser = parse_size)]
    size: u64,
    /// Inode limit of each volume, including its root directory
    #[arg(long, value_name = "NUMBER", default_value_t = 64, value_parser = clap::value_parser!(u64).range(8..=65536))]
    inodes: u64,
    #[command(flatten)]
    broker: BrokerOptions,
    /// Exit with status 0 if this node's driver responds
    #[arg(long, conflicts_with_all = ["ready", "metrics"])]
    probe: bool,
    /// Check that the kubelet has registered the driver, or print why not
    #[arg(long, conflicts_with = "metrics")]
    ready: bool,
    /// Print the metrics of this node's driver
    #[arg(long)]
    metrics: bool,
}

/// Parses the command line and runs the driver or an admin query.
pub fn run() -> ExitCode {
    match dispatch(Options::parse()) {
        Ok(code) => code,
        Err(error) => {
            eprintln!("{error}");
            error.exit_code()
        }
    }
}

fn dispatch(options: Options) -> Result<ExitCode, CliError> {
    let paths = SocketPaths { kubelet: options.kubelet_root, driver: options.driver };
    let admin = AdminClient { socket: vec![paths.admin()], json: false };
    if options.probe {
        // Send a real request, since the kernel accepts connections even if the driver hangs.
        return admin.show(&AdminRequest::Metrics, |_| Ok(String::new())).map_err(|error| probe_error(&paths, error));
    }

    if options.ready {
        return admin.ready(&AdminRequest::Ready, render_problems);
    }

    if options.metrics {
        return admin.metrics(&AdminRequest::Metrics);
    }

    let Some(node) = options.node_id else {
        return Err(CliError::BadInput("--node-id is missing: set it to the Kubernetes name of this node".to_owned()));
    };
    let provisioner = VolumeProvisioner { root: options.root, size: options.size, inodes: options.inodes };
    logging::init().map_err(|error| CliError::BadInput(error.to_string()))?;

    // Each pod with egress sockets needs several descriptors, and containers start with a limit of 1024.
    let raised = privileges::raise_file_limit();
    raised.map_err(|error| CliError::Failure(format!("cannot raise the open file limit: {error}")))?;

    let runtime = tokio::runtime::Builder::new_current_thread().enable_all().build();
    let runtime = runtime.map_err(|error| CliError::Failure(format!("failed to start the Tokio runtime: {error}")))?;
    let config = Config { paths, node, provisioner, broker: options.broker };
    runtime.block_on(app::run(config)).map_err(|error| CliError::Failure(format_error_chain(&error)))?;
    Ok(ExitCode::SUCCESS)
}

fn render_problems(response: &Value) -> Result<String, serde_json::Error> {
    Ok(Readiness::deserialize(response)?.failures().map(|problem| format!("{problem}\n")).collect())
}

/// Replaces the admin client's remedy for an unreachable socket, which names options that the driver does not have.
fn probe_error(paths: &SocketPaths, error: CliError) -> CliError {
    let Err(cause) = UnixStream::connect(paths.admin()) else { return error };
    let remedy = "start the driver, and probe it as root with the same --kubelet-root and --driver";
    CliError::Failure(format!("cannot reach {}: {cause} (remedy: {remedy})", paths.admin().display()))
}

/// Parses a node ID. The CSI specification limits it to 256 bytes.
fn parse_node_name(text: &str) -> Result<String, String> {
    if (1..=256).contains(&text.len()) { Ok(text.to_owned()) } else { Err("expected 1 to 256 bytes".to_owned()) }
}

/// Parses a driver name according to the CSI specification. The name is also used in paths.
fn parse_driver_name(text: &str) -> Result<String, String> {
    let has_valid_ends = |text: &str| text.starts_with(char::is_alphanumeric) && text.ends_with(char::is_alphanumeric);
    let is_allowed = |byte: u8| byte.is_ascii_alphanumeric() || b"-._".contains(&byte);
    if text.len() <= 63 && has_valid_ends(text) && text.bytes().all(is_allowed) {
        return Ok(text.to_owned());
    }
    Err("expected 1 to 63 letters, digits, '-', '.' and '_', with a letter or digit at either end".to_owned())
}

fn parse_absolute_path(text: &str) -> Result<PathBuf, String> {
    let path = PathBuf::from(text);
    if path.is_absolute() { Ok(path) } else { Err("expected an absolute path".to_owned()) }
}

/// Parses a size such as `1Mi`, `64Ki` or a plain number of bytes.
fn parse_size(text: &str) -> Result<u64, String> {
    let units = [("Ki", 1 << 10), ("Mi", 1 << 20), ("Gi", 1 << 30)];
    let (number, unit) =
        units.iter().find_map(|(name, unit)| Some((text.strip_suffix(*name)?, *unit))).unwrap_or((text, 1));
    let bytes = number.parse::<u64>().ok().and_then(|number| number.checked_mul(unit));

    // tmpfs treats 0 as unlimited.
    match bytes {
        Some(bytes @ 1..=MAX_VOLUME_SIZE) => Ok(bytes),
        _ => Err("expected a size from 1 byte to 1Gi, such as 1Mi".to_owned()),
    }
}

#[cfg(test)]
mod tests {
    use super::*;

    #[test]
    fn validates_limits_and_names() {
        assert_eq!(["1Mi", "64Ki", "1Gi", "4096"].map(parse_size), [1 << 20, 1 << 16, 1 << 30, 4096].map(Ok));
        for invalid in ["0", "0Mi", "2Gi", "1073741825", "1M", "-1", "", "Mi", "18446744073709551615Gi"] {
            assert!(parse_size(invalid).is_err(), "{invalid:?}");
        }

        let accepts = |option: &str, value: &str| Options::try_parse_from(["nova-uds-csi", option, value]).is_ok();
        assert!(accepts("--inodes", "8") && !accepts("--inodes", "7") && !accepts("--inodes", "0"));
        assert!(!accepts("--size", "0"));
        assert!(accepts("--driver", "csi.example.org") && !accepts("--driver", "../x") && !accepts("--driver", ""));
        assert!(accepts("--kubelet-root", "/k") && !accepts("--kubelet-root", "k"));
    }
}
