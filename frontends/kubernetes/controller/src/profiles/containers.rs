//! Decides for each container whether it starts under a profile, recorded, unconfined, or not at all.

use std::collections::{BTreeMap, HashMap};
use std::sync::Arc;

use kube::ResourceExt;
use kube::api::ObjectMeta;
use nova_kube_api::names::{RECORD_SYSCALLS_LABEL, REQUIRE_PROFILES_LABEL, STRICT_LABEL};
use nova_kube_api::node_config::NodeConfigSpec;
use nova_kube_api::syscall_profile::{Confinement, SyscallProfile, pinned_digest};

use crate::cache::{Objects, in_namespace};
use crate::pods::{ContainerInfo, PodInfo};

const RECORDING: &str = "its syscalls are being recorded; `nova profile propose` prints its SyscallProfile";

/// The profiles that apply in one namespace, by ServiceAccount and then by image digest.
pub(crate) struct ProfileIndex<'a>(HashMap<&'a str, BTreeMap<&'a str, &'a Arc<SyscallProfile>>>);

/// The treatment of containers that have no profile, as their namespace sets it.
#[derive(Clone, Copy, PartialEq, Eq)]
enum Unprofiled {
    Run,
    Record,
    Refuse,
}

impl<'a> ProfileIndex<'a> {
    /// Of several profiles for one ServiceAccount and image, the oldest applies.
    pub(crate) fn new(profiles: &'a Objects<SyscallProfile>, namespace: &'a str) -> Self {
        let mut index: HashMap<_, BTreeMap<_, _>> = HashMap::new();
        for profile in in_namespace(profiles, namespace) {
            let images = index.entry(profile.spec.service_account.as_str()).or_default();
            let oldest = images.entry(profile.spec.image.as_str()).or_insert(profile);
            if profile.creation_timestamp() < oldest.creation_timestamp() {
                *oldest = profile;
            }
        }

        Self(index)
    }

    pub(super) fn get(&self, account: &str, image: &str) -> Option<&'a Arc<SyscallProfile>> {
        self.0.get(account)?.get(image).copied()
    }

    /// Completes the entry of `pod` in `spec`, and adds its profiles. `live` is the spec that the node has now.
    pub(crate) fn fill(
        &self,
        pod: &PodInfo,
        namespace: Option<&ObjectMeta>,
        live: Option<&NodeConfigSpec>,
        spec: &mut NodeConfigSpec,
    ) {
        // A namespace that the cache lacks is new, and may have the label.
        let is_required = namespace.is_none_or(requires_profiles);
        let previous = live.and_then(|live| live.pods.get(&pod.uid)).map(|pod| &pod.containers);
        let was_confined = previous.is_some_and(|previous| previous.values().any(|last| last.confined));
        let was_recorded = previous.is_some_and(|previous| previous.values().any(|last| last.recorded));
        let has_profiles = self.0.contains_key(pod.service_account.as_str());
        let is_marked = namespace.is_some_and(|namespace| has_label(namespace, RECORD_SYSCALLS_LABEL));
        if !(is_required || is_marked || has_profiles || was_confined || was_recorded) {
            return;
        }

        // Recording needs a forwarder, which a pod gets only when it starts.
        let unprofiled = match (is_required, is_marked && (previous.is_none() || was_recorded)) {
            (true, _) => Unprofiled::Refuse,
            (false, true) => Unprofiled::Record,
            (false, false) => Unprofiled::Run,
        };

        let Some(entry) = spec.pods.get_mut(&pod.uid) else { return };
        for container in &pod.containers {
            let digest = pinned_digest(&container.image);
            let profile = digest.as_ref().and_then(|digest| self.get(&pod.service_account, digest.as_str()));
            if let Some(profile) = profile
                && let Some(signed) = signed(profile)
            {
                let hex = profile.spec.image.trim_start_matches("sha256:");
                let name = format!("{}.{}.{hex}", pod.namespace, entry.endpoint.workload_id);
                spec.syscall_profiles.entry(name).or_insert_with(|| signed.clone());
            }

            let confinement = confine(container, profile.map(Arc::as_ref), unprofiled, previous);
            if let Some(digest) = digest.filter(|_| confinement.recorded) {
                entry.endpoint.recorded_images.insert(digest);
            }

            // A refused container will need the forwarder once its profile is in force.
            let has_forwarder = confinement.confined || confinement.recorded || confinement.refusal.is_some();
            entry.endpoint.container_profiles |= has_forwarder;
            entry.containers.insert(container.name.clone(), confinement);
        }

        // The node decides by image, and a container whose profile was deleted must stay denied.
        let confined = entry.containers.values().filter(|container| container.confined);
        for digest in confined.filter_map(|container| pinned_digest(&container.image)) {
            entry.endpoint.recorded_images.remove(&digest);
        }
    }
}

fn requires_profiles(namespace: &ObjectMeta) -> bool {
    has_label(namespace, REQUIRE_PROFILES_LABEL) || has_label(namespace, STRICT_LABEL)
}

fn has_label(namespace: &ObjectMeta, label: &str) -> bool {
    namespace.labels.as_ref().and_then(|labels| labels.get(label)).is_some_and(|value| value == "true")
}

/// `previous` holds the last decisions about the pod's containers, or is `None` for a pod that is new to its node.
fn confine(
    container: &ContainerInfo,
    profile: Option<&SyscallProfile>,
    unprofiled: Unprofiled,
    previous: Option<&BTreeMap<String, Confinement>>,
) -> Confinement {
    let name = &container.name;
    let image = container.image.clone();

    let last = previous.and_then(|previous| previous.get(name));
    let confined = profile.and_then(signed).is_some() || last.is_some_and(|last| last.confined);
    let obstacle = find_obstacle(container, profile);

    // A running container keeps the filter for recording, under which it would be denied nearly everything.
    let last = last.filter(|last| last.image == image);
    let was_recorded = last.is_some_and(|last| last.recorded);

    if !(confined || unprofiled == Unprofiled::Refuse || profile.is_some()) {
        let recorded = was_recorded || (unprofiled == Unprofiled::Record && pinned_digest(&image).is_some());
        let cause = if recorded { Some(RECORDING.to_owned()) } else { obstacle };
        let warning = cause.map(|cause| format!("container {name} runs unconfined, because {cause}"));
        return Confinement { image, confined, recorded, refusal: None, warning };
    }

    let was_free = |last: &Confinement| !last.confined && last.refusal.is_none();
    let warning = if last.is_some_and(was_free) || previous.is_some_and(BTreeMap::is_empty) {
        Some(format!("container {name} may have started unconfined, before it needed a profile; recreate the pod"))
    } else {
        last.and_then(|last| last.warning.clone())
    };

    let refusal = obstacle.map(|obstacle| format!("container {name} needs a syscall profile, but {obstacle}"));
    Confinement { image, confined, recorded: was_recorded && !confined, refusal, warning }
}

/// Returns the reason why no profile can confine the container, with a remedy.
fn find_obstacle(container: &ContainerInfo, profile: Option<&SyscallProfile>) -> Option<String> {
    match (pinned_digest(&container.image), profile) {
        (None, _) => Some("its image is not pinned by digest; write it as NAME@sha256:...".to_owned()),
        (Some(digest), None) => Some(format!(
            "its ServiceAccount has no SyscallProfile for {digest}; record a new pod, and create one with \
             `nova profile propose`"
        )),
        (_, Some(profile)) if signed(profile).is_none() => {
            Some(format!("it is not in force yet; see `kubectl describe syscallprofile {}`", profile.name_any()))
        }
        // The webhook adds the shim only at creation, and the image can change later.
        _ if container.has_unconfined_command => {
            Some("a probe or hook would run without it; recreate the pod".to_owned())
        }
        _ => None,
    }
}

fn signed(profile: &SyscallProfile) -> Option<&String> {
    profile.status.as_ref()?.signed.as_ref()
}
