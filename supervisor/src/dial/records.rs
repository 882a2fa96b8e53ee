//! Looks up SRV and TXT records for permits.

use hickory_resolver::proto::rr::Record;
use nova_audit::Reason;
use nova_engine::data::EgressTarget;
use nova_model::host::HostKind;

use super::resolve::check_name;
use super::{Dialer, UpstreamDialError};
use crate::authz::Permit;
use crate::endpoint::Endpoint;
use crate::net::dns::LookupError;
use crate::protocol::dns::Question;

/// Domains that the public DNS never delegates (RFC 6762 with its appendix G, and RFC 8375).
const PRIVATE_DOMAINS: [&str; 8] =
    [".corp", ".home", ".home.arpa", ".internal", ".intranet", ".lan", ".local", ".private"];

impl Dialer {
    /// Returns the records that `question` asks for, which may be none.
    ///
    /// Fails without sending a query unless the permit is for the question's name or host. The name checks and the
    /// rate limit of address lookups apply.
    pub(crate) async fn lookup_records(
        &self,
        permit: &Permit,
        question: &Question,
        caller: &Endpoint,
    ) -> Result<Vec<Record>, UpstreamDialError> {
        if !permit.input().is_lookup() {
            return Err(UpstreamDialError::new(Reason::NoGrant));
        }

        let host = permit.input().host().filter(|host| [&question.name, &question.host].contains(host));
        let host = host.ok_or(UpstreamDialError::new(Reason::NoGrant))?;
        let policy = permit.policy().ok_or(UpstreamDialError::new(Reason::NoGrant))?;
        let targets: Vec<_> = policy.data().targets_for(permit.input().subject(), host).map(|(_, it)| it).collect();

        // The cluster's DNS server would list the Services of other tenants.
        let is_internal = self.endpoints.addresses().load().domain().is_some_and(|own| host.as_str().ends_with(own));
        let is_private = PRIVATE_DOMAINS.iter().any(|domain| host.as_str().ends_with(domain));
        let is_any_public_host = targets.is_empty() && host.kind() == HostKind::Public && !is_internal && !is_private;

        let external = targets.into_iter().filter(|target| matches!(target, EgressTarget::External { .. }));
        let checks = external.map(|target| check_name(host.as_str(), target));

        match checks.reduce(Result::or) {
            _ if matches!(host.kind(), HostKind::HostService(_)) => return Ok(Vec::new()),
            Some(checked) => checked?,
            None if is_any_public_host => {}
            // Workloads have no such records, and their names must not reach a public DNS server.
            None => return Ok(Vec::new()),
        }
        drop(policy);
        tokio::time::sleep(caller.charge_lookup().ok_or(UpstreamDialError::new(Reason::LimitNames))?).await;

        match self.resolver_for(caller).lookup_records(question.name.as_str(), question.record_type).await {
            Ok(records) => Ok(records),
            Err(LookupError::NoName | LookupError::NoAddress) => Ok(Vec::new()),
            Err(error) => Err(UpstreamDialError::from_detail(Reason::ResolveFailed, error.detail())),
        }
    }
}
