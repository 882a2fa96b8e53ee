//! The plugin that gives addresses, called as the specification says: the same variables and the same configuration, another program.

use std::ffi::OsStr;
use std::io::{self, Write};
use std::path::PathBuf;
use std::process::{Command, Stdio};

use serde::Deserialize;

use super::error::{ErrorCode, CniError};

/// An IPAM plugin, ready to be called.
pub(super) struct IpamPlugin<'a> {
    program: PathBuf,
    configuration: &'a [u8],
}

/// What a plugin says when it fails.
#[derive(Deserialize)]
struct PluginError {
    code: u32,
    msg: String,
    #[serde(default)]
    details: String,
}

impl<'a> IpamPlugin<'a> {
    /// Looks for the plugin `name` in the folders of `path`.
    pub(super) fn find(name: &str, path: &OsStr, configuration: &'a [u8]) -> Result<Self, CniError> {
        if name.is_empty() || name.contains('/') || name.starts_with('.') {
            let message = format!("ipam.type {name:?} names no plugin");
            return Err(
                CniError::new(ErrorCode::InvalidConfig, message).with_details(r#"write for instance "ipam": {"type": "host-local", ...}"#)
            );
        }
        let found = std::env::split_paths(path).map(|dir| dir.join(name)).find(|program| program.is_file());
        let program = found.ok_or_else(|| {
            let message = format!("there is no IPAM plugin {name}");
            CniError::new(ErrorCode::InvalidConfig, message).with_details(format!("install it in one of the folders {}", path.display()))
        })?;
        Ok(Self { program, configuration })
    }

    /// Runs it for one command; returns what it answers.
    pub(super) fn call(&self, command: &str) -> Result<Vec<u8>, CniError> {
        let io_error = |error: io::Error| {
            CniError::new(ErrorCode::Io, format!("cannot run the IPAM plugin {}", self.program.display())).with_details(error)
        };
        let mut child = Command::new(&self.program)
            .env("CNI_COMMAND", command)
            .stdin(Stdio::piped())
            .stdout(Stdio::piped())
            .spawn()
            .map_err(io_error)?;
        let written = child.stdin.take().map_or(Ok(()), |mut stdin| stdin.write_all(self.configuration));
        let output = child.wait_with_output().map_err(io_error)?;
        if !output.status.success() {
            return Err(self.parse_error(&output.stdout, &output.status.to_string()));
        }
        match written {
            // It knows enough without reading to the end.
            Err(error) if error.kind() != io::ErrorKind::BrokenPipe => Err(io_error(error)),
            _ => Ok(output.stdout),
        }
    }

    fn parse_error(&self, stdout: &[u8], status: &str) -> CniError {
        match serde_json::from_slice(stdout) {
            Ok(PluginError { code, msg, details }) => CniError::from_parts(code, msg, details),
            Err(_) => {
                let message = format!("the IPAM plugin {} failed", self.program.display());
                CniError::new(ErrorCode::Ipam, message).with_details(format!("{status}; it gave no reason that can be read"))
            }
        }
    }
}
