//! Remedies in a cluster, in terms of Kubernetes objects.

use nova_audit::{DetailCode, Direction, NetworkRecord, Reason, SyscallReason};

/// Adds the remedy to `cause`, the shared explanation, or rewords it.
pub(super) fn network(record: &NetworkRecord, reason: Reason, cause: String, port: &str) -> String {
    let NetworkRecord { dest_addr, dest_host, tenant, workload, .. } = record;
    let detail = record.detail_code();
    let is_inbound = record.direction == Direction::Ingress;

    match reason {
        _ if detail == Some(DetailCode::ProxyUnreachable) => cause,
        _ if detail == Some(DetailCode::NoEndpoints) => {
            format!("{cause} Check that its selector matches pods, and that they are ready.")
        }
        Reason::Rule if detail == Some(DetailCode::AppCredentialsRemoved) => {
            format!("{cause} To authenticate, give the rule a `credential`.")
        }
        Reason::WouldDeny => format!("{cause} `nova suggest -n {tenant}` prints a Policy for all such calls."),
        Reason::NoGrant if detail == Some(DetailCode::IpTargetNoCidrRule) => format!(
            "No rule allowed the ServiceAccount {workload} to reach this address. A rule for an external name does \
             not cover its addresses."
        ),
        Reason::NoGrant if is_inbound => format!(
            "No rule allowed this client to call {port} of the ServiceAccount {workload}. A client outside nova \
             needs a rule with `ordinary_pods` or `cidr`. A rule with `http` applies only to a port whose name or \
             appProtocol says so."
        ),
        Reason::NoGrant => format!(
            "No rule allowed the ServiceAccount {workload} to reach this destination. A rule has no effect while the \
             destination has no nova pods, or while `kubectl get policies` shows a warning for it."
        ),
        Reason::Ceiling => format!(
            "A PolicyCeiling forbids this destination for the namespace {tenant}, so no rule can allow it. See \
             `kubectl get policyceilings`."
        ),
        Reason::L7Mismatch if is_inbound => cause,
        Reason::L7Mismatch => {
            format!("The ServiceAccount {workload} had rules for this destination, but none for this method and path.")
        }
        Reason::CredentialUnavailable => format!("{cause} Ask an administrator to check `kubectl get credentials`."),
        Reason::CredentialNotGranted if detail == Some(DetailCode::Placeholder) => format!(
            "{cause} Check that a rule with the `credential` allows this request, and the hosts and headers of the \
             Credential. If you did not expect this call, the app may be trying to leak the secret."
        ),
        Reason::NoPolicy | Reason::EngineError => format!("{cause} Check the logs of the node's nova-node pod."),
        Reason::LimitConnections
            if matches!(detail, Some(DetailCode::Handshakes | DetailCode::H2Streams | DetailCode::UdpFlows)) =>
        {
            cause
        }
        Reason::LimitConnections => {
            String::from("The pod had too many open connections. Raise its annotation nova.io/max-connections.")
        }
        Reason::LimitProcess => String::from("The node's supervisor had no file descriptors left."),
        Reason::NoClientCert => format!("{cause} A client outside nova needs a rule with `ordinary_pods` or `cidr`."),
        Reason::HandshakeFailed
            if is_inbound && detail.is_none_or(|it| matches!(it, DetailCode::Protocol | DetailCode::Closed)) =>
        {
            String::from(
                "The TLS handshake failed. A port requires mutual TLS unless a rule admits the client with \
             `ordinary_pods` or `cidr`.",
            )
        }
        Reason::ClientRejectedCa => format!(
            "{cause} Restart the pod. If the app pins certificates or has its own CA file, remove `tls: intercept` \
             from the rule."
        ),
        Reason::InterceptNeedsRestart => {
            String::from("nova inspects HTTPS to this host, but its CA is not installed in the pod. Restart the pod.")
        }
        Reason::ResolveFailed if matches!(detail, Some(DetailCode::DnsNoName | DetailCode::DnsNoAddress)) => cause,
        Reason::ResolveFailed => format!("{cause} Check the name and the cluster's DNS."),
        Reason::AddressForbidden if detail == Some(DetailCode::FakeIp) => cause,
        Reason::AddressForbidden if detail == Some(DetailCode::OwnListener) => {
            format!("{dest_addr} belongs to a nova pod, which needs a rule for its workload or Service.")
        }
        Reason::AddressForbidden if detail == Some(DetailCode::Private) => cause,
        Reason::AddressForbidden => format!(
            "{dest_host} led to {dest_addr}, which is a node's own, link-local or reserved address. If the nodes' \
             operator exposes it as a host service, a rule with `host_service` can allow it."
        ),
        Reason::UpstreamIdentity if !record.is_upstream_untrusted() => cause,
        Reason::UpstreamIdentity => {
            format!("{cause} For a private CA, add it to the chart's externalCAs and name it in the rule's `ca`.")
        }
        Reason::CalleeDenied => format!(
            "The caller's rules permitted the call, but the supervisor of {dest_host} denied it. A call across \
             namespaces needs a Policy in both."
        ),
        Reason::Rule
        | Reason::Connect
        | Reason::EscapedSlash
        | Reason::EscapedPercent
        | Reason::EmptySegment
        | Reason::NeedsOpaqueGrant
        | Reason::NeedsMcpMessage
        | Reason::McpMismatch
        | Reason::McpMalformed
        | Reason::TlsDowngrade
        | Reason::TlsRequired
        | Reason::CredentialNotGranted
        | Reason::AppCredential
        | Reason::GetBody
        | Reason::SiteDenied
        | Reason::CredentialEchoed
        | Reason::TokenFetchFailed
        | Reason::PolicyRevoked
        | Reason::AuditUnavailable
        | Reason::Malformed
        | Reason::BadPath
        | Reason::BadDestination
        | Reason::BadHello
        | Reason::WrongToken
        | Reason::WrongPeer
        | Reason::EndpointNotReady
        | Reason::Draining
        | Reason::LimitRate
        | Reason::LimitMemory
        | Reason::LimitNames
        | Reason::LimitPorts
        | Reason::PeerUntrusted
        | Reason::PeerExpired
        | Reason::PeerRevoked
        | Reason::TokenMissing
        | Reason::TokenInvalid
        | Reason::TokenKeysUnavailable
        | Reason::HandshakeFailed
        | Reason::HandshakeTimeout
        | Reason::AppTlsToWorkload
        | Reason::SniMismatch
        | Reason::NameForbidden
        | Reason::UpstreamRefused
        | Reason::UpstreamTimeout
        | Reason::UpstreamProxy
        | Reason::UpstreamMalformed
        | Reason::UpstreamClosed
        | Reason::UpstreamCancelled
        | Reason::CalleeUnavailable
        | Reason::PingUnavailable
        | Reason::GuestRefused
        | Reason::GuestUnreachable
        | Reason::Unsupported
        | Reason::IdleTimeout
        | Reason::BodyTimeout
        | Reason::UploadCut
        | Reason::BodyTooLarge
        | Reason::MaxLifetime
        | Reason::Done
        | Reason::Reset
        | Reason::Aborted => cause,
    }
}

/// Adds the remedy to `cause`, the shared explanation.
pub(super) fn syscall(reason: SyscallReason, cause: String) -> String {
    match reason {
        SyscallReason::RefusedInGuest => format!("{cause} Check the logs of the node's nova-node pod."),
        SyscallReason::Unanswered => format!("{cause} Check the logs of the node's nova-node pod."),
        SyscallReason::Listed
        | SyscallReason::Recorded
        | SyscallReason::CallNotListed
        | SyscallReason::ProgramNotListed
        | SyscallReason::NoBackingFile
        | SyscallReason::Unreadable
        | SyscallReason::NeverAllowed
        | SyscallReason::ForeignArch
        | SyscallReason::UnknownCall
        | SyscallReason::NoProfile
        | SyscallReason::AllowedByOperator
        | SyscallReason::LogUnwritable
        | SyscallReason::WrongPeer
        | SyscallReason::BadHello
        | SyscallReason::WrongToken
        | SyscallReason::BadMessage
        | SyscallReason::LogBudget => cause,
    }
}
