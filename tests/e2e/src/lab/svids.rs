//! SVIDs as files, for supervisors that run as the lab does. They can be issued anew while the node runs, each time by another CA.

use std::fs;
use std::path::{Path, PathBuf};
use std::sync::atomic::{AtomicU32, Ordering};
use std::sync::{Mutex, MutexGuard, PoisonError};

use anyhow::Context;

use super::files::{self, WORKLOADS, Workload};
use super::pki::Ca;

/// The trust domain of these workloads.
pub const TRUST_DOMAIN: &str = "lab.test";
/// What follows the certificates in the text of an identity.
const KEY_PEM_HEADER: &str = "-----BEGIN PRIVATE KEY-----";

/// The folder that supervisors follow, and who issues what is in it.
pub struct SvidFiles {
    dir: PathBuf,
    /// Who issues now, and who will next: both are trusted.
    issuers: Mutex<[Ca; 2]>,
}

impl SvidFiles {
    /// Issues an SVID to each workload, into the new folder `dir`.
    ///
    /// # Errors
    /// When a file cannot be written.
    pub fn create(dir: PathBuf) -> anyhow::Result<Self> {
        fs::create_dir(&dir)?;
        let issuers = [new_issuer()?, new_issuer()?];
        write_bundle(&dir, &issuers)?;
        write_svids(&dir, &issuers[0])?;
        Ok(Self { dir, issuers: Mutex::new(issuers) })
    }

    /// Issues all SVIDs anew, by the next CA. Nobody trusts the last one any more.
    ///
    /// # Errors
    /// When a file cannot be written.
    pub fn rotate(&self) -> anyhow::Result<()> {
        let mut issuers = self.issuers();
        issuers.swap(0, 1);
        issuers[1] = new_issuer()?;
        // Supervisors trust the new issuer already.
        write_svids(&self.dir, &issuers[0])?;
        write_bundle(&self.dir, &issuers)
    }

    /// Chain and key of a further SVID of a workload.
    ///
    /// # Errors
    /// When it cannot be issued.
    pub fn issue(&self, workload: Workload) -> anyhow::Result<String> {
        issue(&self.issuers()[0], workload)
    }

    /// The folder.
    #[must_use]
    pub fn dir(&self) -> &Path {
        &self.dir
    }

    /// The file that says whom to trust.
    #[must_use]
    pub fn bundle_path(&self) -> PathBuf {
        self.dir.join("bundle.pem")
    }

    fn issuers(&self) -> MutexGuard<'_, [Ca; 2]> {
        self.issuers.lock().unwrap_or_else(PoisonError::into_inner)
    }
}

/// No two have the same name.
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
        let (chain, key) = identity.split_at(identity.find(KEY_PEM_HEADER).context("an identity without a key")?);
        write_atomically(dir, &format!("{}.t.key", workload.id), key)?;
        write_atomically(dir, &format!("{}.t.crt", workload.id), chain)?;
    }
    Ok(())
}

fn write_bundle(dir: &Path, issuers: &[Ca; 2]) -> anyhow::Result<()> {
    write_atomically(dir, "bundle.pem", &issuers.each_ref().map(Ca::certificate).concat())
}

/// In one step: who follows the folder finds whole files.
fn write_atomically(dir: &Path, name: &str, text: &str) -> anyhow::Result<()> {
    let temp = dir.join(format!("{name}.new"));
    files::write_secret(&temp, text)?;
    Ok(fs::rename(temp, dir.join(name))?)
}
