//! The current DNS servers: `[resolver] servers`, or those in the watched `resolv_conf`.

use std::net::SocketAddr;
use std::path::PathBuf;
use std::sync::Arc;

use nova_daemon::component::{Component, ReloadError};
use nova_daemon::error_chain::BoxError;
use nova_daemon::file_watch::{self, FileVersions, ReadError};
use nova_daemon::net::resolv_conf;
use nova_supervisor_config::ResolverConfig;
use tokio::sync::watch;

const MAX_FILE_BYTES: u64 = 1 << 20;

/// The DNS servers of all threads, in order of preference.
pub struct NameServers {
    file: Option<PathBuf>,
    current: watch::Sender<Arc<[SocketAddr]>>,
}

impl NameServers {
    /// Reads `resolv_conf`, if it is configured.
    pub(crate) fn open(config: &ResolverConfig) -> Result<Self, ReadError> {
        let current = watch::Sender::new(config.servers.as_slice().into());
        let servers = Self { file: config.resolv_conf.clone(), current };
        servers.read_file()?;
        Ok(servers)
    }

    pub(crate) fn subscribe(&self) -> watch::Receiver<Arc<[SocketAddr]>> {
        self.current.subscribe()
    }

    fn read_file(&self) -> Result<(), ReadError> {
        let Some(path) = &self.file else { return Ok(()) };
        let servers = match file_watch::read(path, MAX_FILE_BYTES) {
            Ok(bytes) => resolv_conf::name_servers(&String::from_utf8_lossy(&bytes)),
            // A host that is offline may have no file.
            Err(ReadError::Missing(_)) => Vec::new(),
            Err(error) => return Err(error),
        };

        if **self.current.borrow() != *servers {
            tracing::info!(?servers, "loaded name servers");
            self.current.send_replace(servers.into());
        }
        Ok(())
    }
}

impl Component for NameServers {
    fn name(&self) -> String {
        "[resolver] resolv_conf".to_owned()
    }

    fn watched_files(&self) -> FileVersions {
        file_watch::versions(self.file.clone())
    }

    fn reload(&self) -> Result<(), BoxError> {
        self.read_file().map_err(|error| ReloadError::keeping("name servers", error).into())
    }
}
