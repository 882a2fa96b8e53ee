//! Says once how long it took from the start until everything served that shall serve.

use std::sync::Arc;
use std::time::Instant;

use nova_model::State;
use tokio::sync::watch;

use crate::endpoint::EndpointStage;
use crate::endpoint::table::EndpointTable;

/// Waits for the endpoints of the first snapshot that are READY. One of them that ends meanwhile is waited for no longer.
pub(super) async fn log_time_to_serving(started: Instant, table: Arc<EndpointTable>) {
    table.until_synced().await;
    let stages = ready_stages(&table);
    let endpoints = stages.len();
    for mut stage in stages {
        // Fails when the endpoint is gone.
        let _ = stage.wait_for(|stage| *stage >= EndpointStage::Serving).await;
    }
    let seconds = format!("{:.3}", started.elapsed().as_secs_f64());
    tracing::info!(endpoints, %seconds, "all endpoints that are READY serve");
}

/// Not the endpoints themselves: one whose app never answers would keep all others in memory, and in the count of those that share the
/// process.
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
        let (table, removed) = (EndpointTable::default(), endpoint("a", "10.0.0.1", 3));
        table.insert(&removed);
        let stages = ready_stages(&table);
        table.remove(&removed.spec().pod_uid);
        let weak = removed.weak();
        drop(removed);
        assert!(stages.len() == 1 && weak.upgrade().is_none());
    }
}
