//! The closed set of details, which refine the reason of a network record.

use std::str::FromStr;

use strum::{EnumString, IntoStaticStr, ParseError, VariantArray, VariantNames};

/// The `detail` of a network record.
#[derive(Debug, Clone, Copy, PartialEq, Eq)]
pub enum Detail {
    /// A label that names the check, limit or step.
    Code(DetailCode),
    /// A symptom, followed by advice for rule authors.
    Sentence(CaRejection),
}

/// The check, limit or step that ended or changed a call.
///
/// Most variants without a comment stand for a variant of one of the supervisor's error types, which documents them.
#[derive(Debug, Clone, Copy, PartialEq, Eq, EnumString, IntoStaticStr, VariantNames)]
#[strum(serialize_all = "snake_case")]
pub enum DetailCode {
    // Policy.
    /// No `cidr` rule covers the IP target. Usually the app resolved an allowed name itself.
    IpTargetNoCidrRule,
    /// The Kubernetes Service has no endpoints.
    NoEndpoints,

    // The destination of a request.
    /// The request's authority conflicts with its connection or target.
    AuthorityMismatch,
    /// `Host` differs from the request target.
    HostMismatch,
    /// The dependency is not among the endpoint's.
    Undeclared,

    // HTTP framing rules.
    BareLf,
    BareCr,
    ObsFold,
    SpaceBeforeColon,
    ControlByte,
    NonAscii,
    BadHeaderName,
    BadRequestLine,
    BadTarget,
    FragmentInTarget,
    BadVersion,
    BadStatusLine,
    HeadTooLarge,
    TooManyHeaders,
    HeadTimeout,
    DuplicateHost,
    MissingHost,
    BadHost,
    DuplicateContentLength,
    BadContentLength,
    LengthAndChunked,
    BadTransferEncoding,
    UnexpectedBody,
    BadExpect,
    BadChunk,
    BadTrailer,
    TooManyInterim,
    UnsolicitedUpgrade,
    UnsolicitedResponse,
    TlsWithoutTlsPort,
    ProxyHeader,
    NotHttp,

    // Invalid request targets.
    NotOriginForm,
    PathTooLong,
    QueryTooLong,
    ForbiddenByte,
    ForbiddenQueryByte,
    Fragment,
    BrokenEscape,
    EscapedControl,
    EscapedSeparator,
    DoubleEscape,
    OverlongEscape,
    DotSegment,
    EmptySegment,

    // HTTP/2 violations.
    SettingsFlood,
    ResetFlood,
    HeadsFlood,
    ControlFlood,
    H2Flood,
    H2FlowControl,
    H2FrameSize,
    H2Compression,
    H2StreamClosed,
    H2StreamError,
    H2Protocol,

    // Invalid MCP requests.
    McpHttpMethod,
    McpEncoding,
    McpSyntax,
    McpEnvelope,
    McpName,
    McpHeaderMismatch,

    // TLS handshakes with clients and upstreams.
    NoClientCert,
    UnknownIssuer,
    PeerUntrusted,
    PeerExpired,
    PeerNotYetValid,
    PeerRevoked,
    RevocationUnknown,
    BadSan,
    OwnDomainFromForeignCa,
    CaAsLeaf,
    KeyUsage,
    ExtendedKeyUsage,
    CaConstraint,
    WrongIdentity,
    RefusedByPeer,
    RefusedValidity,
    RefusedHandshake,
    NoSvid,
    Protocol,
    Timeout,
    Closed,
    /// A gRPC upstream did not negotiate HTTP/2.
    NoHttp2,
    /// None of the rule's CA certificates is currently valid.
    CaExpired,

    // Invalid bearer tokens.
    TokenRepeated,
    TokenOversized,
    TokenMalformed,
    TokenCrit,
    TokenIssuer,
    TokenAlgorithm,
    TokenUnknownKey,
    TokenKeysUnavailable,
    TokenSignature,
    TokenAudience,
    TokenExpired,
    TokenNotYetValid,
    TokenClaims,

    // The app's own TLS.
    /// The ClientHello names another host than the tunnel.
    DifferentSni,
    /// The ClientHello has no SNI.
    NoName,
    HelloMalformed,
    HelloTooLong,
    /// The guest has not asked for an interception CA.
    CaNotRequested,
    /// No CA of the pod covers the host.
    CaNotCovering,
    /// The CA that covers the host has not reached the guest.
    CaNotInstalled,

    // Credentials.
    CredentialHost,
    CredentialPlaintext,
    CredentialPod,
    CredentialMissing,
    CredentialStale,
    CredentialExpired,
    /// The credential is a token, and the identity source is not SPIRE.
    CredentialNeedsSpire,
    /// SPIRE did not provide the workload's JWT-SVID.
    CredentialTokenSvid,
    /// A ceiling of the tenant forbids the token endpoint.
    CredentialTokenCeiling,
    /// The token endpoint could not be dialed, or did not respond.
    CredentialTokenEndpoint,
    /// The token endpoint responded with an error or a redirect.
    CredentialTokenRejected,
    /// The response has no usable token.
    CredentialTokenInvalid,
    Placeholder,
    CredentialForm,
    CredentialBodySize,
    CredentialHeadSize,
    CredentialBodyEncoding,
    CredentialChunkSignatures,
    /// The response has a content coding in which it cannot be scanned for an echo.
    CredentialResponseEncoding,
    /// The request has a placeholder, but only a rule without that credential allows it.
    PlaceholderRule,
    /// The request was forwarded without the app's own credential.
    AppCredentialsRemoved,
    /// The request was forwarded without its cookies.
    CookiesRemoved,
    /// The password is a placeholder, but the Basic user name could be a key.
    BasicUser,

    // Name resolution.
    DnsNoName,
    DnsNoAddress,
    DnsServerFailed,
    DnsBadAnswer,
    DnsTimeout,
    DnsNoServer,
    /// The address table lists the workload without a ready address.
    NoReadyReplica,
    /// The node's configuration has no host service with this name and port.
    NoHostService,
    /// The node agent has not completed the address table, so an address might be a workload's.
    NoAddressTable,
    /// The name stands for the local host or a metadata service.
    SpecialName,
    /// Only a wildcard matches a name of this host.
    LoopbackName,
    /// The wildcard would match too many labels.
    NameLabels,
    /// The wildcard would match too many bytes.
    NameLength,

    // Kinds of forbidden address.
    Unspecified,
    Loopback,
    LinkLocal,
    Metadata,
    Multicast,
    Reserved,
    FakeIp,
    Tunnel,
    Private,
    OwnListener,
    OwnAddress,
    NovaPod,
    /// Audit mode does not open a port that another tenant's Service does not declare.
    UndeclaredPort,

    // Parent proxies.
    ProxyLogin,
    ProxyForbidden,
    ProxyStatus,
    ProxyMalformed,
    ProxyClosed,
    ProxyIdentity,
    ProxyTimeout,
    /// No rule names the host, and the proxy does not have `allow_any_host`.
    ProxyAnyHost,
    /// The proxy's name does not resolve.
    ProxyUnresolved,
    /// The SSRF guard blocks the proxy's address.
    ProxyForbiddenAddress,
    /// The proxy does not accept connections.
    ProxyUnreachable,
    /// The rule names a proxy that is not configured.
    ProxyUnknown,
    /// The destination must be reached through a parent proxy, which cannot carry UDP.
    ProxyNoUdp,

    // Delivery and retries.
    /// The workload's address cannot be the source, because its route is gone or it has moved to another node.
    NoSourceAddress,
    /// The attempt was overdue when another address overtook it or the client gave up.
    Unresponsive,
    /// An established connection stopped responding.
    DeadConnection,
    /// The connection closed before the request was sent.
    Unsent,
    /// The upstream reported that it did not process the request.
    Unprocessed,
    /// The upstream closed an idle connection as the request was sent.
    IdleClosed,
    /// HTTP/2 does not work with the upstream.
    Http2,
    /// The request's body starts like a request, which became known only after its head was sent.
    RequestInBody,
    /// The client's connection ended before the request was processed.
    Unserved,
    /// A datagram was too large, or caused an ICMP error.
    UdpUndelivered,

    // The socket of a guest or of an app on the node.
    Absent,
    Symlink,
    NotASocket,
    Denied,
    Overloaded,
    UnmanagedDirectory,
    Forbidden,
    BrokerFailed,
    DirectoryFull,
    /// Another user than the endpoint's VMM serves the socket.
    WrongPeer,

    // Connection limits.
    /// The limit on connections to one destination.
    Destination,
    /// The limit on connections to the guest's relay.
    Relay,
    /// The limit on concurrent TLS handshakes.
    Handshakes,
    /// The limit on the streams of an HTTP/2 connection.
    H2Streams,
    /// The limit on an endpoint's UDP flows.
    UdpFlows,
    /// The stalled connection was evicted to admit another.
    Silent,
}

/// The way in which an app rejected the interception certificate: with a TLS alert, or by closing the connection.
#[derive(Debug, Clone, Copy, PartialEq, Eq, VariantArray)]
pub enum CaRejection {
    UnknownCa,
    BadCertificate,
    CertificateUnknown,
    UnsupportedCertificate,
    CertificateExpired,
    AccessDenied,
    ClosedAfterCertificate,
    ClosedWithoutRequest,
}

/// Appends the remedy to the symptom of a [`CaRejection`].
macro_rules! with_remedy {
    ($symptom:literal) => {
        concat!(
            $symptom,
            ": the app pins its certificate or does not trust the pod's current CA; restart it if it loaded \
             its trust store before the CA was installed, otherwise use tls: passthrough or an http:// URL"
        )
    };
}

impl Detail {
    /// Returns the text in the audit record.
    pub fn as_str(self) -> &'static str {
        match self {
            Self::Code(code) => code.as_str(),
            Self::Sentence(rejection) => rejection.sentence(),
        }
    }
}

impl DetailCode {
    /// Returns the label used in audit records and metrics.
    pub fn as_str(self) -> &'static str {
        self.into()
    }
}

impl CaRejection {
    /// Returns whether the app sent no alert. It may then only have had no use for the connection.
    pub fn is_silent(self) -> bool {
        matches!(self, Self::ClosedAfterCertificate | Self::ClosedWithoutRequest)
    }

    pub(crate) fn sentence(self) -> &'static str {
        match self {
            Self::UnknownCa => with_remedy!("unknown_ca"),
            Self::BadCertificate => with_remedy!("bad_certificate"),
            Self::CertificateUnknown => with_remedy!("certificate_unknown"),
            Self::UnsupportedCertificate => with_remedy!("unsupported_certificate"),
            Self::CertificateExpired => with_remedy!("certificate_expired"),
            Self::AccessDenied => with_remedy!("access_denied"),
            Self::ClosedAfterCertificate => with_remedy!("closed after our certificate"),
            Self::ClosedWithoutRequest => with_remedy!("closed without a request"),
        }
    }
}

impl From<Detail> for &'static str {
    fn from(detail: Detail) -> Self {
        detail.as_str()
    }
}

impl FromStr for Detail {
    type Err = ParseError;

    fn from_str(text: &str) -> Result<Self, ParseError> {
        // Another release may word the remedy differently.
        match CaRejection::VARIANTS.iter().find(|rejection| symptom(rejection.sentence()) == symptom(text)) {
            Some(rejection) => Ok(Self::Sentence(*rejection)),
            None => text.parse().map(Self::Code),
        }
    }
}

fn symptom(sentence: &str) -> &str {
    sentence.split_once(':').map_or(sentence, |(symptom, _)| symptom)
}

#[cfg(test)]
mod tests {
    use super::*;

    #[test]
    fn separates_codes_from_sentences() {
        for label in DetailCode::VARIANTS {
            assert!(matches!(label.parse(), Ok(Detail::Code(_))), "{label}");
        }
        for rejection in CaRejection::VARIANTS {
            assert_eq!(rejection.sentence().parse(), Ok(Detail::Sentence(*rejection)));
        }
    }
}
