//! Decides for each container whether it starts under a profile, unconfined, or not at all.

use std::collections::{BTreeMap, HashMap};
use std::sync::Arc;

use kube::ResourceExt;
use kube::api::ObjectMeta;
use nova_kube_api::names::{REQUIRE_PROFILES_LABEL, STRICT_LABEL};
use nova_kube_api::node_config::NodeConfigSpec;
use nova_kube_api::syscall_profile::{Confinement, SyscallProfile, pinned_digest};

use crate::cache::{Objects, in_namespace};
use crate::pods::{ContainerInfo, PodInfo};

/// The profiles that apply in one namespace, by ServiceAccount and then by image digest.
pub(crate) struct ProfileIndex<'a>(HashMap<&'a str, BTreeMap<&'a str, &'a Arc<SyscallProfile>>>);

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
        let has_profiles = self.0.contains_key(pod.service_account.as_str());
        if !(is_required || has_profiles || was_confined) {
            return;
        }

        let Some(entry) = spec.pods.get_mut(&pod.uid) else { return };
        for container in &pod.containers {
            let digest = pinned_digest(&container.image);
            let profile = digest.and_then(|digest| self.get(&pod.service_account, digest.as_str()));
            if let Some(profile) = profile
                && let Some(signed) = signed(profile)
            {
                let hex = profile.spec.image.trim_start_matches("sha256:");
                let name = format!("{}.{}.{hex}", pod.namespace, entry.endpoint.workload_id);
                spec.syscall_profiles.entry(name).or_insert_with(|| signed.clone());
            }

            let confinement = confine(container, profile.map(Arc::as_ref), is_required, previous);
            // A refused container will need the forwarder once its profile is in force.
            entry.endpoint.container_profiles |= confinement.confined || confinement.refusal.is_some();
            entry.containers.insert(container.name.clone(), confinement);
        }
    }
}

fn requires_profiles(namespace: &ObjectMeta) -> bool {
    let Some(labels) = &namespace.labels else { return false };
    [REQUIRE_PROFILES_LABEL, STRICT_LABEL]
        .into_iter()
        .filter_map(|label| labels.get(label))
        .any(|value| value == "true")
}

/// `previous` holds the last decisions about the pod's containers, or is `None` for a pod that is new to its node.
fn confine(
    container: &ContainerInfo,
    profile: Option<&SyscallProfile>,
    is_required: bool,
    previous: Option<&BTreeMap<String, Confinement>>,
) -> Confinement {
    let name = &container.name;
    let image = container.image.clone();

    let last = previous.and_then(|previous| previous.get(name));
    let confined = profile.and_then(signed).is_some() || last.is_some_and(|last| last.confined);
    let obstacle = find_obstacle(container, profile);
    if !(confined || is_required || profile.is_some()) {
        let warning = obstacle.map(|obstacle| format!("container {name} runs unconfined, because {obstacle}"));
        return Confinement { image, confined, refusal: None, warning };
    }

    let last = last.filter(|last| last.image == image);
    let was_free = |last: &Confinement| !last.confined && last.refusal.is_none();
    let warning = if last.is_some_and(was_free) || previous.is_some_and(BTreeMap::is_empty) {
        Some(format!("container {name} may have started unconfined, before it needed a profile; recreate the pod"))
    } else {
        last.and_then(|last| last.warning.clone())
    };

    let refusal = obstacle.map(|obstacle| format!("container {name} needs a syscall profile, but {obstacle}"));
    Confinement { image, confined, refusal, warning }
}

/// Returns the reason why no profile can confine the container, with a remedy.
fn find_obstacle(container: &ContainerInfo, profile: Option<&SyscallProfile>) -> Option<String> {
    match (pinned_digest(&container.image), profile) {
        (None, _) => Some("its image is not pinned by digest; write it as NAME@sha256:...".to_owned()),
        (Some(digest), None) => Some(format!(
            "its ServiceAccount has no SyscallProfile for {digest}; record the image, and create one with \
             `nova-policy profile export --format kubernetes`"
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
