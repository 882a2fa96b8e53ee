//! The contribution of one namespace to one node. The namespace's own job prepares it, so that the node's job, for
//! which other namespaces wait, has a bounded amount of work.

use std::collections::{BTreeMap, BTreeSet};
use std::sync::Arc;

use nova_kube_api::node_config::{NodeConfigSpec, NodePod};
use nova_policy::publish::PublishError;
use serde::Serialize;

use super::bundles::{BundleSigner, Fragment, SignedBundle};
use crate::pods::{Member, PodInfo};

/// Maximum size of a spec as JSON. etcd accepts 1.5 MiB, and the status and the rejected pods need room too.
pub(super) const MAX_SPEC_BYTES: usize = 1 << 20;

/// The shares of a node by namespace, or those of a namespace by node.
pub(super) type Shares = BTreeMap<String, Arc<Share>>;

#[derive(Default, PartialEq)]
pub(super) struct Share {
    pub(super) members: Vec<(Arc<PodInfo>, NodePod)>,
    /// The reason for each pod that cannot run, by UID.
    pub(super) rejected: BTreeMap<String, String>,
    /// `None` if there are no members, or if the data is too large.
    pub(super) fragment: Option<Arc<Fragment>>,
    /// The [terms](crate::credentials::Credentials::terms) with which the fragment was compiled. Empty while the node
    /// keeps older dedicated bundles, whose terms are unknown.
    pub(super) credential_terms: Arc<BTreeSet<String>>,
    /// The workloads with a dedicated supervisor, as `TENANT/NAME`.
    pub(super) dedicated: BTreeSet<String>,
    /// Their bundles. Until a new leader has checked them, the node keeps those that it has.
    pub(super) bundles: Option<BTreeMap<String, SignedBundle>>,
    /// The approximate number of bytes that the members and bundles take in a NodeConfig.
    size: usize,
}

impl Share {
    pub(super) fn add_member(&mut self, member: &Member) {
        let containers: Vec<_> = member.pod.containers.iter().map(|it| [&it.name, &it.image]).collect();
        self.size += stored_size(&(&member.spec, containers)).unwrap_or(MAX_SPEC_BYTES);

        if member.is_dedicated() {
            self.dedicated.insert(member.variant.workload().key().to_string());
        }

        let entry = NodePod {
            name: member.pod.name.clone(),
            runtime_class: member.pod.runtime_class.clone(),
            endpoint: member.spec.clone(),
            loopback_ports: member.variant.ports.iter().filter(|port| port.loopback).map(|port| port.number).collect(),
            ..NodePod::default()
        };
        self.members.push((Arc::clone(&member.pod), entry));
    }

    /// Returns whether no NodeConfig could hold this share.
    pub(super) fn is_oversized(&self) -> bool {
        self.size > MAX_SPEC_BYTES || (self.fragment.is_none() && !self.members.is_empty())
    }

    /// Returns whether the node keeps its dedicated bundles, which may have older rules than the fragment.
    pub(super) fn lacks_bundles(&self) -> bool {
        self.bundles.is_none() && !self.dedicated.is_empty()
    }

    /// Sets the dedicated bundles, and signs those that are not current in the `last` share or the `live` spec.
    pub(super) fn sign(
        &mut self,
        signer: &BundleSigner<'_>,
        last: Option<&Self>,
        live: Option<&NodeConfigSpec>,
    ) -> Result<(), PublishError> {
        let mut bundles = BTreeMap::new();
        let is_unchanged = last.is_some_and(|last| last.fragment == self.fragment);
        let mut decoded = None;

        for workload in &self.dedicated {
            let Some(fragment) = self.fragment.as_ref().filter(|_| !self.is_oversized()) else { break };
            let published = live.and_then(|live| SignedBundle::dedicated(live, workload));
            let signed = last.and_then(|last| last.bundles.as_ref()?.get(workload));

            let bundle = match SignedBundle::newest(published, signed.cloned()) {
                Some(newest) if is_unchanged && signed == Some(&newest) && signer.is_fresh(&newest) => newest,
                newest => {
                    let data = match &mut decoded {
                        Some(data) => data,
                        empty => empty.insert(signer.merge(&[fragment])?),
                    };
                    signer.dedicated(&data.clone().restrict_to(workload), newest)?
                }
            };

            self.size += stored_size(&bundle.archive)?;
            bundles.insert(workload.clone(), bundle);
        }

        self.bundles = Some(bundles);
        Ok(())
    }
}

/// Returns the size of `value` in etcd. The API server's JSON encoder escapes five characters that ours does not.
pub(super) fn stored_size(value: &impl Serialize) -> serde_json::Result<usize> {
    let json = serde_json::to_string(value)?;
    // A search for a single character uses memchr.
    let counts = ['<', '>', '&', '\u{2028}', '\u{2029}'].map(|escaped| json.matches(escaped).count());
    Ok(json.len() + 5 * counts.iter().sum::<usize>())
}
