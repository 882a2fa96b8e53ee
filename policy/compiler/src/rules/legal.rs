//! Which callers a port can tell apart: the one table of legal combinations, which the documents print too.

use nova_model::{Mode, Protocol};

use super::{Rule, Source};

/// A kind of `from`.
#[derive(Debug, Clone, Copy, PartialEq, Eq)]
pub enum CallerKind {
    /// `workload` or `labels`, with or without `cidr`.
    Workload,
    /// `external_ca` with a name, with or without `cidr`.
    External,
    /// `cidr` alone.
    Cidr,
    /// `jwt`, with or without `cidr`.
    Token,
}

/// One row: on ports of this mode and protocol, who may stand in `from` and whether requests can be matched.
#[derive(Debug, Clone, Copy)]
pub struct PortSupport {
    /// How the port is terminated.
    pub mode: Mode,
    /// What is spoken on it.
    pub protocol: Protocol,
    /// Legal callers.
    pub from: &'static [CallerKind],
    /// Which of `http` and `grpc` a rule may have.
    pub blocks: &'static [&'static str],
}

const BY_CERTIFICATE: &[CallerKind] = &[CallerKind::Workload, CallerKind::External];
const BY_CIDR_OR_TOKEN: &[CallerKind] = &[CallerKind::Cidr, CallerKind::Token];
const BY_CIDR: &[CallerKind] = &[CallerKind::Cidr];

/// Every combination there is. What is not listed is refused.
pub const PORT_SUPPORT: [PortSupport; 9] = [
    PortSupport { mode: Mode::Mtls, protocol: Protocol::Http, from: BY_CERTIFICATE, blocks: &["http"] },
    PortSupport { mode: Mode::Mtls, protocol: Protocol::Grpc, from: BY_CERTIFICATE, blocks: &["http", "grpc"] },
    PortSupport { mode: Mode::Mtls, protocol: Protocol::Tcp, from: BY_CERTIFICATE, blocks: &[] },
    PortSupport { mode: Mode::Tls, protocol: Protocol::Http, from: BY_CIDR_OR_TOKEN, blocks: &["http"] },
    PortSupport { mode: Mode::Tls, protocol: Protocol::Grpc, from: BY_CIDR_OR_TOKEN, blocks: &["http", "grpc"] },
    // A token stands in a request, and here nobody reads requests.
    PortSupport { mode: Mode::Tls, protocol: Protocol::Tcp, from: BY_CIDR, blocks: &[] },
    PortSupport { mode: Mode::Tcp, protocol: Protocol::Http, from: BY_CIDR, blocks: &["http"] },
    PortSupport { mode: Mode::Tcp, protocol: Protocol::Grpc, from: BY_CIDR, blocks: &["http", "grpc"] },
    PortSupport { mode: Mode::Tcp, protocol: Protocol::Tcp, from: BY_CIDR, blocks: &[] },
];

/// The kind of a rule's caller.
pub(crate) fn caller_kind(rule: &Rule) -> CallerKind {
    match &rule.from {
        Source::Workload(_) | Source::Labels(_) => CallerKind::Workload,
        Source::External { .. } => CallerKind::External,
        Source::Token(_) => CallerKind::Token,
        Source::Range(_) => CallerKind::Cidr,
    }
}

/// Why a rule does not fit a port: message and remedy.
pub(crate) fn incompatibility(rule: &Rule, mode: Mode, protocol: Protocol) -> Option<(&'static str, &'static str)> {
    let row = PORT_SUPPORT.iter().find(|row| (row.mode, row.protocol) == (mode, protocol))?;
    let caller = caller_kind(rule);
    if !row.from.contains(&caller) {
        return Some(match (caller, mode) {
            (CallerKind::Workload | CallerKind::External, _) => (
                "asks for no client certificate, so it cannot know its caller",
                "set the port's mode to mtls, or use a cidr in from",
            ),
            (CallerKind::Cidr, _) => (
                "is mtls: a cidr alone would let any valid certificate in",
                "name a workload or an external_ca beside the cidr, or set the port's mode to tls or tcp",
            ),
            (CallerKind::Token, Mode::Mtls) => {
                ("is mtls: its callers are known by certificate, not by token", "set the port's mode to tls")
            }
            (CallerKind::Token, Mode::Tcp) => ("would carry the token in plaintext", "set the port's mode to tls"),
            (CallerKind::Token, Mode::Tls) => {
                ("has protocol tcp: nobody reads a token there", "set the port's protocol to http or grpc")
            }
        });
    }
    let block = if rule.grpc { "grpc" } else { "http" };
    if rule.entry.l4 || row.blocks.contains(&block) {
        return None;
    }
    Some(match (protocol, rule.grpc) {
        (Protocol::Tcp, _) => (
            "has protocol tcp: nobody reads its requests, so the http block never matches",
            "set the port's protocol to http, or drop the block",
        ),
        _ => ("has protocol http, not grpc", "set the port's protocol to grpc, or write http instead of grpc"),
    })
}
