//! Explains records in sentences that hold for every deployment. Front ends add the remedies that name their own flags
//! or objects. The text is not escaped.

use crate::detail::DetailCode;
use crate::network::{Direction, InvalidCertificate, NetworkRecord, SkipAction, SkippedAddress, TOKEN_RULE};
use crate::reason::Reason;
use crate::syscall::{SyscallEvent, SyscallReason};
use crate::verdict::Outcome;

impl NetworkRecord {
    /// Explains the recorded outcome.
    pub fn explain(&self) -> String {
        match self.dest_port {
            Some(port) => self.explain_with_port(&format!("port {port}")),
            None => self.explain_with_port("its port"),
        }
    }

    /// Like [`NetworkRecord::explain`], but calls the port of an inbound call `port`, such as "its published port".
    pub fn explain_with_port(&self, port: &str) -> String {
        let Self { dest_host, reason, fault, .. } = self;
        let text = match reason.known() {
            _ if self.outcome() == Outcome::Closed => format!(
                "The call was allowed, and {dest_host} responded. It then closed the connection or stalled without \
                 marking the end of the response. Some servers end every stream that way; otherwise the response was \
                 cut short."
            ),
            Some(reason) => explain_network(self, reason, port),
            None => format!("The supervisor reported {reason}. {fault}"),
        };
        text.trim_end().to_owned()
    }

    /// Returns one sentence for each address that the call did not use, and then one for the last address that it tried.
    pub fn describe_addresses(&self) -> Vec<String> {
        let mut lines: Vec<String> = self.dest_skipped.iter().map(describe_skipped).collect();

        let addr = &self.dest_addr;
        if !addr.is_empty() && self.dest_skipped.last().is_none_or(|last| last.addr != *addr) {
            lines.push(format!("The chosen address was {addr}."));
        }

        lines
    }
}

impl SyscallEvent {
    /// Explains the recorded outcome.
    pub fn explain(&self) -> String {
        match self.reason.known() {
            Some(reason) => explain_syscall(reason).to_owned(),
            None => format!("The supervisor reported {}.", self.reason),
        }
    }
}

fn explain_network(record: &NetworkRecord, reason: Reason, port: &str) -> String {
    let NetworkRecord { credential, dest_addr, dest_host, fault, rule, sni, tenant, workload, .. } = record;
    let detail = record.detail_code();
    let is_inbound = record.direction == Direction::Ingress;

    match reason {
        _ if detail == Some(DetailCode::ProxyUnreachable) => String::from("The proxy is unreachable."),
        _ if detail == Some(DetailCode::NoEndpoints) => String::from("The Service had no endpoints."),
        Reason::Rule if detail == Some(DetailCode::AppCredentialsRemoved) => format!(
            "Rule {rule} matched, but its `app_credentials: remove` removed the app's own credential from the \
             request."
        ),
        Reason::Rule if detail == Some(DetailCode::CookiesRemoved) => format!(
            "Rule {rule} matched. The request's cookies were removed, because the rule does not forward the app's \
             own credentials."
        ),
        Reason::Rule if rule == TOKEN_RULE => {
            format!("The supervisor requested a token for the credential {credential}.")
        }
        Reason::AddressForbidden if rule == TOKEN_RULE && detail == Some(DetailCode::Private) => format!(
            "The token endpoint has the private address {dest_addr}. If that is expected, list it in \
             `token.endpoint.addresses` of the credential {credential}."
        ),
        Reason::UpstreamIdentity if rule == TOKEN_RULE && record.is_upstream_untrusted() => format!(
            "The certificate of {dest_host} is not trusted, or is for another name. For a private CA, set \
             `token.endpoint.ca` of the credential {credential}."
        ),
        Reason::Rule => format!("Rule {rule} matched."),
        Reason::Connect => String::from("The workload has a grant for this host."),
        Reason::WouldDeny => String::from("No rule allowed this call, but audit mode let it pass."),
        Reason::NoGrant if detail == Some(DetailCode::IpTargetNoCidrRule) => {
            format!(
                "{workload} had no grant for this address. A grant for an external name does not cover its addresses, \
                 and one for a workload covers those that the node agent lists."
            )
        }
        Reason::NoGrant if is_inbound => format!("The rules for {workload} did not admit this caller."),
        Reason::NoGrant => format!("{workload} had no grant for this destination."),
        Reason::Ceiling => {
            format!("A ceiling of the tenant {tenant} forbids this destination, so no rule can allow it.")
        }
        Reason::SiteDenied if record.site_message.is_empty() => String::from("A site module denied the call."),
        Reason::SiteDenied => format!("A site module denied the call ({}).", record.site_message),
        Reason::L7Mismatch if is_inbound => {
            format!("The rules for {workload} admitted this caller, but not this method and path.")
        }
        Reason::L7Mismatch => format!("{workload} had grants for this destination, but none for this method and path."),
        Reason::EscapedSlash => {
            String::from("The path contains %2F, which needs a grant with the option encoded_slash.")
        }
        Reason::EscapedPercent => {
            String::from("The path is percent-encoded twice, which needs a grant with the option encoded_percent.")
        }
        Reason::EmptySegment => {
            String::from("The path contains //, which needs a grant with the option empty_segments.")
        }
        Reason::NeedsOpaqueGrant if !credential.is_empty() => {
            format!("The app started TLS, but rule {rule} adds TLS with a client certificate. Turn off TLS in the app.")
        }
        Reason::NeedsOpaqueGrant => {
            String::from("The app started TLS, but its grants for this port cover only plain HTTP.")
        }
        Reason::NeedsMcpMessage => {
            String::from("A tool rule covers the request, which ended before its MCP message could be checked.")
        }
        Reason::McpMismatch => {
            String::from("MCP tools are limited at this destination, and no rule allowed this tool or method.")
        }
        Reason::McpMalformed => format!("The request was not one unambiguous MCP message: {fault}."),
        Reason::TlsDowngrade => String::from("The app used HTTPS, but the matching grant is for plain HTTP."),
        Reason::TlsRequired => String::from(
            "The app sent plaintext, but this destination is allowed only with TLS. For SSH, a database or plain HTTP, \
             add a rule that names the host or has `tls: none`.",
        ),
        Reason::CredentialUnavailable if detail == Some(DetailCode::CredentialTokenCeiling) => {
            format!("A ceiling of the tenant {tenant} forbids the token endpoint of this rule's credential.")
        }
        Reason::CredentialUnavailable if !fault.is_empty() => format!("Rule {rule} matched, but {fault}."),
        Reason::CredentialUnavailable => format!("The credential {credential} could not be added to the request."),
        Reason::CredentialNotGranted if detail == Some(DetailCode::PlaceholderRule) => String::from(
            "The request had a credential's placeholder, but only a rule without that `credential` allows it.",
        ),
        Reason::CredentialNotGranted if detail == Some(DetailCode::Placeholder) => {
            String::from("The request had a credential's placeholder where it is not replaced.")
        }
        Reason::CredentialNotGranted => format!("The workload may not use the credential {credential}."),
        Reason::AppCredential if detail == Some(DetailCode::BasicUser) => String::from(
            "The password was a placeholder, but the Basic user name could be a key, and some servers would accept \
             it as one. If the user name is yours, set `app_credentials: allow`.",
        ),
        Reason::AppCredential => String::from(
            "The request had the app's own credential, and its rule has `app_credentials: deny`. The app may be \
             trying to send data to another account. To accept such credentials, set `app_credentials: allow`.",
        ),
        Reason::GetBody => String::from("The GET or HEAD request had a body, and its rule has `get_body: deny`."),
        Reason::TokenFetchFailed => format!("Rule {rule} matched, but {fault}."),
        Reason::CredentialEchoed if detail == Some(DetailCode::CredentialResponseEncoding) => String::from(
            "The response had a Content-Encoding other than valid gzip or deflate. It could not be scanned for the \
             secret, so it was withheld from the app.",
        ),
        Reason::CredentialEchoed => String::from("The response contained the secret, so it was withheld from the app."),
        Reason::PolicyRevoked => String::from("The grant was removed while the connection was open."),
        Reason::NoPolicy => String::from("The supervisor had no active policy, so it denied every call."),
        Reason::EngineError if !record.site_message.is_empty() => {
            format!("A site module failed, so the call was denied ({}).", record.site_message)
        }
        Reason::EngineError => String::from("The policy engine failed or exceeded its budget, so the call was denied."),
        Reason::AuditUnavailable => String::from(
            "The audit log could not be written, or could not keep up with this workload. Free up disk space, or move \
             the log to a faster disk.",
        ),
        Reason::Malformed => {
            format!("The client did not send valid HTTP on a port whose rules inspect requests. {fault}")
        }
        Reason::BadPath => {
            format!("Servers could interpret the path in several ways, so no grant forwarded it: {fault}.")
        }
        Reason::BadDestination => {
            format!("The host is invalid, or the request names another host than its connection. {fault}")
        }
        Reason::BadHello => String::from(
            "The guest opened a connection to the supervisor, but named no destination. This happens when it stops \
             or fails to start.",
        ),
        Reason::WrongToken => {
            String::from("The guest's boot token did not match the endpoint's. The guest may be from an earlier boot.")
        }
        Reason::WrongPeer => {
            String::from("The process that connected to the guest's socket is not the endpoint's VMM or relay.")
        }
        Reason::EndpointNotReady | Reason::ResolveFailed if detail == Some(DetailCode::NoAddressTable) => {
            String::from("The node agent had not sent its address table, so the address might be a workload's.")
        }
        Reason::EndpointNotReady | Reason::HandshakeFailed if detail == Some(DetailCode::NoSvid) => {
            explain_missing_certificate(record)
        }
        Reason::EndpointNotReady => format!("{workload} is starting or has stopped."),
        Reason::Draining => format!("{workload} was stopping, or its port was removed."),
        Reason::LimitConnections if detail == Some(DetailCode::Handshakes) => {
            format!("{workload} had too many TLS handshakes in progress.")
        }
        Reason::LimitConnections if detail == Some(DetailCode::H2Streams) => {
            String::from("The client opened too many streams on one HTTP/2 connection.")
        }
        Reason::LimitConnections if detail == Some(DetailCode::UdpFlows) => {
            format!("{workload} had too many UDP flows.")
        }
        Reason::LimitConnections => format!("{workload} had too many open connections."),
        Reason::LimitRate => format!("{workload} opened connections or sent pings too quickly."),
        Reason::LimitProcess => {
            String::from("The supervisor had no file descriptors left, except those reserved for other workloads.")
        }
        Reason::LimitMemory => String::from("The supervisor had no memory left for this connection."),
        Reason::LimitNames => format!("{workload} looked up too many names per second."),
        Reason::LimitPorts => String::from("This machine had no free local port for the connection."),
        Reason::NoClientCert => String::from("The port requires mutual TLS, and the client sent no certificate."),
        Reason::PeerUntrusted => String::from(
            "The peer's certificate is not from a trusted CA, or is not valid for its identity or for this use.",
        ),
        Reason::PeerExpired => explain_validity(record, "the client"),
        Reason::PeerRevoked => String::from("The peer's certificate has been revoked."),
        Reason::TokenMissing => String::from("The rules require a bearer token, and the request had none."),
        Reason::TokenInvalid => String::from("The request's bearer token failed verification."),
        Reason::TokenKeysUnavailable => String::from(
            "The bearer token could not be verified, because its issuer's keys were unavailable or too old.",
        ),
        Reason::HandshakeFailed if detail == Some(DetailCode::RefusedValidity) => format!(
            "The client rejected the certificate of {workload} as expired or not valid yet. Compare the clocks on both \
             sides."
        ),
        Reason::HandshakeFailed if matches!(detail, Some(DetailCode::RefusedByPeer | DetailCode::RefusedHandshake)) => {
            format!("The client rejected the certificate of {workload}. Only the client has the cause.")
        }
        Reason::HandshakeFailed if is_inbound => String::from(
            "The TLS handshake failed. The client may have sent plaintext, which no rule admits from a workload's \
             address, or the two sides may have no version or cipher in common.",
        ),
        Reason::HandshakeFailed => {
            String::from("The TLS handshake failed. The two sides may have no version or cipher in common.")
        }
        Reason::HandshakeTimeout => {
            String::from("The connection was allowed, but the TLS handshake did not finish in time.")
        }
        Reason::AppTlsToWorkload => String::from(
            "The app started TLS to an http or grpc port of another workload. Turn TLS off in the app, because nova \
             adds mutual TLS itself, or set the port's protocol to tcp.",
        ),
        Reason::SniMismatch if detail == Some(DetailCode::NoName) => {
            String::from("The app's TLS handshake did not name the host (SNI), which this grant requires.")
        }
        Reason::SniMismatch => {
            format!("The app's TLS handshake was invalid, or named another host than the one it connected to. {sni}")
        }
        Reason::ClientRejectedCa => {
            String::from("nova inspects HTTPS to this host, but the app did not trust nova's CA.")
        }
        Reason::InterceptNeedsRestart => {
            String::from("nova inspects HTTPS to this host, but its CA is not installed in the guest.")
        }
        Reason::ResolveFailed if detail == Some(DetailCode::DnsNoName) => {
            format!("The name {dest_host} does not exist in DNS.")
        }
        Reason::ResolveFailed if detail == Some(DetailCode::DnsNoAddress) => {
            format!("The name {dest_host} has no usable address.")
        }
        Reason::ResolveFailed => format!("The DNS lookup for {dest_host} failed."),
        Reason::NameForbidden if detail == Some(DetailCode::LoopbackName) => {
            format!("{dest_host} is this machine, which no wildcard includes.")
        }
        Reason::NameForbidden if detail == Some(DetailCode::ProxyAnyHost) => {
            String::from("Only '*' matched, and the proxy could resolve the name into your intranet.")
        }
        Reason::NameForbidden => {
            String::from("The name refers to this machine or a metadata service, or extends a wildcard too far.")
        }
        Reason::AddressForbidden if detail == Some(DetailCode::FakeIp) => format!(
            "{dest_host} resolved to {dest_addr}, a benchmarking address that its rule does not list in `addresses`."
        ),
        Reason::AddressForbidden if detail == Some(DetailCode::OwnListener) => {
            format!("{dest_addr} belongs to a workload.")
        }
        Reason::AddressForbidden if detail == Some(DetailCode::NovaPod) => {
            format!("{dest_addr} belongs to a workload, so only a rule for that workload can reach it.")
        }
        Reason::AddressForbidden if detail == Some(DetailCode::Private) => {
            format!("{dest_host} resolved to the private address {dest_addr}, which its grant does not list.")
        }
        Reason::AddressForbidden => format!(
            "{dest_host} led to {dest_addr}, which is a local, metadata or reserved address. No grant can open it."
        ),
        Reason::UpstreamRefused => {
            format!("{dest_host} refused the connection or is unreachable. Check that the server is running.")
        }
        Reason::UpstreamTimeout => format!("{dest_host} did not respond in time."),
        Reason::UpstreamProxy if detail == Some(DetailCode::ProxyLogin) => String::from("The proxy needs a login."),
        Reason::UpstreamProxy if detail == Some(DetailCode::ProxyForbidden) => {
            format!("The proxy refused a tunnel to {dest_host}. It blocks this host, or allows only port 443.")
        }
        Reason::UpstreamProxy if detail == Some(DetailCode::ProxyNoUdp) => {
            String::from("UDP cannot pass through the proxy.")
        }
        Reason::UpstreamProxy if detail == Some(DetailCode::ProxyIdentity) => {
            String::from("The proxy's certificate is not trusted, or it does not use TLS.")
        }
        Reason::UpstreamProxy if detail == Some(DetailCode::ProxyUnresolved) => {
            String::from("The proxy's name does not resolve.")
        }
        Reason::UpstreamProxy => format!("The proxy could not connect to {dest_host}."),
        Reason::UpstreamIdentity if detail == Some(DetailCode::RefusedByPeer) => {
            format!("{dest_host} rejected the client certificate, or requires one. {}", refer_to_server(record))
        }
        Reason::UpstreamIdentity if detail == Some(DetailCode::RefusedValidity) => format!(
            "{dest_host} rejected the client certificate as expired or not valid yet. It is valid by this node's \
             clock, so compare the clocks on both sides. {}",
            refer_to_server(record)
        ),
        Reason::UpstreamIdentity if detail == Some(DetailCode::RefusedHandshake) => {
            format!("{dest_host} refused the TLS handshake. {}", refer_to_server(record))
        }
        Reason::UpstreamIdentity if matches!(detail, Some(DetailCode::PeerExpired | DetailCode::PeerNotYetValid)) => {
            explain_validity(record, dest_host)
        }
        Reason::UpstreamIdentity if detail == Some(DetailCode::PeerRevoked) => {
            format!("The certificate of {dest_host} has been revoked.")
        }
        Reason::UpstreamIdentity if detail == Some(DetailCode::CaExpired) => {
            format!("No certificate of the CA that the rule names for {dest_host} is valid now.")
        }
        Reason::UpstreamIdentity if detail == Some(DetailCode::WrongIdentity) && !credential.is_empty() => format!(
            "The certificate of {dest_host} is for another name or SPIFFE ID. A server with an SVID needs its exact ID \
             in the rule's `spiffe_id`."
        ),
        Reason::UpstreamIdentity => format!("The certificate of {dest_host} is not trusted, or is for another name."),
        Reason::UpstreamMalformed if detail == Some(DetailCode::NoHttp2) => {
            format!("The call needs HTTP/2, but the server of {dest_host} does not support it on this port.")
        }
        Reason::UpstreamMalformed => {
            format!("{dest_host} sent an invalid response. Check whether the port serves HTTP or HTTPS.")
        }
        Reason::UpstreamClosed => format!("{dest_host} closed the connection without responding."),
        Reason::UpstreamCancelled => format!("{dest_host} reset the HTTP/2 stream without responding."),
        Reason::CalleeDenied => format!(
            "The caller's rules permitted the call, but the supervisor of {dest_host} denied it. {}",
            refer_to_server(record)
        ),
        Reason::CalleeUnavailable => {
            format!("The supervisor of {dest_host} could not serve the call. {}", refer_to_server(record))
        }
        Reason::PingUnavailable => {
            String::from("This user may not send pings. Add its group to the sysctl net.ipv4.ping_group_range.")
        }
        Reason::GuestRefused => format!(
            "Nothing in {workload} listened on {port}. The app may have been starting or stopping, or may use \
             another port."
        ),
        Reason::GuestUnreachable => format!("{workload} is starting or has stopped."),
        Reason::Unsupported => String::from("This method or protocol is never forwarded."),
        Reason::IdleTimeout => String::from(
            "The connection was allowed, and was closed when the app had sent nothing for a minute or more. This is \
             normal for a spare connection in a pool.",
        ),
        Reason::BodyTimeout => String::from("The app stopped sending the request body."),
        Reason::UploadCut => String::from(
            "The server responded before it had the whole request body, and the rest never reached it. The server or \
             the client closed, or the upload stalled.",
        ),
        Reason::BodyTooLarge => String::from("The request body is too large to be checked."),
        Reason::MaxLifetime => {
            String::from("The connection was closed when it reached the endpoint's maximum lifetime.")
        }
        Reason::Done => String::from("Both sides closed the connection."),
        Reason::Reset => String::from("One side reset the connection."),
        Reason::Aborted => String::from(
            "The call was cancelled before it finished, usually because the client left or the supervisor stopped.",
        ),
    }
}

/// Explains that a certificate in the chain of `peer` had expired or was not valid yet.
fn explain_validity(record: &NetworkRecord, peer: &str) -> String {
    let is_early = record.detail_code() == Some(DetailCode::PeerNotYetValid);
    let remedy =
        if is_early { "Compare the clocks of this node and the issuer." } else { "Renew it, or check the clock." };

    let Some(InvalidCertificate { name, not_before, not_after }) = record.certificate.as_deref() else {
        let state = if is_early { "was not valid yet" } else { "had expired" };
        return format!("The certificate of {peer} {state}. {remedy}");
    };

    let subject = match name.as_str() {
        "" => format!("The certificate of {peer} depends on a CA that"),
        name => format!("The chain of {peer} has a certificate for {name} that"),
    };
    let period = if is_early { format!("is not valid before {not_before}") } else { format!("expired at {not_after}") };
    format!("{subject} {period}, and this node's time was {:.19}Z. {remedy}", record.time)
}

/// Explains that the record's own workload had no certificate for a handshake.
fn explain_missing_certificate(record: &NetworkRecord) -> String {
    let workload = &record.workload;
    let cause = match record.certificate.as_deref() {
        Some(InvalidCertificate { not_after, .. }) => format!("The SVID of {workload} expired at {not_after}."),
        None => format!("{workload} had no valid certificate of its own."),
    };
    format!("{cause} Check the identity source and the clock of its node.")
}

/// Says who knows why an outbound call was refused. A supervisor does not tell its callers, whose nodes it distrusts.
fn refer_to_server(record: &NetworkRecord) -> String {
    let is_workload = record.is_refused_by_callee() || record.callee().is_some();
    match record.dest_ip() {
        Some(address) if is_workload => format!("The node that runs {address} has the cause."),
        None if is_workload => String::from("Its node has the cause."),
        _ => String::from("Only that server has the cause."),
    }
}

fn explain_syscall(reason: SyscallReason) -> &'static str {
    match reason {
        SyscallReason::Listed => "The image's syscall profile lists it.",
        SyscallReason::Recorded => "The workload is recording its system calls.",
        SyscallReason::CallNotListed => {
            "The image's syscall profile does not list this system call with these arguments."
        }
        SyscallReason::ProgramNotListed => {
            "The image's syscall profile does not list this program, or the program has changed."
        }
        SyscallReason::NoBackingFile => "The program was deleted or exists only in memory, so it cannot be checked.",
        SyscallReason::Unreadable => "The program could not be found or read, so it cannot be checked.",
        SyscallReason::NeverAllowed => "This system call could break the guest's isolation, so no profile may list it.",
        SyscallReason::ForeignArch => {
            "The program uses a 32-bit or foreign system call interface, which no profile permits."
        }
        SyscallReason::UnknownCall => "nova does not know this system call, so it failed with ENOSYS.",
        SyscallReason::NoProfile => "The image has no approved syscall profile.",
        SyscallReason::AllowedByOperator => "An operator allowed it while it was held.",
        SyscallReason::LogUnwritable => "The audit log could not be written. Free up disk space.",
        SyscallReason::RefusedInGuest => "The guest denied it because the syscall supervisor was not responding.",
        SyscallReason::Unanswered => "The syscall supervisor did not respond in time.",
        SyscallReason::WrongPeer => {
            "The process that connected to the guest's socket is not the endpoint's VMM or relay."
        }
        SyscallReason::BadHello => {
            "The guest opened a connection to the supervisor, but named no destination. This happens when it stops \
             or fails to start."
        }
        SyscallReason::WrongToken => {
            "The guest's boot token did not match the endpoint's. The guest may be from an earlier boot."
        }
        SyscallReason::BadMessage => "The guest sent the syscall supervisor a malformed request.",
        SyscallReason::LogBudget => "The guest exceeded its share of the audit log, so these calls were only counted.",
    }
}

fn describe_skipped(SkippedAddress { addr, action, reason, detail }: &SkippedAddress) -> String {
    let action = match action.known() {
        Some(SkipAction::Ejected) => "failed and was ejected",
        Some(SkipAction::Retried) => "did not process the request",
        Some(SkipAction::Skipped) | None => "was skipped",
    };

    let cause = format!("{reason} {detail}");
    format!("{addr} {action} ({}).", cause.trim_end())
}
