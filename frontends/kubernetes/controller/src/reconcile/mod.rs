//! Divides the work of bringing the cluster in line with a snapshot into jobs, and schedules them. Does no I/O.
//!
//! ```text
//! compile (per namespace):  pods, Services --> members ------.
//!                           Policies --> sources --> gate ---+--> a share for each of its nodes
//! sign (per namespace):     the dedicated bundles of one share at a time
//! publish (per node):       the latest share of each namespace --> NodeConfig
//! report (per namespace):   once its nodes have its shares --> statuses
//! ```
//!
//! A tenant chooses how much work its namespace takes, so no job waits for another namespace: it uses that namespace's
//! last result. Nodes wait in a [`nova_policy::queue::WorkQueue`], where small changes overtake large ones. A namespace
//! compiles again while its nodes are still waiting, and a node's job takes the latest share of each namespace.
//!
//! Each step of a namespace is repeated only if its inputs have changed, data is emitted only for the affected nodes,
//! and a bundle is signed only if its data has changed. All of this is a cache: the durable state is in PolicyStates and
//! NodeConfigs.

mod bundles;
mod context;
mod former;
mod job;
mod namespace;
mod node;
mod queue;
mod scheduler;
mod settings;
mod share;
#[cfg(test)]
mod tests;

pub(crate) use self::job::Job;
pub(crate) use self::scheduler::Reconciler;
pub(crate) use self::settings::Settings;
