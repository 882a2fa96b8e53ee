//! The CAs that the supervisor uses to look into the app's TLS, made known to the app: asked for before it starts, and kept up to
//! date for every program that starts later.
//!
//! ```text
//! hello Trust --> supervisor: PEM --> <trust_dir>/ca.pem          the CAs alone         Node, Deno: they keep their own roots
//!            <-- installed            <trust_dir>/bundle.pem      the image's and them  OpenSSL, Python, curl, git, ...
//!                                     <trust_dir>/truststore.p12  the same              Java
//!                                     <trust_dir>/system.pem      mounted over the image's bundle, for GnuTLS and others
//! ```
//! Where the supervisor intercepts nothing when the app starts, nothing is written and no variable is set. In a microVM the
//! folder is a file system of its own that is read-only but for the moments in which its files are replaced.

mod ask;
mod place;
mod store;

use std::collections::{BTreeMap, BTreeSet};
use std::convert::Infallible;
use std::fs::{self, File};
use std::io::{self, Read};
use std::path::{Path, PathBuf};
use std::time::Duration;

use rustls_pki_types::CertificateDer;
use rustls_pki_types::pem::PemObject;
use tokio::time::{Instant, timeout_at};

use self::ask::{CaSubscription, CaUpdate};
use self::place::TrustDir;
use super::config::GuestConfig;

/// Where images keep the roots of their programs, in one file. The first that is there counts.
const SYSTEM_BUNDLE_PATHS: [&str; 6] = [
    "/etc/ssl/certs/ca-certificates.crt",
    "/etc/pki/tls/certs/ca-bundle.crt",
    "/etc/ssl/ca-bundle.pem",
    "/etc/pki/tls/cacert.pem",
    "/etc/pki/ca-trust/extracted/pem/tls-ca-bundle.pem",
    "/etc/ssl/cert.pem",
];
/// Longest of these files, in bytes. The place of a machine has room for what is made of it.
const MAX_ROOTS_SIZE: u64 = 4 << 20;
const PEM_BEGIN: &str = "-----BEGIN CERTIFICATE-----";
const PEM_END: &str = "-----END CERTIFICATE-----";
/// What names the roots of an image that keeps them elsewhere.
const ROOTS_VARIABLE: &str = "SSL_CERT_FILE";
/// Programs that use this file instead of their own roots.
const BUNDLE_VARIABLES: [&str; 14] = [
    ROOTS_VARIABLE,
    "CURL_CA_BUNDLE",
    "REQUESTS_CA_BUNDLE",
    "GIT_SSL_CAINFO",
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
/// Programs that use this file beside their own roots.
const CA_VARIABLES: [&str; 2] = ["NODE_EXTRA_CA_CERTS", "DENO_CERT"];

/// For the first answer. An instance that is there answers at once, also that there is nothing to trust.
const FIRST_UPDATE_TIMEOUT: Duration = Duration::from_secs(5);
/// For the others after it: most nodes run one instance.
const OTHER_INSTANCES_TIMEOUT: Duration = Duration::from_millis(300);

/// Certificates that the app finds on disk.
#[derive(Debug, Clone, PartialEq, Eq)]
pub struct TrustFiles {
    dir: PathBuf,
}

/// Asks for the CAs and puts them where the app's programs look. No [`Trust`]: there is none, or nobody said so in time, which is
/// reported; the app then starts without it. The [`Keeper`] goes on listening; without one nobody is asked.
///
/// # Errors
/// When the files cannot be written.
pub async fn prepare(config: &GuestConfig) -> io::Result<(Option<TrustFiles>, Option<TrustRefresher>)> {
    let Some(dir) = &config.trust_dir else { return Ok((None, None)) };
    let mut refresher = TrustRefresher { subscription: CaSubscription::start(config), latest: BTreeMap::new(), trust_dir: None };
    let initial = refresher.initial_updates(config.host_ports.len()).await;
    if initial.is_empty() {
        eprintln!(
            "nova-init: the supervisor did not say in time which CA to trust; the app starts without it, and calls whose \
             rule says tls: intercept fail until this guest is started anew"
        );
    }
    if !refresher.combined_pem().is_empty() {
        // A service shares no mounts with the containers of its guest.
        let system = SYSTEM_BUNDLE_PATHS.map(Path::new).into_iter().filter(|_| !config.is_service());
        let trust_dir = TrustDir::new(dir.clone(), image_roots(config).unwrap_or_default(), config.is_guest_init).replacing(system);
        trust_dir.install(&refresher.combined_pem())?;
        if let Err(error) = trust_dir.mount_system_bundle() {
            eprintln!(
                "nova-init: failed to mount over the system CA bundle, so wget and apt will not trust the interception CA: {error}"
            );
        }
        refresher.trust_dir = Some(trust_dir);
    }
    let is_installed = refresher.trust_dir.is_some();
    initial.into_iter().for_each(|update| update.ack(is_installed));
    Ok((is_installed.then(|| TrustFiles { dir: dir.clone() }), Some(refresher)))
}

/// Keeps the certificates of a running guest up to date.
#[derive(Debug)]
pub struct TrustRefresher {
    subscription: CaSubscription,
    /// What each instance said last, by its port. One that is away keeps its word: nobody else has its keys.
    latest: BTreeMap<u32, String>,
    /// None where the app was started without: no variable of its environment leads to any file.
    trust_dir: Option<TrustDir>,
}

impl TrustRefresher {
    /// Installs whatever the supervisor says from now on, for ever.
    pub async fn run(mut self) -> Infallible {
        while let Some(mut update) = self.subscription.next().await {
            let previous = self.latest.insert(update.port(), update.take_pem());
            let is_new = previous.as_ref() != self.latest.get(&update.port());
            let installed = self.trust_dir.is_some() && self.install().inspect_err(log_update_error).is_ok();
            if self.trust_dir.is_none() && is_new && !self.combined_pem().is_empty() {
                eprintln!(
                    "nova-init: a rule says tls: intercept by now, but the app was started without a CA to trust: start \
                     this guest anew"
                );
            }
            update.ack(installed);
        }
        // All who ask have ended, which they do not by themselves.
        std::future::pending().await
    }

    /// The first answer of each of `instances`, as far as they come in time.
    async fn initial_updates(&mut self, instances: usize) -> Vec<CaUpdate> {
        let mut initial = Vec::new();
        let mut deadline = Instant::now() + FIRST_UPDATE_TIMEOUT;
        while initial.len() < instances {
            let Ok(Some(mut update)) = timeout_at(deadline, self.subscription.next()).await else { break };
            deadline = deadline.min(Instant::now() + OTHER_INSTANCES_TIMEOUT);
            self.latest.insert(update.port(), update.take_pem());
            initial.push(update);
        }
        initial
    }

    /// Every certificate that counts, once.
    fn combined_pem(&self) -> String {
        let pems: BTreeSet<&str> = self.latest.values().map(String::as_str).collect();
        pems.into_iter().collect()
    }

    fn install(&self) -> io::Result<()> {
        self.trust_dir.as_ref().map_or(Ok(()), |trust_dir| trust_dir.install(&self.combined_pem()))
    }
}

fn log_update_error(error: &io::Error) {
    eprintln!("nova-init: the certificates to trust cannot be replaced, the old ones stay: {error}");
}

impl TrustFiles {
    /// Adds the variables that name the trust files, except those that are set already.
    pub fn add_to(&self, variables: &mut BTreeMap<String, String>) {
        let file = |name| self.dir.join(name).display().to_string();
        let bundle = BUNDLE_VARIABLES.map(|variable| (variable, file("bundle.pem")));
        let ca = CA_VARIABLES.map(|variable| (variable, file("ca.pem")));
        for (variable, value) in bundle.into_iter().chain(ca) {
            variables.entry(variable.to_owned()).or_insert(value);
        }
    }

    /// Returns the system properties that select the trust store.
    #[must_use]
    pub fn java_options(&self) -> String {
        let store = self.dir.join("truststore.p12");
        format!("-Djavax.net.ssl.trustStore={} -Djavax.net.ssl.trustStoreType=PKCS12", store.display())
    }
}

/// The roots that the image's programs use without us.
fn image_roots(config: &GuestConfig) -> Option<Vec<u8>> {
    let configured = config.env.get(ROOTS_VARIABLE).map(PathBuf::from);
    configured.into_iter().chain(SYSTEM_BUNDLE_PATHS.map(PathBuf::from)).find_map(|path| read_certificates(&path))
}

/// The certificates of a file, and nothing else of it: root may read what the app may not, and everybody may read what is made of this.
fn read_certificates(path: &Path) -> Option<Vec<u8>> {
    // A device may have no end.
    fs::metadata(path).ok().filter(fs::Metadata::is_file)?;
    let mut text = Vec::new();
    File::open(path).ok()?.take(MAX_ROOTS_SIZE).read_to_end(&mut text).ok()?;
    let text = String::from_utf8_lossy(&text);
    let sections = text.split_inclusive(PEM_END).filter_map(|part| part.rfind(PEM_BEGIN).map(|start| &part[start..]));
    let certificates = sections.filter(|section| CertificateDer::from_pem_slice(section.as_bytes()).is_ok());
    Some(certificates.flat_map(|certificate| [certificate, "\n"]).collect::<String>().into_bytes())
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
        let dir = tempfile::tempdir().expect("a folder");
        let file = dir.path().join("guest.json");
        let key = ROOT.replace("CERTIFICATE", "PRIVATE KEY");
        let broken = ROOT.replace("AQID", "boot_token: a5a5");
        fs::write(&file, format!("{{\"boot_token\": \"a5a5\"}}\n{ROOT}{key}# the next\n{broken}{ROOT}a5a5"))
            .expect("written");
        let env = BTreeMap::from([(ROOTS_VARIABLE.to_owned(), file.display().to_string())]);
        let published = image_roots(&GuestConfig { env, ..sample() }).expect("there");
        assert_eq!(String::from_utf8_lossy(&published), ROOT.repeat(2));
        assert_eq!(read_certificates(Path::new("/dev/null")), None, "a device");
    }
}
