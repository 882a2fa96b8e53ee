//! Installs the supervisor's TLS interception CAs for the app.
//!
//! The CAs are fetched before the app starts and kept up to date for programs that start later. These files are written
//! to `trust_dir`:
//!
//! | File | Contents | Used by |
//! |---|---|---|
//! | `ca.pem` | interception CAs | Node.js and Deno, which keep their own roots |
//! | `bundle.pem` | image roots and CAs | OpenSSL, Python, curl, git and others |
//! | `truststore.p12` | image roots and CAs | Java |
//! | `system.pem` | mounted over the image's bundle | GnuTLS and others |
//! | `variables.json` | variables that name the files | the node agent, in service mode |
//!
//! If the supervisor intercepts nothing when the app starts, no files are written and no variables are set. In a
//! microVM the directory is a separate mount that is read-only except during updates.

mod container;
mod dir;
mod export;
mod store;
mod subscription;

use std::collections::{BTreeMap, BTreeSet};
use std::convert::Infallible;
use std::fs::{self, File};
use std::io::{self, Read};
use std::path::{Path, PathBuf};
use std::time::Duration;

use nova_proto::guest::GuestConfig;
use nova_proto::trust::SYSTEM_BUNDLE_PATHS;
use rustls_pki_types::CertificateDer;
use rustls_pki_types::pem::PemObject;
use tokio::sync::watch;
use tokio::time::{Instant, timeout_at};

pub(super) use self::container::ContainerTrust;
use self::dir::TrustDir;
pub use self::export::{EXPORT_PORT, install_exported};
use self::subscription::{CaSubscription, CaUpdate};
use crate::relay::link::LinkListener;

/// Maximum number of bytes read from the image's CA bundle. The trust directory's tmpfs is sized for the files derived
/// from it.
const MAX_ROOTS_SIZE: u64 = 4 << 20;
const PEM_BEGIN: &str = "-----BEGIN CERTIFICATE-----";
const PEM_END: &str = "-----END CERTIFICATE-----";
/// Variable that points to an image's CA bundle in a non-standard location.
const ROOTS_VARIABLE: &str = "SSL_CERT_FILE";
const GIT_VARIABLE: &str = "GIT_SSL_CAINFO";
/// Variables that replace a program's root certificates.
const BUNDLE_VARIABLES: [&str; 14] = [
    ROOTS_VARIABLE,
    "CURL_CA_BUNDLE",
    "REQUESTS_CA_BUNDLE",
    GIT_VARIABLE,
    "AWS_CA_BUNDLE",
    "PIP_CERT",
    "CARGO_HTTP_CAINFO",
    "npm_config_cafile",
    "GRPC_DEFAULT_SSL_ROOTS_FILE_PATH",
    "HTTPLIB2_CA_CERTS",
    "PERL_LWP_SSL_CA_FILE",
    "NIX_SSL_CERT_FILE",
    "HEX_CACERTS_PATH",
    "CLOUDSDK_CORE_CUSTOM_CA_CERTS_FILE",
];
/// Variables that add to a program's root certificates.
const CA_VARIABLES: [&str; 2] = ["NODE_EXTRA_CA_CERTS", "DENO_CERT"];

/// Timeout for the first response. A running supervisor instance responds immediately, even if it has no CA.
const FIRST_UPDATE_TIMEOUT: Duration = Duration::from_secs(5);
/// Time to wait for further instances after the first response. Short, because most nodes run only one.
const OTHER_INSTANCES_TIMEOUT: Duration = Duration::from_millis(300);

/// The trust files installed for the app.
#[derive(Debug, Clone, PartialEq, Eq)]
pub struct TrustFiles {
    dir: PathBuf,
}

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
        let trust_dir =
            refresher.trust_dir.insert(new_dir().with_variables(TrustFiles { dir: dir.clone() }.to_json()?));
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

    Ok((is_installed.then(|| TrustFiles { dir: dir.clone() }), Some(refresher)))
}

/// Listens for the node agent if this is a VM in service mode, and returns a future that serves it the CAs.
pub(super) fn export(
    config: &GuestConfig,
    refresher: Option<&TrustRefresher>,
) -> io::Result<impl Future<Output = Infallible> + use<>> {
    let server = match refresher {
        Some(refresher) if config.is_service() && config.is_vm() => {
            let listener = LinkListener::bind(&config.relay.link, EXPORT_PORT)?;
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

impl TrustFiles {
    /// Returns the files in `dir`, if they have been installed.
    pub(super) fn find(dir: &Path) -> Option<Self> {
        dir.join("bundle.pem").symlink_metadata().is_ok().then(|| Self { dir: dir.to_owned() })
    }

    /// Adds the variables that name the trust files, except those that are set already.
    pub(crate) fn add_to(&self, variables: &mut BTreeMap<String, String>) {
        let file = |name| self.dir.join(name).display().to_string();
        let bundle = BUNDLE_VARIABLES.map(|variable| (variable, file("bundle.pem")));
        let ca = CA_VARIABLES.map(|variable| (variable, file("ca.pem")));

        // Git reads the system bundle by itself, and its variable would override `http.sslCAInfo`.
        let target = self.dir.join("bundle.pem").read_link().unwrap_or_default();
        let is_system_bundle = SYSTEM_BUNDLE_PATHS.map(Path::new).contains(&target.as_path());

        for (variable, value) in bundle.into_iter().chain(ca) {
            if !is_system_bundle || variable != GIT_VARIABLE {
                variables.entry(variable.to_owned()).or_insert(value);
            }
        }
    }

    /// Serializes all variables that name the trust files.
    fn to_json(&self) -> serde_json::Result<Vec<u8>> {
        let mut variables = BTreeMap::from([("JAVA_TOOL_OPTIONS".to_owned(), self.java_options())]);
        self.add_to(&mut variables);
        serde_json::to_vec(&variables)
    }

    /// Returns the system properties that select the trust store.
    pub(crate) fn java_options(&self) -> String {
        let store = self.dir.join("truststore.p12");
        format!("-Djavax.net.ssl.trustStore={} -Djavax.net.ssl.trustStoreType=PKCS12", store.display())
    }
}

/// Returns the image's own root certificates.
fn image_roots(config: &GuestConfig) -> Option<Vec<u8>> {
    let configured = config.env.get(ROOTS_VARIABLE).map(PathBuf::from);
    configured.into_iter().chain(SYSTEM_BUNDLE_PATHS.map(PathBuf::from)).find_map(|path| read_certificates(&path))
}

/// Returns only the certificates in a PEM file. Everything else is dropped, because the file is read as root and the
/// result is world-readable.
fn read_certificates(path: &Path) -> Option<Vec<u8>> {
    // Reading a device might never finish.
    fs::metadata(path).ok().filter(fs::Metadata::is_file)?;
    let mut text = Vec::new();
    File::open(path).ok()?.take(MAX_ROOTS_SIZE).read_to_end(&mut text).ok()?;
    Some(certificates(&text).concat().into_bytes())
}

/// Returns each valid certificate in `pem`, followed by a line feed.
fn certificates(pem: &[u8]) -> Vec<String> {
    let text = String::from_utf8_lossy(pem);
    let sections = text.split_inclusive(PEM_END).filter_map(|part| part.rfind(PEM_BEGIN).map(|start| &part[start..]));
    let certificates = sections.filter(|section| CertificateDer::from_pem_slice(section.as_bytes()).is_ok());
    certificates.map(|certificate| format!("{certificate}\n")).collect()
}

#[cfg(test)]
mod tests {
    use super::*;
    use crate::init::config::tests::sample;

    #[test]
    fn keeps_configured_variables() {
        let mut variables = BTreeMap::from([("SSL_CERT_FILE".to_owned(), "/own.pem".to_owned())]);
        TrustFiles { dir: "/run/nova/trust".into() }.add_to(&mut variables);
        assert_eq!(variables["SSL_CERT_FILE"], "/own.pem");
        assert_eq!(variables["REQUESTS_CA_BUNDLE"], "/run/nova/trust/bundle.pem");
        assert_eq!(variables["NODE_EXTRA_CA_CERTS"], "/run/nova/trust/ca.pem");
        assert!(!variables.contains_key("SSL_CERT_DIR"));
    }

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
