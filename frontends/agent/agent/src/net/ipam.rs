//! IP address management.
//!
//! An address belongs to one pod at a time. After release it enters a cooldown, so that retries meant for the old
//! workload cannot reach a new one. Leases are persisted across agent restarts.

use std::collections::BTreeMap;
use std::io;
use std::net::IpAddr;
use std::path::Path;
use std::sync::Mutex;
use std::time::Duration;

use serde::{Deserialize, Serialize};
use tokio::sync::watch;
use tokio::time::Instant;

use crate::children::RecordStore;
use crate::history::now_ms;
use crate::lock;

/// The node's IP lease table.
#[derive(Debug)]
pub struct Ipam {
    cooldown: Duration,
    leases: Mutex<BTreeMap<IpAddr, Lease>>,
    changed: watch::Sender<()>,
    records: RecordStore<LeaseRecord>,
}

#[derive(Debug, Clone, PartialEq, Eq)]
enum Lease {
    Held(String),
    Cooling { last: String, until: Instant },
}

/// The persisted state of a lease.
#[derive(Debug, Clone, Default, Serialize, Deserialize)]
struct LeaseRecord {
    /// The most recent holder.
    pod: String,
    /// End of the cooldown as Unix time in milliseconds, or `None` while the address is held.
    cooldown_until_ms: Option<u64>,
}

impl LeaseRecord {
    /// Returns the remaining cooldown. A lease that was still held gets the full cooldown, since its pod may have
    /// exited at any time while the agent was down.
    fn remaining_cooldown(&self, cooldown: Duration) -> Duration {
        let Some(until) = self.cooldown_until_ms else { return cooldown };
        let remaining = Duration::from_millis(until.saturating_sub(now_ms()));
        // Clamp in case the clock was set back.
        remaining.min(cooldown)
    }
}

impl Ipam {
    /// Opens the lease table persisted in `dir`. Addresses leased by a previous agent process are also subject to
    /// `cooldown`.
    pub fn open(cooldown: Duration, dir: &Path) -> io::Result<Self> {
        let (records, stored) = RecordStore::<LeaseRecord>::open(dir, true)?;
        let mut leases = BTreeMap::new();
        for (name, record) in stored {
            let remaining = record.remaining_cooldown(cooldown);
            match name.parse::<IpAddr>() {
                Ok(ip) if !remaining.is_zero() => {
                    leases.insert(ip, Lease::Cooling { last: record.pod, until: Instant::now() + remaining });
                }
                _ => records.remove(&name),
            }
        }

        Ok(Self { cooldown, leases: Mutex::new(leases), changed: watch::Sender::new(()), records })
    }

    /// Waits until `ip` is free and leases it to `pod`. The previous holder skips the cooldown.
    pub(crate) async fn acquire(&self, ip: IpAddr, pod: &str) {
        let mut changed = self.changed.subscribe();
        while let Err(free_at) = self.try_acquire(ip, pod) {
            tokio::select! {
                _ = changed.changed() => {}
                () = sleep_until(free_at) => {}
            }
        }
    }

    /// Starts the cooldown of `ip` if `pod` holds it, and returns whether it did.
    pub(crate) fn release(&self, ip: IpAddr, pod: &str) -> bool {
        let mut leases = lock(&self.leases);
        let held = leases.get(&ip) == Some(&Lease::Held(pod.to_owned()));
        if held {
            leases.insert(ip, Lease::Cooling { last: pod.to_owned(), until: Instant::now() + self.cooldown });
            let cooldown = u64::try_from(self.cooldown.as_millis()).unwrap_or(u64::MAX);
            self.persist(ip, pod, Some(now_ms().saturating_add(cooldown)));
        }

        drop(leases);
        self.changed.send_replace(());
        held
    }

    /// Returns the addresses in cooldown and their remaining time.
    pub(crate) fn cooling(&self) -> Vec<(IpAddr, Duration)> {
        let now = Instant::now();
        let leases = lock(&self.leases);
        let cooling = leases.iter().filter_map(|(ip, lease)| match lease {
            Lease::Cooling { until, .. } if *until > now => Some((*ip, *until - now)),
            _ => None,
        });
        cooling.collect()
    }

    /// Leases `ip` to `pod` if it is free.
    ///
    /// # Errors
    /// Returns the end of the cooldown, or `None` if another pod holds the address.
    pub(crate) fn try_acquire(&self, ip: IpAddr, pod: &str) -> Result<(), Option<Instant>> {
        let mut leases = lock(&self.leases);
        match leases.get(&ip) {
            Some(Lease::Held(holder)) if holder != pod => return Err(None),
            Some(Lease::Cooling { last, until }) if last != pod && *until > Instant::now() => return Err(Some(*until)),
            Some(Lease::Held(_)) => return Ok(()),
            _ => {}
        }

        leases.insert(ip, Lease::Held(pod.to_owned()));
        self.persist(ip, pod, None);
        Ok(())
    }

    /// Must be called with the leases locked, so that a stale state cannot overwrite a newer one.
    fn persist(&self, ip: IpAddr, pod: &str, cooldown_until_ms: Option<u64>) {
        self.records.update(&ip.to_string(), |record| *record = LeaseRecord { pod: pod.to_owned(), cooldown_until_ms });
    }
}

async fn sleep_until(free_at: Option<Instant>) {
    match free_at {
        Some(until) => tokio::time::sleep_until(until).await,
        None => std::future::pending().await,
    }
}

#[cfg(test)]
mod tests {
    use super::*;

    const COOLDOWN: Duration = Duration::from_millis(80);
    const IP: IpAddr = IpAddr::V4(std::net::Ipv4Addr::new(10, 64, 3, 11));

    fn ipam(cooldown: Duration) -> (Ipam, tempfile::TempDir) {
        let dir = tempfile::tempdir().unwrap();
        (Ipam::open(cooldown, dir.path()).unwrap(), dir)
    }

    #[tokio::test]
    async fn reassigns_address_after_cooldown() {
        let (ipam, _dir) = ipam(COOLDOWN);
        ipam.acquire(IP, "old").await;
        assert_eq!(ipam.try_acquire(IP, "new"), Err(None), "still held");
        let start = Instant::now();
        assert!(ipam.release(IP, "old"));
        ipam.acquire(IP, "new").await;
        assert!(start.elapsed() >= COOLDOWN);
    }

    #[tokio::test]
    async fn only_holder_releases_and_skips_cooldown() {
        let (ipam, _dir) = ipam(Duration::from_hours(1));
        ipam.acquire(IP, "pod").await;
        assert!(!ipam.release(IP, "other"));
        assert!(ipam.cooling().is_empty());
        assert!(ipam.release(IP, "pod"));
        assert_eq!(ipam.cooling().len(), 1);
        assert_eq!(ipam.try_acquire(IP, "pod"), Ok(()));
    }

    #[tokio::test]
    async fn cooldown_survives_restart() {
        let long = Duration::from_hours(1);
        let dir = tempfile::tempdir().unwrap();
        let open = |cooldown| Ipam::open(cooldown, dir.path()).unwrap();
        let first = open(long);
        let other = IpAddr::from([10, 64, 3, 12]);
        first.try_acquire(IP, "in use").unwrap();
        first.try_acquire(other, "gone").unwrap();
        assert!(first.release(other, "gone"));

        drop(first);
        let next = open(long);
        assert!(next.try_acquire(IP, "new").is_err(), "the previous holder may have just exited");
        assert!(next.try_acquire(other, "new").is_err());
        assert_eq!(next.try_acquire(IP, "in use"), Ok(()), "the previous holder keeps its address");
        assert!(next.release(IP, "in use"));

        let uncooled = open(Duration::ZERO);
        assert_eq!(uncooled.try_acquire(IP, "new"), Ok(()), "stored cooldowns are clamped to the current setting");
    }
}
