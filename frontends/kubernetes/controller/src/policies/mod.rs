//! Turns the Policies of one namespace into the rules in force, and into their statuses.
//!
//! ```text
//! Policies --source--> `RulesSpec` --gate--> rules in force --select--> rules for the compiler
//!                                      '------------------------------> status
//! ```

mod gate;
mod select;
pub(crate) mod service;
mod source;
mod status;

pub(crate) use self::gate::{Approvers, NamespaceGate, Reviewed};
pub(crate) use self::select::{Selector, peer_namespace};
pub(crate) use self::source::{Sources, caller_namespaces, describe_mismatch, service_namespaces, validate};
pub(crate) use self::status::{Warnings, approval_update, policy_update};
