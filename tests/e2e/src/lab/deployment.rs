//! The workloads and rules with which a lab node starts.

use super::artifacts::GuestKind;
use super::files::{self, A, B, RULES, WEB, WORKLOADS, Workload, X};
use super::web;

/// The initial contents of a node.
pub struct Deployment {
    /// The workloads that start with the node.
    pub workloads: &'static [Workload],
    /// The workloads that get a DNS record and a SPIRE entry, including those that a scenario places later.
    pub registered: &'static [Workload],
    /// The `endpoints` section of the placements file.
    pub endpoints: String,
    /// The rules file.
    pub rules: &'static str,
    /// Host files for the microVM image, as values of the node agent's `--extra-file`.
    pub image_files: Vec<String>,
    /// Whether the syscall supervisor starts in recording mode.
    pub record_syscalls: bool,
    /// The supervisors' `audit.bytes_per_hour`, unless it is the default.
    pub audit_bytes_per_hour: Option<i64>,
}

impl Deployment {
    /// Returns the three workloads that the scenarios use, with the files for [`web`].
    ///
    /// # Errors
    /// Fails if the guests are microVMs and Python is not installed.
    pub fn standard(kind: GuestKind) -> anyhow::Result<Self> {
        let image_files = match kind {
            GuestKind::Microvm => web::image_files()?,
            GuestKind::Process => Vec::new(),
        };

        Ok(Self {
            workloads: &WORKLOADS,
            registered: &[X, A, B, WEB],
            endpoints: files::endpoints_yaml(kind),
            rules: RULES,
            image_files,
            record_syscalls: false,
            audit_bytes_per_hour: None,
        })
    }
}
