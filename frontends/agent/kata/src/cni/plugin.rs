//! Runs another CNI plugin. As the CNI specification requires, it inherits our environment.

use std::ffi::OsStr;
use std::io::{self, Write};
use std::net::IpAddr;
use std::path::{Path, PathBuf};
use std::process::{Command, Stdio};

use serde::Deserialize;

use super::error::{CniError, ErrorCode};

/// A located plugin and the configuration to pass to it.
pub(super) struct Plugin<'a> {
    program: PathBuf,
    configuration: &'a [u8],
    namespace: Option<&'a Path>,
}

/// The error output of a plugin.
#[derive(Deserialize)]
struct PluginError {
    code: u32,
    msg: String,
    #[serde(default)]
    details: String,
}

/// The fields of a result that this plugin uses.
#[derive(Debug, Deserialize)]
struct PluginResult {
    #[serde(default)]
    ips: Vec<Allocation>,
}

#[derive(Debug, Deserialize)]
struct Allocation {
    address: String,
}

impl<'a> Plugin<'a> {
    /// Searches the directories in `path` for the plugin `name`.
    pub(super) fn find(name: &str, path: &OsStr, configuration: &'a [u8]) -> Result<Self, CniError> {
        if name.is_empty() || name.contains('/') || name.starts_with('.') {
            let message = format!("type {name:?} is not a valid plugin name");
            return Err(CniError::new(ErrorCode::InvalidConfig, message)
                .with_details(r#"set, for example, "ipam": {"type": "host-local", ...}"#));
        }

        let found = std::env::split_paths(path).map(|dir| dir.join(name)).find(|program| program.is_file());
        let program = found.ok_or_else(|| {
            let message = format!("plugin {name} not found");
            CniError::new(ErrorCode::InvalidConfig, message)
                .with_details(format!("install it in one of these directories: {}", path.display()))
        })?;
        Ok(Self { program, configuration, namespace: None })
    }

    /// Overrides `CNI_NETNS`.
    pub(super) fn in_namespace(self, namespace: &'a Path) -> Self {
        Self { namespace: Some(namespace), ..self }
    }

    /// Runs the plugin with `command` and returns its stdout.
    pub(super) fn call(&self, command: &str) -> Result<Vec<u8>, CniError> {
        let io_error = |error: io::Error| {
            CniError::new(ErrorCode::Io, format!("cannot run the plugin {}", self.program.display()))
                .with_details(error)
        };

        let mut child = Command::new(&self.program)
            .env("CNI_COMMAND", command)
            .envs(self.namespace.map(|namespace| ("CNI_NETNS", namespace)))
            .stdin(Stdio::piped())
            .stdout(Stdio::piped())
            .spawn()
            .map_err(io_error)?;

        let written = match child.stdin.take() {
            Some(mut stdin) => stdin.write_all(self.configuration),
            None => Ok(()),
        };
        let output = child.wait_with_output().map_err(io_error)?;
        if !output.status.success() {
            return Err(self.parse_error(&output.stdout, &output.status.to_string()));
        }

        match written {
            // A broken pipe is fine, since the plugin may exit without reading all of its input.
            Err(error) if error.kind() != io::ErrorKind::BrokenPipe => Err(io_error(error)),
            _ => Ok(output.stdout),
        }
    }

    fn parse_error(&self, stdout: &[u8], status: &str) -> CniError {
        match serde_json::from_slice(stdout) {
            Ok(PluginError { code, msg, details }) => CniError::from_parts(code, msg, details),
            Err(_) => {
                let message = format!("the plugin {} failed", self.program.display());
                CniError::new(ErrorCode::Ipam, message)
                    .with_details(format!("{status}; its output is not a valid CNI error"))
            }
        }
    }
}

/// Returns the addresses in a plugin's result, of which at least one is IPv4.
pub(super) fn addresses(result: &[u8]) -> Result<Vec<IpAddr>, String> {
    let PluginResult { ips } = serde_json::from_slice(result).map_err(|error| error.to_string())?;
    let mut addresses = Vec::new();
    for Allocation { address } in ips {
        let ip = address.split_once('/').map_or(address.as_str(), |(ip, _)| ip);
        let ip: IpAddr = ip.parse().map_err(|_| format!("invalid address {address:?}"))?;
        addresses.push(ip);
    }

    if !addresses.iter().any(IpAddr::is_ipv4) {
        return Err("a workload needs an IPv4 address: configure an IPv4 subnet for the IPAM plugin".to_owned());
    }

    Ok(addresses)
}
