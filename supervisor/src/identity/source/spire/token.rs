//! The JWT-SVID of the supervisor itself.
//!
//! The agent is told our process by its number. Where the agent's PID namespace is above ours, that number is another process there, whose
//! token must not leave the node in the place of ours.

use std::time::Duration;

use nova_proto::delegated_identity::JwtSvid;
use nova_proto::ids::SpiffeId;
use zeroize::Zeroizing;

use super::SpireConfig;
use super::agent::{AgentClient, describe_status};

/// Longest time that the agent may take.
const FETCH_TIMEOUT: Duration = Duration::from_secs(10);

/// Asks for a token for the service `audience`. An error says what to do.
pub(super) async fn fetch(agent: &AgentClient, config: &SpireConfig, audience: &str) -> Result<Zeroizing<String>, String> {
    let response = tokio::time::timeout(FETCH_TIMEOUT, agent.fetch_own_tokens(audience)).await;
    let svids = response.map_err(|_| "SPIRE's agent does not answer; look at its log".to_owned())?;
    select_token(svids.map_err(|status| describe_status(&status, config))?, config.supervisor_id.as_ref())
}

/// The token of `wanted`, or else the first that is no workload's.
fn select_token(svids: Vec<JwtSvid>, expected: Option<&SpiffeId>) -> Result<Zeroizing<String>, String> {
    let mut other = None;
    for svid in svids {
        let id = svid.id.map(|id| format!("spiffe://{}{}", id.trust_domain, id.path)).unwrap_or_default();
        let is_own = expected.map_or_else(|| !id.is_empty() && !is_workload(&id), |expected| expected.as_str() == id);
        if is_own {
            return Ok(Zeroizing::new(svid.token));
        }
        other = Some(id);
    }
    let Some(other) = other else { return Err("SPIRE has no JWT-SVID for the supervisor; register it".to_owned()) };
    Err(format!(
        "SPIRE's agent takes the supervisor for {other:?}; run both in one PID namespace, or correct [identity] supervisor_id"
    ))
}

/// Whether an ID has the form of those of workloads: `spiffe://<trust domain>/t/<tenant>/w/<workload>`.
fn is_workload(id: &str) -> bool {
    matches!(id.split('/').collect::<Vec<_>>()[..], [_, _, _, "t", _, "w", _])
}

#[cfg(test)]
mod tests {
    use nova_proto::delegated_identity;

    use super::*;

    fn svid(path: &str) -> JwtSvid {
        let id = delegated_identity::SpiffeId { trust_domain: "nova.test".to_owned(), path: path.to_owned() };
        JwtSvid { token: path.to_owned(), id: Some(id), ..JwtSvid::default() }
    }

    #[test]
    fn rejects_tokens_of_other_identities() {
        let (workload, supervisor, other) = ("/t/acme/w/orders", "/nova/supervisor", "/host/agent");
        let select = |paths: &[&str], expected: Option<&str>| {
            let expected = expected.map(|path| SpiffeId::new(format!("spiffe://nova.test{path}")).expect("an ID"));
            select_token(paths.iter().map(|path| svid(path)).collect(), expected.as_ref()).map(|token| token.to_string())
        };
        assert_eq!(select(&[workload, supervisor], None).as_deref(), Ok(supervisor));
        assert_eq!(select(&[workload, other, supervisor], Some(supervisor)).as_deref(), Ok(supervisor));
        for (paths, expected) in [(&[workload][..], None), (&[other, workload][..], Some(supervisor))] {
            let error = select(paths, expected).expect_err("it is another's");
            assert!(error.contains(workload) && error.contains("supervisor_id"), "{error}");
        }
        assert!(select_token(vec![JwtSvid::default()], None).is_err(), "nobody's");
        assert!(select(&[], None).expect_err("there is none").contains("register it"));
    }
}
