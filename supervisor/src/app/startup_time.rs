//! Logs the time from process start until all initial endpoints are serving.

use std::sync::Arc;
use std::time::Instant;

use nova_model::State;
use tokio::sync::watch;

use crate::endpoint::EndpointStage;
use crate::endpoint::table::EndpointTable;

/// Waits for the `READY` endpoints of the first snapshot, skipping any that are removed in the meantime.
pub(super) async fn log_time_to_serving(started: Instant, table: Arc<EndpointTable>) {
    table.until_synced().await;
    let stages = ready_stages(&table);
    let endpoints = stages.len();

    for mut stage in stages {
        // Fails when the endpoint is gone.
        let _ = stage.wait_for(|stage| *stage >= EndpointStage::Serving).await;
    }

    let seconds = format!("{:.3}", started.elapsed().as_secs_f64());
    tracing::info!(endpoints, %seconds, "all READY endpoints are serving");
}

/// Returns stage receivers rather than endpoints. Otherwise one app that never becomes healthy would keep all other
/// endpoints in memory, and counted against the shared connection budget.
fn ready_stages(table: &EndpointTable) -> Vec<watch::Receiver<EndpointStage>> {
    let endpoints = table.load();
    let ready = endpoints.iter().filter(|endpoint| endpoint.spec().state == State::Ready);
    ready.map(|endpoint| endpoint.watch_stage()).collect()
}

#[cfg(test)]
mod tests {
    use super::*;
    use crate::endpoint::table::tests::endpoint;

    #[test]
    fn does_not_retain_removed_endpoint() {
        let table = EndpointTable::default();
        let removed = endpoint("a", "10.0.0.1", 3);
        table.insert(&removed);
        let stages = ready_stages(&table);
        table.remove(&removed.spec().pod_uid);
        let weak = removed.weak();
        drop(removed);
        assert!(stages.len() == 1 && weak.upgrade().is_none());
    }
}
