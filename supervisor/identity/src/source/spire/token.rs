//! Fetches the JWT-SVIDs of the supervisor and of workloads.

use std::time::{Duration, UNIX_EPOCH};

use nova_proto::ids::SpiffeId;
use nova_supervisor_config::SpireConfig;
use spire_api::pb::spire::api::agent::delegatedidentity::v1::FetchJwtsviDsRequest;
use spire_api::pb::spire::api::types::Jwtsvid;
use zeroize::Zeroizing;

use super::agent::{AgentClient, describe_status};
use super::selectors::render_selector;
use crate::{IdentityRequest, JwtSvid, JwtSvidError};

const FETCH_TIMEOUT: Duration = Duration::from_secs(10);

/// Fetches the supervisor's token for `audience`.
///
/// The request identifies this process by PID. If the agent runs in an ancestor PID namespace, that PID is a different
/// process there, whose token must not be sent in place of ours.
pub(super) async fn fetch_own(
    agent: &AgentClient,
    config: &SpireConfig,
    audience: &str,
) -> Result<Zeroizing<String>, JwtSvidError> {
    let pid = i32::try_from(std::process::id()).unwrap_or_default();
    let request = FetchJwtsviDsRequest { audience: vec![audience.to_owned()], selectors: Vec::new(), pid };

    let svids = fetch(agent, config, request).await?;
    select_token(svids, config.supervisor_id.as_ref())
}

/// Fetches a pod's token for `audience`, with the selectors of its X.509-SVID.
pub(super) async fn fetch_for_workload(
    agent: &AgentClient,
    config: &SpireConfig,
    pod: &IdentityRequest,
    audience: &str,
) -> Result<JwtSvid, JwtSvidError> {
    let selectors = config.selectors.iter().map(|template| render_selector(template, pod)).collect();
    let request = FetchJwtsviDsRequest { audience: vec![audience.to_owned()], selectors, pid: 0 };
    let svids = fetch(agent, config, request).await?;

    // The selectors can also match the entries of other identities.
    let own = svids.into_iter().find(|svid| spiffe_id(svid) == pod.spiffe_id.as_str());
    let own = own.ok_or_else(|| JwtSvidError::WorkloadNotRegistered(pod.spiffe_id.clone()))?;

    let expires_at = UNIX_EPOCH + Duration::from_secs(u64::try_from(own.expires_at).unwrap_or(0));
    Ok(JwtSvid { token: Zeroizing::new(own.token), expires_at })
}

async fn fetch(
    agent: &AgentClient,
    config: &SpireConfig,
    request: FetchJwtsviDsRequest,
) -> Result<Vec<Jwtsvid>, JwtSvidError> {
    let response = tokio::time::timeout(FETCH_TIMEOUT, agent.fetch_tokens(request)).await;
    let svids = response.map_err(|_| JwtSvidError::Timeout)?;
    svids.map_err(|status| JwtSvidError::Agent(describe_status(&status, config)))
}

/// Returns the subject of `svid`, or an empty string if it has none.
fn spiffe_id(svid: &Jwtsvid) -> String {
    svid.id.as_ref().map(|id| format!("spiffe://{}{}", id.trust_domain, id.path)).unwrap_or_default()
}

/// Selects the token for `expected`, or if that is `None`, the first token with a non-workload ID.
fn select_token(svids: Vec<Jwtsvid>, expected: Option<&SpiffeId>) -> Result<Zeroizing<String>, JwtSvidError> {
    let mut other = None;
    for svid in svids {
        let id = spiffe_id(&svid);
        let is_own = expected.map_or_else(|| !id.is_empty() && !is_workload(&id), |expected| expected.as_str() == id);
        if is_own {
            return Ok(Zeroizing::new(svid.token));
        }
        other = Some(id);
    }

    Err(other.map_or(JwtSvidError::NotRegistered, JwtSvidError::WrongIdentity))
}

/// Returns whether `id` has the workload form `spiffe://<trust domain>/t/<tenant>/w/<workload>`.
fn is_workload(id: &str) -> bool {
    matches!(id.split('/').collect::<Vec<_>>()[..], [_, _, _, "t", _, "w", _])
}

#[cfg(test)]
mod tests {
    use spire_api::pb::spire::api::types::Spiffeid;

    use super::*;

    fn svid(path: &str) -> Jwtsvid {
        let id = Spiffeid { trust_domain: "nova.test".to_owned(), path: path.to_owned() };
        Jwtsvid { token: path.to_owned(), id: Some(id), ..Jwtsvid::default() }
    }

    #[test]
    fn rejects_tokens_of_other_identities() {
        let workload = "/t/acme/w/orders";
        let supervisor = "/nova/supervisor";
        let other = "/host/agent";

        let select = |paths: &[&str], expected: Option<&str>| {
            let expected = expected.map(|path| SpiffeId::new(format!("spiffe://nova.test{path}")).unwrap());
            select_token(paths.iter().map(|path| svid(path)).collect(), expected.as_ref())
                .map(|token| token.to_string())
        };
        assert_eq!(select(&[workload, supervisor], None).as_deref(), Ok(supervisor));
        assert_eq!(select(&[workload, other, supervisor], Some(supervisor)).as_deref(), Ok(supervisor));

        for (paths, expected) in [(&[workload][..], None), (&[other, workload][..], Some(supervisor))] {
            let error = select(paths, expected).unwrap_err().to_string();
            assert!(error.contains(workload) && error.contains("supervisor_id"), "{error}");
        }

        assert!(select_token(vec![Jwtsvid::default()], None).is_err(), "a token without an ID should be rejected");
        assert_eq!(select(&[], None), Err(JwtSvidError::NotRegistered));
    }
}
