//! SVID issuance for the workloads and for clients that impersonate them.

use std::fs;
use std::path::{Path, PathBuf};
use std::sync::atomic::{AtomicU32, Ordering};
use std::sync::{Mutex, MutexGuard, PoisonError};

use nova_testkit::node::svids;
use nova_testkit::pki::{Ca, PemIdentity};
use nova_testkit::spire::{Spire, SpireOptions};

use super::files::Workload;

const DEV_TRUST_DOMAIN: &str = "dev.invalid";
const FILES_TRUST_DOMAIN: &str = "lab.test";
const SPIRE_TRUST_DOMAIN: &str = "nova.test";
const SPIRE_SVID_TTL_SECS: u32 = 3600;

/// Selects the source of SVIDs.
#[derive(Debug, Clone, Copy, PartialEq, Eq)]
pub enum Issuer {
    /// The supervisor's built-in development CA, with a key supplied by the lab.
    Dev,
    /// SVID files written by the lab.
    Files,
    /// A real SPIRE server and agent.
    Spire,
}

/// A running source of SVIDs.
pub enum Identities {
    /// The supervisor's built-in development CA, with a key supplied by the lab.
    Dev(Box<Ca>),
    /// SVID files, which can be rotated.
    Files(Box<SvidFiles>),
    /// A real SPIRE server and agent.
    Spire(Box<Spire>),
}

impl Identities {
    /// Generates a development CA.
    pub fn dev() -> Self {
        Self::Dev(Box::new(Ca::permanent("lab dev CA", Some(DEV_TRUST_DOMAIN))))
    }

    /// Starts SPIRE and registers the workloads.
    pub fn start_spire(workloads: &[Workload], options: SpireOptions) -> Self {
        let spire = Spire::start_with(SPIRE_TRUST_DOMAIN, options);
        for workload in workloads {
            // External clients verify workloads by DNS name.
            let dns = ["-dns", &workload.host()];
            spire.register_workload_with(workload.tenant, workload.id, workload.pod, SPIRE_SVID_TTL_SECS, &dns);
        }

        Self::Spire(Box::new(spire))
    }

    /// Returns the workloads' trust domain.
    pub fn trust_domain(&self) -> &'static str {
        match self {
            Self::Dev(_) => DEV_TRUST_DOMAIN,
            Self::Files(_) => FILES_TRUST_DOMAIN,
            Self::Spire(_) => SPIRE_TRUST_DOMAIN,
        }
    }

    /// Returns the SPIFFE ID of a workload.
    pub fn spiffe_id(&self, workload: Workload) -> String {
        format!("spiffe://{}{}", self.trust_domain(), workload.spiffe_path())
    }

    /// Issues a PEM chain and key for a workload, to simulate a stolen SVID.
    pub fn issue_svid(&self, workload: Workload) -> PemIdentity {
        match self {
            Self::Dev(ca) => issue(ca, DEV_TRUST_DOMAIN, workload),
            Self::Files(files) => issue(&files.state().issuer, FILES_TRUST_DOMAIN, workload),
            Self::Spire(spire) => spire.mint_x509(&workload.spiffe_path()),
        }
    }
}

/// SVID files that can move to a new CA while the node runs. Only the lab's user can read them.
pub struct SvidFiles {
    run_dir: PathBuf,
    state: Mutex<SvidState>,
}

struct SvidState {
    workloads: Vec<Workload>,
    issuer: Ca,
    /// The issuer after the next rotation, which is already trusted.
    next_issuer: Ca,
}

impl SvidFiles {
    /// Writes an SVID for each workload to a new directory in `run_dir`.
    pub fn create(workloads: &[Workload], run_dir: &Path) -> anyhow::Result<Self> {
        let state = SvidState { workloads: workloads.to_vec(), issuer: new_issuer(), next_issuer: new_issuer() };
        let files = Self { run_dir: run_dir.to_owned(), state: Mutex::new(state) };

        fs::create_dir(files.dir())?;
        files.write_all(&files.state());
        Ok(files)
    }

    /// Reissues all SVIDs from the next CA and removes the previous CA from the trust bundle.
    pub fn rotate(&self) {
        let mut state = self.state();
        state.issuer = std::mem::replace(&mut state.next_issuer, new_issuer());
        self.write_all(&state);
    }

    /// Writes an SVID for another workload.
    pub fn add(&self, workload: Workload) {
        let mut state = self.state();
        state.workloads.push(workload);
        self.write(&state.issuer, workload);
    }

    /// Deletes the SVID of a workload.
    pub fn remove(&self, workload: Workload) -> anyhow::Result<()> {
        self.state().workloads.retain(|other| other.pod != workload.pod);

        for extension in ["crt", "key"] {
            fs::remove_file(self.dir().join(format!("{}.{extension}", file_stem(workload))))?;
        }
        Ok(())
    }

    /// Returns the directory of the SVIDs and `bundle.pem`.
    pub fn dir(&self) -> PathBuf {
        self.run_dir.join("svids")
    }

    fn write_all(&self, state: &SvidState) {
        for &workload in &state.workloads {
            self.write(&state.issuer, workload);
        }

        // The bundle comes last, so that the previous CA is trusted until its SVIDs have been replaced.
        let bundle = state.issuer.pem() + &state.next_issuer.pem();
        svids::write_file(&self.run_dir, "bundle.pem", bundle.as_bytes());
    }

    fn write(&self, issuer: &Ca, workload: Workload) {
        let svid = issue(issuer, FILES_TRUST_DOMAIN, workload);
        svids::write_pem(&self.run_dir, &file_stem(workload), &svid);
    }

    fn state(&self) -> MutexGuard<'_, SvidState> {
        self.state.lock().unwrap_or_else(PoisonError::into_inner)
    }
}

fn file_stem(workload: Workload) -> String {
    format!("{}.{}", workload.id, workload.tenant)
}

/// Creates a CA with a unique name.
fn new_issuer() -> Ca {
    static NEXT_CA_NUMBER: AtomicU32 = AtomicU32::new(1);
    let number = NEXT_CA_NUMBER.fetch_add(1, Ordering::Relaxed);
    Ca::permanent(&format!("lab SVID CA {number}"), Some(FILES_TRUST_DOMAIN))
}

fn issue(ca: &Ca, trust_domain: &str, workload: Workload) -> PemIdentity {
    let id = format!("spiffe://{trust_domain}{}", workload.spiffe_path());
    ca.issue_pem(Some(&id), Some(&workload.host()))
}
