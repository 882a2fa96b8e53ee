//! The work on one bundle. A job has its own snapshot of the inputs, so it shares no lock with the controller.
//!
//! The self-test costs more than all other steps, so a bundle is usually published first and tested by a second job.
//! That is safe because a node runs the same test, and keeps its active bundle if the new one fails.

use std::sync::Arc;

use nova_bundle::SigningKey;
use nova_engine::data::NodeData;
use thiserror::Error;

use super::error::DirectoryError;
use super::isolate::{Excluded, isolate};
use super::ledger::{BundleId, Record, Signer, StoredBundle, sha256};
use crate::compile::{NodeParts, sample_vectors};
use crate::publish::{self, EngineKind, PublishError, PublishOptions};
use crate::queue::Turn;

/// The steps of a job that have effects or take long.
pub(super) trait Publisher {
    /// Signs a bundle. `json` is the result of [`publish::data_file`] for `data`.
    fn build(
        &self,
        data: &NodeData,
        json: Vec<u8>,
        engine: EngineKind,
        options: &PublishOptions<'_>,
    ) -> Result<Vec<u8>, PublishError> {
        publish::pack(data, json, &sample_vectors(data), engine, options)
    }

    /// Loads and tests a bundle as a node would.
    fn test(&self, bundle: &[u8]) -> Result<(), PublishError> {
        publish::self_test(bundle)
    }

    /// Makes a bundle available to its node.
    fn write(&self, id: &BundleId, bundle: &[u8]) -> Result<(), DirectoryError>;

    /// Returns the bundle that a node would fetch, or nothing if there is none.
    fn read(&self, id: &BundleId) -> Vec<u8>;
}

/// The private key and the settings of new bundles.
pub(super) struct SigningConfig {
    pub(super) key: SigningKey,
    pub(super) key_id: String,
    pub(super) lifetime: u64,
    pub(super) engine: EngineKind,
}

/// The inputs that all bundles share.
pub(super) struct CommonInputs {
    signing: Arc<SigningConfig>,
    data: NodeData,
    pub(super) digest: String,
}

/// One step for one bundle.
#[must_use]
pub(super) struct Job {
    pub(super) turn: Turn<BundleId>,
    /// The record of the stored bundle, if that is intact and not due for renewal.
    pub(super) stored: Option<Record>,
    /// `None` if the stored bundle is current, and only needs its self-test.
    pub(super) build: Option<Build>,
}

/// The inputs of a new version of a bundle.
pub(super) struct Build {
    pub(super) common: Arc<CommonInputs>,
    pub(super) parts: NodeParts,
    pub(super) serial: u64,
    /// The time of signing, in Unix seconds.
    pub(super) now: u64,
    /// Whether the bundle is tested before it is published.
    pub(super) is_tested_first: bool,
}

/// The result of a [`Job`].
pub(super) enum JobResult {
    /// The stored bundle is current, and has passed its self-test.
    Passed,
    /// The stored bundle is damaged, or has failed its self-test.
    Rejected,
    Published(Record, StoredBundle),
    /// The previous version stays in place.
    Failed(JobError),
}

/// The reason why a bundle was not published.
#[derive(Debug, Error)]
pub(super) enum JobError {
    #[error(transparent)]
    Build(#[from] PublishError),
    #[error(transparent)]
    Write(#[from] DirectoryError),
}

impl SigningConfig {
    fn signer(&self) -> Signer<'_> {
        Signer { key: &self.key, key_id: &self.key_id, lifetime: self.lifetime, engine: self.engine }
    }
}

impl CommonInputs {
    /// `data` has the parts of a node's data that belong to no tenant.
    pub(super) fn new(signing: Arc<SigningConfig>, data: NodeData) -> Self {
        // The data has only string keys, so it always serializes.
        let contents = serde_json::to_vec(&(&data, &data.site_modules)).unwrap_or_default();
        let digest = sha256(&[signing.signer().digest().as_bytes(), &contents]);
        Self { signing, data, digest }
    }
}

impl Job {
    pub(super) fn run(&self, publisher: &impl Publisher) -> JobResult {
        let Some(build) = &self.build else { return self.test_stored(publisher) };
        self.publish(build, publisher).unwrap_or_else(JobResult::Failed)
    }

    fn publish(&self, build: &Build, publisher: &impl Publisher) -> Result<JobResult, JobError> {
        let id = &self.turn.item;
        let Build { ref common, serial, now, .. } = *build;
        let data = build.data(id);
        let json = publish::data_file(&data)?;

        let inputs = sha256(&[common.digest.as_bytes(), &json]);
        if self.stored.as_ref().is_some_and(|stored| stored.inputs == inputs) {
            return Ok(self.test_stored(publisher));
        }

        let SigningConfig { ref key, ref key_id, lifetime, engine } = *common.signing;
        let options = PublishOptions { key, key_id, serial, now, expires_in: lifetime };
        let mut result = publisher.build(&data, json, engine, &options);
        if build.is_tested_first {
            result = result.and_then(|bundle| publisher.test(&bundle).map(|()| bundle));
        }

        let (bundle, excluded, is_tested) = match result {
            Ok(bundle) => (bundle, Excluded::new(), build.is_tested_first),
            Err(error) => {
                let (bundle, excluded) = isolate(&data, error, |part| build_tested(publisher, part, engine, &options))?;
                (bundle, excluded, true)
            }
        };
        publisher.write(id, &bundle)?;

        let stored = StoredBundle { sha256: sha256(&[&bundle]), serial, expires: now.saturating_add(lifetime) };
        let record = Record {
            inputs,
            common_inputs: common.digest.clone(),
            sha256: stored.sha256.clone(),
            renewal: id.renewal(now, lifetime),
            excluded,
            is_tested,
        };
        Ok(JobResult::Published(record, stored))
    }

    fn test_stored(&self, publisher: &impl Publisher) -> JobResult {
        let Some(record) = &self.stored else { return JobResult::Rejected };
        if record.is_tested {
            return JobResult::Passed;
        }

        // The next version is tested first, and that reports the cause.
        let bundle = publisher.read(&self.turn.item);
        let has_passed = sha256(&[&bundle]) == record.sha256 && publisher.test(&bundle).is_ok();
        if has_passed { JobResult::Passed } else { JobResult::Rejected }
    }
}

impl Build {
    fn data(&self, id: &BundleId) -> NodeData {
        let data = self.parts.node_data(id.node.as_str(), &self.common.data);
        match &id.only {
            Some(workload) => data.restrict_to(&workload.to_string()),
            None => data,
        }
    }
}

fn build_tested(
    publisher: &impl Publisher,
    data: &NodeData,
    engine: EngineKind,
    options: &PublishOptions<'_>,
) -> Result<Vec<u8>, PublishError> {
    let bundle = publisher.build(data, publish::data_file(data)?, engine, options)?;
    publisher.test(&bundle)?;
    Ok(bundle)
}
