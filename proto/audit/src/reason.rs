//! The closed set of reasons for the outcome of a connection or request, used as both audit field and metric label.
//!
//! Clients see only the coarser [`PublicReason`], which tells users how to fix a problem without revealing details to
//! outsiders.

/// The reason a connection or request was allowed, denied or closed.
#[derive(Debug, Clone, Copy, PartialEq, Eq, Hash, strum::EnumString, strum::IntoStaticStr, strum::VariantNames)]
#[strum(serialize_all = "snake_case")]
pub enum Reason {
    /// Allowed by a rule.
    Rule,
    /// The caller may connect. Each request or stream is authorized separately.
    Connect,
    /// No rule allows the call, but every candidate rule is audit-only.
    WouldDeny,
    /// No rule covers this caller and callee.
    NoGrant,
    /// A ceiling of the caller's tenant forbids the destination.
    Ceiling,
    /// A site module denies a call that the rules allow.
    SiteDenied,
    /// Rules cover this caller and callee, but none allows the method and path.
    L7Mismatch,
    /// The path contains an encoded slash, which no applicable rule accepts.
    EscapedSlash,
    /// The path is double-encoded, which no applicable rule accepts.
    EscapedPercent,
    /// The path contains an empty segment, which no applicable rule accepts.
    EmptySegment,
    /// The stream is opaque, but every applicable rule has an `http` block.
    NeedsOpaqueGrant,
    /// A tool rule covers the request, whose body has not been read yet.
    NeedsMcpMessage,
    /// No rule allows this MCP message.
    McpMismatch,
    /// A request under a tool rule is not one unambiguous MCP message.
    McpMalformed,
    /// The app sent the request over TLS, but the rule would forward it in plaintext.
    TlsDowngrade,
    /// The app sent plaintext, but the rule carries only the app's own TLS.
    TlsRequired,
    /// The rule's credential is unavailable.
    CredentialUnavailable,
    /// SPIRE or the token endpoint did not provide the rule's token.
    TokenFetchFailed,
    /// No rule grants the requested credential, or the pod may not use the rule's credential.
    CredentialNotGranted,
    /// The request has the app's own credential, which a rule for the host denies.
    AppCredential,
    /// The GET or HEAD request has a body, which its rule denies.
    GetBody,
    /// The response contains the secret that was injected into the request.
    CredentialEchoed,
    /// A policy update revoked the grant.
    PolicyRevoked,
    /// There is no active bundle.
    NoPolicy,
    /// The policy engine failed or exceeded its budget.
    EngineError,
    /// The audit log cannot be written.
    AuditUnavailable,
    /// The message is malformed or ambiguous. The audit detail has the parser's reason.
    Malformed,
    /// The path is not canonical.
    BadPath,
    /// The destination is not a valid host and port.
    BadDestination,
    /// The guest did not send a valid hello in time.
    BadHello,
    /// The boot token in the hello does not match the endpoint's.
    WrongToken,
    /// The socket's peer is not the endpoint's VMM.
    WrongPeer,
    /// The endpoint does not exist, is suspended or is not ready.
    EndpointNotReady,
    /// The endpoint is draining.
    Draining,
    /// One of the endpoint's connection limits was reached.
    LimitConnections,
    /// The endpoint's connection rate limit was exceeded.
    LimitRate,
    /// The endpoint has exhausted its share of the process-wide connection limit.
    LimitProcess,
    /// The connection exceeded its memory budget, or the caller's other connections have exhausted it.
    LimitMemory,
    /// The endpoint's DNS lookup rate limit was exceeded.
    LimitNames,
    /// Ephemeral ports are exhausted between the workload's address and the destination.
    LimitPorts,
    /// TLS: the client sent no certificate.
    NoClientCert,
    /// TLS: the peer's certificate does not chain to a trusted root, or claims an identity that its CA may not issue.
    PeerUntrusted,
    /// TLS: the peer's certificate is expired or not yet valid.
    PeerExpired,
    /// TLS: the peer's certificate has been revoked.
    PeerRevoked,
    /// The request has no bearer token, and only token rules could allow it.
    TokenMissing,
    /// The bearer token is invalid. The audit detail has the cause.
    TokenInvalid,
    /// The token issuer's keys could not be fetched.
    TokenKeysUnavailable,
    /// TLS: the handshake failed for another reason.
    HandshakeFailed,
    /// TLS: the handshake timed out.
    HandshakeTimeout,
    /// The app used TLS to call a workload, although the supervisor adds mTLS itself.
    AppTlsToWorkload,
    /// The SNI inside a tunnel differs from the tunnel's host.
    SniMismatch,
    /// The app rejected the supervisor's interception certificate.
    ClientRejectedCa,
    /// No interception CA installed in the guest covers the destination's name.
    InterceptNeedsRestart,
    /// DNS resolution failed.
    ResolveFailed,
    /// The name is forbidden for all rules, or exceeds the limits of a wildcard match.
    NameForbidden,
    /// The SSRF guard denied the address.
    AddressForbidden,
    /// The upstream refused the connection or is unreachable.
    UpstreamRefused,
    /// The upstream timed out.
    UpstreamTimeout,
    /// The parent proxy did not open a tunnel. The audit detail has the cause.
    UpstreamProxy,
    /// The upstream's certificate does not match the expected identity.
    UpstreamIdentity,
    /// The upstream's response is malformed or ambiguous.
    UpstreamMalformed,
    /// The upstream closed the connection before responding.
    UpstreamClosed,
    /// The upstream cancelled the request before responding.
    UpstreamCancelled,
    /// The callee's supervisor denied the call.
    CalleeDenied,
    /// The callee's supervisor could not serve the call, usually because its app is down.
    CalleeUnavailable,
    /// The supervisor is not permitted to open ping sockets.
    PingUnavailable,
    /// The guest's app refused the connection.
    GuestRefused,
    /// The guest cannot be reached.
    GuestUnreachable,
    /// The protocol or method is not supported.
    Unsupported,
    /// The connection was idle for too long.
    IdleTimeout,
    /// The request body stalled.
    BodyTimeout,
    /// The response was complete, but the upstream was not sent the whole request body.
    UploadCut,
    /// The request body must be buffered for its credential or a tool rule, and exceeds the endpoint's limit.
    BodyTooLarge,
    /// The connection reached its maximum lifetime.
    MaxLifetime,
    /// Both sides closed cleanly.
    Done,
    /// One side reset the connection.
    Reset,
    /// The connection's task was cancelled before it finished.
    Aborted,
}

impl Reason {
    /// Returns the label used in audit records and metrics.
    pub fn as_str(self) -> &'static str {
        self.into()
    }

    /// Returns whether the reason says only that one side went away.
    pub fn is_hangup(self) -> bool {
        matches!(self, Self::Aborted | Self::Done | Self::Draining | Self::Reset)
    }

    /// Returns the coarser reason that is reported to the client.
    pub fn public(self) -> PublicReason {
        match self {
            Self::Rule | Self::Connect | Self::WouldDeny | Self::Done => PublicReason::Ok,
            Self::NoGrant
            | Self::Ceiling
            | Self::SiteDenied
            | Self::L7Mismatch
            | Self::NeedsOpaqueGrant
            | Self::NeedsMcpMessage
            | Self::McpMismatch
            | Self::TlsDowngrade
            | Self::TlsRequired
            | Self::CredentialUnavailable
            | Self::CredentialNotGranted
            | Self::AppCredential
            | Self::GetBody
            | Self::PolicyRevoked
            | Self::NameForbidden
            | Self::AddressForbidden => PublicReason::Denied,
            Self::CalleeDenied => PublicReason::CalleeDenied,
            Self::CredentialEchoed => PublicReason::Withheld,
            Self::AppTlsToWorkload => PublicReason::UseHttp,
            Self::TokenMissing => PublicReason::MissingToken,
            Self::TokenInvalid => PublicReason::InvalidToken,
            Self::NoPolicy
            | Self::TokenKeysUnavailable
            | Self::TokenFetchFailed
            | Self::EngineError
            | Self::AuditUnavailable
            | Self::EndpointNotReady
            | Self::Draining
            | Self::LimitConnections
            | Self::LimitRate
            | Self::LimitProcess
            | Self::LimitMemory
            | Self::LimitNames
            | Self::LimitPorts
            | Self::MaxLifetime
            | Self::PingUnavailable
            | Self::InterceptNeedsRestart
            | Self::Aborted => PublicReason::Unavailable,
            Self::BadDestination => PublicReason::NoDestination,
            Self::Malformed | Self::McpMalformed | Self::BadPath | Self::SniMismatch => PublicReason::Malformed,
            Self::EscapedSlash => PublicReason::EscapedSlash,
            Self::EscapedPercent => PublicReason::EscapedPercent,
            Self::EmptySegment => PublicReason::EmptySegment,
            Self::Unsupported => PublicReason::Unsupported,
            Self::UpstreamTimeout | Self::IdleTimeout => PublicReason::UpstreamTimeout,
            Self::BodyTimeout => PublicReason::RequestTimeout,
            Self::BodyTooLarge => PublicReason::TooLarge,
            Self::GuestRefused | Self::GuestUnreachable | Self::CalleeUnavailable => PublicReason::Unavailable,
            Self::BadHello
            | Self::WrongToken
            | Self::WrongPeer
            | Self::NoClientCert
            | Self::PeerUntrusted
            | Self::PeerExpired
            | Self::PeerRevoked
            | Self::HandshakeFailed
            | Self::HandshakeTimeout
            | Self::ClientRejectedCa
            | Self::ResolveFailed
            | Self::UpstreamRefused
            | Self::UpstreamProxy
            | Self::UpstreamIdentity
            | Self::UpstreamClosed
            | Self::UpstreamCancelled
            | Self::UploadCut
            | Self::Reset => PublicReason::UpstreamFailed,
            Self::UpstreamMalformed => PublicReason::BadResponse,
        }
    }
}

/// The reason reported to a client. Each variant has one status code and message.
#[derive(Debug, Clone, Copy, PartialEq, Eq)]
pub enum PublicReason {
    /// No error.
    Ok,
    /// 403: denied by policy.
    Denied,
    /// 403: denied by the policy of the callee's node.
    CalleeDenied,
    /// 403: the app used TLS to call a workload.
    UseHttp,
    /// 401: a bearer token is required.
    MissingToken,
    /// 401: the bearer token is invalid.
    InvalidToken,
    /// 400: the message is malformed or ambiguous.
    Malformed,
    /// 400: the path contains an encoded slash.
    EscapedSlash,
    /// 400: the path is double-encoded.
    EscapedPercent,
    /// 400: the path has an empty segment.
    EmptySegment,
    /// 400: the request's authority is missing or does not match the connection's destination.
    NoDestination,
    /// 400: unsupported request form or method.
    Unsupported,
    /// 408: the request body timed out.
    RequestTimeout,
    /// 413: the request body is too large to buffer.
    TooLarge,
    /// 503: the request cannot currently be authorized, audited or served.
    Unavailable,
    /// 502: the upstream failed.
    UpstreamFailed,
    /// 502: the response is malformed or exceeds the header limits.
    BadResponse,
    /// 502: the response must not be disclosed to the app.
    Withheld,
    /// 504: the upstream timed out.
    UpstreamTimeout,
}

impl PublicReason {
    /// Returns the HTTP status code.
    pub fn status(self) -> u16 {
        match self {
            Self::Ok => 200,
            Self::MissingToken | Self::InvalidToken => 401,
            Self::Denied | Self::CalleeDenied | Self::UseHttp => 403,
            Self::Malformed
            | Self::EscapedSlash
            | Self::EscapedPercent
            | Self::EmptySegment
            | Self::NoDestination
            | Self::Unsupported => 400,
            Self::RequestTimeout => 408,
            Self::TooLarge => 413,
            Self::Unavailable => 503,
            Self::UpstreamFailed | Self::BadResponse | Self::Withheld => 502,
            Self::UpstreamTimeout => 504,
        }
    }

    /// Returns the gRPC status code.
    pub fn grpc_status(self) -> u16 {
        match self {
            Self::Ok => 0,
            Self::Malformed | Self::EscapedSlash | Self::EscapedPercent | Self::EmptySegment | Self::NoDestination => 3,
            Self::UpstreamTimeout | Self::RequestTimeout => 4,
            Self::Denied | Self::CalleeDenied | Self::UseHttp => 7,
            Self::TooLarge => 8,
            Self::Unsupported | Self::Withheld => 13,
            Self::MissingToken | Self::InvalidToken => 16,
            Self::Unavailable | Self::UpstreamFailed | Self::BadResponse => 14,
        }
    }

    /// Returns the `WWW-Authenticate` challenge for a 401 (RFC 6750, section 3).
    pub fn challenge(self) -> Option<&'static str> {
        match self {
            Self::MissingToken => Some("Bearer realm=\"nova\""),
            Self::InvalidToken => Some("Bearer realm=\"nova\", error=\"invalid_token\""),
            _ => None,
        }
    }

    /// Like [`PublicReason::message`], but for guests, whose forward proxy supports different methods.
    pub fn guest_message(self) -> &'static str {
        match self {
            Self::Unsupported => {
                "unsupported request form or method; the proxy accepts `GET http://host/path` and `CONNECT \
                 host:port`, but not TRACE or UDP"
            }
            other => other.message(),
        }
    }

    /// Returns the message for the client, including a remedy where there is one.
    pub fn message(self) -> &'static str {
        match self {
            Self::Ok => "",
            Self::Denied => "no rule grants this call; ask the policy owner for a rule and include the decision id",
            Self::CalleeDenied => {
                "no rule on the callee's node grants this call; ask the callee's policy owner for a rule and include \
                 the decision id"
            }
            Self::MissingToken => "send a bearer token from an issuer that this service trusts",
            Self::InvalidToken => "the bearer token is not valid here; get a fresh one for this audience",
            Self::UseHttp => {
                "the supervisor adds mutual TLS itself; call this workload with http:// instead of https://, or set \
                 its port's protocol to tcp"
            }
            Self::Malformed => "the request is malformed or ambiguous and was not forwarded",
            Self::EscapedSlash => {
                "the path has an escaped slash (%2F), which no rule for this call accepts; send it \
                 unescaped, or allow it in a rule with encoded_slash"
            }
            Self::EscapedPercent => {
                "the path has an escaped percent sign before two hex digits (%25XX), which no rule for this \
                 call accepts; escape it once, or allow it in a rule with encoded_percent"
            }
            Self::EmptySegment => {
                "the path has an empty segment (//), which no rule for this call accepts; remove the extra \
                 slash, or allow it in a rule with empty_segments"
            }
            Self::NoDestination => {
                "the request's host is missing or does not match the connection's destination; set Host (in \
                 gRPC, the authority) to the destination host, including the port if it is not the default"
            }
            Self::Unsupported => "unsupported method; use a method other than CONNECT or TRACE",
            Self::RequestTimeout => "timed out reading the request body; send it faster",
            Self::TooLarge => {
                "the request body is too large to buffer; send less, or raise max_buffered_body_bytes in the endpoint's limits"
            }
            Self::Unavailable => "the request cannot be authorized or served at the moment; try again",
            Self::UpstreamFailed => {
                "upstream is unreachable, closed the connection before responding, or failed to authenticate"
            }
            Self::BadResponse => {
                "upstream response is malformed, exceeds the header limits, or is not HTTP/2 for a gRPC call"
            }
            Self::Withheld => "upstream response was withheld because it echoes data injected by the supervisor",
            Self::UpstreamTimeout => "timed out waiting for the upstream response",
        }
    }
}
