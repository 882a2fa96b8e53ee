//! The configuration of reconciliations, which only cluster administrators control.

use nova_bundle::VerifyKeys;
use nova_daemon::report::Report;
use nova_engine::data::NodeData;
use nova_model::Table;
use nova_policy::compile::Compiled;
use nova_policy::publish::EngineKind;
use nova_policy::spec::{ExternalCaSpec, RulesSpec};

use crate::ingress::IngressControllers;

pub(crate) struct Settings {
    pub(crate) trust_domain: String,
    /// The keys that approve risky changes. `None` turns approvals off.
    pub(crate) approvers: Option<VerifyKeys>,
    /// The keys that approve the risks of syscall profiles.
    pub(crate) security_approvers: VerifyKeys,
    /// Whether SPIRE issues the SVIDs, and so can issue JWT-SVIDs.
    pub(crate) uses_spire: bool,
    pub(crate) ingress: IngressControllers,
    pub(super) engine: EngineKind,
    /// A rules file with only the external CAs.
    pub(super) external_cas: RulesSpec,
    /// The policy data of a node without pods.
    pub(super) common_data: NodeData,
}

impl Settings {
    pub(crate) fn new(
        trust_domain: String,
        approvers: Option<VerifyKeys>,
        engine: EngineKind,
        external_cas: Vec<ExternalCaSpec>,
    ) -> Result<Self, Report> {
        let external_cas = RulesSpec { external_cas, ..RulesSpec::default() };
        let rules = nova_policy::rules::validate("externalCAs", &external_cas)?;

        let table = Table::new(trust_domain, Vec::new());
        let common_data = Compiled::new(&rules, &table).node_data("");
        Ok(Self {
            trust_domain: table.trust_domain,
            approvers,
            security_approvers: VerifyKeys::default(),
            uses_spire: false,
            ingress: IngressControllers::default(),
            engine,
            external_cas,
            common_data,
        })
    }
}
