//! Starts the daemon in the background.

use std::fs::File;
use std::process::{Child, Command, Stdio};

use anyhow::Context;

use crate::home::{self, Home};
use crate::{disk, host};

/// The only variables that the daemons inherit. The rest of the environment may hold secrets.
const INHERITED_VARIABLES: [&str; 6] =
    ["NOVA_KERNEL", "NOVA_PATH", "RUST_LOG", "SSL_CERT_FILE", "SSL_CERT_DIR", "TMPDIR"];

/// Starts `nova node run`, with `node/node.log` as its output.
pub fn spawn(home: &Home) -> anyhow::Result<Child> {
    disk::adjust_reserves(home);
    let log = File::options().create(true).append(true).open(home.join("node/node.log"))?;
    let inherited = INHERITED_VARIABLES.into_iter().filter_map(|name| Some((name, std::env::var_os(name)?)));
    let mut command = Command::new(std::env::current_exe()?);
    command.args(["node", "run"]).current_dir("/").env_clear().envs(inherited);
    command.env(home::VARIABLE, home.dir()).env("PATH", std::env::join_paths(host::search_path())?);
    command.stdin(Stdio::null()).stdout(log.try_clone()?).stderr(log).spawn().context("failed to start the node")
}
