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
use nova_daemon::file_watch::{Changes, EVERY, Why, versions_in};
use tokio::sync::{Notify, watch};

use crate::identity::disk::{Access, name, read};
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
    refused: ArcSwapOption<String>,
    subscribers: Subscribers,
    /// Told when somebody subscribes to an SVID whose files cannot be used.
    is_missed: Notify,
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
        let (refused, subscribers) = (ArcSwapOption::empty(), Subscribers::default());
        Ok(Self { dir: dir.to_owned(), trust_domain, bundles, refused, subscribers, is_missed: Notify::new() })
    }

    /// The pair of one workload, as it is on disk now.
    ///
    /// # Errors
    /// When there is none for exactly this identity; the text says what to do.
    pub fn read(&self, who: &IdentityRequest) -> Result<Svid, IdentityError> {
        if who.spiffe_id.trust_domain() != self.trust_domain.as_str() {
            let own = self.trust_domain.to_string();
            return Err(IdentityError::ForeignDomain { asked: who.spiffe_id.clone(), own });
        }
        let file = |end| self.dir.join(format!("{}.{}.{end}", who.workload, who.tenant));
        let (certificate, key) = (file("crt"), file("key"));
        let chain = pem::certificates(&name(&certificate), &read(&certificate, Access::Public)?)?;
        let key = pem::private_key(&name(&key), &read(&key, Access::Secret)?)?;
        let bundles = Arc::clone(&self.bundles.borrow());
        Svid::load(&name(&certificate), chain, &key, &who.spiffe_id, bundles.own())
    }

    /// Reads the files again: all of them, or only those that could not be used. True if all can be used now.
    pub fn reload(&self, why: Why) -> bool {
        let mut all_good = true;
        if why == Why::Changed || self.refused.load().is_some() {
            let refused = read_bundle(&self.dir, &self.trust_domain).map(|bundles| self.store(bundles)).err();
            all_good = refused.is_none();
            self.refused.store(refused.map(|error| Arc::new(causes::on_one_line(&error))));
        }
        self.subscribers.tell(|who, before| {
            if why == Why::Again && matches!(before, SvidState::Ready { refused: None, .. }) {
                return None;
            }
            let now = self.state(who, before);
            all_good &= matches!(now, SvidState::Ready { refused: None, .. });
            now.is_news_after(before).then_some(now)
        });
        all_good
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
    fn state(&self, who: &IdentityRequest, before: &SvidState) -> SvidState {
        match (self.read(who), before) {
            (Ok(svid), _) => SvidState::Ready { svid, refused: None },
            (Err(error), SvidState::Ready { svid, .. }) if !svid.is_expired(SystemTime::now()) => {
                SvidState::Ready { svid: svid.clone(), refused: Some(causes::on_one_line(&error)) }
            }
            (Err(error), _) => SvidState::Pending(causes::on_one_line(&error)),
        }
    }
}

impl IdentitySource for FilesSource {
    fn subscribe(&self, who: IdentityRequest) -> Subscription {
        let state = self.state(&who, &SvidState::Pending(String::new()));
        let is_missed = matches!(state, SvidState::Pending(_));
        let subscription = self.subscribers.add(who, state);
        if is_missed {
            self.is_missed.notify_one();
        }
        subscription
    }

    fn trust_bundles(&self) -> watch::Receiver<Arc<TrustBundles>> {
        self.bundles.subscribe()
    }

    fn follow(self: Arc<Self>) -> BoxFuture<'static, ()> {
        let follow = async move {
            let mut changes = Changes::default();
            loop {
                let is_good = tokio::select! {
                    why = changes.next(|| versions_in(&self.dir)) => self.reload(why),
                    () = self.is_missed.notified() => {
                        // The next look must not come sooner than usual: the files may be half written.
                        tokio::time::sleep(EVERY).await;
                        false
                    }
                };
                if !is_good {
                    changes.try_again();
                }
            }
        };
        follow.boxed()
    }

    fn token_keys(&self) -> Option<TokenKeys> {
        Some(TokenKeys::File(self.dir.join("bundle.json")))
    }

    fn warnings(&self) -> Vec<String> {
        let refused = self.refused.load();
        refused.as_deref().map(|problem| format!("the old roots stay in force: {problem}")).into_iter().collect()
    }
}

fn read_bundle(dir: &Path, trust_domain: &TrustDomain) -> Result<TrustBundles, IdentityError> {
    let roots = RootSet::read(&dir.join("bundle.pem"))?;
    Ok(TrustBundles::new(trust_domain.clone(), Arc::new(roots)))
}
