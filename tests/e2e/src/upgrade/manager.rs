//! A minimal service manager for the upgrade script. The script requests an instance start or stop by creating a file,
//! then waits for the file to be removed.

use std::fs;
use std::os::unix::fs::{PermissionsExt, symlink};
use std::path::{Path, PathBuf};
use std::process::Stdio;
use std::time::Duration;

use anyhow::{Context, bail};

use crate::lab::node::LabNode;
use crate::lab::spawn::command;

/// Instance names used by the script.
const INSTANCE_NAMES: [&str; 2] = ["a", "b"];
const POLL_INTERVAL: Duration = Duration::from_millis(20);

/// Installs a copy of `program` for each instance and returns the paths.
pub(super) fn install(run_dir: &Path, program: &Path) -> anyhow::Result<Vec<PathBuf>> {
    fs::create_dir(run_dir.join("requests"))?;

    // Expose the instance directories under the names that the script uses.
    fs::create_dir(run_dir.join("instances"))?;
    symlink("../node", run_dir.join("instances/a"))?;
    symlink("../node-b", run_dir.join("instances/b"))?;

    let install = |name| {
        let path = install_path(run_dir, name);
        fs::create_dir_all(path.parent().context("path has no parent directory")?)?;
        fs::copy(program, &path)?;
        anyhow::Ok(path)
    };
    INSTANCE_NAMES.into_iter().map(install).collect()
}

pub(super) fn make_executable(path: &Path) -> anyhow::Result<()> {
    Ok(fs::set_permissions(path, fs::Permissions::from_mode(0o755))?)
}

fn install_path(run_dir: &Path, name: &str) -> PathBuf {
    run_dir.join("installed").join(name).join("nova-supervisor")
}

/// Runs the upgrade script to completion, serving its start and stop requests.
pub(super) fn upgrade(node: &mut LabNode, script: &Path, program: &Path) -> anyhow::Result<()> {
    let run = node.run_dir.display();
    let request_command = |action: &str| {
        format!("touch {run}/requests/{action}-% && while [ -e {run}/requests/{action}-% ]; do sleep 0.05; done")
    };
    let arguments = [
        ("--config", format!("{run}/instances/%/supervisor.toml")),
        ("--socket", format!("{run}/instances/%/admin.sock")),
        ("--installed", install_path(&node.run_dir, "%").display().to_string()),
        ("--stop", request_command("stop")),
        ("--start", request_command("start")),
        // The script already runs in the node's network namespace.
        ("--within", "env".to_owned()),
    ];

    let argv = [script.display().to_string()]
        .into_iter()
        .chain(arguments.into_iter().flat_map(|(option, value)| [option.to_owned(), value]))
        .chain([program.display().to_string()]);

    let log = node.run_dir.join("logs/upgrade.log");
    let output = fs::File::create(&log)?;
    let mut child = command(node.net.node, argv)?
        .stdin(Stdio::null())
        .stdout(output.try_clone()?)
        .stderr(output)
        .spawn()
        .context("failed to start the upgrade script")?;

    let status = loop {
        if let Some(status) = child.try_wait()? {
            break status;
        }

        if let Err(error) = handle_requests(node) {
            child.kill()?;
            child.wait()?;
            return Err(error);
        }

        std::thread::sleep(POLL_INTERVAL);
    };

    if !status.success() {
        bail!("upgrade script failed with {status}:\n{}", fs::read_to_string(log)?);
    }

    Ok(())
}

fn handle_requests(node: &mut LabNode) -> anyhow::Result<()> {
    for (slot, name) in INSTANCE_NAMES.into_iter().enumerate() {
        let stop = request_file(node, "stop", name);
        let start = request_file(node, "start", name);
        let instance = node.supervisors.get_mut(slot).context("expected two instances")?;
        if stop.exists() {
            instance.stop()?;
            fs::remove_file(stop)?;
        } else if start.exists() {
            instance.start(&install_path(&node.run_dir, name), &node.identities)?;
            fs::remove_file(start)?;
        }
    }
    Ok(())
}

fn request_file(node: &LabNode, action: &str, name: &str) -> PathBuf {
    node.run_dir.join("requests").join(format!("{action}-{name}"))
}
