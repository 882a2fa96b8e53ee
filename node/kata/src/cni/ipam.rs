//! The plugin that gives addresses, called as the specification says: the same variables and the same configuration, another program.

use std::ffi::OsStr;
use std::io::{self, Write};
use std::path::PathBuf;
use std::process::{Command, Stdio};

use serde::Deserialize;

use super::error::{Code, Failure};

/// An IPAM plugin, ready to be called.
pub(super) struct Ipam<'a> {
    program: PathBuf,
    configuration: &'a [u8],
}

/// What a plugin says when it fails.
#[derive(Deserialize)]
struct Reported {
    code: u32,
    msg: String,
    #[serde(default)]
    details: String,
}

impl<'a> Ipam<'a> {
    /// Looks for the plugin `name` in the folders of `path`.
    pub(super) fn find(name: &str, path: &OsStr, configuration: &'a [u8]) -> Result<Self, Failure> {
        if name.is_empty() || name.contains('/') || name.starts_with('.') {
            let what = format!("ipam.type {name:?} names no plugin");
            return Err(
                Failure::new(Code::Network, what).with(r#"write for instance "ipam": {"type": "host-local", ...}"#)
            );
        }
        let found = std::env::split_paths(path).map(|folder| folder.join(name)).find(|program| program.is_file());
        let program = found.ok_or_else(|| {
            let what = format!("there is no IPAM plugin {name}");
            Failure::new(Code::Network, what).with(format!("install it in one of the folders {}", path.display()))
        })?;
        Ok(Self { program, configuration })
    }

    /// Runs it for one command; returns what it answers.
    pub(super) fn call(&self, command: &str) -> Result<Vec<u8>, Failure> {
        let broken = |error: io::Error| {
            Failure::new(Code::Io, format!("cannot run the IPAM plugin {}", self.program.display())).with(error)
        };
        let mut child = Command::new(&self.program)
            .env("CNI_COMMAND", command)
            .stdin(Stdio::piped())
            .stdout(Stdio::piped())
            .spawn()
            .map_err(broken)?;
        let written = child.stdin.take().map_or(Ok(()), |mut stdin| stdin.write_all(self.configuration));
        let output = child.wait_with_output().map_err(broken)?;
        if !output.status.success() {
            return Err(self.reported(&output.stdout, &output.status.to_string()));
        }
        match written {
            // It knows enough without reading to the end.
            Err(error) if error.kind() != io::ErrorKind::BrokenPipe => Err(broken(error)),
            _ => Ok(output.stdout),
        }
    }

    fn reported(&self, stdout: &[u8], status: &str) -> Failure {
        match serde_json::from_slice(stdout) {
            Ok(Reported { code, msg, details }) => Failure::of_other(code, msg, details),
            Err(_) => {
                let what = format!("the IPAM plugin {} failed", self.program.display());
                Failure::new(Code::Ipam, what).with(format!("{status}; it gave no reason that can be read"))
            }
        }
    }
}
