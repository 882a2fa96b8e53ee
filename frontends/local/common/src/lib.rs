//! The code that the local node shares with its clients.
//!
//! | Subject | Modules |
//! |---|---|
//! | The state directory | [`home`], [`disk`], [`trash`], [`pid_file`] |
//! | A view of it that needs no daemon | [`records`], [`offline`], [`volume`], [`profile`] |
//! | Calls to the node | [`client`], [`files`], [`admin`] |
//! | A workload's settings | [`compat`], [`grant`], [`names`], [`secret`], [`shares`] |
//! | Their translation | [`pod`], [`rules`] |
//! | The host | [`host`], [`network`] |
//!
//! An error's message includes its cause, since the API and the node's notes carry it as one string.

pub mod admin;
pub mod audit_budget;
pub mod client;
pub mod compat;
pub mod disk;
mod error_codes;
pub mod files;
pub mod grant;
pub mod hints;
pub mod home;
pub mod host;
pub mod names;
pub mod network;
pub mod offline;
pub mod pid_file;
pub mod pki;
pub mod pod;
pub mod profile;
pub mod records;
pub mod rules;
pub mod secret;
pub mod shares;
pub mod trash;
pub mod volume;
