//! `nova volume`.

use anyhow::ensure;
use nova_local::home::Home;
use nova_local::records;
use nova_local::volume::{Volume, is_anonymous, list};
use nova_local_api::{CreateVolume, RemoveVolume};

use crate::{node, output};

#[derive(clap::Subcommand)]
pub(crate) enum VolumeCommand {
    /// Create empty volumes, unless they exist
    Create {
        #[arg(required = true, value_name = "VOLUME")]
        names: Vec<String>,
    },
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
    /// Delete the anonymous volumes of removed workloads
    Prune {
        /// Do not ask for confirmation
        #[arg(short, long, visible_short_alias = 'f')]
        yes: bool,
    },
}

pub(crate) fn run(home: &Home, command: &VolumeCommand) -> anyhow::Result<()> {
    match command {
        VolumeCommand::Create { names } => {
            for name in names {
                node::client(home).call(CreateVolume { name: name.clone() })?;
                output::print(&format!("{name}\n"))?;
            }
            Ok(())
        }
        VolumeCommand::Ls { json: true } => output::print_json(&list(home)?),
        VolumeCommand::Prune { yes } => prune(home, *yes),
        VolumeCommand::Ls { json: false } => {
            let rows = list(home)?.into_iter().map(|volume| {
                let size = volume.size_bytes.map_or("-".to_owned(), |bytes| indicatif::HumanBytes(bytes).to_string());
                [volume.name, size, volume.used_by.join(", ")]
            });
            output::print(&output::table(["NAME", "SIZE", "USED BY"], rows))
        }
        VolumeCommand::Rm { names } => {
            for name in names {
                let existed = node::client(home).call(RemoveVolume { name: name.clone() })?;
                ensure!(existed, "no volume {name:?}: see `nova volume ls`");
                output::print(&format!("{name}\n"))?;
            }
            Ok(())
        }
    }
}

fn prune(home: &Home, yes: bool) -> anyhow::Result<()> {
    records::check_intact(home)?;

    let mut unused = list(home)?;
    unused.retain(|volume| is_anonymous(&volume.name) && volume.used_by.is_empty());

    if !yes && !unused.is_empty() {
        output::confirm(&format!("Delete the data of unused anonymous volumes ({})?", unused.len()))?;
    }

    for Volume { name, .. } in unused {
        node::client(home).call(RemoveVolume { name: name.clone() })?;
        output::print(&format!("{name}\n"))?;
    }

    Ok(())
}
