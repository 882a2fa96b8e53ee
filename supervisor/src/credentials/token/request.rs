//! Builds the request to a token endpoint. For every grant, it is a form that contains the JWT-SVID.

use bytes::Bytes;
use http::{Request, header};
use nova_engine::data::{GrantType, TokenEndpoint};
use nova_model::host::Authority;
use nova_proto::ids::WorkloadKey;
use percent_encoding::utf8_percent_encode;
use zeroize::Zeroizing;

use super::sts;
use crate::credentials::encode::ESCAPED;

/// Builds the request that trades `assertion`, the JWT-SVID of `workload`, for an access token or AWS keys.
pub(crate) fn token_request(
    endpoint: &TokenEndpoint,
    workload: &WorkloadKey,
    assertion: &str,
) -> Result<Request<Bytes>, http::Error> {
    let is_sts = endpoint.grant == GrantType::WebIdentity;
    let session_name = is_sts.then(|| sts::session_name(workload));

    let mut parameters = grant_parameters(endpoint.grant, assertion);
    for (name, value) in [
        ("client_id", &endpoint.client_id),
        ("scope", &endpoint.scope),
        ("audience", &endpoint.audience),
        ("resource", &endpoint.resource),
        ("RoleArn", &endpoint.role_arn),
        ("RoleSessionName", &session_name),
    ] {
        if let Some(value) = value {
            parameters.push((name, value));
        }
    }

    let authority = match endpoint.port {
        443 => endpoint.host.to_string(),
        port => Authority::new(&endpoint.host, port).to_string(),
    };

    // AWS responds with JSON if that is asked for, but other implementations of STS have only XML.
    let accepted_type = if is_sts { "text/xml" } else { "application/json" };

    Request::post(endpoint.path.as_str())
        .header(header::HOST, authority)
        .header(header::USER_AGENT, "nova-supervisor")
        .header(header::ACCEPT, accepted_type)
        .header(header::CONTENT_TYPE, "application/x-www-form-urlencoded")
        .body(encode_form(&parameters))
}

fn grant_parameters(grant: GrantType, assertion: &str) -> Vec<(&'static str, &str)> {
    match grant {
        // RFC 7523, section 2.2.
        GrantType::ClientCredentials => vec![
            ("grant_type", "client_credentials"),
            ("client_assertion_type", "urn:ietf:params:oauth:client-assertion-type:jwt-bearer"),
            ("client_assertion", assertion),
        ],
        // draft-ietf-oauth-spiffe-client-auth, section 3.1.
        GrantType::JwtSpiffe => vec![
            ("grant_type", "client_credentials"),
            ("client_assertion_type", "urn:ietf:params:oauth:client-assertion-type:jwt-spiffe"),
            ("client_assertion", assertion),
        ],
        // RFC 7523, section 2.1.
        GrantType::JwtBearer => {
            vec![("grant_type", "urn:ietf:params:oauth:grant-type:jwt-bearer"), ("assertion", assertion)]
        }
        // RFC 8693, section 2.1.
        GrantType::TokenExchange => vec![
            ("grant_type", "urn:ietf:params:oauth:grant-type:token-exchange"),
            ("requested_token_type", "urn:ietf:params:oauth:token-type:access_token"),
            ("subject_token_type", "urn:ietf:params:oauth:token-type:jwt"),
            ("subject_token", assertion),
        ],
        GrantType::WebIdentity => {
            vec![("Action", "AssumeRoleWithWebIdentity"), ("Version", "2011-06-15"), ("WebIdentityToken", assertion)]
        }
    }
}

fn encode_form(parameters: &[(&str, &str)]) -> Bytes {
    // Allocate for the worst case, because a reallocation would leave a copy of the assertion behind.
    let capacity = parameters.iter().map(|(name, value)| name.len() + 2 + 3 * value.len()).sum();
    let mut form = Zeroizing::new(Vec::with_capacity(capacity));

    for (name, value) in parameters {
        if !form.is_empty() {
            form.push(b'&');
        }

        form.extend_from_slice(name.as_bytes());
        form.push(b'=');
        form.extend(utf8_percent_encode(value, ESCAPED).flat_map(str::bytes));
    }

    Bytes::from_owner(form)
}
