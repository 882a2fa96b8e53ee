//! Where placements come from when no file has them.

use std::path::PathBuf;

use clap::Args;

/// Options of an agent that a controller gives its pods.
#[derive(Debug, Clone, Args)]
pub struct ControllerOptions {
    /// Unix socket of the controller that places pods on this node, instead of --placements.
    #[arg(long, value_name = "SOCKET", requires = "node", conflicts_with = "placements")]
    pub controller: Option<PathBuf>,
    /// User that serves that socket, if it is neither root nor ours: whoever does so decides what runs here.
    #[arg(long, value_name = "UID", requires = "controller")]
    pub controller_uid: Option<u32>,
    /// Label of this node for the controller. May be repeated.
    #[arg(long, value_name = "NAME=VALUE", value_parser = parse_label, requires = "controller")]
    pub node_label: Vec<(String, String)>,
    /// Milliseconds after which a pod that does not serve yet counts as failed for the controller. It goes on trying.
    #[arg(long, value_name = "MS", default_value_t = 120_000)]
    pub start_timeout_ms: u64,
}

fn parse_label(text: &str) -> Result<(String, String), String> {
    match text.split_once('=') {
        Some((name, _)) if name == crate::capability::LABEL => {
            Err(format!("{name} is set by the agent itself, as long as the node can run workloads"))
        }
        Some((name, value)) if !name.is_empty() => Ok((name.to_owned(), value.to_owned())),
        _ => Err("write it as zone=a".to_owned()),
    }
}
