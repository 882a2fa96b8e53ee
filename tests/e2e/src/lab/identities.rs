//! SVID issuance for the workloads and for clients that impersonate them.

use super::files::Workload;
use super::pki::Ca;
use super::spire::{self, Spire};
use super::svids::{self, SvidFiles};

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
    Spire(Spire),
}

impl Identities {
    /// Returns the workloads' trust domain.
    pub fn trust_domain(&self) -> &'static str {
        match self {
            Self::Dev(_) => "dev.invalid",
            Self::Files(_) => svids::TRUST_DOMAIN,
            Self::Spire(_) => spire::TRUST_DOMAIN,
        }
    }

    /// Returns the SPIFFE ID of a workload.
    pub fn spiffe_id(&self, workload: Workload) -> String {
        format!("spiffe://{}{}", self.trust_domain(), workload.spiffe_path())
    }

    /// Issues a PEM chain and key for a workload, to simulate a stolen SVID.
    pub fn issue_svid(&self, workload: Workload) -> anyhow::Result<String> {
        match self {
            Self::Dev(ca) => ca.leaf(Some(&self.spiffe_id(workload)), Some(&workload.host())),
            Self::Files(svids) => svids.issue(workload),
            Self::Spire(spire) => spire.mint(&self.spiffe_id(workload)),
        }
    }
}
