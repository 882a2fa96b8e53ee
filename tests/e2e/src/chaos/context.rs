//! State shared by all threads of a chaos run.

use std::collections::BTreeSet;
use std::sync::{Mutex, MutexGuard, PoisonError};
use std::time::{Duration, Instant};

use anyhow::bail;
use nova_testkit::pki::Ca;
use serde_json::Value;

use super::history::FaultHistory;
use super::publisher::Publisher;
use crate::lab::files::Workload;
use crate::lab::identities::{Identities, SvidFiles};
use crate::lab::node::LabNode;

/// SPIFFE ID of the external clients.
const CLIENT_ID: &str = "spiffe://partner/callers";

/// The shared state of one run.
pub(super) struct ChaosContext<'a> {
    pub(super) node: &'a LabNode,
    pub(super) history: &'a FaultHistory,
    pub(super) publisher: Publisher<'a>,
    pub(super) seed: u64,
    /// Whether the supervisors and the node agent are killed.
    pub(super) kills_daemons: bool,
    /// No new request or fault starts after this time.
    pub(super) deadline: Instant,
    /// PEM certificate and key of the external clients.
    identity: Mutex<String>,
    /// Request paths collected from apps, whose own logs are lost when their guests stop.
    received: Mutex<BTreeSet<String>>,
}

impl<'a> ChaosContext<'a> {
    pub(super) fn new(
        node: &'a LabNode,
        history: &'a FaultHistory,
        seed: u64,
        duration: Duration,
        kills_daemons: bool,
    ) -> Self {
        Self {
            node,
            history,
            publisher: Publisher::new(node),
            seed,
            kills_daemons,
            deadline: Instant::now() + duration,
            identity: Mutex::new(node.partner_ca.issue_pem(Some(CLIENT_ID), None).combined()),
            received: Mutex::default(),
        }
    }

    /// Returns the current identity of the external clients.
    pub(super) fn identity(&self) -> String {
        self.identity.lock().unwrap_or_else(PoisonError::into_inner).clone()
    }

    /// Returns the SVIDs of the workloads.
    pub(super) fn svids(&self) -> anyhow::Result<&SvidFiles> {
        let Identities::Files(svids) = &self.node.identities else { bail!("chaos requires file-based SVIDs") };
        Ok(svids)
    }

    /// Moves the external clients to a new CA and stops trusting the previous one.
    pub(super) fn rotate_client_ca(&self) -> anyhow::Result<()> {
        let ca = Ca::permanent("lab partner CA", Some("partner"));
        self.publisher.set_partner_ca(&ca)?;
        *self.identity.lock().unwrap_or_else(PoisonError::into_inner) = ca.issue_pem(Some(CLIENT_ID), None).combined();
        Ok(())
    }

    /// Collects the request paths that the app of `workload` has received so far.
    pub(super) fn collect_app_requests(&self, workload: Workload) -> anyhow::Result<()> {
        let paths = request_paths(&self.node.guest(workload).requests()?);
        self.received().extend(paths);
        Ok(())
    }

    /// Returns the request paths collected so far.
    pub(super) fn received(&self) -> MutexGuard<'_, BTreeSet<String>> {
        self.received.lock().unwrap_or_else(PoisonError::into_inner)
    }
}

/// Returns the paths of the recorded requests.
pub(super) fn request_paths(records: &[Value]) -> BTreeSet<String> {
    records.iter().filter_map(|record| record["target"].as_str().map(str::to_owned)).collect()
}
