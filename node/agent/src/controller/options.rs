//! Command-line options for the controller connection.

use std::path::PathBuf;

use clap::Args;

/// Options for receiving placements from a controller.
#[derive(Debug, Clone, Args)]
pub struct ControllerOptions {
    /// Controller socket to get placements from, instead of --placements
    #[arg(long, value_name = "SOCKET", requires = "node", conflicts_with = "placements")]
    pub controller: Option<PathBuf>,
    /// UID of the controller, if it is neither root nor the current user
    ///
    /// This user controls which workloads run on the node.
    #[arg(long, value_name = "UID", requires = "controller")]
    pub controller_uid: Option<u32>,
    /// Node label to report to the controller (repeatable)
    #[arg(long, value_name = "NAME=VALUE", value_parser = parse_label, requires = "controller")]
    pub node_label: Vec<(String, String)>,
    /// Time before a pod that is not serving is reported as failed
    ///
    /// The agent keeps trying to start the pod afterwards.
    #[arg(long, value_name = "MS", default_value_t = 120_000)]
    pub start_timeout_ms: u64,
}

fn parse_label(text: &str) -> Result<(String, String), String> {
    match text.split_once('=') {
        Some((name, _)) if name == crate::capability::LABEL => {
            Err(format!("{name} is reserved: the agent sets it while the node can run workloads"))
        }
        Some((name, value)) if !name.is_empty() => Ok((name.to_owned(), value.to_owned())),
        _ => Err("expected NAME=VALUE, such as zone=a".to_owned()),
    }
}
