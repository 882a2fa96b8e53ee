//! Names with fixed addresses: `[resolver] hosts`, and the watched `hosts_file`.

use std::collections::HashMap;
use std::net::IpAddr;
use std::path::PathBuf;
use std::sync::Arc;

use arc_swap::ArcSwap;
use nova_daemon::component::{Component, ReloadError};
use nova_daemon::error_chain::BoxError;
use nova_daemon::file_watch::{self, FileVersions, ReadError};
use nova_supervisor_config::ResolverConfig;

/// Large enough for the block lists that some users keep in `/etc/hosts`.
const MAX_FILE_BYTES: u64 = 16 << 20;

type Addresses = HashMap<String, Vec<IpAddr>>;

/// The names that resolve without DNS. An entry of `hosts` takes precedence over the file.
pub struct StaticHosts {
    configured: Addresses,
    file: Option<PathBuf>,
    from_file: ArcSwap<Addresses>,
}

impl StaticHosts {
    /// Reads the hosts file, if one is configured.
    pub fn open(config: &ResolverConfig) -> Result<Self, ReadError> {
        let configured = config.hosts.iter().cloned().collect();
        let hosts = Self { configured, file: config.hosts_file.clone(), from_file: ArcSwap::default() };
        hosts.read_file().map(|()| hosts)
    }

    pub(crate) fn get(&self, name: &str) -> Option<Vec<IpAddr>> {
        self.configured.get(name).cloned().or_else(|| self.from_file.load().get(name).cloned())
    }

    fn read_file(&self) -> Result<(), ReadError> {
        if let Some(path) = &self.file {
            let bytes = file_watch::read(path, MAX_FILE_BYTES)?;
            self.from_file.store(Arc::new(parse(&String::from_utf8_lossy(&bytes))));
        }
        Ok(())
    }
}

/// Parses hosts(5). Like libc, skips lines that do not start with a plain IP address.
fn parse(text: &str) -> Addresses {
    let mut hosts = Addresses::new();
    for line in text.lines() {
        let mut fields = line.split('#').next().unwrap_or_default().split_whitespace();
        let Some(Ok(address)) = fields.next().map(str::parse) else { continue };
        for name in fields {
            let addresses = hosts.entry(name.trim_end_matches('.').to_ascii_lowercase()).or_default();
            if !addresses.contains(&address) {
                addresses.push(address);
            }
        }
    }

    hosts
}

impl Component for StaticHosts {
    fn name(&self) -> String {
        "[resolver] hosts_file".to_owned()
    }

    fn watched_files(&self) -> FileVersions {
        file_watch::versions(self.file.clone())
    }

    fn reload(&self) -> Result<(), BoxError> {
        self.read_file().map_err(|error| ReloadError::keeping("names", error).into())
    }
}

#[cfg(test)]
mod tests {
    use super::*;

    #[test]
    fn parses_hosts_format() {
        let hosts = parse("# 10.0.0.9 old\n10.0.0.1\tDB. cache # note\nfe80::1%lo0 link\n\nfd00::1 db\n10.0.0.1 db\n");
        let [v4, v6]: [IpAddr; 2] = ["10.0.0.1", "fd00::1"].map(|text| text.parse().unwrap());
        assert_eq!(hosts, Addresses::from([("db".into(), vec![v4, v6]), ("cache".into(), vec![v4])]));
    }
}
