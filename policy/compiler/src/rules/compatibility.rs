//! The table of caller kinds and request blocks that each port mode and protocol supports. A test keeps the
//! documentation in sync with it.

use nova_daemon::report::DiagnosticCode;
use nova_model::{Mode, Protocol};

use super::{Rule, Source};

/// The kind of a rule's `from` side.
#[derive(Debug, Clone, Copy, PartialEq, Eq)]
pub enum CallerKind {
    /// `workload` or `labels`, with or without `cidr`.
    Workload,
    /// `external_ca` with a name, with or without `cidr`.
    External,
    /// `cidr` alone, or `ordinary_pods`. Both are identified by their address.
    Cidr,
    /// `jwt`, with or without `cidr`.
    Token,
}

/// The rules that a port with a given mode and protocol supports.
#[derive(Debug, Clone, Copy)]
pub struct PortSupport {
    /// How the port terminates TLS.
    pub mode: Mode,
    /// The port's application protocol.
    pub protocol: Protocol,
    /// Caller kinds allowed in `from`.
    pub from: &'static [CallerKind],
    /// Request blocks (`http`, `grpc`) that a rule may have.
    pub blocks: &'static [&'static str],
}

const BY_CERTIFICATE_OR_CIDR: &[CallerKind] = &[CallerKind::Workload, CallerKind::External, CallerKind::Cidr];
const BY_SVID_OR_CIDR: &[CallerKind] = &[CallerKind::Workload, CallerKind::Cidr];
const BY_CIDR_OR_TOKEN: &[CallerKind] = &[CallerKind::Cidr, CallerKind::Token];
const BY_CIDR: &[CallerKind] = &[CallerKind::Cidr];

/// Every supported combination. Anything not listed is rejected.
pub const PORT_SUPPORT: [PortSupport; 9] = [
    PortSupport { mode: Mode::Mtls, protocol: Protocol::Http, from: BY_CERTIFICATE_OR_CIDR, blocks: &["http"] },
    PortSupport { mode: Mode::Mtls, protocol: Protocol::Grpc, from: BY_CERTIFICATE_OR_CIDR, blocks: &["http", "grpc"] },
    PortSupport { mode: Mode::Mtls, protocol: Protocol::Tcp, from: BY_CERTIFICATE_OR_CIDR, blocks: &[] },
    PortSupport { mode: Mode::Tls, protocol: Protocol::Http, from: BY_CIDR_OR_TOKEN, blocks: &["http"] },
    PortSupport { mode: Mode::Tls, protocol: Protocol::Grpc, from: BY_CIDR_OR_TOKEN, blocks: &["http", "grpc"] },
    // Tokens are carried in requests, which are not parsed on a TCP port.
    PortSupport { mode: Mode::Tls, protocol: Protocol::Tcp, from: BY_CIDR, blocks: &[] },
    PortSupport { mode: Mode::Tcp, protocol: Protocol::Http, from: BY_SVID_OR_CIDR, blocks: &["http"] },
    PortSupport { mode: Mode::Tcp, protocol: Protocol::Grpc, from: BY_SVID_OR_CIDR, blocks: &["http", "grpc"] },
    PortSupport { mode: Mode::Tcp, protocol: Protocol::Tcp, from: BY_SVID_OR_CIDR, blocks: &[] },
];

pub(crate) fn caller_kind(rule: &Rule) -> CallerKind {
    match &rule.from {
        Source::Workload(_) | Source::Labels(_) => CallerKind::Workload,
        Source::External { .. } => CallerKind::External,
        Source::Token(_) => CallerKind::Token,
        Source::Range(_) | Source::OrdinaryPods(_) => CallerKind::Cidr,
    }
}

/// The reason why a rule cannot apply to a port.
pub(crate) struct Incompatibility {
    pub(crate) code: DiagnosticCode,
    /// The rest of a sentence that starts with the port.
    pub(crate) message: &'static str,
    pub(crate) remedy: &'static str,
}

/// Checks `rule` against a port's mode and protocol.
pub(crate) fn incompatibility(rule: &Rule, mode: Mode, protocol: Protocol) -> Option<Incompatibility> {
    let row = PORT_SUPPORT.iter().find(|row| (row.mode, row.protocol) == (mode, protocol))?;
    let caller = caller_kind(rule);
    if !row.from.contains(&caller) {
        let code = match (caller, mode) {
            (CallerKind::Token, Mode::Tls) => DiagnosticCode::PortProtocol,
            _ => DiagnosticCode::PortMode,
        };
        let (message, remedy) = match (caller, mode) {
            (CallerKind::Workload | CallerKind::External | CallerKind::Cidr, _) => (
                "does not request a client certificate, so it cannot identify its caller",
                "set the port's mode to mtls, or use a cidr in `from`",
            ),
            (CallerKind::Token, Mode::Mtls) => {
                ("is mtls: its callers are identified by certificate, not by token", "set the port's mode to tls")
            }
            (CallerKind::Token, Mode::Tcp) => ("would carry the token in plaintext", "set the port's mode to tls"),
            (CallerKind::Token, Mode::Tls) => {
                ("has protocol tcp, so tokens are never read", "set the port's protocol to http or grpc")
            }
        };
        return Some(Incompatibility { code, message, remedy });
    }

    let block = if rule.grpc { "grpc" } else { "http" };
    if rule.entry.l4 || row.blocks.contains(&block) {
        return None;
    }

    let (message, remedy) = match (protocol, rule.grpc) {
        (Protocol::Tcp, _) => (
            "has protocol tcp: requests are not parsed, so the http block never matches",
            "set the port's protocol to http, or drop the block",
        ),
        _ => ("has protocol http, not grpc", "set the port's protocol to grpc, or use an http block instead of grpc"),
    };
    Some(Incompatibility { code: DiagnosticCode::PortProtocol, message, remedy })
}
