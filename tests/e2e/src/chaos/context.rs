//! State shared by all threads of a chaos run.

use std::sync::atomic::{AtomicU64, Ordering};
use std::sync::{Mutex, MutexGuard, PoisonError};
use std::time::{Duration, Instant};

use anyhow::bail;
use nova_programs::now_ms;
use nova_testkit::pki::Ca;

use super::clients::Journal;
use super::history::FaultHistory;
use super::logs::Delivery;
use super::publisher::Publisher;
use crate::lab::files::{A, Workload};
use crate::lab::identities::{Identities, SvidFiles};
use crate::lab::node::LabNode;

/// SPIFFE ID of the external clients.
const CLIENT_ID: &str = "spiffe://partner/callers";

/// The kind of run.
#[derive(Debug, Clone, Copy, PartialEq, Eq)]
pub(super) enum Mode {
    /// Light load and dense faults, among them kills of the supervisors and the node agent.
    Kill,
    /// Heavy load, and time between the faults. No daemon is killed.
    Soak,
}

/// The shared state of one run.
pub(super) struct ChaosContext<'a> {
    pub(super) node: &'a LabNode,
    pub(super) history: &'a FaultHistory,
    pub(super) publisher: Publisher<'a>,
    pub(super) seed: u64,
    pub(super) mode: Mode,
    /// No new request or fault starts after this time.
    pub(super) deadline: Instant,
    /// PEM certificate and key of the external clients.
    identity: Mutex<String>,
    journal: Mutex<Journal>,
    /// Requests collected from apps, whose own logs are lost when their guests stop.
    deliveries: Mutex<Vec<Delivery>>,
    /// The time of the last collection from service-a.
    collected_ms: AtomicU64,
}

impl<'a> ChaosContext<'a> {
    pub(super) fn new(node: &'a LabNode, history: &'a FaultHistory, seed: u64, duration: Duration, mode: Mode) -> Self {
        Self {
            node,
            history,
            publisher: Publisher::new(node),
            seed,
            mode,
            deadline: Instant::now() + duration,
            identity: Mutex::new(node.partner_ca.issue_pem(Some(CLIENT_ID), None).combined()),
            journal: Mutex::default(),
            deliveries: Mutex::default(),
            collected_ms: AtomicU64::new(0),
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

    /// Returns the results that have not been checked.
    pub(super) fn journal(&self) -> MutexGuard<'_, Journal> {
        self.journal.lock().unwrap_or_else(PoisonError::into_inner)
    }

    /// Collects the requests that the app of `workload` has received. Call it once, before that app stops.
    pub(super) fn collect_app_requests(&self, workload: Workload) -> anyhow::Result<()> {
        let started_ms = now_ms();
        let requests = self.node.guest(workload).requests()?;
        let deliveries: Vec<Delivery> = serde_json::from_value(requests.into())?;

        self.deliveries.lock().unwrap_or_else(PoisonError::into_inner).extend(deliveries);
        if workload.id == A.id {
            self.collected_ms.store(started_ms, Ordering::Release);
        }
        Ok(())
    }

    /// Removes and returns the requests that have been collected.
    pub(super) fn take_deliveries(&self) -> Vec<Delivery> {
        std::mem::take(&mut self.deliveries.lock().unwrap_or_else(PoisonError::into_inner))
    }

    /// Returns the time up to which the requests to service-a have been collected.
    pub(super) fn collected_ms(&self) -> u64 {
        self.collected_ms.load(Ordering::Acquire)
    }
}
