//! Builder for `supervisor.toml`.

use std::fmt;
use std::path::Path;

use serde::Serialize;
use toml::{Table, Value};

use crate::bundles::NODE;

/// A supervisor's configuration, which displays as TOML.
///
/// It starts as a dev node with one worker, the built-in CA, an endpoints file and no routes. By default, paths are
/// relative to the configuration file.
#[must_use]
pub struct SupervisorConfig(Table);

impl SupervisorConfig {
    /// Returns the default configuration with all of its files in `dir`.
    pub fn in_dir(dir: impl AsRef<Path>) -> Self {
        let dir = dir.as_ref();
        Self(Table::new())
            .set("node.id", NODE)
            .set("node.mode", "dev")
            .set("node.workers", 1)
            .set("endpoints.file", dir.join("endpoints.yaml"))
            .policy_dir(dir)
            .set("policy.store", dir.join("store"))
            .set("identity.source", "dev")
            .set("guests.root", dir.join("guests"))
            .set("routes.mode", "none")
            .set("audit.file", dir.join("audit.jsonl"))
            .set("admin.socket", dir.join("admin.sock"))
    }

    /// Reads `bundle.tar.gz` and `keys.json` from `dir`.
    pub fn policy_dir(self, dir: impl AsRef<Path>) -> Self {
        let dir = dir.as_ref();
        self.set("policy.bundle", dir.join("bundle.tar.gz")).set("policy.keys", dir.join("keys.json"))
    }

    /// Receives endpoints from the node agent at `socket` instead of a file.
    pub fn control_socket(mut self, socket: impl AsRef<Path>) -> Self {
        self.0.remove("endpoints");
        self.set("endpoints.control", socket.as_ref())
    }

    /// Reads SVIDs from the files in `dir`.
    pub fn svid_files(self, dir: impl AsRef<Path>, trust_domain: &str) -> Self {
        self.set("identity.source", "files")
            .set("identity.dir", dir.as_ref())
            .set("identity.trust_domain", trust_domain)
    }

    /// Lets the supervisor add the routes of workload addresses in `subnet`.
    pub fn managed_routes(self, subnet: &str) -> Self {
        self.set("routes.mode", "managed").set("routes.subnet", subnet)
    }

    /// Drops privileges to the user and group `id`.
    pub fn run_as(self, id: u32) -> Self {
        self.set("node.uid", id).set("node.gid", id)
    }

    /// Allows upstreams on loopback addresses.
    pub fn allow_loopback(self) -> Self {
        self.set("lab.allow_destinations", ["127.0.0.0/8"])
    }

    /// Sets `setting`, which has the form `section.key`.
    pub fn set(mut self, setting: &str, value: impl Serialize) -> Self {
        let (section, key) = setting.split_once('.').expect("expected `section.key`");
        self.section(section).insert(key.to_owned(), Value::try_from(value).unwrap());
        self
    }

    /// Sets every key of the TOML document `text`. Sections keep their other keys.
    pub fn merge(mut self, text: &str) -> Self {
        let document: Table = text.parse().unwrap_or_else(|error| panic!("invalid configuration: {error}"));
        for (name, value) in document {
            if let Value::Table(keys) = value {
                self.section(&name).extend(keys);
            } else {
                self.0.insert(name, value);
            }
        }

        self
    }

    /// Like [`Self::merge`], with the body of one section.
    pub fn merge_section(self, section: &str, body: &str) -> Self {
        self.merge(&format!("[{section}]\n{body}"))
    }

    fn section(&mut self, name: &str) -> &mut Table {
        let section = self.0.entry(name).or_insert_with(|| Table::new().into());
        section.as_table_mut().unwrap()
    }
}

impl Default for SupervisorConfig {
    fn default() -> Self {
        Self::in_dir("")
    }
}

impl fmt::Display for SupervisorConfig {
    fn fmt(&self, f: &mut fmt::Formatter<'_>) -> fmt::Result {
        fmt::Display::fmt(&self.0, f)
    }
}
