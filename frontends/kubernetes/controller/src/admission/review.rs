//! Parses and evaluates `admission.k8s.io/v1` `AdmissionReview` requests.

use base64::Engine;
use base64::engine::general_purpose::STANDARD;
use nova_kube_api::guard::Guarded;
use serde::Deserialize;
use serde::de::{DeserializeOwned, IgnoredAny};
use serde_json::{Value, json};
use thiserror::Error;

use super::environment::PodEnvironment;
use super::event::PodDirectory;
use super::mutate;
use super::pod::{ClusterConfig, Pod};
use crate::ceilings::ScopedCeiling;
use crate::rejection::{RejectReason, ValidationError};
use crate::sockets::policy::{self, EndpointPolicy};
use crate::{credentials, policies, profiles};

const API_VERSION: &str = "admission.k8s.io/v1";

/// Maximum number of JSON values in an object. Three bytes such as `{},` can parse into a hundred, so the size of the
/// body does not bound memory. A pod with a thousand environment variables has about ten thousand values.
const MAX_VALUES: usize = 100_000;
/// Maximum length of a JSON string in bytes. Kubernetes limits all annotations of an object to 256 KiB.
const MAX_STRING_LEN: usize = 1 << 20;
/// Maximum length in bytes of a text that is logged or sent back.
const MAX_TEXT_LEN: usize = 1024;

/// The kinds of object that the webhook validates.
#[derive(Debug, Clone, Copy, PartialEq, Eq, PartialOrd, Ord)]
pub(crate) enum ObjectKind {
    Pod,
    EndpointPolicy,
    Policy,
    PolicyCeiling,
    SyscallProfile,
    Credential,
    Event,
}

impl ObjectKind {
    /// Every kind, for initializing metrics.
    pub(crate) const ALL: [Self; 7] = [
        Self::Pod,
        Self::EndpointPolicy,
        Self::Policy,
        Self::PolicyCeiling,
        Self::SyscallProfile,
        Self::Credential,
        Self::Event,
    ];

    /// Returns the Kubernetes kind name.
    pub(crate) fn as_str(self) -> &'static str {
        match self {
            Self::Pod => "Pod",
            Self::EndpointPolicy => policy::KIND,
            Self::Policy => "Policy",
            Self::PolicyCeiling => "PolicyCeiling",
            Self::SyscallProfile => "SyscallProfile",
            Self::Credential => "Credential",
            Self::Event => "Event",
        }
    }
}

/// An error that prevents a verdict. The API server then applies `failurePolicy`.
#[derive(Debug, Error)]
pub(crate) enum ReviewError {
    #[error("invalid AdmissionReview: {0}")]
    Malformed(#[from] serde_json::Error),
    /// Parsing it would take too much memory.
    #[error("the review has over {MAX_VALUES} values or a string over {MAX_STRING_LEN} bytes; make the object smaller")]
    TooLarge,
    #[error(
        "unsupported AdmissionReview version {0:?}; set admissionReviewVersions: [v1] in the webhook configuration"
    )]
    UnsupportedVersion(String),
    #[error("{0} is not supported; remove it from the webhook's rules")]
    UnsupportedKind(String),
    #[error("this path does not accept nova's resources; use /validate-resource in the webhook configuration")]
    WrongPath,
}

/// The result of a review.
#[derive(Debug)]
pub(crate) struct Verdict {
    pub kind: ObjectKind,
    /// `<namespace>/<name>` of the object. The name is empty if it has not been generated yet.
    pub object: String,
    /// The rejection, or `None` if the object is allowed.
    pub rejection: Option<ValidationError>,
    /// The changes to the object, as a JSON Patch.
    patch: Option<Vec<u8>>,
    uid: String,
}

/// The phase of admission that a request belongs to.
#[derive(Clone, Copy, PartialEq, Eq)]
pub(crate) enum Phase {
    /// The mutation that gives a pod this RuntimeClass, which its namespace has selected.
    Enrol(&'static str),
    Mutate,
    Validate,
    /// The additional validation of pods in strict namespaces.
    ValidateEnvironment,
    /// The validation of nova's resources.
    ValidateResource,
}

#[derive(Deserialize)]
#[serde(rename_all = "camelCase")]
struct Review<T> {
    api_version: String,
    request: AdmissionRequest<T>,
}

#[derive(Deserialize)]
struct AdmissionRequest<T> {
    uid: String,
    kind: GroupKind,
    #[serde(default)]
    namespace: String,
    #[serde(default)]
    name: String,
    /// `None` for a delete request.
    object: Option<T>,
}

#[derive(Deserialize)]
struct GroupKind {
    #[serde(default)]
    group: String,
    kind: String,
}

/// Mutates or validates the object in an `AdmissionReview` request body.
pub(crate) fn evaluate(
    cluster: &ClusterConfig,
    pods: Option<&PodDirectory>,
    phase: Phase,
    body: &[u8],
) -> Result<Verdict, ReviewError> {
    check_size(body)?;

    // The kind may appear after the object, so the body is parsed twice.
    let Review::<IgnoredAny> { api_version, request } = serde_json::from_slice(body)?;
    if api_version != API_VERSION {
        return Err(ReviewError::UnsupportedVersion(api_version));
    }

    let mut patch = None;
    let (kind, rejection) = match (request.kind.group.as_str(), request.kind.kind.as_str()) {
        ("", "Pod") if matches!(phase, Phase::Enrol(_) | Phase::Mutate) => {
            let original = parse_object::<Value>(body)?.unwrap_or_default();
            let mut pod = original.clone();
            match phase {
                Phase::Enrol(class) => json_patch::merge(&mut pod, &json!({"spec": {"runtimeClassName": class}})),
                _ => mutate::mutate(&mut pod),
            }

            patch = Some(serde_json::to_vec(&json_patch::diff(&original, &pod))?);
            (ObjectKind::Pod, None)
        }
        ("", "Pod") if phase == Phase::ValidateEnvironment => {
            let pod = parse_object::<PodEnvironment>(body)?;
            (ObjectKind::Pod, pod.and_then(|pod| pod.validate().err()))
        }
        ("", "Pod") => {
            let pod = parse_object::<Pod>(body)?.filter(|pod| !pod.metadata.is_deleting());
            (ObjectKind::Pod, pod.and_then(|pod| pod.validate(cluster).err()))
        }
        (policy::GROUP, policy::KIND) => {
            let policy =
                parse_object::<EndpointPolicy>(body)?.filter(|policy| policy.metadata.deletion_timestamp.is_none());
            (ObjectKind::EndpointPolicy, policy.and_then(|policy| policy.validate().err()))
        }
        // Otherwise a client could have them parsed with the permits of pods.
        ("nova.io", _) if phase != Phase::ValidateResource => return Err(ReviewError::WrongPath),
        ("nova.io", "Policy") => (ObjectKind::Policy, check_resource(body, policies::validate)?),
        ("nova.io", "PolicyCeiling") => (ObjectKind::PolicyCeiling, check_resource(body, ScopedCeiling::parse)?),
        ("nova.io", "SyscallProfile") => {
            (ObjectKind::SyscallProfile, check_resource(body, |profile| profiles::parse(profile, 1))?)
        }
        ("nova.io", "Credential") => (ObjectKind::Credential, check_resource(body, credentials::declare)?),
        ("events.k8s.io", "Event") if let Some(pods) = pods => {
            let event = parse_object(body)?.unwrap_or_default();
            (ObjectKind::Event, pods.check(&event).err())
        }
        (group, kind) => return Err(ReviewError::UnsupportedKind(format!("{kind} of group {group:?}"))),
    };

    let object = shorten(&format!("{}/{}", request.namespace, request.name));
    let rejection = rejection.map(|rejection| ValidationError::new(rejection.reason, shorten(&rejection.message)));
    Ok(Verdict { kind, object, rejection, patch, uid: shorten(&request.uid) })
}

/// Elides the middle of a long text, keeping the remedy at its end.
pub(crate) fn shorten(text: &str) -> String {
    if text.len() <= MAX_TEXT_LEN {
        return text.to_owned();
    }

    let head = text.floor_char_boundary(MAX_TEXT_LEN / 2);
    let tail = text.ceil_char_boundary(text.len() - MAX_TEXT_LEN / 2);
    format!("{}...{}", &text[..head], &text[tail..])
}

/// Enforces [`MAX_VALUES`] and [`MAX_STRING_LEN`] for all fields at once, before the parser allocates anything.
fn check_size(body: &[u8]) -> Result<(), ReviewError> {
    let mut values = 0;
    let mut depth = 0;
    let mut string_start = None;
    let mut bytes = body.iter().enumerate();
    while let Some((offset, byte)) = bytes.next() {
        match (byte, string_start) {
            (b'"', None) => string_start = Some(offset),
            (b'"', Some(_)) => string_start = None,
            (b'\\', Some(_)) => _ = bytes.next(),
            (b'[' | b'{', None) => {
                depth += 1;
                values += 1;
            }
            (b']' | b'}', None) => depth -= 1,
            // Each field of the request counts by itself, or `oldObject` would keep a large Policy from being edited.
            (b',', None) if depth <= 2 => values = 0,
            (b',', None) => values += 1,
            _ => {}
        }
        if values > MAX_VALUES || string_start.is_some_and(|start| offset - start > MAX_STRING_LEN) {
            return Err(ReviewError::TooLarge);
        }
    }

    Ok(())
}

/// Decodes the object as the controller's caches do, and passes it to the controller's parser.
fn check_resource<K: DeserializeOwned, T>(
    body: &[u8],
    parse: fn(&K) -> Result<T, String>,
) -> Result<Option<ValidationError>, ReviewError> {
    let Some(object) = parse_object::<Guarded<K>>(body)? else { return Ok(None) };
    let error = match object.decode() {
        Ok(object) => parse(&object).err(),
        Err(error) => Some(format!("{error}; see `kubectl explain`")),
    };
    Ok(error.map(|message| ValidationError::new(RejectReason::Malformed, message)))
}

fn parse_object<T: DeserializeOwned>(body: &[u8]) -> Result<Option<T>, ReviewError> {
    let review: Review<T> = serde_json::from_slice(body)?;
    Ok(review.request.object)
}

impl Verdict {
    /// Returns the `AdmissionReview` response.
    pub(crate) fn to_json(&self) -> Value {
        let mut response = json!({"uid": self.uid, "allowed": self.rejection.is_none()});
        if let Some(rejection) = &self.rejection {
            response["status"] = json!({"code": 403, "reason": "Forbidden", "message": rejection.message});
        }

        if let Some(patch) = &self.patch {
            response["patchType"] = "JSONPatch".into();
            response["patch"] = STANDARD.encode(patch).into();
        }

        json!({"apiVersion": API_VERSION, "kind": "AdmissionReview", "response": response})
    }
}
