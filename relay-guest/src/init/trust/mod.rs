//! Installs the supervisor's TLS interception CAs for the app.
//!
//! The CAs are fetched before the app starts and kept up to date for programs that start later. The
//! [trust files](nova_trust_files) are written to `trust_dir`.
//!
//! If the supervisor intercepts nothing when the app starts, no files are written and no variables are set. In a
//! microVM the directory is a separate mount that is read-only except during updates.

mod container;
mod export;
mod subscription;

use std::collections::{BTreeMap, BTreeSet};
use std::convert::Infallible;
use std::io;
use std::path::{Path, PathBuf};
use std::time::Duration;

use nova_proto::guest::GuestConfig;
use nova_proto::link::TRUST_EXPORT_PORT;
use nova_proto::trust::SYSTEM_BUNDLE_PATHS;
use nova_trust_files::{ROOTS_VARIABLE, TrustDir, TrustFiles, read_certificates};
use tokio::sync::watch;
use tokio::time::{Instant, timeout_at};

pub(super) use self::container::ContainerTrust;
use self::subscription::{CaSubscription, CaUpdate};
use crate::relay::link::LinkListener;

/// Timeout for the first response. A running supervisor instance responds immediately, even if it has no CA.
const FIRST_UPDATE_TIMEOUT: Duration = Duration::from_secs(5);
/// Time to wait for further instances after the first response. Short, because most nodes run only one.
const OTHER_INSTANCES_TIMEOUT: Duration = Duration::from_millis(300);

/// Fetches the interception CAs and installs them in `trust_dir`.
///
/// The first result is `None` if there is no CA or no supervisor responded in time, in which case the app starts
/// without one. The second applies later updates, and is `None` only if `trust_dir` is unset.
pub async fn prepare(config: &GuestConfig) -> io::Result<(Option<TrustFiles>, Option<TrustRefresher>)> {
    let Some(dir) = &config.trust_dir else { return Ok((None, None)) };
    let mut refresher = TrustRefresher::new(CaSubscription::start(config));
    let initial = refresher.initial_updates(config.relay.host_ports.len(), FIRST_UPDATE_TIMEOUT).await;
    if initial.is_empty() {
        eprintln!(
            "nova-init: timed out fetching the interception CA from the supervisor; starting the app without \
             it, so requests under `tls: intercept` rules will fail until the guest is restarted"
        );
    }

    let pem = refresher.combined_pem();
    let is_installed = !pem.is_empty();
    let new_dir = || TrustDir::new(dir.clone(), image_roots(config).unwrap_or_default(), config.is_guest_init);
    if config.is_service() {
        // Containers do not share this mount namespace. Those that start later can use a CA that arrives later.
        let trust_dir = refresher.trust_dir.insert(new_dir().with_variables(TrustFiles::new(dir).to_json()?));
        if is_installed {
            trust_dir.install(&pem)?;
        }
    } else if is_installed {
        let trust_dir = new_dir().replacing(SYSTEM_BUNDLE_PATHS.map(Path::new).into_iter());
        trust_dir.install(&pem)?;

        if let Err(error) = trust_dir.mount_system_bundle() {
            eprintln!(
                "nova-init: failed to mount over the system CA bundle, so wget and apt will not trust the interception CA: {error}"
            );
        }

        refresher.trust_dir = Some(trust_dir);
    }

    refresher.exported.send_replace(pem);
    for update in initial {
        update.ack(is_installed);
    }

    Ok((is_installed.then(|| TrustFiles::new(dir)), Some(refresher)))
}

/// Listens for the node agent if this is a VM in service mode, and returns a future that serves it the CAs.
pub(super) fn export(
    config: &GuestConfig,
    refresher: Option<&TrustRefresher>,
) -> io::Result<impl Future<Output = Infallible> + use<>> {
    let server = match refresher {
        Some(refresher) if config.is_service() && config.is_vm() => {
            let listener = LinkListener::bind(&config.relay.link, TRUST_EXPORT_PORT)?;
            Some(export::serve(listener, refresher.exported.subscribe()))
        }
        _ => None,
    };

    Ok(async move {
        let Some(server) = server else { return std::future::pending().await };
        server.await
    })
}

/// Keeps the trust files of a running guest up to date.
#[derive(Debug)]
pub struct TrustRefresher {
    subscription: CaSubscription,
    /// Latest PEM from each supervisor instance, by port. An entry is kept while its instance is down, since no other
    /// party holds its keys.
    latest: BTreeMap<u32, String>,
    /// `None` if the app started without a CA, in which case no environment variable points to the files.
    trust_dir: Option<TrustDir>,
    /// The PEM of all instances, for the node agent.
    exported: watch::Sender<String>,
}

impl TrustRefresher {
    fn new(subscription: CaSubscription) -> Self {
        Self { subscription, latest: BTreeMap::new(), trust_dir: None, exported: watch::Sender::default() }
    }

    /// Installs each update from the supervisors. Never returns.
    pub async fn run(mut self) -> Infallible {
        while let Some(update) = self.subscription.next().await {
            let previous = self.latest.insert(update.port, update.pem.clone());
            let is_new = previous.as_ref() != self.latest.get(&update.port);
            let pem = self.combined_pem();
            let trust_dir = self.trust_dir.as_ref().filter(|dir| dir.is_installed() || !pem.is_empty());
            let result = trust_dir.map(|trust_dir| trust_dir.install(&pem));
            let installed = result.is_some_and(|result| result.inspect_err(log_update_error).is_ok());

            if self.trust_dir.is_none() && is_new && !pem.is_empty() {
                eprintln!(
                    "nova-init: a rule now uses `tls: intercept`, but the app was started without an \
                     interception CA: restart the guest"
                );
            }

            if is_new {
                self.exported.send_replace(pem);
            }
            update.ack(installed);
        }
        // Only reached if all subscription tasks have exited, which they never do on their own.
        std::future::pending().await
    }

    /// Collects the first update from each of `instances`, waiting at most `limit` for the first.
    async fn initial_updates(&mut self, instances: usize, limit: Duration) -> Vec<CaUpdate> {
        let mut initial = Vec::new();
        let mut deadline = Instant::now() + limit;
        while initial.len() < instances {
            let Ok(Some(update)) = timeout_at(deadline, self.subscription.next()).await else { break };
            deadline = deadline.min(Instant::now() + OTHER_INSTANCES_TIMEOUT);
            self.latest.insert(update.port, update.pem.clone());
            initial.push(update);
        }

        initial
    }

    /// Returns the PEM of all instances, without duplicates.
    fn combined_pem(&self) -> String {
        let pems: BTreeSet<&str> = self.latest.values().map(String::as_str).collect();
        pems.into_iter().collect()
    }
}

fn log_update_error(error: &io::Error) {
    eprintln!("nova-init: failed to update the trusted certificates, keeping the old ones: {error}");
}

/// Returns the image's own root certificates.
fn image_roots(config: &GuestConfig) -> Option<Vec<u8>> {
    let configured = config.env.get(ROOTS_VARIABLE).map(PathBuf::from);
    configured.into_iter().chain(SYSTEM_BUNDLE_PATHS.map(PathBuf::from)).find_map(|path| read_certificates(&path))
}

#[cfg(test)]
mod tests {
    use std::fs;

    use super::*;
    use crate::init::config::tests::sample;

    #[test]
    fn publishes_only_certificates() {
        const ROOT: &str = "-----BEGIN CERTIFICATE-----\nAQID\n-----END CERTIFICATE-----\n";
        let dir = tempfile::tempdir().unwrap();
        let file = dir.path().join("guest.json");
        let key = ROOT.replace("CERTIFICATE", "PRIVATE KEY");
        let broken = ROOT.replace("AQID", "boot_token: a5a5");
        fs::write(&file, format!("{{\"boot_token\": \"a5a5\"}}\n{ROOT}{key}# the next\n{broken}{ROOT}a5a5")).unwrap();
        let env = BTreeMap::from([(ROOTS_VARIABLE.to_owned(), file.display().to_string())]);
        let published = image_roots(&GuestConfig { env, ..sample() }).unwrap();
        assert_eq!(String::from_utf8_lossy(&published), ROOT.repeat(2));
        assert_eq!(read_certificates(Path::new("/dev/null")), None, "devices must be skipped");
    }
}
