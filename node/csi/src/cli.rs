//! The command line.

use std::path::PathBuf;
use std::process::ExitCode;

use clap::Parser;
use nova_daemon::admin::Ask;
use nova_daemon::terminal::{CliError, EXIT_CODES};
use nova_daemon::{privileges, process};
use nova_proto::uds;
use serde_json::Value;

use crate::app::{self, Config, Places};
use crate::broker::BrokerOptions;
use crate::carrier::Carrier;
use crate::servers::Question;

/// Largest folder of a pod. It holds sockets, which take no room.
const LARGEST: u64 = 1 << 30;

/// The node's CSI driver for Unix sockets of apps: gives each pod a folder in which no link is followed
#[derive(Parser)]
#[command(name = "nova-uds-csi", version, after_help = EXIT_CODES)]
struct Options {
    /// The name of this node in Kubernetes
    #[arg(long, value_name = "NAME", value_parser = node_name)]
    node_id: Option<String>,
    /// The folder of this node's kubelet; the driver's sockets are below it
    #[arg(long, value_name = "FOLDER", default_value = "/var/lib/kubelet", value_parser = folder)]
    kubelet_root: PathBuf,
    /// The folder of the pods' folders, where the supervisor finds them
    #[arg(long, value_name = "FOLDER", default_value = uds::ROOT, value_parser = folder)]
    root: PathBuf,
    /// The name of the driver, as pods write it
    #[arg(long, value_name = "NAME", default_value = uds::DRIVER, value_parser = driver_name)]
    driver: String,
    /// What a pod can write into its folder, at most 1Gi
    #[arg(long, value_name = "BYTES", default_value = "1Mi", value_parser = size)]
    size: u64,
    /// How many files a pod can have in its folder, the folder itself counted
    #[arg(long, value_name = "NUMBER", default_value_t = 64, value_parser = clap::value_parser!(u64).range(8..=65536))]
    inodes: u64,
    #[command(flatten)]
    broker: BrokerOptions,
    /// Say by the exit code whether the driver of this node answers
    #[arg(long, conflicts_with_all = ["ready", "metrics"])]
    probe: bool,
    /// Say by the exit code whether the kubelet of this node has taken the driver in, and if it has not, why
    #[arg(long, conflicts_with = "metrics")]
    ready: bool,
    /// Print the metrics of this node's driver
    #[arg(long)]
    metrics: bool,
}

/// Runs the program.
#[must_use]
pub fn run() -> ExitCode {
    obey(Options::parse()).unwrap_or_else(|error| {
        eprintln!("{error}");
        error.code()
    })
}

fn obey(options: Options) -> Result<ExitCode, CliError> {
    let places = Places { kubelet: options.kubelet_root, driver: options.driver };
    let ask = Ask { socket: vec![places.operator()], json: false };
    if options.probe {
        // A connection alone proves nothing: the kernel takes it for a driver that hangs, too.
        return ask.show(&Question::Metrics, |_| Ok(String::new()));
    }
    if options.ready {
        let why = |problem: &Value| Ok(problem.as_str().map_or_else(String::new, |problem| format!("{problem}\n")));
        return ask.check(&Question::Ready, why, Value::is_null);
    }
    if options.metrics {
        return ask.metrics(&Question::Metrics);
    }
    let missing = || CliError::BadInput("--node-id is missing: the name of this node in Kubernetes".to_owned());
    let node = options.node_id.ok_or_else(missing)?;
    let carrier = Carrier { root: options.root, size: options.size, inodes: options.inodes };
    process::log_to_stderr().map_err(|error| CliError::Failure(error.to_string()))?;
    // Each pod that calls out on sockets takes some, and containers begin with 1024 for all of them.
    let raised = privileges::raise_file_limit();
    raised.map_err(|error| CliError::Failure(format!("cannot raise the limit of open files: {error}")))?;
    let runtime = tokio::runtime::Builder::new_current_thread().enable_all().build();
    let runtime = runtime.map_err(|error| CliError::Failure(format!("cannot start: {error}")))?;
    let ended = runtime.block_on(app::run(Config { places, node, carrier, broker: options.broker }));
    ended.map(|()| ExitCode::SUCCESS).map_err(CliError::Failure)
}

/// The longest that the CSI allows.
fn node_name(text: &str) -> Result<String, String> {
    if (1..=256).contains(&text.len()) { Ok(text.to_owned()) } else { Err("1 to 256 bytes".to_owned()) }
}

/// The rule of the CSI. The name is also a part of paths.
fn driver_name(text: &str) -> Result<String, String> {
    let ends = |text: &str| text.starts_with(char::is_alphanumeric) && text.ends_with(char::is_alphanumeric);
    let is_letter = |byte: u8| byte.is_ascii_alphanumeric() || b"-._".contains(&byte);
    if text.len() <= 63 && ends(text) && text.bytes().all(is_letter) {
        return Ok(text.to_owned());
    }
    Err("1 to 63 letters, digits, '-', '.' and '_', with a letter or digit at either end".to_owned())
}

fn folder(text: &str) -> Result<PathBuf, String> {
    let path = PathBuf::from(text);
    if path.is_absolute() { Ok(path) } else { Err("it must begin with /".to_owned()) }
}

/// `1Mi`, `64Ki`, or bytes.
fn size(text: &str) -> Result<u64, String> {
    let units = [("Ki", 1 << 10), ("Mi", 1 << 20), ("Gi", 1 << 30)];
    let (number, unit) =
        units.iter().find_map(|(name, unit)| Some((text.strip_suffix(*name)?, *unit))).unwrap_or((text, 1));
    let bytes = number.parse::<u64>().ok().and_then(|number| number.checked_mul(unit));
    // 0 would be no limit.
    bytes
        .filter(|bytes| (1..=LARGEST).contains(bytes))
        .ok_or_else(|| "write a number of bytes from 1 to 1Gi, such as 1Mi".to_owned())
}

#[cfg(test)]
mod tests {
    use super::*;

    #[test]
    fn a_folder_always_has_limits() {
        assert_eq!(
            (size("1Mi"), size("64Ki"), size("1Gi"), size("4096")),
            (Ok(1 << 20), Ok(1 << 16), Ok(1 << 30), Ok(4096))
        );
        for wrong in ["0", "0Mi", "2Gi", "1073741825", "1M", "-1", "", "Mi", "18446744073709551615Gi"] {
            assert!(size(wrong).is_err(), "{wrong:?}");
        }
        let with = |option: &str, value: &str| Options::try_parse_from(["nova-uds-csi", option, value]).is_ok();
        assert!(with("--inodes", "8") && !with("--inodes", "7") && !with("--inodes", "0") && !with("--size", "0"));
        assert!(with("--driver", "csi.example.org") && !with("--driver", "../x") && !with("--driver", ""));
        assert!(with("--kubelet-root", "/k") && !with("--kubelet-root", "k"));
    }
}
