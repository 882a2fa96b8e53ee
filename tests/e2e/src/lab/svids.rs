//! File-based SVIDs, for supervisors that run as the lab's user. They can be rotated to a new CA while the node runs.

use std::fs;
use std::path::{Path, PathBuf};
use std::sync::atomic::{AtomicU32, Ordering};
use std::sync::{Mutex, MutexGuard, PoisonError};

use anyhow::Context;

use super::files::{self, WORKLOADS, Workload};
use super::pki::Ca;

/// The trust domain of file-based SVIDs.
pub const TRUST_DOMAIN: &str = "lab.test";
/// The PEM header that separates the key from the preceding certificates.
const KEY_PEM_HEADER: &str = "-----BEGIN PRIVATE KEY-----";

/// The SVID directory that supervisors watch, and its issuing CAs.
pub struct SvidFiles {
    dir: PathBuf,
    /// The current and the next issuer. Both are trusted.
    issuers: Mutex<[Ca; 2]>,
}

impl SvidFiles {
    /// Creates `dir` and writes an SVID for each workload.
    pub fn create(dir: PathBuf) -> anyhow::Result<Self> {
        fs::create_dir(&dir)?;
        let issuers = [new_issuer()?, new_issuer()?];
        write_bundle(&dir, &issuers)?;
        write_svids(&dir, &issuers[0])?;
        Ok(Self { dir, issuers: Mutex::new(issuers) })
    }

    /// Reissues all SVIDs from the next CA and removes the previous CA from the trust bundle.
    pub fn rotate(&self) -> anyhow::Result<()> {
        let mut issuers = self.issuers();
        issuers.swap(0, 1);
        issuers[1] = new_issuer()?;
        // Supervisors already trust the new issuer.
        write_svids(&self.dir, &issuers[0])?;
        write_bundle(&self.dir, &issuers)
    }

    /// Issues an additional SVID for a workload and returns its chain and key as PEM.
    pub fn issue(&self, workload: Workload) -> anyhow::Result<String> {
        issue(&self.issuers()[0], workload)
    }

    /// Returns the SVID directory.
    pub fn dir(&self) -> &Path {
        &self.dir
    }

    /// Returns the path of the trust bundle.
    pub fn bundle_path(&self) -> PathBuf {
        self.dir.join("bundle.pem")
    }

    fn issuers(&self) -> MutexGuard<'_, [Ca; 2]> {
        self.issuers.lock().unwrap_or_else(PoisonError::into_inner)
    }
}

/// Creates a CA with a unique name.
fn new_issuer() -> anyhow::Result<Ca> {
    static NEXT_CA_NUMBER: AtomicU32 = AtomicU32::new(1);
    let number = NEXT_CA_NUMBER.fetch_add(1, Ordering::Relaxed);
    Ca::new(&format!("lab SVID CA {number}"), Some(&format!("spiffe://{TRUST_DOMAIN}")))
}

fn issue(ca: &Ca, workload: Workload) -> anyhow::Result<String> {
    ca.leaf(Some(&format!("spiffe://{TRUST_DOMAIN}{}", workload.spiffe_path())), Some(&workload.host()))
}

fn write_svids(dir: &Path, ca: &Ca) -> anyhow::Result<()> {
    for workload in WORKLOADS {
        let identity = issue(ca, workload)?;
        let (chain, key) = identity.split_at(identity.find(KEY_PEM_HEADER).context("identity has no private key")?);
        write_atomically(dir, &format!("{}.t.key", workload.id), key)?;
        write_atomically(dir, &format!("{}.t.crt", workload.id), chain)?;
    }
    Ok(())
}

fn write_bundle(dir: &Path, issuers: &[Ca; 2]) -> anyhow::Result<()> {
    write_atomically(dir, "bundle.pem", &issuers.each_ref().map(Ca::certificate).concat())
}

/// Replaces a file atomically, so that watchers never read a partial one.
fn write_atomically(dir: &Path, name: &str, text: &str) -> anyhow::Result<()> {
    let temp = dir.join(format!("{name}.new"));
    files::write_secret(&temp, text)?;
    Ok(fs::rename(temp, dir.join(name))?)
}
