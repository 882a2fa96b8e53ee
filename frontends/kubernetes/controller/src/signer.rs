//! Signs the SVIDs that node agents request through the CertificateSigningRequest API.
//!
//! The API server records the requester and the node that its token is bound to, and neither can be changed. A request
//! is signed only if that node runs a pod of the workload. Only the public key is taken from the PKCS#10 request.

use std::convert::Infallible;
use std::hash::{BuildHasher, RandomState};
use std::pin::pin;
use std::sync::Arc;
use std::time::Duration;

use futures_util::StreamExt;
use k8s_openapi::ByteString;
use k8s_openapi::api::certificates::v1::{CertificateSigningRequest, CertificateSigningRequestCondition};
use k8s_openapi::api::core::v1::Pod;
use k8s_openapi::jiff::Timestamp;
use kube::api::{DeleteParams, ListParams, Patch, PatchParams};
use kube::runtime::controller::{Action, Controller};
use kube::runtime::watcher;
use kube::{Api, Client, ResourceExt};
use nova_daemon::backoff::Backoff;
use nova_kube_api::guard::Guarded;
use nova_kube_api::names::{
    AGENT_SERVICE_ACCOUNT, SVID_SIGNER, TRUST_CONFIG_MAP, WORKLOAD_ANNOTATION, is_nova_class, workload_id,
};
use nova_proto::ids::WorkloadKey;
use rcgen::CertificateSigningRequestParams;
use serde_json::json;
use tokio::sync::Mutex;

use crate::keys::Keys;

/// Key of the requester's node in `spec.extra`.
const NODE_NAME_EXTRA: &str = "authentication.kubernetes.io/node-name";
/// Age at which a finished request is deleted. Kubernetes would keep it for an hour.
const RETENTION: Duration = Duration::from_secs(60);
const RETRY_INTERVAL: Duration = Duration::from_secs(2);
/// Interval at which a deleted or edited trust ConfigMap is restored.
const PUBLISH_INTERVAL: Duration = Duration::from_secs(60);
/// Number of requests that are processed at once.
const LANES: usize = 32;

/// The settings of the signer.
#[derive(Debug, Clone)]
pub(crate) struct SignerConfig {
    /// The namespace that nova is installed in.
    pub(crate) namespace: String,
    /// Trust domain of the SVIDs.
    pub(crate) trust_domain: String,
    /// Lifetime of SVIDs, or `None` if SPIRE issues them.
    pub(crate) lifetime: Option<Duration>,
}

struct Signer {
    client: Client,
    keys: Arc<Keys>,
    config: SignerConfig,
    lifetime: Duration,
    /// All requests of a node take the same lane, so a node that floods the signer delays few others.
    lanes: [Mutex<()>; LANES],
    hasher: RandomState,
}

/// The reason why a request is not signed.
#[derive(Debug, thiserror::Error)]
enum Denial {
    #[error("only the ServiceAccount {AGENT_SERVICE_ACCOUNT} of nova's namespace may request SVIDs")]
    Requester,
    #[error("the requester's token is not bound to a node; use the token of an agent pod")]
    NoNode,
    #[error("the annotation {WORKLOAD_ANNOTATION} must be NAMESPACE/WORKLOAD")]
    Workload,
    #[error("node {0} runs no nova pod of {1}")]
    NoPod(String, WorkloadKey),
    #[error("spec.request must be a valid PKCS#10 request for a P-256 key")]
    Key,
    #[error("failed to sign: {0}")]
    Signing(String),
}

/// Publishes the trust ConfigMap and serves requests. Only the leader may run this.
pub(crate) async fn run(client: Client, keys: Arc<Keys>, config: SignerConfig) -> Infallible {
    publish_trust(&client, &keys, &config.namespace).await;
    let republish = async {
        loop {
            tokio::time::sleep(PUBLISH_INTERVAL).await;
            publish_trust(&client, &keys, &config.namespace).await;
        }
    };

    let Some(lifetime) = config.lifetime else { return republish.await };
    let signer = Signer {
        client: client.clone(),
        keys: keys.clone(),
        config: config.clone(),
        lifetime,
        lanes: Default::default(),
        hasher: RandomState::new(),
    };
    tokio::join!(republish, serve(Arc::new(signer))).0
}

/// Writes the trust ConfigMap, and retries until that succeeds.
async fn publish_trust(client: &Client, keys: &Keys, namespace: &str) {
    let mut backoff = Backoff::new(Duration::from_millis(200), PUBLISH_INTERVAL);
    while let Err(error) = keys.publish(client, namespace).await {
        tracing::warn!(%error, "failed to write the ConfigMap {TRUST_CONFIG_MAP}; retrying");
        backoff.wait().await;
    }
}

async fn serve(signer: Arc<Signer>) {
    let api = Api::<Guarded<CertificateSigningRequest>>::all(signer.client.clone());
    let ours = watcher::Config::default().fields(&format!("spec.signerName={SVID_SIGNER}"));
    let results = Controller::new(api, ours).run(
        |request, signer| async move {
            let request = Guarded::clone(&request).decode().map_err(kube::Error::SerdeError)?;
            signer.reconcile(&request).await
        },
        |_, _, _| Action::requeue(RETRY_INTERVAL),
        signer,
    );

    let mut results = pin!(results);
    while let Some(result) = results.next().await {
        match result {
            Ok(_) | Err(kube::runtime::controller::Error::ObjectNotFound(_)) => {}
            Err(error) => {
                let error = nova_daemon::error_chain::format_error_chain(&error);
                tracing::warn!(error, "failed to process CertificateSigningRequests; retrying");
            }
        }
    }
}

impl Signer {
    async fn reconcile(&self, request: &CertificateSigningRequest) -> Result<Action, kube::Error> {
        let api = Api::<CertificateSigningRequest>::all(self.client.clone());
        let lane = self.hasher.hash_one(node_of(request)) as usize % LANES;
        let _lane = self.lanes[lane].lock().await;

        let is_issued = request.status.as_ref().is_some_and(|status| status.certificate.is_some());
        if !is_issued && !has_condition(request, "Denied") && !has_condition(request, "Failed") {
            let outcome = match claimed_workload(request, &self.config.namespace) {
                Ok((node, workload)) => self.sign(request, node, &workload).await?,
                Err(denial) => Err(denial),
            };
            respond(&api, request, outcome).await?;
            // The watch reports the response, which schedules the deletion.
            return Ok(Action::await_change());
        }

        let age = match request.creation_timestamp() {
            Some(created) => Timestamp::now().duration_since(created.0).try_into().unwrap_or_default(),
            None => Duration::ZERO,
        };
        if let Some(remaining) = RETENTION.checked_sub(age) {
            return Ok(Action::requeue(remaining));
        }

        api.delete(&request.name_any(), &DeleteParams::default()).await?;
        Ok(Action::await_change())
    }

    async fn sign(
        &self,
        request: &CertificateSigningRequest,
        node: &str,
        workload: &WorkloadKey,
    ) -> Result<Result<String, Denial>, kube::Error> {
        // A consistent read, so there is no cache lag.
        let on_node = ListParams::default().fields(&format!("spec.nodeName={node}"));
        let api = Api::<Guarded<Pod>>::namespaced(self.client.clone(), workload.tenant.as_str());
        let pods = api.list(&on_node).await?;
        if !pods.into_iter().flat_map(Guarded::decode).any(|pod| is_live_pod_of(&pod, workload)) {
            return Ok(Err(Denial::NoPod(node.to_owned(), workload.clone())));
        }

        Ok(self.issue(request, workload))
    }

    fn issue(&self, request: &CertificateSigningRequest, workload: &WorkloadKey) -> Result<String, Denial> {
        let key = public_key(&request.spec.request)?;
        let id = nova_model::spiffe_id(&self.config.trust_domain, &workload.tenant, &workload.name)
            .map_err(|error| Denial::Signing(error.to_string()))?;
        self.keys.issue_svid(&key, workload, &id, self.lifetime).map_err(|error| Denial::Signing(error.to_string()))
    }
}

/// Returns the node of an agent's request, and the workload that it asks for.
fn claimed_workload<'a>(
    request: &'a CertificateSigningRequest,
    namespace: &str,
) -> Result<(&'a str, WorkloadKey), Denial> {
    let agent = format!("system:serviceaccount:{namespace}:{AGENT_SERVICE_ACCOUNT}");
    if request.spec.username != Some(agent) {
        return Err(Denial::Requester);
    }

    let node = node_of(request).ok_or(Denial::NoNode)?;
    let workload = request.annotations().get(WORKLOAD_ANNOTATION).and_then(|text| text.parse().ok());
    let workload = workload.ok_or(Denial::Workload)?;
    Ok((node, workload))
}

fn node_of(request: &CertificateSigningRequest) -> Option<&str> {
    let node = request.spec.extra.as_ref()?.get(NODE_NAME_EXTRA)?.first()?;
    // An empty name would select the pods that are not scheduled.
    if node.is_empty() { None } else { Some(node) }
}

/// Returns whether a pod uses nova and has not finished. A terminating pod still serves and calls out.
fn is_live_pod_of(pod: &Pod, workload: &WorkloadKey) -> bool {
    let Some(spec) = &pod.spec else { return false };
    let phase = pod.status.as_ref().and_then(|status| status.phase.as_deref());
    // Any kubelet can create a mirror pod in any namespace, but not with a ServiceAccount.
    let account = spec.service_account_name.as_deref().filter(|account| !account.is_empty());
    account.is_some_and(|account| workload_id(account) == workload.name.as_str())
        && spec.runtime_class_name.as_deref().is_some_and(is_nova_class)
        && !matches!(phase, Some("Succeeded" | "Failed"))
}

/// Verifies the request's proof of possession, and returns its key.
fn public_key(pem: &ByteString) -> Result<rcgen::PublicKey, Denial> {
    let pem = std::str::from_utf8(&pem.0).map_err(|_| Denial::Key)?;
    let request = CertificateSigningRequestParams::from_pem(pem).map_err(|_| Denial::Key)?;
    if *request.public_key.algorithm() != rcgen::PKCS_ECDSA_P256_SHA256 {
        return Err(Denial::Key);
    }
    Ok(request.public_key)
}

fn has_condition(request: &CertificateSigningRequest, kind: &str) -> bool {
    request.status.iter().flat_map(|status| status.conditions.iter().flatten()).any(|condition| condition.type_ == kind)
}

/// Writes the certificate or the denial. An `Approved` condition from another writer counts for nothing.
async fn respond(
    api: &Api<CertificateSigningRequest>,
    request: &CertificateSigningRequest,
    outcome: Result<String, Denial>,
) -> Result<(), kube::Error> {
    let name = request.name_any();
    let params = PatchParams::default();

    let is_approved = has_condition(request, "Approved");
    let (kind, reason, message) = match &outcome {
        Ok(_) => ("Approved", "PodOnNode", "the requester's node runs a pod of the workload".to_owned()),
        // `Denied` cannot be added to an approved request.
        Err(denial) if is_approved => ("Failed", "NotAuthorized", denial.to_string()),
        Err(denial) => ("Denied", "NotAuthorized", denial.to_string()),
    };

    if let Err(denial) = &outcome {
        tracing::warn!(name, requester = request.spec.username, %denial, "denied an SVID request");
    }

    if !has_condition(request, kind) {
        let mut conditions = request.status.clone().and_then(|status| status.conditions).unwrap_or_default();
        conditions.push(CertificateSigningRequestCondition {
            type_: kind.into(),
            status: "True".into(),
            reason: Some(reason.into()),
            message: Some(message),
            ..Default::default()
        });

        let patch = json!({"metadata": {"uid": request.uid()}, "status": {"conditions": conditions}});
        api.patch_approval(&name, &params, &Patch::Merge(patch)).await?;
    }

    if let Ok(chain) = outcome {
        let patch = json!({"metadata": {"uid": request.uid()}, "status": {"certificate": ByteString(chain.into())}});
        match api.patch_status(&name, &params, &Patch::Merge(patch)).await {
            Ok(_) => {}
            // The certificate is immutable. The cache showed the approval, but not yet the certificate.
            Err(kube::Error::Api(status)) if is_approved && status.is_invalid() => {}
            Err(error) => return Err(error),
        }
    }

    Ok(())
}
