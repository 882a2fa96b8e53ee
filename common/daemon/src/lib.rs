//! Shared infrastructure for the trusted daemons of a node.
//!
//! | Module | Provides |
//! |---|---|
//! | [`config`] | Typed TOML configuration, with all errors and their locations reported together |
//! | [`files`], [`file_watch`] | Bounded reads of files written by other processes, atomic writes and change detection |
//! | [`mount_table`], [`net::resolv_conf`] | The kernel's mount table and the host's name servers |
//! | [`spelling`] | Suggestions for misspelled names |
//! | [`audit`] | An audit log that survives rotation and reports when it is not writable |
//! | [`admin`], [`terminal`] | The admin socket, its command-line client, and table output |
//! | [`component`] | A registry of components for reloads, warnings and metrics |
//! | [`metrics`] | Per-thread counters, and their export to Prometheus over HTTP |
//! | [`token_bucket`] | Rate limiting |
//! | [`clock`] | Wall-clock timestamps that are unaffected by clock steps |
//! | [`backoff`], [`net::grpc`], [`net::peer`] | Retried, authenticated connections to other processes on the node |
//! | [`process::privileges`], [`process`], [`process::watchdog`] | Resource limits, capabilities, signals and liveness |
//! | [`logging`] | Text or JSON logs on stderr |
//! | [`sandbox`] | Landlock and seccomp restrictions for the daemon itself |
//! | [`net::unix`] | Unix sockets whose peer cannot block a thread by passing descriptors |
//! | [`secrets`] | A dedicated thread for clients of secret stores |
//! | [`net::pod_socket`], [`broker`] | Symlink-safe access to an app's socket in its pod directory, directly or through the broker |
//! | [`guest`], [`pressure`] | Connections to and from guests; accept backoff under resource exhaustion |
//!
//! See `nova-syscall-supervisor` for a complete daemon. [`files`], [`mount_table`], [`report`], [`spelling`] and
//! [`error_chain`] are available without the `runtime` feature.

#![warn(missing_docs)]

pub mod error_chain;
pub mod files;
pub mod mount_table;
pub mod net;
pub mod report;
pub mod spelling;

#[cfg(feature = "runtime")]
pub mod admin;
#[cfg(feature = "audit")]
pub mod audit;
#[cfg(feature = "runtime")]
pub mod backoff;
#[cfg(feature = "runtime")]
pub mod broker;
#[cfg(feature = "runtime")]
pub mod clock;
#[cfg(feature = "runtime")]
pub mod component;
#[cfg(feature = "runtime")]
pub mod config;
#[cfg(feature = "runtime")]
pub mod file_watch;
#[cfg(feature = "runtime")]
pub mod guest;
#[cfg(feature = "runtime")]
pub mod logging;
#[cfg(feature = "runtime")]
pub mod metrics;
#[cfg(feature = "metrics-server")]
pub mod metrics_server;
#[cfg(feature = "runtime")]
pub mod pressure;
#[cfg(feature = "runtime")]
pub mod process;
#[cfg(feature = "sandbox")]
pub mod sandbox;
#[cfg(feature = "runtime")]
pub mod secrets;
#[cfg(feature = "runtime")]
pub mod sys;
#[cfg(feature = "runtime")]
pub mod terminal;
#[cfg(feature = "runtime")]
pub mod token_bucket;

/// Unit tests use the accounting allocator, which tracks the owner of each block.
#[cfg(all(test, feature = "runtime"))]
#[global_allocator]
static ALLOCATOR: nova_alloc::AccountingAllocator = nova_alloc::AccountingAllocator;
