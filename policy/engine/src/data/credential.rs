//! Credential declarations. Policy data never contains the secret values.

use std::collections::BTreeSet;
use std::sync::Arc;

use serde::{Deserialize, Serialize};

use super::token::{TokenEndpoint, TokenSource};

/// A credential's injection method and allowed hosts.
#[derive(Debug, Clone, PartialEq, Eq, Serialize, Deserialize)]
#[serde(deny_unknown_fields)]
pub struct CredentialEntry {
    /// The only tenant whose rules may use the credential.
    pub tenant: String,
    /// Injection method and its parameters.
    pub form: CredentialForm,
    /// Sorted exact names of the only hosts that may receive the credential.
    pub hosts: Vec<String>,
    /// The party responsible for the credential.
    pub owner: String,
    /// The source of a short-lived token, which takes the place of a stored value.
    #[serde(default, skip_serializing_if = "Option::is_none")]
    pub token: Option<Arc<TokenSource>>,
}

/// The method of injecting a credential into a request, or of presenting it in the TLS handshake.
#[derive(Debug, Clone, PartialEq, Eq, Serialize, Deserialize)]
#[serde(rename_all = "lowercase", deny_unknown_fields)]
pub enum CredentialForm {
    /// A custom header.
    Header {
        /// Lowercase header name.
        header: String,
    },
    /// `Authorization: Bearer`.
    Bearer,
    /// `Authorization: Basic`.
    Basic,
    /// A query parameter.
    Query {
        /// Parameter name as it appears in the URL.
        parameter: String,
    },
    /// An AWS Signature Version 4 over the request.
    Sigv4 {
        /// AWS region of the signing scope.
        region: String,
        /// AWS service of the signing scope.
        service: String,
    },
    /// Substitution of a placeholder sent by the app, only at the given injection points.
    Placeholder(InjectionPoints),
    /// The workload's X.509-SVID, as a TLS client certificate.
    Svid,
    /// A stored PEM chain and private key, as a TLS client certificate.
    Certificate,
}

/// The parts of a request in which a placeholder is replaced.
#[derive(Debug, Clone, Default, PartialEq, Eq, Serialize, Deserialize)]
#[serde(deny_unknown_fields)]
pub struct InjectionPoints {
    /// The name that follows the placeholder's prefix, if it is not the credential's.
    #[serde(default, skip_serializing_if = "Option::is_none")]
    pub placeholder: Option<String>,
    /// Lowercase names of the headers to substitute in.
    #[serde(default, skip_serializing_if = "BTreeSet::is_empty")]
    pub header: BTreeSet<String>,
    /// Names of the query parameters to substitute in.
    #[serde(default, skip_serializing_if = "BTreeSet::is_empty")]
    pub parameter: BTreeSet<String>,
    /// Body types to substitute in.
    #[serde(default, skip_serializing_if = "BTreeSet::is_empty")]
    pub body: BTreeSet<BodyKind>,
}

/// A body type that supports placeholder substitution. Each has its own escaping rules.
#[derive(Debug, Clone, Copy, PartialEq, Eq, PartialOrd, Ord, Serialize, Deserialize)]
#[serde(rename_all = "lowercase")]
pub enum BodyKind {
    /// `application/json`, or any type ending in `+json`.
    Json,
    /// `application/x-www-form-urlencoded`.
    Form,
    /// `text/plain`.
    Text,
}

/// Framing and routing headers. Injecting a credential into one would change the meaning of the message.
const FORBIDDEN_HEADERS: [&str; 14] = [
    "connection",
    "content-length",
    "cookie",
    "expect",
    "forwarded",
    "host",
    "keep-alive",
    "proxy-authorization",
    "proxy-connection",
    "te",
    "trailer",
    "transfer-encoding",
    "upgrade",
    "via",
];

impl CredentialEntry {
    /// Returns whether the value comes from the node's credential store, and not from the workload's identity.
    pub fn is_stored(&self) -> bool {
        self.form != CredentialForm::Svid && self.token.is_none()
    }

    /// Returns the endpoint that issues the credential's tokens.
    pub fn token_endpoint(&self) -> Option<&TokenEndpoint> {
        self.token.as_ref()?.endpoint.as_ref()
    }

    /// Returns the name of the external CA that authenticates the token endpoint.
    pub fn token_ca(&self) -> Option<&String> {
        self.token_endpoint()?.ca.as_ref()
    }
}

impl CredentialForm {
    /// Returns whether the credential is presented in the TLS handshake, and leaves requests unchanged.
    pub fn is_client_certificate(&self) -> bool {
        matches!(self, Self::Svid | Self::Certificate)
    }

    /// Returns whether this form can inject the values that `source` issues.
    pub fn accepts(&self, source: &TokenSource) -> bool {
        match self {
            Self::Sigv4 { .. } => source.issues_aws_keys(),
            Self::Bearer | Self::Header { .. } => !source.issues_aws_keys(),
            _ => false,
        }
    }

    /// Returns the name in the placeholder of the credential `name`.
    pub fn placeholder<'a>(&'a self, name: &'a str) -> &'a str {
        match self {
            Self::Placeholder(InjectionPoints { placeholder: Some(placeholder), .. }) => placeholder,
            _ => name,
        }
    }

    /// Returns the headers that the declaration names.
    pub fn headers(&self) -> impl Iterator<Item = &String> {
        let single = if let Self::Header { header } = self { Some(header) } else { None };
        self.injection_points().into_iter().flat_map(|points| &points.header).chain(single)
    }

    /// Returns the query parameters that the declaration names.
    pub fn parameters(&self) -> impl Iterator<Item = &String> {
        let single = if let Self::Query { parameter } = self { Some(parameter) } else { None };
        self.injection_points().into_iter().flat_map(|points| &points.parameter).chain(single)
    }

    /// Returns whether a credential may be injected into the header `name`, which must be lowercase.
    pub fn is_allowed_header(name: &str) -> bool {
        !FORBIDDEN_HEADERS.contains(&name) && !name.starts_with("x-nova-")
    }

    fn injection_points(&self) -> Option<&InjectionPoints> {
        if let Self::Placeholder(points) = self { Some(points) } else { None }
    }
}
