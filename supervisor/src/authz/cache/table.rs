//! A map from queries to their evaluations: first by all fields but the path, and then by the folded path.

use std::collections::HashMap;
use std::hash::BuildHasher;
use std::sync::Arc;

use foldhash::fast::RandomState;
use nova_engine::engine::Policy;
use nova_engine::fold::PathKeyEncoder;
use nova_engine::input::{Input, InputTemplate};

use crate::authz::outcome::Evaluation;

/// The grants or the denials of one endpoint.
#[derive(Default)]
pub(super) struct DecisionTable {
    /// Keyed by the hash of [`Input::except_path`], so that a lookup need not build an input without a path.
    groups: HashMap<u64, QueryGroup, RandomState>,
    len: usize,
    /// A reusable buffer for the folded path.
    key: Vec<u8>,
}

/// The evaluations of queries that differ only in their path.
struct QueryGroup {
    first_query: Arc<Input>,
    encoder: PathKeyEncoder,
    /// Created when an entry first serves a second path.
    template: Option<Box<InputTemplate>>,
    /// Each entry has the input of its latest hit, so that a repeated request is not hashed again for its record.
    by_path: HashMap<Box<[u8]>, Evaluation, RandomState>,
}

impl DecisionTable {
    pub(super) fn len(&self) -> usize {
        self.len
    }

    pub(super) fn get(&mut self, query: &Input) -> Option<Evaluation> {
        let hash = self.groups.hasher().hash_one(query.except_path());
        let group = self.groups.get_mut(&hash).filter(|group| group.covers(query))?;

        group.encoder.write_key(query.path().unwrap_or_default(), &mut self.key);
        let entry = group.by_path.get_mut(self.key.as_slice())?;

        if entry.input.path() != query.path() {
            let template = group.template.get_or_insert_with(|| InputTemplate::new(Arc::clone(&entry.input)).into());
            entry.input = Arc::new(template.with_path_of(query));
        }

        Some(entry.clone())
    }

    /// Adds an evaluation, unless its query's hash collides with that of another group.
    pub(super) fn insert(&mut self, policy: &Policy, query: &Input, evaluation: &Evaluation) {
        let hash = self.groups.hasher().hash_one(query.except_path());
        let group = self.groups.entry(hash).or_insert_with(|| QueryGroup::new(policy, query, &evaluation.input));
        if !group.covers(query) {
            return;
        }

        group.encoder.write_key(query.path().unwrap_or_default(), &mut self.key);
        if group.by_path.insert(self.key.as_slice().into(), evaluation.clone()).is_none() {
            self.len += 1;
        }
    }
}

impl QueryGroup {
    fn new(policy: &Policy, query: &Input, input: &Arc<Input>) -> Self {
        let first_query = if **input == *query { Arc::clone(input) } else { Arc::new(query.clone()) };
        Self { first_query, encoder: policy.path_key_encoder(input), template: None, by_path: HashMap::default() }
    }

    fn covers(&self, query: &Input) -> bool {
        self.first_query.except_path() == query.except_path()
    }
}
