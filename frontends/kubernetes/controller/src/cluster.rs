//! The objects that a reconciliation reads.

use std::collections::BTreeSet;

use k8s_openapi::api::core::v1::{Namespace, Node, Service};
use kube::api::{ObjectMeta, PartialObjectMeta};
use kube::runtime::watcher::Config;
use kube::{Api, Client, Resource};
use nova_kube_api::approval::Approval;
use nova_kube_api::credential::Credential;
use nova_kube_api::names::CREDENTIAL_SECRET_TYPE;
use nova_kube_api::node_config::NodeConfig;
use nova_kube_api::policy::{Policy, PolicyState};
use nova_kube_api::syscall_profile::SyscallProfile;

use crate::cache::{Cache, Objects, Watches, by_name, changed_keys, in_namespace};
use crate::ceilings::ScopedCeiling;
use crate::credentials::{StoredSecret, VaultSnapshot};
use crate::pods::PodInfo;
use crate::sockets::policy::EndpointPolicy;

/// The caches that every replica keeps, so that a new leader can start at once.
pub(crate) struct Caches {
    pub(crate) pods: Cache<PodInfo>,
    services: Cache<Service>,
    /// `None` in an installation without the CSI driver.
    endpoint_policies: Option<Cache<EndpointPolicy>>,
    namespaces: Cache<ObjectMeta>,
    pub(crate) nodes: Cache<ObjectMeta>,
    node_configs: Cache<NodeConfig>,
    policies: Cache<Policy>,
    ceilings: Cache<ScopedCeiling>,
    policy_states: Cache<PolicyState>,
    approvals: Cache<Approval>,
    profiles: Cache<SyscallProfile>,
    credentials: Cache<Credential>,
    secrets: Cache<StoredSecret>,
}

/// A snapshot of the [`Caches`].
#[derive(Clone, Default)]
pub(crate) struct Cluster {
    pub(crate) pods: Objects<PodInfo>,
    pub(crate) services: Objects<Service>,
    pub(crate) endpoint_policies: Objects<EndpointPolicy>,
    pub(crate) namespaces: Objects<ObjectMeta>,
    pub(crate) nodes: Objects<ObjectMeta>,
    pub(crate) node_configs: Objects<NodeConfig>,
    pub(crate) policies: Objects<Policy>,
    pub(crate) ceilings: Objects<ScopedCeiling>,
    pub(crate) policy_states: Objects<PolicyState>,
    pub(crate) approvals: Objects<Approval>,
    pub(crate) profiles: Objects<SyscallProfile>,
    pub(crate) credentials: Objects<Credential>,
    /// The Secrets of nova's namespace that Credentials can refer to.
    pub(crate) secrets: Objects<StoredSecret>,
    pub(crate) vault: Option<VaultSnapshot>,
}

/// The parts of the cluster that differ between two snapshots.
#[derive(Default)]
pub(crate) struct Changes {
    /// The namespaces that must be compiled again.
    pub(crate) namespaces: BTreeSet<String>,
    /// The namespaces with a changed object that goes into their nodes' NodeConfigs without being compiled.
    pub(crate) node_inputs: BTreeSet<String>,
    pub(crate) nodes: BTreeSet<String>,
}

impl Cluster {
    /// Compares two snapshots, apart from the Credentials and their values.
    pub(crate) fn changes_since(&self, last: &Self) -> Changes {
        // Exhaustive, so that a new kind cannot be forgotten.
        #[rustfmt::skip]
        let Self {
            pods, services, namespaces, nodes, node_configs, policies, policy_states, approvals, profiles,
            ceilings, endpoint_policies, credentials: _, secrets: _, vault: _,
        } = self;

        let mut changes = Changes::default();
        changes.namespaces.extend(changed_scopes(&last.pods, pods));
        changes.namespaces.extend(changed_scopes(&last.services, services));
        changes.namespaces.extend(changed_scopes(&last.endpoint_policies, endpoint_policies));
        changes.namespaces.extend(changed_scopes(&last.policies, policies));
        changes.namespaces.extend(changed_scopes(&last.policy_states, policy_states));
        changes.namespaces.extend(changed_scopes(&last.approvals, approvals));
        changes.node_inputs.extend(changed_scopes(&last.namespaces, namespaces));
        changes.node_inputs.extend(changed_scopes(&last.profiles, profiles));
        changes.nodes.extend(changed_scopes(&last.nodes, nodes));
        changes.nodes.extend(changed_scopes(&last.node_configs, node_configs));

        if !changed_keys(&last.ceilings, ceilings).is_empty() {
            let keys = pods.keys().chain(policies.keys());
            changes.namespaces.extend(keys.map(|(namespace, _)| namespace.clone()));
        }
        changes
    }

    /// Returns whether a namespace exists. The caches are independent, so its objects count too.
    pub(crate) fn has_namespace(&self, name: &str) -> bool {
        by_name(&self.namespaces, name).is_some()
            || in_namespace(&self.pods, name).next().is_some()
            || in_namespace(&self.services, name).next().is_some()
            || in_namespace(&self.policies, name).next().is_some()
    }
}

impl Caches {
    pub(crate) fn start(client: &Client, namespace: &str, has_endpoint_policies: bool, watches: &mut Watches) -> Self {
        let values = Config::default().fields(&format!("type={CREDENTIAL_SECRET_TYPE}"));
        Self {
            pods: watches.add(Api::all(client.clone()), unfinished_pods(), PodInfo::trim),
            services: watches.add(Api::all(client.clone()), Config::default(), trim_service),
            endpoint_policies: if has_endpoint_policies {
                Some(watches.add(Api::all(client.clone()), Config::default(), unless_deleted))
            } else {
                None
            },
            namespaces: watches.add(Api::all(client.clone()), Config::default(), trim_metadata::<Namespace>),
            nodes: watches.add(Api::all(client.clone()), Config::default(), trim_metadata::<Node>),
            node_configs: watches.add(Api::all(client.clone()), Config::default().page_size(50), Some),
            policies: watches.add(Api::all(client.clone()), Config::default(), unless_deleted),
            ceilings: watches
                .add(Api::all(client.clone()), Config::default(), |it| Some(ScopedCeiling::or_closed(&it))),
            policy_states: watches.add(Api::all(client.clone()), Config::default(), Some),
            profiles: watches.add(Api::all(client.clone()), Config::default(), unless_deleted),
            approvals: watches.add(Api::all(client.clone()), Config::default(), unless_deleted),
            credentials: watches.add(Api::all(client.clone()), Config::default(), unless_deleted),
            secrets: watches.add(Api::namespaced(client.clone(), namespace), values, |secret| {
                StoredSecret::from_secret(unless_deleted(secret)?)
            }),
        }
    }

    /// Returns a snapshot, or `None` if any cache is unsynced.
    pub(crate) fn snapshot(&self) -> Option<Cluster> {
        Some(Cluster {
            pods: self.pods.get()?,
            services: self.services.get()?,
            endpoint_policies: match &self.endpoint_policies {
                Some(cache) => cache.get()?,
                None => Objects::default(),
            },
            namespaces: self.namespaces.get()?,
            nodes: self.nodes.get()?,
            node_configs: self.node_configs.get()?,
            policies: self.policies.get()?,
            ceilings: self.ceilings.get()?,
            policy_states: self.policy_states.get()?,
            approvals: self.approvals.get()?,
            profiles: self.profiles.get()?,
            credentials: self.credentials.get()?,
            secrets: self.secrets.get()?,
            vault: None,
        })
    }

    /// Lists the rules again. A watch may lag, and a new leader must know every revocation that its predecessor knew.
    pub(crate) async fn refresh_rules(&self) {
        tokio::join!(
            self.policies.invalidate(),
            self.ceilings.invalidate(),
            self.namespaces.invalidate(),
            self.policy_states.invalidate(),
            self.profiles.invalidate(),
            self.credentials.invalidate(),
            self.secrets.invalidate(),
        );
    }
}

pub(crate) fn unfinished_pods() -> Config {
    Config::default().fields("status.phase!=Succeeded,status.phase!=Failed")
}

/// Ignores an object that only a finalizer keeps, so that deletion always revokes.
pub(crate) fn unless_deleted<K: Resource>(mut object: K) -> Option<K> {
    if object.meta().deletion_timestamp.is_some() {
        return None;
    }

    object.meta_mut().annotations = None;
    Some(object)
}

/// Returns the namespace of each changed object, or its name if it is cluster-scoped.
fn changed_scopes<T>(old: &Objects<T>, new: &Objects<T>) -> Vec<String> {
    let keys = changed_keys(old, new).into_iter();
    keys.map(|(namespace, name)| if namespace.is_empty() { name.clone() } else { namespace.clone() }).collect()
}

fn trim_service(Service { metadata: ObjectMeta { name, namespace, .. }, spec, .. }: Service) -> Option<Service> {
    Some(Service { metadata: ObjectMeta { name, namespace, ..Default::default() }, spec, status: None })
}

fn trim_metadata<K>(object: PartialObjectMeta<K>) -> Option<ObjectMeta> {
    let ObjectMeta { name, uid, labels, .. } = object.metadata;
    Some(ObjectMeta { name, uid, labels, ..Default::default() })
}
