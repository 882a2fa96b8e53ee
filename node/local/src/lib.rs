//! The local node.

pub mod admin;
pub mod config;
pub mod disk;
pub mod grant;
pub mod home;
pub mod host;
pub mod names;
pub mod pki;
pub mod profile;
pub mod projects;
pub mod records;
pub mod rules;
pub mod shares;
pub mod spawn;
pub mod trash;
pub mod volume;
