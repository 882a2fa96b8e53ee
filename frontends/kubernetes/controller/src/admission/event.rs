//! Checks that an agent reports only about the pods of its own node, since `nova allow` turns its Events into rules.
//!
//! The admission policy `nova-agents` ties `reportingInstance` to the agent's token, and `nova-events` keeps all other
//! clients, such as kubelets, from writing these Events.

use std::sync::Arc;

use k8s_openapi::api::events::v1::Event;
use kube::runtime::watcher::Config;
use kube::{Api, Client, ResourceExt};
use nova_audit::{RECORD_ANNOTATION, Record};
use nova_kube_api::names::workload_id;

use crate::cache::{Cache, Watches};
use crate::pods::PodInfo;
use crate::rejection::{RejectReason, ValidationError};

/// The cluster's pods. They come from caches, because anyone can call the webhook and must not load the API server.
pub struct PodDirectory {
    unfinished: Cache<PodInfo>,
    /// The last call of a Job may be reported after its pod has finished.
    finished: Cache<PodInfo>,
}

impl PodDirectory {
    pub(crate) fn start(client: &Client, unfinished: Cache<PodInfo>, watches: &mut Watches) -> Self {
        let config = Config::default().fields("status.phase!=Pending,status.phase!=Running");
        let finished = watches.add(Api::all(client.clone()), config, |pod| PodInfo::trim(pod).filter(PodInfo::is_nova));
        Self { unfinished, finished }
    }

    /// Has one error for all cases, so that it discloses nothing about other pods.
    pub(super) fn check(&self, event: &Event) -> Result<(), ValidationError> {
        if self.find(event).is_some_and(|pod| is_reported_by_own_node(event, &pod)) {
            return Ok(());
        }

        let message = "an agent may report only about the nova pods of its own node";
        Err(ValidationError::new(RejectReason::ForeignPod, message))
    }

    fn find(&self, event: &Event) -> Option<Arc<PodInfo>> {
        let regarding = event.regarding.as_ref()?;
        let key = (regarding.namespace.clone()?, regarding.name.clone()?);
        let mut pods = [&self.unfinished, &self.finished].into_iter().filter_map(|pods| pods.get()?.get(&key).cloned());
        pods.find(|pod| pod.is_nova() && regarding.uid.as_ref() == Some(&pod.uid))
    }
}

fn is_reported_by_own_node(event: &Event, pod: &PodInfo) -> bool {
    if event.reporting_instance.as_ref() != Some(&pod.node) {
        return false;
    }

    let Some(line) = event.annotations().get(RECORD_ANNOTATION) else { return true };
    let Ok(record) = Record::parse(line) else { return false };

    let workload = workload_id(&pod.service_account);
    record.tenant() == pod.namespace && record.workload() == workload && record.pod_uid() == pod.uid
}
