//! What every trusted program of a node is made of, so that each has only its own purpose to write.
//!
//! | module | what a program gets from it |
//! |---|---|
//! | [`config`] | a TOML file as typed values, with all its mistakes at once and where they stand |
//! | [`files`], [`file_watch`] | files that others write: read whole, and read again when they have changed |
//! | [`spelling`] | the known word that a mistyped one is closest to |
//! | [`audit`] | a log that is followed when it is moved, and says when it cannot be written |
//! | [`admin`], [`terminal`] | the socket that an operator asks, the command that asks it, and tables |
//! | [`part`] | what is followed, warned about and measured, as one list |
//! | [`metrics`] | counts by label, and all numbers as text for Prometheus |
//! | [`bucket`] | how long somebody waits who takes more than a rate gives |
//! | [`clock`] | moments by the wall clock that stay when somebody sets it |
//! | [`backoff`], [`grpc`], [`peer`] | calls to other programs of the node, tried again and again, and to nobody in their place |
//! | [`privileges`], [`process`], [`watchdog`] | limits, capabilities, signals, the log for people, signs of life |
//! | [`sandbox`] | Landlock and seccomp for the program itself |
//! | [`unix`] | Unix sockets whose peer cannot block a thread by passing descriptors |
//! | [`secrets`] | a thread for clients of services that hand out secrets |
//! | [`socket_in`], [`broker`] | a socket of an app in the folder of its pod, opened without following any link, by oneself or by who may |
//! | [`guest`], [`pressure`] | the only way to and from a guest; accept loops that rest while the process lacks what they need |
//!
//! `examples/minimal.rs` is a whole program. Without the feature `runtime` there are only [`files`], [`report`],
//! [`spelling`] and [`causes`].

pub mod causes;
pub mod files;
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
pub mod bucket;
#[cfg(feature = "runtime")]
pub mod clock;
#[cfg(feature = "runtime")]
pub mod config;
#[cfg(feature = "runtime")]
pub mod file_watch;
#[cfg(feature = "grpc")]
pub mod grpc;
#[cfg(feature = "runtime")]
pub mod guest;
#[cfg(feature = "runtime")]
pub mod metrics;
#[cfg(feature = "runtime")]
pub mod part;
#[cfg(feature = "runtime")]
pub mod peer;
#[cfg(feature = "runtime")]
pub mod pressure;
#[cfg(feature = "runtime")]
pub mod privileges;
#[cfg(feature = "runtime")]
pub mod process;
#[cfg(feature = "sandbox")]
pub mod sandbox;
#[cfg(feature = "runtime")]
pub mod secrets;
#[cfg(feature = "runtime")]
pub mod socket_in;
pub mod socket_names;
#[cfg(feature = "runtime")]
pub mod sys;
#[cfg(feature = "runtime")]
pub mod terminal;
#[cfg(feature = "runtime")]
pub mod unix;
#[cfg(feature = "runtime")]
pub mod watchdog;

/// Unit tests use the allocator that knows whose each block is: see [`nova_alloc::Owner`].
#[cfg(all(test, feature = "runtime"))]
#[global_allocator]
static ALLOCATOR: nova_alloc::AccountingAllocator = nova_alloc::AccountingAllocator;
