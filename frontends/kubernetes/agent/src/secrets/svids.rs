//! Obtains and renews SVIDs through the CertificateSigningRequest API.
//!
//! A key and its chain share one file, so one rename replaces both, and the file is the only state.

use std::collections::btree_map::Entry;
use std::collections::{BTreeMap, BTreeSet};
use std::convert::Infallible;
use std::path::Path;
use std::pin::pin;
use std::time::{Duration, SystemTime};
use std::{fs, io};

use anyhow::{Context, bail};
use futures_util::future::{AbortHandle, abortable};
use futures_util::stream::{FuturesUnordered, StreamExt};
use k8s_openapi::ByteString;
use k8s_openapi::api::certificates::v1::{CertificateSigningRequest, CertificateSigningRequestSpec};
use kube::api::{ObjectMeta, PostParams};
use kube::runtime::watcher::watch_object;
use kube::{Api, ResourceExt};
use nova_daemon::backoff::Backoff;
use nova_daemon::clock::Deadline;
use nova_kube_api::names::{SVID_SIGNER, WORKLOAD_ANNOTATION};
use nova_proto::ids::WorkloadKey;
use rcgen::{CertificateParams, KeyPair};
use rustls::RootCertStore;
use rustls::client::verify_server_cert_signed_by_trust_anchor;
use rustls::pki_types::pem::PemObject;
use rustls::pki_types::{CertificateDer, UnixTime};
use rustls::server::ParsedCertificate;
use tokio::sync::watch;
use tokio::time::timeout;

use super::layout::{Holder, Layout};

const MIN_RETRY_INTERVAL: Duration = Duration::from_millis(500);
const MAX_RETRY_INTERVAL: Duration = Duration::from_secs(10);
const CREATE_TIMEOUT: Duration = Duration::from_secs(15);

/// The SVIDs of the node.
pub(super) struct Svids {
    pub(super) layout: Layout,
    /// The holders that need an SVID. `None` until the node's pods are known.
    pub(super) holders: watch::Sender<Option<BTreeSet<Holder>>>,
    /// The error of each holder whose last request failed.
    pub(super) errors: watch::Sender<BTreeMap<Holder, String>>,
    /// Notified when an SVID or the roots have been written.
    pub(super) written: watch::Sender<()>,
}

/// The times of an SVID on disk.
pub(super) struct Validity {
    pub(super) not_after: SystemTime,
    pub(super) renew_at: SystemTime,
}

impl Svids {
    /// Keeps an SVID for each holder, and removes all others.
    pub(super) async fn run(&self, api: &Api<CertificateSigningRequest>) -> Infallible {
        let mut holders = self.holders.subscribe();
        let mut tasks = FuturesUnordered::new();
        let mut running = BTreeMap::<Holder, AbortHandle>::new();
        holders.mark_changed();

        loop {
            tokio::select! {
                Some(_aborted) = tasks.next() => continue,
                _ = holders.changed() => {}
            }

            let Some(wanted) = holders.borrow_and_update().clone() else { continue };

            for (_, task) in running.extract_if(.., |holder, _| !wanted.contains(holder)) {
                task.abort();
            }
            self.errors.send_modify(|errors| errors.retain(|holder, _| wanted.contains(holder)));
            self.layout.prune_svids(&wanted);

            for holder in wanted {
                if let Entry::Vacant(entry) = running.entry(holder) {
                    let (task, handle) = abortable(self.maintain(api, entry.key().clone()));
                    tasks.push(task);
                    entry.insert(handle);
                }
            }
        }
    }

    /// Returns the times of the holder's SVID, if it has one.
    pub(super) fn validity(&self, holder: &Holder) -> Option<Validity> {
        let path = self.layout.svid(holder);
        let leaf = CertificateDer::from_pem_file(&path).ok()?;
        let (_, parsed) = x509_parser::parse_x509_certificate(&leaf).ok()?;
        let written = modified(&path)?;
        let not_after = SystemTime::from(parsed.validity().not_after.to_datetime());

        // 40% to 50% of the lifetime. The last byte of the signature is random, and stable across restarts.
        let share = 0.4 + 0.1 * f64::from(*leaf.last()?) / 255.0;
        let midpoint = written + not_after.duration_since(written).unwrap_or_default().mul_f64(share);

        // An SVID that is still trusted keeps its schedule. Otherwise all SVIDs of the cluster would be renewed at once.
        let roots = self.layout.roots();
        let has_lost_root = modified(&roots) > Some(written) && verify_chain(&path, &roots).is_err();
        let renew_at = if has_lost_root { SystemTime::UNIX_EPOCH } else { midpoint };
        Some(Validity { not_after, renew_at })
    }

    async fn maintain(&self, api: &Api<CertificateSigningRequest>, holder: Holder) -> Infallible {
        let mut backoff = Backoff::new(MIN_RETRY_INTERVAL, MAX_RETRY_INTERVAL);
        let mut written = self.written.subscribe();
        loop {
            while let Some(validity) = self.validity(&holder) {
                let due = Deadline::at(validity.renew_at);
                tokio::select! {
                    () = due.reached() => break,
                    _ = written.changed() => {}
                }
            }

            match self.renew(api, &holder).await.map_err(|error| format!("{error:#}")) {
                Ok(()) => self.errors.send_modify(|errors| drop(errors.remove(&holder))),
                Err(error) => {
                    tracing::warn!(workload = %holder.workload, error, "failed to obtain an SVID; retrying");
                    self.errors.send_modify(|errors| drop(errors.insert(holder.clone(), error)));
                }
            }

            // Also after a success, because a CA that is about to expire issues ever shorter SVIDs.
            backoff.wait().await;
        }
    }

    async fn renew(&self, api: &Api<CertificateSigningRequest>, holder: &Holder) -> anyhow::Result<()> {
        let key = KeyPair::generate()?;
        let request = CertificateParams::default().serialize_request(&key)?.pem()?;
        let chain = request_chain(api, &holder.workload, request).await?;
        let path = self.layout.svid(holder);

        // The link comes first, so that a crash cannot leave an SVID without it.
        crate::files::create_dir(nova_daemon::files::parent_dir(&path), 0o755, None)?;
        let target = format!("{}.key", holder.workload.name);
        if let Err(error) = std::os::unix::fs::symlink(target, path.with_extension("crt"))
            && error.kind() != io::ErrorKind::AlreadyExists
        {
            return Err(error.into());
        }

        let pem = [key.serialize_pem().into_bytes(), chain.0].concat();
        self.layout.write_secret(holder, &path, &pem)?;
        self.written.send_replace(());
        Ok(())
    }
}

/// Creates a request and waits for its certificate. There is no timeout, so requests do not pile up while the
/// controller is down.
async fn request_chain(
    api: &Api<CertificateSigningRequest>,
    workload: &WorkloadKey,
    pem: String,
) -> anyhow::Result<ByteString> {
    let created = create_request(api, workload, pem).await.context("failed to create a CertificateSigningRequest")?;
    let name = created.name_any();

    let mut updates = pin!(watch_object(api.clone(), &name));
    let mut backoff = Backoff::new(MIN_RETRY_INTERVAL, MAX_RETRY_INTERVAL);
    loop {
        let current = match updates.next().await {
            Some(Ok(Some(current))) if current.uid() == created.uid() => current.status.unwrap_or_default(),
            Some(Err(error)) => {
                tracing::warn!(%error, "failed to watch CertificateSigningRequest {name}; retrying");
                backoff.wait().await;
                continue;
            }
            _ => bail!("CertificateSigningRequest {name} was deleted before it was signed"),
        };

        let mut conditions = current.conditions.into_iter().flatten();
        if let Some(refusal) = conditions.find(|condition| matches!(&*condition.type_, "Denied" | "Failed")) {
            bail!("CertificateSigningRequest {name} was denied: {}", refusal.message.unwrap_or_default());
        }

        if let Some(chain) = current.certificate {
            return Ok(chain);
        }
    }
}

async fn create_request(
    api: &Api<CertificateSigningRequest>,
    workload: &WorkloadKey,
    pem: String,
) -> anyhow::Result<CertificateSigningRequest> {
    let metadata = ObjectMeta {
        generate_name: Some("nova-svid-".to_owned()),
        annotations: Some([(WORKLOAD_ANNOTATION.to_owned(), workload.to_string())].into()),
        ..Default::default()
    };
    let spec = CertificateSigningRequestSpec {
        request: ByteString(pem.into_bytes()),
        signer_name: SVID_SIGNER.to_owned(),
        usages: Some(["digital signature", "client auth", "server auth"].map(str::to_owned).into()),
        ..Default::default()
    };
    let request = CertificateSigningRequest { metadata, spec, status: None };

    let created = timeout(CREATE_TIMEOUT, api.create(&PostParams::default(), &request)).await??;
    Ok(created)
}

/// Checks that the SVID in the file `svid` leads to one of the certificates in the file `roots`.
fn verify_chain(svid: &Path, roots: &Path) -> anyhow::Result<()> {
    let mut store = RootCertStore::empty();
    store.add_parsable_certificates(CertificateDer::pem_file_iter(roots)?.flatten());

    let chain = CertificateDer::pem_file_iter(svid)?.collect::<Result<Vec<_>, _>>()?;
    let (leaf, intermediates) = chain.split_first().context("the file has no certificate")?;
    let leaf = ParsedCertificate::try_from(leaf)?;

    let algorithms = rustls::crypto::aws_lc_rs::default_provider().signature_verification_algorithms.all;
    Ok(verify_server_cert_signed_by_trust_anchor(&leaf, &store, intermediates, UnixTime::now(), algorithms)?)
}

fn modified(path: &Path) -> Option<SystemTime> {
    fs::metadata(path).and_then(|metadata| metadata.modified()).ok()
}
