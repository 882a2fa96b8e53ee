//! Enforces a permit's limits on what a request may carry: the rule options `get_body` and `app_credentials`.

use http::Method;
use http::request::Parts;
use nova_engine::data::{AppCredentials, CredentialForm, EgressTarget, NodeData};
use nova_engine::input::Input;

use crate::audit::Record;
use crate::authz::Permit;
use crate::conn::body::InboundBody;
use crate::credentials::{CredentialFilter, CredentialLocation};
use crate::reason::Reason;

const GET_BODY_MESSAGE: &str = "a GET or HEAD request to this host cannot have a body; for nova run, grant the request \
    with --allow instead of a preset; otherwise ask the policy owner to remove `get_body: deny`";
const APP_CREDENTIAL_REMEDY: &str = "send only the secret's placeholder; to accept other credentials, append \
    ,app_credentials=allow to --secret, or ask the policy owner for `app_credentials: allow`";

/// Checks a final request head before injection, and removes what must not be forwarded.
pub(super) fn apply(permit: &Permit, head: &mut Parts, body: &InboundBody, record: &mut Record) -> Result<(), Reason> {
    let denies_get_body = matches!(permit.target(), Some(EgressTarget::External { deny_get_body: true, .. }));
    if denies_get_body && matches!(head.method, Method::GET | Method::HEAD) && !body.is_end_stream() {
        record.set_fault(GET_BODY_MESSAGE.to_owned());
        return Err(Reason::GetBody);
    }

    if permit.app_credentials().is_allow() {
        return Ok(());
    }

    let policy = permit.policy().ok_or(Reason::NoPolicy)?;
    let declared = declared_forms(policy.data(), permit.input());
    let injected = permit.credentials().first().map(|granted| &granted.form);
    let filter = CredentialFilter { declared: &declared, injected };

    let found = filter.find(head);
    if permit.app_credentials() == AppCredentials::Deny
        && let Some(location) = &found
    {
        if *location == CredentialLocation::BasicUser {
            record.set_detail("basic_user");
        }
        record.set_fault(format!("the request has the app's own credential in {location}; {APP_CREDENTIAL_REMEDY}"));
        return Err(Reason::AppCredential);
    }

    if filter.remove(head).map_err(|_| Reason::BadPath)? {
        record.set_detail(if found.is_some() { "app_credentials_removed" } else { "cookies_removed" });
    }

    Ok(())
}

/// Returns the forms of the destination's credentials that the caller's rules name. They show where that host reads a
/// credential, even if the granting rule injects none.
fn declared_forms<'a>(data: &'a NodeData, input: &Input) -> Vec<&'a CredentialForm> {
    let Some(host) = input.dest_host() else { return Vec::new() };

    let own = data.credentials_of(input.subject()).into_values();
    own.filter(|entry| entry.hosts.iter().any(|listed| listed == host)).map(|entry| &entry.form).collect()
}
