//! What a service manager does for the upgrade script: it starts and stops instances on its word. The script leaves an order as a
//! file, and waits until it is gone.

use std::fs;
use std::os::unix::fs::{PermissionsExt, symlink};
use std::path::{Path, PathBuf};
use std::process::Stdio;
use std::time::Duration;

use anyhow::{Context, bail};

use crate::lab::node::Node;
use crate::lab::spawn::command;

/// The instances, as the script calls them.
const NAMES: [&str; 2] = ["a", "b"];
const POLL: Duration = Duration::from_millis(20);

/// Installs a program for each instance; returns where.
pub(super) fn install(run_dir: &Path, program: &Path) -> anyhow::Result<Vec<PathBuf>> {
    fs::create_dir(run_dir.join("orders"))?;
    // The folders of the instances, by these names.
    fs::create_dir(run_dir.join("instances"))?;
    symlink("../node", run_dir.join("instances/a"))?;
    symlink("../node-b", run_dir.join("instances/b"))?;
    let install = |name| {
        let path = installed(run_dir, name);
        fs::create_dir_all(path.parent().context("a folder")?)?;
        fs::copy(program, &path)?;
        anyhow::Ok(path)
    };
    NAMES.into_iter().map(install).collect()
}

pub(super) fn make_executable(path: &Path) -> anyhow::Result<()> {
    Ok(fs::set_permissions(path, fs::Permissions::from_mode(0o755))?)
}

fn installed(run_dir: &Path, name: &str) -> PathBuf {
    run_dir.join("installed").join(name).join("nova-supervisor")
}

/// Runs the script to its end, and does what it orders.
pub(super) fn upgrade(node: &mut Node, script: &Path, program: &Path) -> anyhow::Result<()> {
    let run = node.run.display();
    let order =
        |what: &str| format!("touch {run}/orders/{what}-% && while [ -e {run}/orders/{what}-% ]; do sleep 0.05; done");
    let arguments = [
        ("--config", format!("{run}/instances/%/supervisor.toml")),
        ("--socket", format!("{run}/instances/%/admin.sock")),
        ("--installed", installed(&node.run, "%").display().to_string()),
        ("--stop", order("stop")),
        ("--start", order("start")),
        // The script is in the right namespace already.
        ("--within", "env".to_owned()),
    ];
    let argv = [script.display().to_string()]
        .into_iter()
        .chain(arguments.into_iter().flat_map(|(option, value)| [option.to_owned(), value]))
        .chain([program.display().to_string()]);
    let log = node.run.join("logs/upgrade.log");
    let output = fs::File::create(&log)?;
    let mut running = command(node.net.node, argv)?
        .stdin(Stdio::null())
        .stdout(output.try_clone()?)
        .stderr(output)
        .spawn()
        .context("the upgrade script")?;
    let ended = loop {
        if let Some(status) = running.try_wait()? {
            break status;
        }
        if let Err(error) = obey(node) {
            running.kill()?;
            running.wait()?;
            return Err(error);
        }
        std::thread::sleep(POLL);
    };
    if !ended.success() {
        bail!("the upgrade script ended with {ended}:\n{}", fs::read_to_string(log)?);
    }
    Ok(())
}

fn obey(node: &mut Node) -> anyhow::Result<()> {
    for (slot, name) in NAMES.into_iter().enumerate() {
        let (stop, start) = (order_file(node, "stop", name), order_file(node, "start", name));
        let instance = node.supervisors.get_mut(slot).context("two instances")?;
        if stop.exists() {
            instance.stop()?;
            fs::remove_file(stop)?;
        } else if start.exists() {
            instance.start(&installed(&node.run, name), &node.identities)?;
            fs::remove_file(start)?;
        }
    }
    Ok(())
}

fn order_file(node: &Node, what: &str, name: &str) -> PathBuf {
    node.run.join("orders").join(format!("{what}-{name}"))
}
