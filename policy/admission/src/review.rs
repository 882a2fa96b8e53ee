//! `AdmissionReview` of `admission.k8s.io/v1`: the API server's question, and our answer.

use serde::Deserialize;
use serde::de::{DeserializeOwned, IgnoredAny};
use serde_json::{Value, json};
use thiserror::Error;

use crate::pod::{Pod, ClusterConfig};
use crate::policy::{self, EndpointPolicy};
use crate::refusal::Rejection;

/// The version that is spoken here.
pub const API_VERSION: &str = "admission.k8s.io/v1";

/// The most JSON values in a review. Three bytes such as `{},` can parse into a hundred, so the size of the body does not
/// bound memory. A pod with a thousand environment variables has about ten thousand values.
const MAX_VALUES: usize = 100_000;
/// The longest JSON string in a review, in bytes. Kubernetes limits all annotations of an object to 256 KiB.
const MAX_STRING_LEN: usize = 1 << 20;
/// The longest text that is logged or sent back, in bytes.
const MAX_TEXT_LEN: usize = 1024;

/// What can be judged.
#[derive(Debug, Clone, Copy, PartialEq, Eq, PartialOrd, Ord)]
pub enum ObjectKind {
    /// A pod.
    Pod,
    /// A policy for the pods of a service.
    Policy,
}

impl ObjectKind {
    /// All of them.
    pub const ALL: [Self; 2] = [Self::Pod, Self::Policy];

    /// As Kubernetes calls it.
    #[must_use]
    pub fn as_str(self) -> &'static str {
        match self {
            Self::Pod => "Pod",
            Self::Policy => policy::KIND,
        }
    }
}

/// Why a question gets no answer. The API server then does what `failurePolicy` says.
#[derive(Debug, Error)]
pub enum ReviewError {
    /// It cannot be read.
    #[error("this is no AdmissionReview: {0}")]
    Malformed(#[from] serde_json::Error),
    /// Parsing it would take too much memory.
    #[error("the review has over {MAX_VALUES} values or a string over {MAX_STRING_LEN} bytes; make the object smaller")]
    TooLarge,
    /// It is of another version.
    #[error(
        "AdmissionReview of {0:?} is not spoken here; write admissionReviewVersions: [v1] into the webhook's configuration"
    )]
    UnsupportedVersion(String),
    /// It is about something else.
    #[error("{0} is not judged here; name only pods and endpointpolicies in the webhook's rules")]
    UnsupportedKind(String),
}

/// An answer.
#[derive(Debug)]
pub struct Verdict {
    /// What was judged.
    pub kind: ObjectKind,
    /// `<namespace>/<name>` of the object, as far as it has a name yet.
    pub object: String,
    /// Why it must not be made.
    pub rejection: Option<Rejection>,
    uid: String,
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
    /// None when it is deleted.
    object: Option<T>,
}

#[derive(Deserialize)]
struct GroupKind {
    #[serde(default)]
    group: String,
    kind: String,
}

/// Judges the object of a review.
///
/// # Errors
/// When it is no review that is to be answered here.
pub fn evaluate(cluster: &ClusterConfig, body: &[u8]) -> Result<Verdict, ReviewError> {
    check_size(body)?;
    // What kind the object is may stand behind it, so the text is read twice.
    let Review::<IgnoredAny> { api_version, request } = serde_json::from_slice(body)?;
    if api_version != API_VERSION {
        return Err(ReviewError::UnsupportedVersion(api_version));
    }
    let (kind, rejection) = match (request.kind.group.as_str(), request.kind.kind.as_str()) {
        ("", "Pod") => {
            let pod = parse_object::<Pod>(body)?.filter(|pod| !pod.metadata.is_deleting());
            (ObjectKind::Pod, pod.and_then(|pod| pod.validate(cluster).err()))
        }
        (policy::GROUP, policy::KIND) => {
            let policy = parse_object::<EndpointPolicy>(body)?.filter(|policy| !policy.metadata.is_deleting());
            (ObjectKind::Policy, policy.and_then(|policy| policy.validate().err()))
        }
        (group, kind) => return Err(ReviewError::UnsupportedKind(format!("{kind} of group {group:?}"))),
    };
    let object = shorten(&format!("{}/{}", request.namespace, request.name));
    let rejection = rejection.map(|rejection| Rejection::new(rejection.reason, shorten(&rejection.message)));
    Ok(Verdict { kind, object, rejection, uid: shorten(&request.uid) })
}

/// Removes the middle of a text that quotes too much of a request. The remedy at its end remains.
pub(crate) fn shorten(text: &str) -> String {
    if text.len() <= MAX_TEXT_LEN {
        return text.to_owned();
    }
    let (head, tail) = (text.floor_char_boundary(MAX_TEXT_LEN / 2), text.ceil_char_boundary(text.len() - MAX_TEXT_LEN / 2));
    format!("{}...{}", &text[..head], &text[tail..])
}

/// Enforces [`MAX_VALUES`] and [`MAX_STRING`] for all fields at once, before the parser allocates anything.
fn check_size(body: &[u8]) -> Result<(), ReviewError> {
    let (mut values, mut string_start) = (0, None);
    let mut bytes = body.iter().enumerate();
    while let Some((offset, byte)) = bytes.next() {
        match (byte, string_start) {
            (b'"', None) => string_start = Some(offset),
            (b'"', Some(_)) => string_start = None,
            (b'\\', Some(_)) => _ = bytes.next(),
            (b',' | b'[' | b'{', None) => values += 1,
            _ => {}
        }
        if values > MAX_VALUES || string_start.is_some_and(|start| offset - start > MAX_STRING_LEN) {
            return Err(ReviewError::TooLarge);
        }
    }
    Ok(())
}

fn parse_object<T: DeserializeOwned>(body: &[u8]) -> Result<Option<T>, ReviewError> {
    let review: Review<T> = serde_json::from_slice(body)?;
    Ok(review.request.object)
}

impl Verdict {
    /// As the API server reads it.
    #[must_use]
    pub fn to_json(&self) -> Value {
        let mut response = json!({"uid": self.uid, "allowed": self.rejection.is_none()});
        if let Some(rejection) = &self.rejection {
            response["status"] = json!({"code": 403, "reason": "Forbidden", "message": rejection.message});
        }
        json!({"apiVersion": API_VERSION, "kind": "AdmissionReview", "response": response})
    }
}
