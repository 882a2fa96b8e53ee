//! Declarations of short-lived tokens, which a supervisor obtains with a workload's JWT-SVID.

use ipnet::IpNet;
use nova_model::host::Host;
use serde::de::Error as _;
use serde::{Deserialize, Deserializer, Serialize};

use super::target::{AppCredentials, EgressTarget, UpstreamTls};

/// The source of a short-lived token.
#[derive(Debug, Clone, PartialEq, Eq, Serialize, Deserialize)]
#[serde(deny_unknown_fields)]
pub struct TokenSource {
    /// The `aud` claim of the JWT-SVID.
    pub audience: String,
    /// The endpoint that exchanges the JWT-SVID for a token. Without one, the JWT-SVID is the token.
    #[serde(default, skip_serializing_if = "Option::is_none")]
    pub endpoint: Option<TokenEndpoint>,
}

/// An OAuth 2.0 token endpoint (RFC 6749, section 3.2) or an AWS STS endpoint, which is always reached over HTTPS.
#[derive(Debug, Clone, PartialEq, Eq, Serialize, Deserialize)]
#[serde(deny_unknown_fields)]
pub struct TokenEndpoint {
    /// DNS name of the server.
    #[serde(deserialize_with = "deserialize_host")]
    pub host: Host,
    /// TCP port of the server.
    pub port: u16,
    /// Request path, which starts with `/` and has no query.
    pub path: String,
    /// The role of the JWT-SVID in the request.
    pub grant: GrantType,
    /// The `client_id` parameter.
    #[serde(default, skip_serializing_if = "Option::is_none")]
    pub client_id: Option<String>,
    /// The `scope` parameter.
    #[serde(default, skip_serializing_if = "Option::is_none")]
    pub scope: Option<String>,
    /// The `audience` parameter (RFC 8693, section 2.1).
    #[serde(default, skip_serializing_if = "Option::is_none")]
    pub audience: Option<String>,
    /// The `resource` parameter (RFC 8707).
    #[serde(default, skip_serializing_if = "Option::is_none")]
    pub resource: Option<String>,
    /// The `RoleArn` parameter of [`GrantType::WebIdentity`].
    #[serde(default, skip_serializing_if = "Option::is_none")]
    pub role_arn: Option<String>,
    /// External CA that must have issued the server certificate. Defaults to the web PKI roots.
    #[serde(default, skip_serializing_if = "Option::is_none")]
    pub ca: Option<String>,
    /// Parent proxy that the request must use.
    #[serde(default, skip_serializing_if = "Option::is_none")]
    pub via: Option<String>,
    /// Private address ranges that the name may resolve to.
    #[serde(default, skip_serializing_if = "Vec::is_empty")]
    pub addresses: Vec<IpNet>,
}

/// The role of a JWT-SVID in a token request.
#[derive(Debug, Clone, Copy, PartialEq, Eq, Serialize, Deserialize)]
#[serde(rename_all = "snake_case")]
pub enum GrantType {
    /// The client assertion of a client credentials grant (RFC 7523, section 2.2).
    ClientCredentials,
    /// The same with the assertion type `jwt-spiffe` (draft-ietf-oauth-spiffe-client-auth, section 3.1).
    JwtSpiffe,
    /// The authorization grant (RFC 7523, section 2.1).
    JwtBearer,
    /// The subject token of a token exchange (RFC 8693).
    TokenExchange,
    /// The web identity token of AWS STS's `AssumeRoleWithWebIdentity`, which issues keys instead of an access token.
    WebIdentity,
}

impl TokenSource {
    /// Returns whether the source issues AWS keys, and not a bearer token.
    pub fn issues_aws_keys(&self) -> bool {
        self.endpoint.as_ref().is_some_and(|endpoint| endpoint.grant == GrantType::WebIdentity)
    }
}

impl TokenEndpoint {
    /// Returns the destination and connection settings of a token request.
    pub fn target(&self) -> EgressTarget {
        EgressTarget::External {
            host: self.host.to_string(),
            port: self.port,
            tls: UpstreamTls::Originate,
            ca: self.ca.clone(),
            spiffe_id: None,
            addresses: self.addresses.clone(),
            intercept: false,
            sni_optional: false,
            grpc: false,
            via: self.via.clone(),
            app_credentials: AppCredentials::Allow,
            additional_credentials: Vec::new(),
            deny_get_body: false,
            udp: false,
        }
    }
}

fn deserialize_host<'de, D: Deserializer<'de>>(deserializer: D) -> Result<Host, D::Error> {
    let text = String::deserialize(deserializer)?;
    Host::parse(&text).map_err(D::Error::custom)
}
