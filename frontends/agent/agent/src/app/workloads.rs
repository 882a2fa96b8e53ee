//! Publishes the addresses in the fleet's workload table, so that supervisors find other nodes without DNS.

use std::convert::Infallible;
use std::path::PathBuf;
use std::sync::Arc;

use nova_daemon::file_watch::{self, FileWatcher, ReadError};
use nova_daemon::report::{Report, decode_utf8};
use nova_model::yaml::MAX_FILE_BYTES;
use nova_model::{DEV_TRUST_DOMAIN, ListedPods};

use crate::cli::RunOptions;
use crate::control::table::EndpointTable;

/// An error loading the workload table.
#[derive(Debug, thiserror::Error)]
pub enum WorkloadTableError {
    #[error(transparent)]
    Read(#[from] ReadError),
    #[error(transparent)]
    Invalid(#[from] Report),
}

/// The watched workload table: `--workloads`, or else the placements file.
pub(crate) struct WorkloadSource {
    path: PathBuf,
    node: String,
    trust_domain: String,
    table: Arc<EndpointTable>,
    watcher: FileWatcher,
    pods: ListedPods,
}

impl WorkloadSource {
    /// Reads the current addresses. Call this before the address table is published.
    ///
    /// Returns `None` if there is no table, or no node name to tell other nodes' rows apart.
    pub(crate) async fn open(
        options: &RunOptions,
        table: &Arc<EndpointTable>,
    ) -> Result<Option<Self>, WorkloadTableError> {
        let Some(path) = options.workloads.clone().or_else(|| options.placements.clone()) else { return Ok(None) };
        let Some(node) = options.node.clone() else { return Ok(None) };

        let trust_domain = options.supervisors.trust_domain.as_deref().unwrap_or(DEV_TRUST_DOMAIN).to_owned();
        let mut source = Self {
            path,
            node,
            trust_domain,
            table: Arc::clone(table),
            watcher: FileWatcher::default(),
            pods: ListedPods::new(),
        };
        source.publish_next().await?;
        Ok(Some(source))
    }

    /// Publishes the addresses after every change to the file.
    pub(crate) async fn run(mut self) -> Infallible {
        loop {
            if let Err(error) = self.publish_next().await {
                tracing::warn!(%error, "failed to load the workload table; keeping the previous addresses");
            }
        }
    }

    async fn publish_next(&mut self) -> Result<(), WorkloadTableError> {
        self.watcher.next(|| file_watch::versions([self.path.clone()])).await;
        let bytes = file_watch::read(&self.path, MAX_FILE_BYTES as u64)?;

        let file = self.path.display().to_string();
        let text = decode_utf8(&file, &bytes)?;
        let (rows, report) = nova_model::parse_all(&file, text, &self.trust_domain);
        if let Some(first) = report.problems.first() {
            if rows.endpoints.is_empty() {
                return Err(report.into());
            }
            tracing::warn!(count = report.problems.len(), %first, "skipped invalid rows of the workload table");
        }

        rows.list_pods(&self.node, !report.is_empty(), &mut self.pods);
        self.table.set_listed_pods(&self.pods);
        Ok(())
    }
}
