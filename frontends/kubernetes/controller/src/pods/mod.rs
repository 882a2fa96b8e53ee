//! Translates pods into endpoints: the namespace is the tenant, and the ServiceAccount is the workload.

mod info;
mod ports;
mod probes;
mod services;
mod sockets;
#[cfg(test)]
pub(crate) mod tests;

use std::collections::btree_map::Entry;
use std::collections::{BTreeMap, BTreeSet};
use std::sync::Arc;

use k8s_openapi::api::core::v1::Service;
use nova_kube_api::names::{self, ISOLATION_ANNOTATION, MAX_CONNECTIONS_ANNOTATION, SYNTHETIC_RANGE_ANNOTATION};
use nova_model::spec::{GuestSpec, PodSpec, Validator};
use nova_model::{Placement, TenantSettings};

pub(crate) use self::info::{ContainerInfo, PodInfo};
pub(crate) use self::ports::{PodPort, is_numbered_port_name, numbered_port_name};
pub(crate) use self::services::Services;
pub(crate) use self::sockets::SocketPolicies;
use crate::memo::reuse;

/// Labels that change with every rollout or run, so that rules cannot usefully select them.
const VOLATILE_LABELS: [&str; 5] =
    ["pod-template-hash", "pod-template-generation", "controller-revision-hash", "controller-uid", "job-name"];
const JOB_LABEL_PREFIX: &str = "batch.kubernetes.io/";
/// Stands in for the pod's address, which only its node knows and no rule depends on (RFC 5737).
const PLACEHOLDER_IP: &str = "192.0.2.1";

/// The translated pods of every namespace.
pub(crate) type Workloads = BTreeMap<String, Arc<NamespacePods>>;

/// The scheduled nova pods of one namespace.
#[derive(Default)]
pub(crate) struct NamespacePods {
    pub(crate) members: Vec<Member>,
    /// The pods that cannot run, each with the reason and a remedy.
    pub(crate) rejected: Vec<(Arc<PodInfo>, String)>,
    /// The distinct variants, sorted by workload. Scaling or moving a workload keeps this allocation.
    pub(crate) variants: Arc<Vec<Arc<Variant>>>,
    pub(crate) services: Services,
    pub(crate) sockets: SocketPolicies,
    /// The namespaces that this one's Policies name as callers. Only they may learn about its Services.
    pub(crate) callers: Arc<BTreeSet<String>>,
    pub(crate) settings: Arc<TenantSettings>,
}

/// A pod that can run.
pub(crate) struct Member {
    pub(crate) pod: Arc<PodInfo>,
    /// The endpoint, as its node receives it.
    pub(crate) spec: PodSpec,
    pub(crate) variant: Arc<Variant>,
}

/// The attributes that rules can see, shared by the pods that agree in all of them.
#[derive(PartialEq)]
pub(crate) struct Variant {
    /// A row for the compiler, on a node that does not exist.
    pub(crate) row: Placement,
    pub(crate) ports: Vec<PodPort>,
}

/// The attributes that distinguish the variants of a namespace. They sort by workload first.
#[derive(PartialEq, Eq, PartialOrd, Ord)]
struct VariantKey {
    workload_id: String,
    labels: BTreeMap<String, String>,
    ports: Vec<PodPort>,
}

impl NamespacePods {
    /// Translates the pods of a namespace that has `services`.
    pub(crate) fn new<'a>(
        pods: impl Iterator<Item = &'a Arc<PodInfo>>,
        services: &[&Service],
        mut sockets: SocketPolicies,
        trust_domain: &str,
        previous: &Self,
    ) -> Self {
        let mut members = Vec::new();
        let mut rejected = Vec::new();
        let mut variants = BTreeMap::new();
        let pods: Vec<_> = pods.collect();

        for &pod in pods.iter().filter(|pod| pod.is_nova() && !pod.node.is_empty()) {
            match Member::new(pod, services, &mut sockets, trust_domain, &mut variants) {
                Ok(member) => members.push(member),
                Err(reason) => rejected.push((Arc::clone(pod), reason)),
            }
        }

        let variants = reuse(&previous.variants, variants.into_values().collect());
        Self {
            members,
            rejected,
            variants,
            services: Services::new(&pods, services, &previous.services),
            sockets,
            callers: Arc::default(),
            settings: Arc::default(),
        }
    }

    /// Returns whether the rules of `namespace` may be resolved against these Services.
    pub(crate) fn admits(&self, namespace: &str) -> bool {
        self.settings.audit || self.callers.contains(namespace)
    }
}

impl Member {
    fn new(
        pod: &Arc<PodInfo>,
        services: &[&Service],
        sockets: &mut SocketPolicies,
        trust_domain: &str,
        variants: &mut BTreeMap<VariantKey, Arc<Variant>>,
    ) -> Result<Self, String> {
        let isolation = pod.annotations.get(ISOLATION_ANNOTATION).cloned();
        if isolation.as_deref().is_some_and(|value| !matches!(value, "shared" | "dedicated")) {
            return Err(format!("the annotation {ISOLATION_ANNOTATION} is invalid; set it to shared or dedicated"));
        }

        let ports = ports::derive(pod, services)?;
        let mut spec = PodSpec {
            workload_id: names::workload_id(&pod.service_account),
            tenant: pod.namespace.clone(),
            pod_uid: pod.uid.clone(),
            ports: ports.iter().map(PodPort::spec).collect(),
            probes: pod.containers.iter().flat_map(|container| container.probes.clone()).collect(),
            isolation,
            terminating: pod.is_terminating,
            ..PodSpec::default()
        };
        sockets.apply(pod, &mut spec).map_err(|error| error.message)?;

        if let Some(text) = pod.annotations.get(MAX_CONNECTIONS_ANNOTATION) {
            let limit = nova_model::parse_max_connections(text)
                .map_err(|remedy| format!("the annotation {MAX_CONNECTIONS_ANNOTATION} is invalid; {remedy}"))?;
            spec.limits.insert("max_connections".to_owned(), limit.into());
        }

        if let Some(text) = pod.annotations.get(SYNTHETIC_RANGE_ANNOTATION) {
            let range = text
                .parse()
                .map_err(|error| format!("the annotation {SYNTHETIC_RANGE_ANNOTATION} is invalid: {error}"))?;
            spec.guest = Some(GuestSpec { synthetic_range: Some(range), ..GuestSpec::default() });
        }

        let labels = pod.labels.iter().filter(|(key, _)| is_stable_label(key));
        let labels = labels.map(|(key, value)| (label_text(key), label_text(value))).collect();
        let key = VariantKey { workload_id: spec.workload_id.clone(), labels, ports };

        let variant = match variants.entry(key) {
            Entry::Occupied(entry) => Arc::clone(entry.get()),
            Entry::Vacant(entry) => {
                let variant = Arc::new(Variant::new(&spec, entry.key(), trust_domain)?);
                entry.insert(Arc::clone(&variant));
                variant
            }
        };
        Ok(Self { pod: Arc::clone(pod), spec, variant })
    }

    /// Returns the pod's row in the compiler's table.
    pub(crate) fn row(&self) -> Placement {
        let mut row = Placement { node: Some(self.pod.node.clone()), ..self.variant.row.clone() };
        // The node rejects a pod with any other UID.
        if let Ok(uid) = self.pod.uid.parse() {
            row.endpoint.pod_uid = uid;
        }
        row
    }

    pub(crate) fn is_dedicated(&self) -> bool {
        self.spec.isolation.as_deref() == Some("dedicated")
    }
}

impl Variant {
    fn new(spec: &PodSpec, key: &VariantKey, trust_domain: &str) -> Result<Self, String> {
        let VariantKey { workload_id, labels, ports } = key;
        let spec = PodSpec {
            workload_id: workload_id.clone(),
            tenant: spec.tenant.clone(),
            labels: labels.clone(),
            ports: ports.iter().map(PodPort::spec).collect(),
            pod_uid: "any".to_owned(),
            workload_ip: PLACEHOLDER_IP.to_owned(),
            ..PodSpec::default()
        };

        let row =
            Validator::new(trust_domain).validate(spec).map_err(|error| format!("the pod is invalid: {error}"))?;
        Ok(Self { row: Placement { node: Some(String::new()), spec: PodSpec::default(), ..row }, ports: ports.clone() })
    }

    pub(crate) fn workload(&self) -> &nova_model::Workload {
        &self.row.endpoint.workload
    }
}

pub(crate) fn is_stable_label(key: &str) -> bool {
    !VOLATILE_LABELS.contains(&key) && !key.starts_with(JOB_LABEL_PREFIX)
}

/// Maps the key or value of a Kubernetes label to one that rules accept. Pods and selectors use the same mapping.
pub(crate) fn label_text(text: &str) -> String {
    match text.len() {
        // No Kubernetes label has this value.
        0 => "-".to_owned(),
        1..=63 => text.to_owned(),
        _ => names::hashed_label(text, 63),
    }
}
