//! Remedies on the local node, in terms of the flags of `nova`.

use nova_audit::{DetailCode, NetworkRecord, Reason, SyscallReason};

/// Adds the remedy to `cause`, the shared explanation, or rewords it.
pub(super) fn network(record: &NetworkRecord, reason: Reason, cause: String) -> String {
    let NetworkRecord { credential, dest_addr, dest_host, fault, rule, workload, .. } = record;
    let detail = record.detail_code();

    match reason {
        _ if detail == Some(DetailCode::ProxyUnreachable) => {
            String::from("The proxy in HTTPS_PROXY is unreachable. If you have changed networks, run `nova node stop`.")
        }
        Reason::Rule if detail == Some(DetailCode::AppCredentialsRemoved) => format!(
            "Rule {rule} matched, but its preset or no_credentials option removed the app's own credential from the \
             request. To authenticate, pass the credential with `--secret NAME@{dest_host}`, and let the app send \
             $NAME."
        ),
        Reason::CredentialUnavailable if detail == Some(DetailCode::CredentialMissing) => String::from(
            "A secret for this host has no value, because its file was deleted or its path has become unsafe. \
             Restore the file. The cause is in node/node.log under NOVA_HOME.",
        ),
        Reason::CredentialUnavailable => {
            format!("The secret {credential} could not be added to the request. Run `nova doctor`.")
        }
        Reason::CredentialNotGranted if detail == Some(DetailCode::PlaceholderRule) => String::from(
            "The request had a secret's placeholder, but only a wildcard allows it. A secret goes only with the \
             grants that name its host.",
        ),
        Reason::CredentialNotGranted if detail == Some(DetailCode::Placeholder) => String::from(
            "The request had a secret's placeholder where it is not replaced. A secret goes only with HTTPS requests \
             that carry no other credential. The app may also have saved the placeholder in a run with other \
             secrets. Otherwise --secret does not list this host, or the app uses another header or parameter, which \
             you can name with `--secret NAME@HOST,header=HEADER`. If you did not expect this call, the app may be \
             trying to leak the secret.",
        ),
        Reason::CredentialNotGranted => format!("The workload may not use the secret {credential}."),
        Reason::AppCredential if detail == Some(DetailCode::BasicUser) => String::from(
            "The password was the secret's placeholder, but the Basic user name could be a key, and some servers \
             would accept it as one. If the user name is yours, use `--secret NAME@HOST,app_credentials=allow`.",
        ),
        Reason::AppCredential => String::from(
            "The request had a credential that is not the secret's placeholder, and the grants that name this host \
             accept no other. The app may be trying to send data to another account. To accept other credentials, \
             use `--secret NAME@HOST,app_credentials=allow`.",
        ),
        Reason::GetBody => String::from(
            "The GET or HEAD request had a body, which presets and grants with no_get_body do not forward. If the \
             app needs that, grant the request with --allow.",
        ),
        Reason::TlsRequired => String::from(
            "The app sent plaintext, but this destination is allowed only with TLS. For SSH or a database, grant \
             HOST:PORT, and for plain HTTP, http://HOST:PORT.",
        ),
        Reason::NoPolicy | Reason::EngineError => format!("{cause} Run `nova doctor`."),
        Reason::Malformed => format!(
            "The app did not send valid HTTP on a port whose grants inspect requests. For another protocol, grant \
             HOST:PORT. {fault}"
        ),
        Reason::LimitConnections
            if matches!(detail, Some(DetailCode::Handshakes | DetailCode::H2Streams | DetailCode::UdpFlows)) =>
        {
            cause
        }
        Reason::LimitConnections => {
            format!("{cause} Run it with a higher `--max-connections`.")
        }
        Reason::LimitProcess => format!("{cause} Raise `ulimit -Hn`, and run `nova node stop`."),
        Reason::ClientRejectedCa => String::from(
            "nova inspects HTTPS to this host, and the app closed the connection when it had seen nova's \
             certificate. If its other calls worked, this was only a spare connection. Otherwise it does not trust \
             nova's CA: a parent process may have removed NODE_EXTRA_CA_CERTS, SSL_CERT_FILE or REQUESTS_CA_BUNDLE, \
             as MCP clients and `env -i` do. If it pins certificates or has its own CA file, grant the whole host \
             instead, without a secret.",
        ),
        Reason::InterceptNeedsRestart => {
            format!("{cause} `nova restart {workload}` installs it, and runs the command again.")
        }
        Reason::ResolveFailed if matches!(detail, Some(DetailCode::DnsNoName | DetailCode::DnsNoAddress)) => cause,
        Reason::ResolveFailed => format!("{cause} Check this machine's DNS servers with `nova doctor`."),
        Reason::NameForbidden if detail == Some(DetailCode::ProxyAnyHost) => format!(
            "{cause} Grant the host by name, or accept that risk: run `nova node stop`, and start it with \
             NOVA_TRUST_PROXY=1."
        ),
        Reason::AddressForbidden if detail == Some(DetailCode::FakeIp) => format!(
            "Only '*' matched, and a VPN hides the real address behind {dest_addr}, so it could be in your intranet. \
             Grant the host by name, or accept that risk: run `nova node stop`, and start it with \
             NOVA_TRUST_PROXY=1."
        ),
        Reason::AddressForbidden if detail == Some(DetailCode::OwnListener) => {
            format!("{cause} Expose its port, and allow and call that workload by name.")
        }
        Reason::AddressForbidden if detail == Some(DetailCode::Private) => cause,
        Reason::AddressForbidden => format!("{cause} A server on this machine is host.docker.internal:PORT."),
        Reason::UpstreamRefused if dest_host.ends_with(".nova") => {
            format!("{cause} Check with `nova ps` that the workload is running.")
        }
        Reason::UpstreamRefused => {
            format!("{cause} If your network needs a proxy, set HTTPS_PROXY and run `nova node stop`.")
        }
        Reason::UpstreamProxy if detail == Some(DetailCode::ProxyLogin) => format!(
            "{cause} Set HTTPS_PROXY to http://USER:PASSWORD@HOST:PORT, and run `nova node stop`. For NTLM or \
             Kerberos, use a local proxy such as Px."
        ),
        Reason::UpstreamProxy if detail == Some(DetailCode::ProxyForbidden) => {
            format!("{cause} Ask its administrator, or add the host to NO_PROXY and run `nova node stop`.")
        }
        Reason::UpstreamProxy if detail == Some(DetailCode::ProxyNoUdp) => {
            format!("{cause} Add {dest_host} to NO_PROXY, and run `nova node stop`.")
        }
        Reason::UpstreamProxy if detail == Some(DetailCode::ProxyIdentity) => {
            format!("{cause} Most proxies have an http:// URL, even in HTTPS_PROXY.")
        }
        Reason::UpstreamProxy if detail == Some(DetailCode::ProxyUnresolved) => String::from(
            "The name in HTTPS_PROXY does not resolve. If you have changed networks, run `nova node stop`.",
        ),
        Reason::UpstreamProxy => {
            format!("{cause} If this host should not use the proxy, add it to NO_PROXY and run `nova node stop`.")
        }
        Reason::UpstreamIdentity if !record.is_upstream_untrusted() => cause,
        Reason::UpstreamIdentity => format!(
            "The certificate of {dest_host} is not trusted on this machine, or is for another name. For a private \
             CA, install it on this machine and run `nova node stop`."
        ),
        Reason::IdleTimeout => format!("{cause} If the server must speak first, grant HOST:PORT."),
        Reason::Rule
        | Reason::Connect
        | Reason::WouldDeny
        | Reason::NoGrant
        | Reason::Ceiling
        | Reason::SiteDenied
        | Reason::L7Mismatch
        | Reason::EscapedSlash
        | Reason::EscapedPercent
        | Reason::EmptySegment
        | Reason::NeedsOpaqueGrant
        | Reason::NeedsMcpMessage
        | Reason::McpMismatch
        | Reason::McpMalformed
        | Reason::TlsDowngrade
        | Reason::CredentialEchoed
        | Reason::TokenFetchFailed
        | Reason::PolicyRevoked
        | Reason::AuditUnavailable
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
        | Reason::NoClientCert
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
        | Reason::UpstreamTimeout
        | Reason::UpstreamMalformed
        | Reason::UpstreamClosed
        | Reason::UpstreamCancelled
        | Reason::CalleeDenied
        | Reason::CalleeUnavailable
        | Reason::PingUnavailable
        | Reason::GuestRefused
        | Reason::GuestUnreachable
        | Reason::Unsupported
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
        SyscallReason::RefusedInGuest => format!("{cause} Run `nova doctor`."),
        SyscallReason::Unanswered => format!("{cause} Run `nova doctor`."),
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
