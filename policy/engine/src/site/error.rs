//! The reasons for rejecting a site module.

use thiserror::Error;

use crate::modules::subset::SubsetError;

/// An invalid site module.
#[derive(Debug, Clone, PartialEq, Eq, Error)]
#[error("site module {file}{}: {problem}", .line.map(|line| format!(":{line}")).unwrap_or_default())]
pub struct SiteModuleError {
    /// Name of the module's file.
    pub file: String,
    /// The line, counted from 1, unless the problem concerns the whole file or names its own position.
    pub line: Option<u32>,
    /// The cause and its remedy.
    pub problem: SiteProblem,
}

/// The defect of a site module.
#[derive(Debug, Clone, PartialEq, Eq, Error)]
pub enum SiteProblem {
    /// The module exceeds this size, in bytes.
    #[error("it is larger than {0} bytes; split it")]
    TooLarge(usize),
    /// The module does not parse, or uses a variable that nothing defines.
    #[error("{0}; check this file alone with `opa check`, and write sprintf for any $\"...\"")]
    Syntax(String),
    /// The module is in another package.
    #[error("it is in another package; write `package nova.site`")]
    Package,
    /// The module has no `deny` set, or defines `deny` as something else.
    #[error("`deny` must be a set; write `deny contains \"MESSAGE\" if ...`")]
    Deny,
    /// A rule cannot affect `deny`.
    #[error("`{0}` has no effect, because `deny` does not use it; correct its name or remove it")]
    Unused(String),
    /// The module refers to `data`, or defines `data` or `input`.
    #[error("it may only read `input` and its own rules; write other values into the file")]
    Document,
    /// The module uses `with`.
    #[error("`with` is only for tests; keep them in another file")]
    With,
    /// No input has this field.
    #[error("input.{0} never exists; the reference page \"Rego\" lists the fields")]
    UnknownField(String),
    /// The module uses a built-in or a form that a node does not evaluate as OPA does.
    #[error(transparent)]
    Subset(#[from] SubsetError),
    /// The rules depend on each other in a cycle, or in a longer chain than this.
    #[error("its rules are recursive, or more than {0} levels deep; flatten them")]
    Depth(usize),
}
