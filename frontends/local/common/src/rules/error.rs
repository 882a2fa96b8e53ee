//! The reasons for which a workload has no valid rules.

use nova_engine::LoadError;
use nova_model::spec::SpecError;

use crate::names::AliasError;

/// A workload's grants, networks and secrets do not become valid rules.
#[derive(Debug, thiserror::Error)]
pub enum RuleError {
    #[error(
        "'{other}' would allow the MCP tools that '{tool_grant}' excludes: leave one of them out, or remove it first \
         with `nova revoke NAME GRANT`; other hosts and paths can be granted by name"
    )]
    WiderThanTools { other: String, tool_grant: String },
    #[error(
        "the network {network} allows every call to its members, so '{grant}' cannot limit MCP tools: create {name} \
         with this grant, or run `nova revoke --all {name}` and grant its calls by name"
    )]
    ToolsOnNetwork { network: String, grant: String, name: String },
    #[error("a network has no name")]
    UnnamedNetwork,
    #[error("the alias {alias:?} is not in canonical form")]
    AliasNotCanonical { alias: String },
    #[error("the network of {name} is `none`, so it can have no grants, other networks or published ports")]
    Offline { name: String },
    #[error("the workload has just been removed")]
    Removed,
    #[error("{plain} conflicts with {secure}: a port serves either HTTP or HTTPS, so use one scheme")]
    SchemeConflict { plain: String, secure: String },
    /// A grant names a workload or a port that does not exist.
    #[error("{reason}")]
    Inactive { reason: String },
    /// The rule compiler has reported these diagnostics.
    #[error("{}", .problems.join("\n"))]
    Rejected { problems: Vec<String> },
    #[error(transparent)]
    Alias(#[from] AliasError),
    #[error(transparent)]
    Pod(#[from] SpecError),
    #[error(transparent)]
    Policy(#[from] LoadError),
}
