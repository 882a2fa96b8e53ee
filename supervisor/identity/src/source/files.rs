//! The files identity source: a directory with `bundle.pem`, and a `.crt` and a `.key` file for each workload. They are
//! named `<tenant>/<workload>` or, if that certificate does not exist, `<workload>.<tenant>`.
//!
//! The bundle and each certificate and key pair are reloaded independently. An unusable one keeps its previous contents
//! and does not block the others.

use std::collections::HashMap;
use std::path::{Path, PathBuf};
use std::sync::Arc;
use std::time::SystemTime;

use arc_swap::ArcSwapOption;
use futures_util::FutureExt;
use futures_util::future::BoxFuture;
use nova_daemon::error_chain;
use nova_daemon::file_watch::{FileWatcher, Fingerprint, POLL_INTERVAL, ReloadReason};
use nova_model::DEV_TRUST_DOMAIN;
use nova_proto::admin::{Problem, ProblemCode};
use tokio::sync::{Notify, watch};

use crate::disk::{FileAccess, display_path, read, versions_with_tenants};
use crate::subscription::{Subscribers, publish_bundles};
use crate::{
    IdentityError, IdentityRequest, IdentitySource, RootSet, Subscription, Svid, SvidState, TokenKeys, TrustBundles,
    TrustDomain, pem,
};

/// An identity source backed by certificates on disk.
pub struct FilesSource {
    dir: PathBuf,
    trust_domain: TrustDomain,
    bundles: watch::Sender<Arc<TrustBundles>>,
    /// The error from the last reload of `bundle.pem`, if it failed.
    bundle_error: ArcSwapOption<String>,
    subscribers: Subscribers,
    /// Notified when a new subscription's files are unusable, to schedule a retry.
    retry_notify: Notify,
}

impl FilesSource {
    /// Loads `bundle.pem`. Each SVID is loaded when it is subscribed to.
    ///
    /// # Errors
    /// Fails if `trust_domain` is the dev source's domain or the bundle is unusable.
    pub fn open(dir: &Path, trust_domain: TrustDomain) -> Result<Self, IdentityError> {
        if trust_domain.as_str() == DEV_TRUST_DOMAIN {
            return Err(IdentityError::DevDomain);
        }
        let bundles = watch::Sender::new(Arc::new(read_bundle(dir, &trust_domain)?));
        let bundle_error = ArcSwapOption::empty();
        let subscribers = Subscribers::default();
        Ok(Self { dir: dir.to_owned(), trust_domain, bundles, bundle_error, subscribers, retry_notify: Notify::new() })
    }

    /// Loads a workload's SVID from disk.
    ///
    /// # Errors
    /// Fails if there is no usable certificate and key for exactly this identity.
    pub fn read(&self, request: &IdentityRequest) -> Result<Svid, IdentityError> {
        if request.spiffe_id.trust_domain() != self.trust_domain.as_str() {
            let local = self.trust_domain.to_string();
            return Err(IdentityError::ForeignDomain { requested: request.spiffe_id.clone(), local });
        }

        let [nested, flat] = self.certificate_paths(request);
        let certificate = if nested.exists() { nested } else { flat };
        let key = certificate.with_extension("key");
        let chain = pem::certificates(&display_path(&certificate), &read(&certificate, FileAccess::Public)?)?;
        let key = pem::private_key(&display_path(&key), &read(&key, FileAccess::Secret)?)?;
        let bundles = Arc::clone(&self.bundles.borrow());
        Svid::load(&display_path(&certificate), chain, &key, &request.spiffe_id, bundles.local_roots())
    }

    /// Returns the paths at which a workload's certificate may be, in order of precedence.
    fn certificate_paths(&self, IdentityRequest { workload, tenant, .. }: &IdentityRequest) -> [PathBuf; 2] {
        [self.dir.join(format!("{tenant}/{workload}.crt")), self.dir.join(format!("{workload}.{tenant}.crt"))]
    }

    /// Reloads all files after a change, or only the failed ones on a retry. Returns `true` if all are now usable.
    pub fn reload(&self, reason: ReloadReason) -> bool {
        self.reload_changed(|_| reason == ReloadReason::Changed)
    }

    /// Reloads the files that have changed or failed, and all SVIDs if the roots have changed.
    fn reload_changed(&self, has_changed: impl Fn(&Path) -> bool) -> bool {
        let mut all_ok = true;
        let has_new_roots = has_changed(&self.dir.join("bundle.pem"));
        if has_new_roots || self.bundle_error.load().is_some() {
            let bundles = read_bundle(&self.dir, &self.trust_domain);
            let bundle_error = bundles.map(|bundles| publish_bundles(&self.bundles, bundles)).err();
            all_ok = bundle_error.is_none();
            self.bundle_error.store(bundle_error.map(|error| Arc::new(error_chain::format_error_chain(&error))));
        }

        self.subscribers.update_all(|request, previous| {
            let paths = self.certificate_paths(request);
            let has_new_files = paths.iter().any(|path| has_changed(path) || has_changed(&path.with_extension("key")));
            if !has_new_roots && !has_new_files && matches!(previous, SvidState::Ready { update_error: None, .. }) {
                return None;
            }
            let current = self.load_state(request, previous);
            all_ok &= matches!(current, SvidState::Ready { update_error: None, .. });
            current.differs_from(previous).then_some(current)
        });

        all_ok
    }

    async fn watch(self: Arc<Self>, mut watcher: FileWatcher) {
        let mut loaded: HashMap<PathBuf, Option<Fingerprint>> = HashMap::new();
        loop {
            tokio::select! {
                _ = watcher.next(|| versions_with_tenants(&self.dir)) => {}
                () = self.retry_notify.notified() => {
                    // Wait a full interval before retrying, since the files may be partially written.
                    tokio::time::sleep(POLL_INTERVAL).await;
                    watcher.schedule_retry();
                    continue;
                }
            }

            let current: HashMap<_, _> = watcher.reported().iter().cloned().collect();
            if !self.reload_changed(|path| current.get(path) != loaded.get(path)) {
                watcher.schedule_retry();
            }
            loaded = current;
        }
    }

    /// Reloads an SVID. If its files are unusable, the previous SVID stays in use until it expires.
    fn load_state(&self, request: &IdentityRequest, previous: &SvidState) -> SvidState {
        match (self.read(request), previous) {
            (Ok(svid), _) => SvidState::Ready { svid, update_error: None },
            (Err(error), SvidState::Ready { svid, .. }) if !svid.is_expired(SystemTime::now()) => {
                SvidState::Ready { svid: svid.clone(), update_error: Some(error_chain::format_error_chain(&error)) }
            }
            (Err(error), _) => SvidState::Pending(error_chain::format_error_chain(&error)),
        }
    }
}

impl IdentitySource for FilesSource {
    fn subscribe(&self, request: IdentityRequest) -> Subscription {
        let state = self.load_state(&request, &SvidState::Pending(String::new()));
        let is_pending = matches!(state, SvidState::Pending(_));
        let subscription = self.subscribers.add(request, state);
        if is_pending {
            self.retry_notify.notify_one();
        }
        subscription
    }

    fn trust_bundles(&self) -> watch::Receiver<Arc<TrustBundles>> {
        self.bundles.subscribe()
    }

    fn run(self: Arc<Self>) -> BoxFuture<'static, ()> {
        self.watch(FileWatcher::default()).boxed()
    }

    fn token_keys(&self) -> Option<TokenKeys> {
        Some(TokenKeys::File(self.dir.join("bundle.json")))
    }

    fn warnings(&self) -> Vec<Problem> {
        let Some(error) = self.bundle_error.load_full() else { return Vec::new() };
        vec![Problem::new(ProblemCode::IdentityInvalid, format!("keeping the previous trust bundle: {error}"))]
    }
}

fn read_bundle(dir: &Path, trust_domain: &TrustDomain) -> Result<TrustBundles, IdentityError> {
    let roots = RootSet::read(&dir.join("bundle.pem"))?;
    Ok(TrustBundles::new(trust_domain.clone(), Arc::new(roots)))
}
