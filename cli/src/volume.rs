//! `nova volume`. The node agent creates a volume on first use: `NAME.ext4` for microVMs, or `NAME/` for containers.

use std::fs;
use std::os::unix::fs::MetadataExt;
use std::path::PathBuf;

use anyhow::{bail, ensure};
use serde::Serialize;

use crate::home::Home;
use crate::workload::Workload;
use crate::{output, trash};

const DISK_SUFFIX: &str = ".ext4";

#[derive(clap::Subcommand)]
pub(crate) enum VolumeCommand {
    /// List volumes
    Ls {
        /// Print a JSON array
        #[arg(long)]
        json: bool,
    },
    /// Delete volumes and their data
    Rm {
        #[arg(required = true, value_name = "VOLUME")]
        names: Vec<String>,
    },
}

#[derive(Serialize)]
struct Volume {
    name: String,
    path: PathBuf,
    /// The space that a disk occupies on the host. `None` for a directory.
    size_bytes: Option<u64>,
    used_by: Vec<String>,
}

pub(crate) fn run(home: &Home, command: &VolumeCommand) -> anyhow::Result<()> {
    match command {
        VolumeCommand::Ls { json: true } => output::print_json(&list(home)?),
        VolumeCommand::Ls { json: false } => {
            let rows = list(home)?.into_iter().map(|volume| {
                let size = volume.size_bytes.map_or("-".to_owned(), |bytes| indicatif::HumanBytes(bytes).to_string());
                [volume.name, size, volume.used_by.join(", ")]
            });
            output::print(&output::table(["NAME", "SIZE", "USED BY"], rows))
        }
        VolumeCommand::Rm { names } => {
            for name in names {
                let existed = remove(home, name)?;
                ensure!(existed, "no volume {name:?}: see `nova volume ls`");
                output::print(&format!("{name}\n"))?;
            }
            Ok(())
        }
    }
}

pub(crate) fn exists(home: &Home, name: &str) -> anyhow::Result<bool> {
    Ok(list(home)?.iter().any(|volume| volume.name == name))
}

/// Deletes a volume that no workload uses. Returns whether it existed.
pub(crate) fn remove(home: &Home, name: &str) -> anyhow::Result<bool> {
    let lock = home.lock()?;
    let Some(volume) = list(home)?.into_iter().find(|volume| volume.name == name) else { return Ok(false) };
    if let Some(user) = volume.used_by.first() {
        bail!("volume {name} is used by {user}: run `nova rm {user}` first");
    }

    trash::put(home, &volume.path)?;
    drop(lock);

    trash::empty(home);
    Ok(true)
}

/// Returns the disks and directories of a workload's volumes.
pub(crate) fn paths(home: &Home, workload: &Workload) -> Vec<PathBuf> {
    let volumes = list(home).unwrap_or_default().into_iter();
    volumes.filter(|volume| volume.used_by.contains(&workload.name)).map(|volume| volume.path).collect()
}

/// Returns the name of the volume for `-v TARGET`, which is deleted with its workload.
pub(crate) fn anonymous_name(workload: &Workload, index: usize) -> String {
    format!("anonymous-{}-{index}", workload.pod_uid)
}

pub(crate) fn remove_anonymous(home: &Home, workload: &Workload) -> anyhow::Result<()> {
    let names: Vec<String> = (0..workload.guest.mounts.len()).map(|index| anonymous_name(workload, index)).collect();
    for volume in list(home)? {
        if names.contains(&volume.name) {
            trash::put(home, &volume.path)?;
        }
    }

    Ok(())
}

fn list(home: &Home) -> anyhow::Result<Vec<Volume>> {
    let workloads = Workload::with_storage(home)?;
    let mut volumes = Vec::new();
    for entry in fs::read_dir(home.join("volumes")).into_iter().flatten() {
        let entry = entry?;
        let file_name = entry.file_name().to_string_lossy().into_owned();
        let metadata = entry.metadata()?;
        let name = if metadata.is_dir() { Some(file_name.as_str()) } else { file_name.strip_suffix(DISK_SUFFIX) };
        let Some(name) = name.filter(|name| !name.starts_with('.')) else { continue };
        let mounts_it = |workload: &&Workload| workload.guest.mounts.iter().any(|m| m.volume.as_deref() == Some(name));

        volumes.push(Volume {
            name: name.to_owned(),
            path: entry.path(),
            size_bytes: metadata.is_file().then(|| metadata.blocks() * 512),
            used_by: workloads.iter().filter(mounts_it).map(|workload| workload.name.clone()).collect(),
        });
    }

    volumes.sort_by(|a, b| a.name.cmp(&b.name));
    Ok(volumes)
}
