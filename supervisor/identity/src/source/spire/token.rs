//! Fetches the supervisor's own JWT-SVID.
//!
//! The request identifies this process by PID. If the agent runs in an ancestor PID namespace, that PID is a different
//! process there, whose token must not be sent in place of ours.

use std::time::Duration;

use nova_proto::ids::SpiffeId;
use nova_supervisor_config::SpireConfig;
use spire_api::pb::spire::api::types::Jwtsvid;
use zeroize::Zeroizing;

use super::agent::{AgentClient, describe_status};
use crate::OwnTokenError;

const FETCH_TIMEOUT: Duration = Duration::from_secs(10);

/// Fetches a token for `audience`.
pub(super) async fn fetch(
    agent: &AgentClient,
    config: &SpireConfig,
    audience: &str,
) -> Result<Zeroizing<String>, OwnTokenError> {
    let response = tokio::time::timeout(FETCH_TIMEOUT, agent.fetch_own_tokens(audience)).await;
    let svids = response.map_err(|_| OwnTokenError::Timeout)?;
    let svids = svids.map_err(|status| OwnTokenError::Agent(describe_status(&status, config)))?;
    select_token(svids, config.supervisor_id.as_ref())
}

/// Selects the token for `expected`, or if that is `None`, the first token with a non-workload ID.
fn select_token(svids: Vec<Jwtsvid>, expected: Option<&SpiffeId>) -> Result<Zeroizing<String>, OwnTokenError> {
    let mut other = None;
    for svid in svids {
        let id = svid.id.map(|id| format!("spiffe://{}{}", id.trust_domain, id.path)).unwrap_or_default();
        let is_own = expected.map_or_else(|| !id.is_empty() && !is_workload(&id), |expected| expected.as_str() == id);
        if is_own {
            return Ok(Zeroizing::new(svid.token));
        }
        other = Some(id);
    }

    Err(other.map_or(OwnTokenError::NotRegistered, OwnTokenError::WrongIdentity))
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
        assert_eq!(select(&[], None), Err(OwnTokenError::NotRegistered));
    }
}
