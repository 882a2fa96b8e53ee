//! The result of evaluating an input, which the decision cache and all permits for it share.

use std::sync::{Arc, Weak};

use nova_engine::data::EgressTarget;
use nova_engine::decision::Decision;
use nova_engine::engine::{CaCertificates, Policy};
use nova_engine::input::Input;
use nova_engine::transport::{self, PlaintextHandling};
use nova_model::Ceiling;

/// The complete input of a call, and its outcome.
#[derive(Clone)]
pub(super) struct Evaluation {
    pub(super) input: Arc<Input>,
    pub(super) outcome: Arc<Outcome>,
}

/// A decision and the settings that follow from it.
///
/// It can live as long as a connection, so it copies the parts of the bundle that it needs and does not keep the bundle
/// in memory.
pub(super) struct Outcome {
    pub(super) decision: Decision,
    pub(super) policy: Weak<Policy>,
    pub(super) ceilings: Option<Arc<[Ceiling]>>,
    pub(super) target: Option<Box<EgressTarget>>,
    pub(super) plaintext: PlaintextHandling,
    pub(super) external_ca: Option<CaCertificates>,
}

impl Evaluation {
    pub(super) fn new(policy: &Arc<Policy>, input: Input, decision: Decision) -> Self {
        let target = transport::dial_target(policy.data(), &input, &decision);
        let external_ca = match &target {
            Some(EgressTarget::External { ca: Some(name), .. }) => policy.external_cas().get(name).cloned(),
            _ => None,
        };

        let plaintext = match &target {
            Some(target) => transport::plaintext_handling(policy.data(), &input, target),
            None => PlaintextHandling::Forward,
        };

        let outcome = Outcome {
            decision,
            policy: Arc::downgrade(policy),
            ceilings: policy.data().ceilings_of(input.subject()).cloned(),
            target: target.map(Box::new),
            plaintext,
            external_ca,
        };
        Self { input: Arc::new(input), outcome: Arc::new(outcome) }
    }

    pub(super) fn decision(&self) -> &Decision {
        &self.outcome.decision
    }
}
