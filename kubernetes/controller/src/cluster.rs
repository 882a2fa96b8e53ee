//! The objects that a reconciliation reads.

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

use crate::cache::{Cache, Objects, Watches};
use crate::credentials::{StoredSecret, VaultSnapshot};
use crate::pods::PodInfo;
use crate::sockets::policy::EndpointPolicy;

/// The caches that every replica keeps, so that a new leader can start at once.
pub(crate) struct Caches {
    pods: Cache<PodInfo>,
    services: Cache<Service>,
    /// `None` in an installation without the CSI driver.
    endpoint_policies: Option<Cache<EndpointPolicy>>,
    namespaces: Cache<ObjectMeta>,
    nodes: Cache<ObjectMeta>,
    node_configs: Cache<NodeConfig>,
    policies: Cache<Policy>,
    policy_states: Cache<PolicyState>,
    approvals: Cache<Approval>,
    profiles: Cache<SyscallProfile>,
    credentials: Cache<Credential>,
    secrets: Cache<StoredSecret>,
}

/// A snapshot of the [`Caches`].
#[derive(Default)]
pub(crate) struct Cluster {
    pub(crate) pods: Objects<PodInfo>,
    pub(crate) services: Objects<Service>,
    pub(crate) endpoint_policies: Objects<EndpointPolicy>,
    pub(crate) namespaces: Objects<ObjectMeta>,
    pub(crate) nodes: Objects<ObjectMeta>,
    pub(crate) node_configs: Objects<NodeConfig>,
    pub(crate) policies: Objects<Policy>,
    pub(crate) policy_states: Objects<PolicyState>,
    pub(crate) approvals: Objects<Approval>,
    pub(crate) profiles: Objects<SyscallProfile>,
    pub(crate) credentials: Objects<Credential>,
    /// The Secrets of nova's namespace that Credentials can refer to.
    pub(crate) secrets: Objects<StoredSecret>,
    pub(crate) vault: Option<VaultSnapshot>,
}

impl Caches {
    pub(crate) fn start(client: &Client, namespace: &str, has_endpoint_policies: bool, watches: &mut Watches) -> Self {
        let values = Config::default().fields(&format!("type={CREDENTIAL_SECRET_TYPE}"));
        let unfinished = Config::default().fields("status.phase!=Succeeded,status.phase!=Failed");
        Self {
            pods: watches.add(Api::all(client.clone()), unfinished, PodInfo::trim),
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
            self.policy_states.invalidate(),
            self.profiles.invalidate(),
            self.credentials.invalidate(),
            self.secrets.invalidate(),
        );
    }
}

/// Ignores an object that only a finalizer keeps, so that deletion always revokes.
pub(crate) fn unless_deleted<K: Resource>(mut object: K) -> Option<K> {
    if object.meta().deletion_timestamp.is_some() {
        return None;
    }

    object.meta_mut().annotations = None;
    Some(object)
}

fn trim_service(Service { metadata: ObjectMeta { name, namespace, .. }, spec, .. }: Service) -> Option<Service> {
    Some(Service { metadata: ObjectMeta { name, namespace, ..Default::default() }, spec, status: None })
}

fn trim_metadata<K>(object: PartialObjectMeta<K>) -> Option<ObjectMeta> {
    let ObjectMeta { name, uid, labels, .. } = object.metadata;
    Some(ObjectMeta { name, uid, labels, ..Default::default() })
}
