//! The rule language as serde types, for programs that generate rules.
//!
//! The types mirror a rules file key by key, and only fix its shape. [`crate::rules::validate`] applies the same checks
//! to them as to a file, including which keys are required.

use std::collections::BTreeMap;
use std::fmt;

pub use nova_engine::data::AppCredentials;
use nova_model::yaml::{self, Node, Position};
use serde::{Deserialize, Serialize};
use serde_json::{Value, json};

/// Declares structs in which every field is an `Option`. An absent key and an empty list differ in meaning.
macro_rules! optional_fields {
    ($(#[$doc:meta] $name:ident { $(#[$field_doc:meta] $field:ident: $type:ty,)* })*) => {$(
        #[$doc]
        #[derive(Debug, Clone, Default, PartialEq, Eq, Serialize, Deserialize)]
        #[serde(deny_unknown_fields, expecting = "a map")]
        pub struct $name {$(
            #[$field_doc]
            #[serde(skip_serializing_if = "Option::is_none")]
            pub $field: Option<$type>,
        )*}
    )*};
}

/// The contents of a rules file.
#[derive(Debug, Clone, Default, PartialEq, Eq, Serialize)]
pub struct RulesSpec {
    /// CAs that authenticate external clients and servers.
    #[serde(skip_serializing_if = "Vec::is_empty")]
    pub external_cas: Vec<ExternalCaSpec>,
    /// Credentials that the rules can name.
    pub credentials: Vec<CredentialSpec>,
    /// Rules in file order.
    pub rules: Vec<RuleSpec>,
}

/// One rule. Read untrusted input with [`RuleSpec::from_value`].
#[derive(Debug, Clone, Default, PartialEq, Eq, Serialize, Deserialize)]
#[serde(deny_unknown_fields, expecting = "a map")]
pub struct RuleSpec {
    /// The name in audit records, unique within the tenant.
    #[serde(skip_serializing_if = "Option::is_none")]
    pub id: Option<String>,
    /// The tenant that owns the rule.
    #[serde(skip_serializing_if = "Option::is_none")]
    pub tenant: Option<String>,
    /// The callers.
    pub from: SourceSpec,
    /// The destination.
    pub to: DestinationSpec,
    /// The allowed HTTP requests.
    #[serde(skip_serializing_if = "Option::is_none")]
    pub http: Option<HttpSpec>,
    /// The allowed gRPC calls.
    #[serde(skip_serializing_if = "Option::is_none")]
    pub grpc: Option<GrpcSpec>,
    /// The allowed MCP tools and methods.
    #[serde(skip_serializing_if = "Option::is_none")]
    pub mcp: Option<McpSpec>,
    /// The allowed ICMP messages.
    #[serde(skip_serializing_if = "Option::is_none")]
    pub icmp: Option<IcmpSpec>,
    /// Treatment of GET and HEAD requests with a body.
    #[serde(skip_serializing_if = "Option::is_none")]
    pub get_body: Option<GetBody>,
    /// The protocols that a request may upgrade to.
    #[serde(skip_serializing_if = "Option::is_none")]
    pub upgrade: Option<Vec<String>>,
    /// TLS to the destination.
    #[serde(skip_serializing_if = "Option::is_none")]
    pub tls: Option<TlsMode>,
    /// Whether passthrough TLS must carry a server name.
    #[serde(skip_serializing_if = "Option::is_none")]
    pub sni: Option<Sni>,
    /// Name of the credential to inject.
    #[serde(skip_serializing_if = "Option::is_none")]
    pub credential: Option<String>,
    /// Further credentials that requests may use.
    #[serde(skip_serializing_if = "Option::is_none")]
    pub additional_credentials: Option<Vec<String>>,
    /// Treatment of the credentials that the app itself sends.
    #[serde(skip_serializing_if = "Option::is_none")]
    pub app_credentials: Option<AppCredentials>,
    /// Whether requests that do not match are allowed and logged.
    #[serde(skip_serializing_if = "Option::is_none")]
    pub audit: Option<bool>,
}

optional_fields! {
    /// The `from` side of a rule.
    SourceSpec {
        /// Name of one workload, or `*`.
        workload: String,
        /// Labels that select workloads.
        labels: BTreeMap<String, String>,
        /// The callers' tenant, if it is not the rule's.
        tenant: String,
        /// Kubernetes only: the controller replaces it with `tenant`.
        namespace: String,
        /// Pods outside nova.
        ordinary_pods: PodSelectorSpec,
        /// Name of the CA that issues the client's certificate.
        external_ca: String,
        /// Pattern for the certificate's SPIFFE ID.
        uri: String,
        /// Pattern for the certificate's DNS names.
        dns: String,
        /// The certificate's common name.
        cn: String,
        /// Range of client addresses.
        cidr: String,
        /// The required bearer token.
        jwt: TokenSpec,
    }

    /// The `to` side of a rule.
    DestinationSpec {
        /// Name of one workload, or `*`.
        workload: String,
        /// Labels that select workloads.
        labels: BTreeMap<String, String>,
        /// Kubernetes only: the controller replaces it with the Service's workloads or host.
        service: String,
        /// A host name, `*.` and a suffix, or `*`.
        external: String,
        /// Name of a service that the node's operator exposes.
        host_service: String,
        /// Range of addresses that may be dialed literally.
        cidr: String,
        /// The callees' tenant, if it is not the rule's.
        tenant: String,
        /// Kubernetes only: the controller replaces it with `tenant`.
        namespace: String,
        /// The destination port.
        port: PortRef,
        /// The numbers that a workload's named port may have.
        port_numbers: Vec<u16>,
        /// Defaults to TCP.
        protocol: Transport,
        /// Host names that replace the workload's short name.
        aliases: Vec<String>,
        /// Name of the CA that issues the host's certificate.
        ca: String,
        /// The SPIFFE ID that the host must present instead of its DNS name.
        spiffe_id: String,
        /// Private ranges that the host may resolve to.
        addresses: Vec<String>,
        /// Name of a parent proxy.
        via: String,
    }

    /// A selector of pods outside nova.
    PodSelectorSpec {
        /// The pods' namespace.
        namespace: String,
        /// Labels that the pods have. Defaults to all pods.
        labels: BTreeMap<String, String>,
    }

    /// Requirements on a bearer token.
    TokenSpec {
        /// The `iss` claim.
        issuer: String,
        /// The `sub` claim.
        subject: String,
        /// Further claims, each with one scalar or a list of them.
        claims: BTreeMap<String, Value>,
    }

    /// The `http` block of a rule.
    HttpSpec {
        /// Methods, or `*`.
        methods: Vec<String>,
        /// Path patterns.
        paths: Vec<String>,
        /// Whether paths with `%2F` can match.
        encoded_slash: bool,
        /// Whether double-encoded paths can match.
        encoded_percent: bool,
        /// Whether paths with `//` can match.
        empty_segments: bool,
        /// Whether paths are matched and forwarded verbatim.
        literal_paths: bool,
    }

    /// The `grpc` block of a rule.
    GrpcSpec {
        /// Fully qualified service names.
        services: Vec<String>,
        /// Method names. Defaults to all.
        methods: Vec<String>,
    }

    /// The `mcp` block of a rule.
    McpSpec {
        /// Tool names, or `*`.
        tools: Vec<String>,
        /// JSON-RPC methods, besides those that every session needs.
        methods: Vec<String>,
    }

    /// The `icmp` block of a rule.
    IcmpSpec {
        /// Message types.
        types: Vec<String>,
        /// Maximum messages per second.
        rate_per_s: u32,
    }

    /// The declaration of a credential, without its value.
    CredentialSpec {
        /// The name that rules use.
        name: String,
        /// Defaults to the tenant of all rules in the file.
        tenant: String,
        /// The party responsible for the credential.
        owner: String,
        /// How the value is added to a request.
        form: String,
        /// The only hosts that may receive the value.
        hosts: Vec<String>,
        /// One header name, or a list for a placeholder.
        header: Value,
        /// One query parameter, or a list for a placeholder.
        parameter: Value,
        /// Body types in which a placeholder is replaced.
        body: Vec<String>,
        /// The name in the placeholder. Defaults to `name`.
        placeholder: String,
        /// AWS region of the `sigv4` form.
        region: String,
        /// AWS service of the `sigv4` form.
        service: String,
        /// The source of a short-lived token. Kept as written, so that the validator sees any unknown key.
        token: Value,
    }

    /// The declaration of an external CA.
    ExternalCaSpec {
        /// The name that rules use.
        name: String,
        /// The CA's certificates.
        pem: String,
        /// Whether the node's identity source provides the certificates instead.
        federated: bool,
    }
}

/// The value of `to.port`.
#[derive(Debug, Clone, PartialEq, Eq, Serialize, Deserialize)]
#[serde(untagged, expecting = "expected a port name or a number from 1 to 65535")]
pub enum PortRef {
    /// The port of a host or an address.
    Number(u16),
    /// The port of a workload, or a quoted number.
    Name(String),
}

/// The value of `to.protocol`.
#[derive(Debug, Clone, Copy, PartialEq, Eq, Serialize, Deserialize)]
#[serde(rename_all = "lowercase")]
pub enum Transport {
    /// Connections.
    Tcp,
    /// Datagrams.
    Udp,
    /// Echo requests.
    Icmp,
}

/// The value of `tls`.
#[derive(Debug, Clone, Copy, PartialEq, Eq, Serialize, Deserialize)]
#[serde(rename_all = "lowercase")]
pub enum TlsMode {
    /// The app sends plaintext, and the supervisor adds TLS.
    Originate,
    /// The app's bytes are copied.
    Passthrough,
    /// Requests are sent in plaintext.
    None,
    /// The supervisor terminates the app's TLS, and originates its own.
    Intercept,
}

/// The value of `sni`.
#[derive(Debug, Clone, Copy, PartialEq, Eq, Serialize, Deserialize)]
#[serde(rename_all = "lowercase")]
pub enum Sni {
    /// A ClientHello must name the host.
    Required,
    /// A ClientHello may omit the server name.
    Optional,
}

/// The value of `get_body`.
#[derive(Debug, Clone, Copy, PartialEq, Eq, Serialize, Deserialize)]
#[serde(rename_all = "lowercase")]
pub enum GetBody {
    /// The body is forwarded.
    Allow,
    /// The request is denied.
    Deny,
}

/// A value that does not have the shape of a rule.
#[derive(Debug, thiserror::Error)]
pub enum ShapeError {
    /// A key is unknown or missing, or has a value of the wrong type.
    #[error(transparent)]
    Malformed(#[from] serde_path_to_error::Error<serde_json::Error>),
    /// The key at this path is null, or has a form that rules files do not accept.
    #[error("{0} has no value of the expected type; add one, or remove the key")]
    NoValue(String),
}

impl RulesSpec {
    /// Returns the tree that the validator reads.
    pub(crate) fn to_document(&self) -> Node {
        let position = Position::default();
        let Self { external_cas, credentials, rules } = self;
        let members = vec![
            ("external_cas".to_owned(), position, numbered_list(external_cas)),
            ("credentials".to_owned(), position, numbered_list(credentials)),
            ("rules".to_owned(), position, numbered_list(rules)),
        ];
        Node { position, value: yaml::Value::Map(members) }
    }
}

impl RuleSpec {
    /// Reads a rule that a person wrote.
    ///
    /// # Errors
    /// Fails unless the result represents all of `written`. Serde alone reads `http: null` as a rule without an `http`
    /// block, which allows more.
    pub fn from_value(written: &Value) -> Result<Self, ShapeError> {
        let rule: Self = serde_path_to_error::deserialize(written)?;
        match lost_key(written, &json!(rule)) {
            Some(path) => Err(ShapeError::NoValue(path)),
            None => Ok(rule),
        }
    }
}

impl PortRef {
    /// Returns the number, even if it is quoted.
    pub fn number(&self) -> Option<u16> {
        match self {
            Self::Number(number) => Some(*number),
            Self::Name(text) => text.parse().ok(),
        }
    }
}

/// Converts `items` to a list in which the line of each item is its number.
fn numbered_list(items: &[impl Serialize]) -> Node {
    let nodes = items.iter().zip(1..).map(|(item, line)| Node::from_value(json!(item), Position { line, column: 1 }));
    Node { position: Position::default(), value: yaml::Value::List(nodes.collect()) }
}

/// Returns the path of the first key of `written` that is absent or different in `read`.
fn lost_key(written: &Value, read: &Value) -> Option<String> {
    let (key, value) = written.as_object()?.iter().find(|(key, value)| read.get(key) != Some(value))?;
    match lost_key(value, &read[key]) {
        Some(rest) => Some(format!("{key}.{rest}")),
        None => Some(key.clone()),
    }
}

impl fmt::Display for PortRef {
    fn fmt(&self, f: &mut fmt::Formatter<'_>) -> fmt::Result {
        match self {
            Self::Number(number) => number.fmt(f),
            Self::Name(name) => name.fmt(f),
        }
    }
}
