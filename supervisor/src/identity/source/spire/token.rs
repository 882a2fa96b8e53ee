//! The JWT-SVID of the supervisor itself.
//!
//! The agent is told our process by its number. Where the agent's PID namespace is above ours, that number is another process there, whose
//! token must not leave the node in the place of ours.

use std::time::Duration;

use nova_proto::delegated_identity::JwtSvid;
use nova_proto::ids::SpiffeId;
use zeroize::Zeroizing;

use super::SpireConfig;
use super::agent::{Agent, explain};

/// Longest time that the agent may take.
const PATIENCE: Duration = Duration::from_secs(10);

/// Asks for a token for the service `audience`. An error says what to do.
pub(super) async fn own(agent: &Agent, config: &SpireConfig, audience: &str) -> Result<Zeroizing<String>, String> {
    let answer = tokio::time::timeout(PATIENCE, agent.own_tokens(audience)).await;
    let svids = answer.map_err(|_| "SPIRE's agent does not answer; look at its log".to_owned())?;
    pick(svids.map_err(|status| explain(&status, config))?, config.supervisor_id.as_ref())
}

/// The token of `wanted`, or else the first that is no workload's.
fn pick(svids: Vec<JwtSvid>, wanted: Option<&SpiffeId>) -> Result<Zeroizing<String>, String> {
    let mut other = None;
    for svid in svids {
        let id = svid.id.map(|id| format!("spiffe://{}{}", id.trust_domain, id.path)).unwrap_or_default();
        let is_own = wanted.map_or_else(|| !id.is_empty() && !is_workload(&id), |wanted| wanted.as_str() == id);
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
    fn a_token_of_somebody_else_is_never_taken_for_the_supervisors() {
        let (workload, supervisor, other) = ("/t/acme/w/orders", "/nova/supervisor", "/host/agent");
        let picked = |paths: &[&str], wanted: Option<&str>| {
            let wanted = wanted.map(|path| SpiffeId::new(format!("spiffe://nova.test{path}")).expect("an ID"));
            pick(paths.iter().map(|path| svid(path)).collect(), wanted.as_ref()).map(|token| token.to_string())
        };
        assert_eq!(picked(&[workload, supervisor], None).as_deref(), Ok(supervisor));
        assert_eq!(picked(&[workload, other, supervisor], Some(supervisor)).as_deref(), Ok(supervisor));
        for (paths, wanted) in [(&[workload][..], None), (&[other, workload][..], Some(supervisor))] {
            let why = picked(paths, wanted).expect_err("it is another's");
            assert!(why.contains(workload) && why.contains("supervisor_id"), "{why}");
        }
        assert!(pick(vec![JwtSvid::default()], None).is_err(), "nobody's");
        assert!(picked(&[], None).expect_err("there is none").contains("register it"));
    }
}
