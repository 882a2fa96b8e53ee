//! Leader election with a Lease, following client-go's `leaderelection`.
//!
//! Expiry is measured on each replica's monotonic clock, never from the Lease's timestamps. A leader stops
//! [`RENEW_TIMEOUT`] after it began its last successful renewal, and a standby waits longer than that. Requests that are
//! still in flight carry resource versions from before the successor's first write, so they cannot overwrite it.

use std::convert::Infallible;
use std::future::poll_fn;
use std::hash::{BuildHasher, RandomState};
use std::pin::pin;
use std::task::Poll;
use std::time::Duration;

use k8s_openapi::api::coordination::v1::{Lease, LeaseSpec};
use k8s_openapi::apimachinery::pkg::apis::meta::v1::MicroTime;
use k8s_openapi::jiff::Timestamp;
use kube::Api;
use kube::api::PostParams;
use tokio::sync::watch;
use tokio::time::{Instant, sleep, timeout};

const LEASE_NAME: &str = "nova-controller";
/// Seconds for which a standby must see no renewal before it takes over.
const LEASE_SECONDS: u8 = 15;
const RENEW_TIMEOUT: Duration = Duration::from_secs(10);
const RENEW_INTERVAL: Duration = Duration::from_secs(2);
const POLL_INTERVAL: Duration = Duration::from_millis(500);
const REQUEST_TIMEOUT: Duration = Duration::from_secs(4);

/// One replica's part in the election.
pub(crate) struct Election {
    leases: Api<Lease>,
    identity: String,
    /// The Lease as last seen.
    observed: LeaseSpec,
    /// The time when it was first seen like that.
    observed_at: Instant,
}

/// The result of an attempt to acquire or renew the Lease.
enum Attempt {
    /// This replica holds the Lease, and may lead until this time.
    HeldUntil(Instant),
    HeldByOther,
    /// The request failed, so the holder is unknown.
    Failed,
}

impl Election {
    /// `identity` must be unique to this process.
    pub(crate) fn new(leases: Api<Lease>, identity: String) -> Self {
        Self { leases, identity, observed: LeaseSpec::default(), observed_at: Instant::now() }
    }

    /// Waits for the Lease, and runs `lead` until the Lease is lost. `lead` must not spawn tasks that write.
    pub(crate) async fn run_term(&mut self, lead: impl Future<Output = Infallible>) {
        let deadline = loop {
            if let Attempt::HeldUntil(deadline) = self.attempt().await {
                break watch::Sender::new(deadline);
            }
            sleep(POLL_INTERVAL).await;
        };
        tracing::info!(identity = self.identity, "became the leader");

        let mut lead = pin!(lead);
        // The clock is read before every poll, because a timer may fire late in a process that was frozen.
        let lead = poll_fn(|context| {
            if Instant::now() >= *deadline.borrow() {
                return Poll::Ready(());
            }
            lead.as_mut().poll(context).map(|never| match never {})
        });

        tokio::select! {
            biased;
            () = lead => tracing::warn!("stopped leading: failed to renew the Lease in time"),
            () = self.keep_renewing(&deadline) => tracing::warn!("stopped leading: another replica holds the Lease"),
        }
    }

    /// Gives up the Lease if this replica holds it, so that a standby need not wait for its expiry.
    pub(crate) async fn release(self) {
        let result = timeout(REQUEST_TIMEOUT, self.try_release()).await;
        if !matches!(result, Ok(Ok(()))) {
            tracing::warn!("failed to release the Lease; it expires within {LEASE_SECONDS} s");
        }
    }

    async fn try_release(self) -> kube::Result<()> {
        let mut lease = self.leases.get(LEASE_NAME).await?;
        let holder = lease.spec.get_or_insert_default().holder_identity.take();
        if holder == Some(self.identity) {
            self.leases.replace(LEASE_NAME, &PostParams::default(), &lease).await?;
        }
        Ok(())
    }

    /// Extends `deadline` after each renewal. Returns once another replica holds the Lease.
    async fn keep_renewing(&mut self, deadline: &watch::Sender<Instant>) {
        loop {
            sleep(RENEW_INTERVAL).await;
            match self.attempt().await {
                Attempt::HeldUntil(next) => {
                    deadline.send_replace(next);
                }
                Attempt::HeldByOther => return,
                Attempt::Failed => {}
            }
        }
    }

    async fn attempt(&mut self) -> Attempt {
        let deadline = Instant::now() + RENEW_TIMEOUT;
        match timeout(REQUEST_TIMEOUT, self.acquire_or_renew()).await {
            Ok(Ok(true)) => return Attempt::HeldUntil(deadline),
            Ok(Ok(false)) => return Attempt::HeldByOther,
            Ok(Err(kube::Error::Api(status))) if status.is_conflict() || status.is_already_exists() => {}
            Ok(Err(error)) => tracing::warn!("failed to update the Lease {LEASE_NAME}: {error}"),
            Err(_) => tracing::warn!("failed to update the Lease {LEASE_NAME}: timed out"),
        }

        Attempt::Failed
    }

    async fn acquire_or_renew(&mut self) -> kube::Result<bool> {
        let mut lease = self.leases.get_opt(LEASE_NAME).await?.unwrap_or_default();
        // A deleted Lease still counts, because its holder may not have noticed yet.
        if let Some(spec) = lease.spec.take()
            && spec != self.observed
        {
            self.observed = spec;
            self.observed_at = Instant::now();
        }

        let mut spec = self.observed.clone();
        let now = Some(MicroTime(Timestamp::now()));
        let holder = spec.holder_identity.replace(self.identity.clone()).unwrap_or_default();
        if holder != self.identity {
            if !holder.is_empty() && self.observed_at.elapsed().as_secs() < LEASE_SECONDS.into() {
                return Ok(false);
            }
            spec.acquire_time.clone_from(&now);
            spec.lease_transitions = Some(spec.lease_transitions.map_or(0, |count| count.saturating_add(1)));
        }
        lease.spec = Some(LeaseSpec { renew_time: now, lease_duration_seconds: Some(LEASE_SECONDS.into()), ..spec });

        let exists = lease.metadata.name.is_some();
        lease.metadata.name = Some(LEASE_NAME.to_owned());
        if exists {
            self.leases.replace(LEASE_NAME, &PostParams::default(), &lease).await?;
        } else {
            self.leases.create(&PostParams::default(), &lease).await?;
        }

        Ok(true)
    }
}

/// Returns a string that no other call returns, in this or any other process.
pub(crate) fn unique_id() -> String {
    format!("{:016x}", RandomState::new().hash_one(Timestamp::now()))
}
