//! Makes a container trust the interception CAs.
//!
//! The CAs are added to the image's system bundle in the writable layer, since a mount over the bundle would break
//! `update-ca-certificates`. They are also stored where that program looks for local CAs, so a regenerated bundle keeps
//! them. Those copies identify the CAs to remove at the next update or boot.

use std::collections::{BTreeMap, BTreeSet};
use std::convert::Infallible;
use std::io;
use std::path::{Path, PathBuf};

use nova_linux::root_dir::RootDir;
use nova_proto::guest::GuestConfig;
use nova_proto::trust::SYSTEM_BUNDLE_PATHS;
use nova_trust_files::{
    BUNDLE_VARIABLES, CA_VARIABLES, ROOTS_VARIABLE, TrustDir, TrustFiles, certificates, read_certificates,
};

use super::subscription::CaSubscription;
use super::{TrustRefresher, log_update_error};

/// Directory of local CAs on Debian and Alpine. It is created if it is missing, for a later `ca-certificates` package.
const LOCAL_CA_DIR: &str = "/usr/local/share/ca-certificates";
/// Directories of local CAs on Red Hat and SUSE, which are used if they exist.
const OTHER_LOCAL_CA_DIRS: [&str; 2] = ["/etc/pki/ca-trust/source/anchors", "/etc/pki/trust/anchors"];
/// Java's default trust store below `JAVA_HOME`, and where Debian and Red Hat keep it.
const JAVA_HOME_STORES: [&str; 2] = ["lib/security/cacerts", "jre/lib/security/cacerts"];
const SYSTEM_JAVA_STORES: [&str; 2] = ["/etc/ssl/certs/java/cacerts", "/etc/pki/java/cacerts"];
/// The host's roots in a microVM. A process guest reads the host's bundle instead.
const HOST_ROOTS: &str = "/nova/roots.pem";
/// Maximum number of earlier CAs that are looked for.
const MAX_LOCAL_CAS: usize = 256;

/// An error that keeps a container from starting.
#[derive(Debug, thiserror::Error)]
pub(crate) enum TrustError {
    #[error(
        "no supervisor accepted the guest within {0} s, so the container would have no network: check that a \
         supervisor is running and that its policy includes this workload"
    )]
    NoSupervisor(u32),
    #[error("failed to install the interception CA: {0}")]
    Install(#[from] io::Error),
}

/// Keeps a container's trust files up to date. Does nothing if the guest has no `trust_dir`.
#[derive(Debug, Default)]
pub(crate) struct ContainerTrust(Option<(TrustRefresher, TrustStores)>);

/// The places that receive the CAs.
#[derive(Debug)]
struct TrustStores {
    dir: PathBuf,
    root: PathBuf,
    /// Possible CA bundles in the container, in order of preference.
    bundles: Vec<PathBuf>,
    /// The files to which the container has set other variables, such as `NODE_EXTRA_CA_CERTS`.
    own_files: Vec<PathBuf>,
    /// Possible default trust stores of Java.
    java_stores: Vec<PathBuf>,
}

impl ContainerTrust {
    /// Waits until a supervisor has accepted the guest, and installs its CAs in the container at `root`.
    pub(crate) async fn prepare(config: &GuestConfig, root: &Path) -> Result<Self, TrustError> {
        let Some(dir) = &config.trust_dir else { return Ok(Self(None)) };
        let stores = TrustStores::new(config, dir, root);

        let mut refresher = TrustRefresher::new(CaSubscription::start(config));
        let initial = refresher.initial_updates(config.relay.host_ports.len(), config.ready_timeout()).await;
        if initial.is_empty() {
            return Err(TrustError::NoSupervisor(config.ready_timeout_s));
        }

        let is_installed = stores.install(&refresher.combined_pem())?;
        for update in initial {
            update.ack(is_installed);
        }

        Ok(Self(Some((refresher, stores))))
    }

    /// Installs each update from the supervisors, even if the container started without a CA. Never returns.
    pub(crate) async fn run(self) -> Infallible {
        if let Some((mut refresher, stores)) = self.0 {
            while let Some(update) = refresher.subscription.next().await {
                refresher.latest.insert(update.port, update.pem.clone());
                update.ack(stores.install(&refresher.combined_pem()).inspect_err(log_update_error).unwrap_or(false));
            }
        }
        std::future::pending().await
    }
}

impl TrustStores {
    fn new(config: &GuestConfig, dir: &Path, root: &Path) -> Self {
        let env = config.container.iter().flat_map(|container| &container.process.env);
        let env: BTreeMap<_, _> = env.filter_map(|variable| variable.split_once('=')).collect();
        let path = |name: &str| env.get(name).map(PathBuf::from);

        let java_home = path("JAVA_HOME").into_iter().flat_map(|home| JAVA_HOME_STORES.map(|store| home.join(store)));
        Self {
            dir: dir.to_owned(),
            root: root.to_owned(),
            bundles: path(ROOTS_VARIABLE).into_iter().chain(SYSTEM_BUNDLE_PATHS.map(PathBuf::from)).collect(),
            own_files: BUNDLE_VARIABLES.into_iter().chain(CA_VARIABLES).filter_map(path).collect(),
            java_stores: java_home.chain(SYSTEM_JAVA_STORES.map(PathBuf::from)).collect(),
        }
    }

    /// Replaces the installed CAs with those in `pem`. Returns whether there are any.
    fn install(&self, pem: &str) -> io::Result<bool> {
        let root = RootDir::new(&self.root)?;
        let old: Vec<String> = (0..MAX_LOCAL_CAS)
            .map_while(|index| root.read(&local_ca(LOCAL_CA_DIR, index)).ok())
            .flat_map(|file| certificates(&file))
            .collect();

        let new = certificates(pem.as_bytes());
        if old.is_empty() && new.is_empty() && TrustFiles::find(&self.dir).is_none() {
            return Ok(false);
        }

        let image_roots = self.bundles.iter().filter_map(|path| {
            Some(certificates(without(&root.read(path).ok()?, &old).as_bytes()).concat().into_bytes())
        });
        let host_bundles = [HOST_ROOTS].into_iter().chain(SYSTEM_BUNDLE_PATHS);
        let host_roots = host_bundles.filter_map(|path| read_certificates(Path::new(path)));
        let roots = image_roots.chain(host_roots).find(|roots| !roots.is_empty()).unwrap_or_default();

        let java_store = self.java_stores.iter().find_map(|path| root.read(path).ok()).unwrap_or_default();

        // A volume or a host directory must not keep the pod's CA.
        if let Err(error) = self.update_system(&root.without_mounts(), &old, &new, &roots) {
            eprintln!(
                "nova-init: failed to update the system CA bundle, so wget and apt may not trust the CA: {error}"
            );
        }

        if !new.is_empty() || TrustFiles::find(&self.dir).is_some() {
            let dir = TrustDir::new(self.dir.clone(), roots, false).with_java_store(java_store);
            dir.install(pem)?;

            // With a copy, programs would miss the CAs that the container adds with `update-ca-certificates`.
            if let Some(bundle) = self.updated_bundle(&new)? {
                dir.link_bundle(bundle)?;
            }
        }

        Ok(!new.is_empty())
    }

    /// Returns the container's preferred bundle if it has all of `cas`.
    fn updated_bundle(&self, cas: &[String]) -> io::Result<Option<&Path>> {
        let root = RootDir::new(&self.root)?;
        for path in self.bundles.iter().filter(|path| path.is_absolute() && !path.starts_with(&self.dir)) {
            let Ok(text) = root.read(path) else { continue };
            let has_all = text.ends_with(cas.concat().as_bytes());
            return Ok(has_all.then_some(path.as_path()));
        }

        Ok(None)
    }

    fn update_system(&self, root: &RootDir, old: &[String], new: &[String], roots: &[u8]) -> io::Result<()> {
        let resolve = |path: &PathBuf| root.open(path).and_then(|file| root.path_of(&file)).ok();
        let bundles: BTreeSet<PathBuf> = self.bundles.iter().filter_map(resolve).collect();
        let own_files = self.own_files.iter().filter_map(resolve).collect();
        for path in bundles.union(&own_files) {
            // The image chooses where its symlinks lead, so only files that hold certificates are replaced.
            let Some(text) = root.read(path).ok().filter(|text| !certificates(text).is_empty()) else { continue };
            let kept = without(&text, old);
            root.replace(path, format!("{}\n{}", kept.trim_end(), new.concat()).as_bytes())?;
        }

        if bundles.is_empty() && !new.is_empty() {
            root.replace(Path::new(SYSTEM_BUNDLE_PATHS[0]), &[roots, new.concat().as_bytes()].concat())?;
        }

        let others = OTHER_LOCAL_CA_DIRS.into_iter().filter(|dir| root.open(Path::new(dir)).is_ok());
        for dir in [LOCAL_CA_DIR].into_iter().chain(others) {
            for index in new.len()..old.len().min(MAX_LOCAL_CAS) {
                let _ = root.remove(&local_ca(dir, index));
            }
            // `update-ca-certificates` expects one certificate per file.
            for (index, ca) in new.iter().enumerate() {
                root.replace(&local_ca(dir, index), ca.as_bytes())?;
            }
        }

        Ok(())
    }
}

fn local_ca(dir: &str, index: usize) -> PathBuf {
    Path::new(dir).join(format!("nova-interception-{index}.crt"))
}

fn without(bundle: &[u8], cas: &[String]) -> String {
    let bundle = String::from_utf8_lossy(bundle).into_owned();
    cas.iter().take(MAX_LOCAL_CAS).fold(bundle, |bundle, ca| bundle.replace(ca, ""))
}
