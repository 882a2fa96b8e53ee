//! Why a connection or request ended the way it did: one closed set, which is at once the audit field and the metric label.
//!
//! What a caller reads comes from [`Public`], a smaller set: many reasons, one text, so that outsiders learn nothing and
//! users learn what to do.

/// Every reason there is.
#[derive(Debug, Clone, Copy, PartialEq, Eq, Hash)]
pub enum Reason {
    /// A rule allows it.
    Rule,
    /// The pair may talk at all; the request or stream is decided next.
    Connect,
    /// No rule allows it, but every candidate rule only audits.
    WouldDeny,
    /// No rule names this pair.
    NoGrant,
    /// Rules name the pair, none allows this method and path.
    L7Mismatch,
    /// The path has an escaped slash, and no rule of the pair accepts one.
    EscapedSlash,
    /// The path has an escape that is escaped itself, and no rule of the pair accepts one.
    EscapedPercent,
    /// The path has an empty segment, and no rule of the pair accepts one.
    EmptySegment,
    /// The pair has only rules with an `http` block, and the stream is opaque.
    NeedsOpaqueGrant,
    /// The app asked in TLS, and the rule would send the request on without.
    TlsDowngrade,
    /// The rule needs a credential that cannot be had.
    CredentialUnavailable,
    /// The call asks for a credential that no rule grants it, or the pod may not use the one that the rule names.
    CredentialNotGranted,
    /// The answer repeats the secret that the supervisor put into the request.
    CredentialEchoed,
    /// The policy changed and no longer allows it.
    PolicyRevoked,
    /// There is no active bundle.
    NoPolicy,
    /// The engine failed or ran out of its budget.
    EngineError,
    /// The audit log cannot be written.
    AuditUnavailable,
    /// The bytes are not one unambiguous message; the gate's own reason is in the record's detail.
    Malformed,
    /// The path is not canonical.
    BadPath,
    /// The destination is not a valid host and port.
    BadDestination,
    /// The guest did not send a valid hello in time.
    BadHello,
    /// The hello's boot token is not the endpoint's.
    WrongToken,
    /// The socket's peer is not the endpoint's VMM.
    WrongPeer,
    /// The endpoint does not exist, is suspended or is not ready for this.
    EndpointNotReady,
    /// The endpoint is draining.
    Draining,
    /// A limit of the endpoint is reached.
    LimitConnections,
    /// The endpoint's connections come faster than its limit allows.
    LimitRate,
    /// The endpoint's share of the process's connections is used up.
    LimitProcess,
    /// The connection holds more memory than is left for it, or its caller's others leave none for it.
    LimitMemory,
    /// The endpoint asks for names faster than its limit allows.
    LimitNames,
    /// Every port between the workload's address and the destination is in use.
    LimitPorts,
    /// TLS: the client sent no certificate.
    NoClientCert,
    /// TLS: the peer's certificate does not lead to a trusted root, or claims what its CA may not.
    PeerUntrusted,
    /// TLS: the peer's certificate is not valid now.
    PeerExpired,
    /// TLS: a CA took the peer's certificate back.
    PeerRevoked,
    /// The request has no token, and only rules for tokens would let it in.
    TokenMissing,
    /// The request's token is not good; the fault is in the record's detail.
    TokenInvalid,
    /// The keys of the token's issuer could not be had.
    TokenKeysUnavailable,
    /// TLS: the handshake failed otherwise.
    HandshakeFailed,
    /// TLS: the handshake did not end in time.
    HandshakeTimeout,
    /// The app speaks TLS to a workload; the supervisor adds TLS itself.
    AppTlsToWorkload,
    /// A TLS name inside a tunnel differs from the tunnel's host.
    SniMismatch,
    /// The app did not trust the certificate that the supervisor showed in place of the destination's.
    ClientRejectedCa,
    /// The guest has no CA of ours that covers the destination's name.
    InterceptNeedsRestart,
    /// The name does not resolve.
    ResolveFailed,
    /// The name is one that no rule may lead to, or adds too much to a wildcard.
    NameForbidden,
    /// The address is one that no rule may reach.
    AddressForbidden,
    /// The upstream refused or cannot be reached.
    UpstreamRefused,
    /// The upstream did not answer in time.
    UpstreamTimeout,
    /// The parent proxy opened no tunnel; the record's detail says why.
    UpstreamProxy,
    /// The upstream's certificate is not the one expected.
    UpstreamIdentity,
    /// The upstream's answer is not one unambiguous message.
    UpstreamMalformed,
    /// The upstream closed before it answered.
    UpstreamClosed,
    /// The other side cancelled the request before it answered.
    UpstreamCancelled,
    /// The system lets the supervisor send no pings.
    PingUnavailable,
    /// The guest's app refused the connection.
    GuestRefused,
    /// The guest cannot be reached.
    GuestUnreachable,
    /// A protocol or method that is not carried.
    Unsupported,
    /// Nothing was sent in time.
    IdleTimeout,
    /// The body of a request stood still.
    BodyTimeout,
    /// The request body must be buffered for its credential and exceeds the endpoint's limit.
    BodyTooLarge,
    /// The connection is as old as connections may get.
    MaxLifetime,
    /// Both sides finished.
    Done,
    /// One side was reset.
    Reset,
    /// The task that carried it was stopped before the end.
    Aborted,
}

impl Reason {
    /// The label in audit lines and metrics.
    #[must_use]
    pub fn as_str(self) -> &'static str {
        match self {
            Self::Rule => "rule",
            Self::Connect => "connect",
            Self::WouldDeny => "would_deny",
            Self::NoGrant => "no_grant",
            Self::L7Mismatch => "l7_mismatch",
            Self::EscapedSlash => "escaped_slash",
            Self::EscapedPercent => "escaped_percent",
            Self::EmptySegment => "empty_segment",
            Self::NeedsOpaqueGrant => "needs_opaque_grant",
            Self::TlsDowngrade => "tls_downgrade",
            Self::CredentialUnavailable => "credential_unavailable",
            Self::CredentialNotGranted => "credential_not_granted",
            Self::CredentialEchoed => "credential_echoed",
            Self::PolicyRevoked => "policy_revoked",
            Self::NoPolicy => "no_policy",
            Self::EngineError => "engine_error",
            Self::AuditUnavailable => "audit_unavailable",
            Self::Malformed => "malformed",
            Self::BadPath => "bad_path",
            Self::BadDestination => "bad_destination",
            Self::BadHello => "bad_hello",
            Self::WrongToken => "wrong_token",
            Self::WrongPeer => "wrong_peer",
            Self::EndpointNotReady => "endpoint_not_ready",
            Self::Draining => "draining",
            Self::LimitConnections => "limit_connections",
            Self::LimitRate => "limit_rate",
            Self::LimitProcess => "limit_process",
            Self::LimitMemory => "limit_memory",
            Self::LimitNames => "limit_names",
            Self::LimitPorts => "limit_ports",
            Self::NoClientCert => "no_client_cert",
            Self::PeerUntrusted => "peer_untrusted",
            Self::PeerExpired => "peer_expired",
            Self::PeerRevoked => "peer_revoked",
            Self::TokenMissing => "token_missing",
            Self::TokenInvalid => "token_invalid",
            Self::TokenKeysUnavailable => "token_keys_unavailable",
            Self::HandshakeFailed => "handshake_failed",
            Self::HandshakeTimeout => "handshake_timeout",
            Self::AppTlsToWorkload => "app_tls_to_workload",
            Self::SniMismatch => "sni_mismatch",
            Self::ClientRejectedCa => "client_rejected_ca",
            Self::InterceptNeedsRestart => "intercept_needs_restart",
            Self::ResolveFailed => "resolve_failed",
            Self::NameForbidden => "name_forbidden",
            Self::AddressForbidden => "address_forbidden",
            Self::UpstreamRefused => "upstream_refused",
            Self::UpstreamTimeout => "upstream_timeout",
            Self::UpstreamProxy => "upstream_proxy",
            Self::UpstreamIdentity => "upstream_identity",
            Self::UpstreamMalformed => "upstream_malformed",
            Self::UpstreamClosed => "upstream_closed",
            Self::UpstreamCancelled => "upstream_cancelled",
            Self::PingUnavailable => "ping_unavailable",
            Self::GuestRefused => "guest_refused",
            Self::GuestUnreachable => "guest_unreachable",
            Self::Unsupported => "unsupported",
            Self::IdleTimeout => "idle_timeout",
            Self::BodyTimeout => "body_timeout",
            Self::BodyTooLarge => "body_too_large",
            Self::MaxLifetime => "max_lifetime",
            Self::Done => "done",
            Self::Reset => "reset",
            Self::Aborted => "aborted",
        }
    }

    /// What the caller is told.
    #[must_use]
    pub fn public(self) -> PublicReason {
        match self {
            Self::Rule | Self::Connect | Self::WouldDeny | Self::Done => PublicReason::Ok,
            Self::NoGrant
            | Self::L7Mismatch
            | Self::NeedsOpaqueGrant
            | Self::TlsDowngrade
            | Self::CredentialUnavailable
            | Self::CredentialNotGranted
            | Self::PolicyRevoked
            | Self::NameForbidden
            | Self::AddressForbidden => PublicReason::Denied,
            Self::CredentialEchoed => PublicReason::Withheld,
            Self::AppTlsToWorkload => PublicReason::UseHttp,
            Self::TokenMissing => PublicReason::MissingToken,
            Self::TokenInvalid => PublicReason::InvalidToken,
            Self::NoPolicy
            | Self::TokenKeysUnavailable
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
            Self::Malformed | Self::BadPath | Self::SniMismatch => PublicReason::Malformed,
            Self::EscapedSlash => PublicReason::EscapedSlash,
            Self::EscapedPercent => PublicReason::EscapedPercent,
            Self::EmptySegment => PublicReason::EmptySegment,
            Self::Unsupported => PublicReason::Unsupported,
            Self::UpstreamTimeout | Self::IdleTimeout => PublicReason::UpstreamTimeout,
            Self::BodyTimeout => PublicReason::RequestTimeout,
            Self::BodyTooLarge => PublicReason::TooLarge,
            Self::GuestRefused | Self::GuestUnreachable => PublicReason::Unavailable,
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
            | Self::Reset => PublicReason::UpstreamFailed,
            Self::UpstreamMalformed => PublicReason::BadResponse,
        }
    }
}

/// What a caller is told: status code and one text each.
#[derive(Debug, Clone, Copy, PartialEq, Eq)]
pub enum PublicReason {
    /// Nothing to tell.
    Ok,
    /// 403: policy says no.
    Denied,
    /// 403: the app speaks TLS to a workload.
    UseHttp,
    /// 401: a token is wanted.
    MissingToken,
    /// 401: the token is not good.
    InvalidToken,
    /// 400: the message is malformed or ambiguous.
    Malformed,
    /// 400: the path has an escaped slash.
    EscapedSlash,
    /// 400: the path has an escape that is escaped itself.
    EscapedPercent,
    /// 400: the path has an empty segment.
    EmptySegment,
    /// 400: the request names no destination, or another one than the connection leads to.
    NoDestination,
    /// 400: a form or method that is not carried.
    Unsupported,
    /// 408: the rest of the request did not come.
    RequestTimeout,
    /// 413: the request body is too large to buffer.
    TooLarge,
    /// 503: cannot decide, cannot record or cannot serve now.
    Unavailable,
    /// 502: the upstream failed.
    UpstreamFailed,
    /// 502: the answer is malformed, or more than may pass.
    BadResponse,
    /// 502: the answer may not be shown to the app.
    Withheld,
    /// 504: the upstream did not answer in time.
    UpstreamTimeout,
}

impl PublicReason {
    /// HTTP status code.
    #[must_use]
    pub fn status(self) -> u16 {
        match self {
            Self::Ok => 200,
            Self::MissingToken | Self::InvalidToken => 401,
            Self::Denied | Self::UseHttp => 403,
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

    /// Status code of gRPC: permission denied, invalid argument, internal, unavailable, deadline exceeded,
    /// resource exhausted, unauthenticated.
    #[must_use]
    pub fn grpc_status(self) -> u16 {
        match self {
            Self::Ok => 0,
            Self::Malformed | Self::EscapedSlash | Self::EscapedPercent | Self::EmptySegment | Self::NoDestination => 3,
            Self::UpstreamTimeout | Self::RequestTimeout => 4,
            Self::Denied | Self::UseHttp => 7,
            Self::TooLarge => 8,
            Self::Unsupported | Self::Withheld => 13,
            Self::MissingToken | Self::InvalidToken => 16,
            Self::Unavailable | Self::UpstreamFailed | Self::BadResponse => 14,
        }
    }

    /// The challenge that goes with a 401 (RFC 6750, section 3).
    #[must_use]
    pub fn challenge(self) -> Option<&'static str> {
        match self {
            Self::MissingToken => Some("Bearer realm=\"nova\""),
            Self::InvalidToken => Some("Bearer realm=\"nova\", error=\"invalid_token\""),
            _ => None,
        }
    }

    /// What a guest's app can do about it: [`Public::text`], except where the guest's proxy takes other methods.
    #[must_use]
    pub fn guest_message(self) -> &'static str {
        match self {
            Self::Unsupported => {
                "this form or method is not carried; a proxy takes `GET http://host/path` and `CONNECT host:port`, no TRACE and no UDP"
            }
            other => other.message(),
        }
    }

    /// What the caller can do about it.
    #[must_use]
    pub fn message(self) -> &'static str {
        match self {
            Self::Ok => "",
            Self::Denied => {
                "no rule grants this call; ask the owner of the policy for a rule, and give the decision id"
            }
            Self::MissingToken => "send a bearer token of an issuer that this service trusts",
            Self::InvalidToken => "the bearer token is not valid here; get a fresh one for this audience",
            Self::UseHttp => {
                "the supervisor adds mutual TLS itself; call this workload with http:// instead of https://"
            }
            Self::Malformed => "the request is malformed or ambiguous and was not forwarded",
            Self::EscapedSlash => {
                "the path has an escaped slash (%2F), which no rule for this call accepts; write it as it is, or ask the owner of the policy for a rule with encoded_slash"
            }
            Self::EscapedPercent => {
                "the path has an escaped percent sign before two hex digits (%25XX), which no rule for this call accepts; escape it once, or ask the owner of the policy for a rule with encoded_percent"
            }
            Self::EmptySegment => {
                "the path has an empty segment (//), which no rule for this call accepts; leave one slash out, or ask the owner of the policy for a rule with empty_segments"
            }
            Self::NoDestination => {
                "the request does not name the host that this connection leads to; set its Host, in gRPC its authority, to the host that you call, with the port if it is not the usual one"
            }
            Self::Unsupported => {
                "this method is not carried; call the service with another one, and not with CONNECT or TRACE"
            }
            Self::RequestTimeout => "the body of the request did not go on; send it faster",
            Self::TooLarge => {
                "the request body is too large to buffer; send less, or raise max_buffered_body_bytes in the endpoint's limits"
            }
            Self::Unavailable => "the call cannot be decided or served at the moment; try again",
            Self::UpstreamFailed => {
                "the destination could not be reached, broke off before it answered, or did not prove its identity"
            }
            Self::BadResponse => {
                "the destination's answer is malformed, or its headers are more or longer than may pass; it was not passed on"
            }
            Self::Withheld => {
                "the destination's answer says what the supervisor sent to it, and may not be shown to an app"
            }
            Self::UpstreamTimeout => "the destination did not answer in time",
        }
    }
}
