//! Who issues the identities of the workloads, and of callers who claim to be one.

use super::files::Workload;
use super::pki::Ca;
use super::spire::{self, Spire};
use super::svids::{self, SvidFiles};

/// Who is to issue them.
#[derive(Debug, Clone, Copy, PartialEq, Eq)]
pub enum Issuer {
    /// The supervisor, with a key of the lab.
    Dev,
    /// The lab, as files.
    Files,
    /// A real SPIRE.
    Spire,
}

/// Where SVIDs come from.
pub enum Identities {
    /// The CA that is built into the supervisor, with a key of the lab.
    Dev(Box<Ca>),
    /// Files, which can be issued anew.
    Files(Box<SvidFiles>),
    /// A real SPIRE.
    Spire(Spire),
}

impl Identities {
    /// The trust domain of the workloads.
    #[must_use]
    pub fn trust_domain(&self) -> &'static str {
        match self {
            Self::Dev(_) => "dev.invalid",
            Self::Files(_) => svids::TRUST_DOMAIN,
            Self::Spire(_) => spire::TRUST_DOMAIN,
        }
    }

    /// The SPIFFE ID of a workload.
    #[must_use]
    pub fn spiffe_id(&self, workload: Workload) -> String {
        format!("spiffe://{}{}", self.trust_domain(), workload.spiffe_path())
    }

    /// Chain and key of an SVID of a workload, as somebody has it who stole it.
    ///
    /// # Errors
    /// When it cannot be issued.
    pub fn issue_svid(&self, workload: Workload) -> anyhow::Result<String> {
        match self {
            Self::Dev(ca) => ca.leaf(Some(&self.spiffe_id(workload)), Some(&workload.host())),
            Self::Files(svids) => svids.issue(workload),
            Self::Spire(spire) => spire.mint(&self.spiffe_id(workload)),
        }
    }
}
