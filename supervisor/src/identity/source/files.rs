//! The files identity source: `<workload>.<tenant>.crt`, `<workload>.<tenant>.key` and `bundle.pem` in one folder.
//!
//! Each file, or pair of files, is read by itself: while one cannot be used, its old content stays in force, and the
//! others are not held up. They are read as `disk` reads.

use std::path::{Path, PathBuf};
use std::sync::Arc;
use std::time::SystemTime;

use arc_swap::ArcSwapOption;
use futures_util::FutureExt;
use futures_util::future::BoxFuture;
use nova_daemon::causes;
use nova_daemon::file_watch::{FileWatcher, POLL_INTERVAL, ReloadReason, versions_in};
use tokio::sync::{Notify, watch};

use crate::identity::disk::{FileAccess, display_path, read};
use crate::identity::subscription::Subscribers;
use crate::identity::{
    DEV_TRUST_DOMAIN, IdentityError, IdentityRequest, IdentitySource, RootSet, Subscription, Svid, SvidState,
    TokenKeys, TrustBundles, TrustDomain, pem,
};

/// Certificates on disk as identity source.
pub struct FilesSource {
    dir: PathBuf,
    trust_domain: TrustDomain,
    bundles: watch::Sender<Arc<TrustBundles>>,
    /// Why `bundle.pem`, as it is now, is not in force.
    bundle_error: ArcSwapOption<String>,
    subscribers: Subscribers,
    /// Told when somebody subscribes to an SVID whose files cannot be used.
    retry_notify: Notify,
}

impl FilesSource {
    /// Reads `bundle.pem`; each pair is read when its SVID is subscribed to.
    ///
    /// # Errors
    /// When the trust domain is the dev source's, or the bundle cannot be used.
    pub fn open(dir: &Path, trust_domain: TrustDomain) -> Result<Self, IdentityError> {
        if trust_domain.as_str() == DEV_TRUST_DOMAIN {
            return Err(IdentityError::DevDomain);
        }
        let bundles = watch::Sender::new(Arc::new(read_bundle(dir, &trust_domain)?));
        let (bundle_error, subscribers) = (ArcSwapOption::empty(), Subscribers::default());
        Ok(Self { dir: dir.to_owned(), trust_domain, bundles, bundle_error, subscribers, retry_notify: Notify::new() })
    }

    /// The pair of one workload, as it is on disk now.
    ///
    /// # Errors
    /// When there is none for exactly this identity; the text says what to do.
    pub fn read(&self, request: &IdentityRequest) -> Result<Svid, IdentityError> {
        if request.spiffe_id.trust_domain() != self.trust_domain.as_str() {
            let local = self.trust_domain.to_string();
            return Err(IdentityError::ForeignDomain { requested: request.spiffe_id.clone(), local });
        }
        let file = |extension| self.dir.join(format!("{}.{}.{extension}", request.workload, request.tenant));
        let (certificate, key) = (file("crt"), file("key"));
        let chain = pem::certificates(&display_path(&certificate), &read(&certificate, FileAccess::Public)?)?;
        let key = pem::private_key(&display_path(&key), &read(&key, FileAccess::Secret)?)?;
        let bundles = Arc::clone(&self.bundles.borrow());
        Svid::load(&display_path(&certificate), chain, &key, &request.spiffe_id, bundles.local_roots())
    }

    /// Reads the files again: all of them, or only those that could not be used. True if all can be used now.
    pub fn reload(&self, reason: ReloadReason) -> bool {
        let mut all_ok = true;
        if reason == ReloadReason::Changed || self.bundle_error.load().is_some() {
            let bundle_error = read_bundle(&self.dir, &self.trust_domain).map(|bundles| self.store(bundles)).err();
            all_ok = bundle_error.is_none();
            self.bundle_error.store(bundle_error.map(|error| Arc::new(causes::format_error_chain(&error))));
        }
        self.subscribers.update_all(|request, previous| {
            if reason == ReloadReason::Retry && matches!(previous, SvidState::Ready { update_error: None, .. }) {
                return None;
            }
            let current = self.load_state(request, previous);
            all_ok &= matches!(current, SvidState::Ready { update_error: None, .. });
            current.differs_from(previous).then_some(current)
        });
        all_ok
    }

    fn store(&self, bundles: TrustBundles) {
        self.bundles.send_if_modified(|old| {
            let is_new = !bundles.same_as(old);
            if is_new {
                *old = Arc::new(bundles);
            }
            is_new
        });
    }

    /// Reads an SVID again. If the files cannot be used, the old SVID stays in force until it expires.
    fn load_state(&self, request: &IdentityRequest, previous: &SvidState) -> SvidState {
        match (self.read(request), previous) {
            (Ok(svid), _) => SvidState::Ready { svid, update_error: None },
            (Err(error), SvidState::Ready { svid, .. }) if !svid.is_expired(SystemTime::now()) => {
                SvidState::Ready { svid: svid.clone(), update_error: Some(causes::format_error_chain(&error)) }
            }
            (Err(error), _) => SvidState::Pending(causes::format_error_chain(&error)),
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
        let task = async move {
            let mut watcher = FileWatcher::default();
            loop {
                let is_ok = tokio::select! {
                    reason = watcher.next(|| versions_in(&self.dir)) => self.reload(reason),
                    () = self.retry_notify.notified() => {
                        // The next look must not come sooner than usual: the files may be half written.
                        tokio::time::sleep(POLL_INTERVAL).await;
                        false
                    }
                };
                if !is_ok {
                    watcher.schedule_retry();
                }
            }
        };
        task.boxed()
    }

    fn token_keys(&self) -> Option<TokenKeys> {
        Some(TokenKeys::File(self.dir.join("bundle.json")))
    }

    fn warnings(&self) -> Vec<String> {
        let bundle_error = self.bundle_error.load();
        bundle_error.as_deref().map(|error| format!("the old roots stay in force: {error}")).into_iter().collect()
    }
}

fn read_bundle(dir: &Path, trust_domain: &TrustDomain) -> Result<TrustBundles, IdentityError> {
    let roots = RootSet::read(&dir.join("bundle.pem"))?;
    Ok(TrustBundles::new(trust_domain.clone(), Arc::new(roots)))
}
