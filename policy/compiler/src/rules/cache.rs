//! Keeps a [`Proposal`] up to date, parsing only the files that change.
//!
//! Most rules are *independent*: they are valid, refer to no other object, and no other file has a claim to their ID.
//! They stay in the proposal for as long as their file is unchanged. All other objects are resolved in each update.

use std::cell::RefCell;
use std::collections::{BTreeMap, BTreeSet, HashMap};
use std::sync::Arc;

use nova_daemon::report::Report;

use super::claims::{Claim, Object};
use super::file::{Collected, Collector};
use super::{Approved, Declaration, ObjectId, PemLoader, Proposal, Rule, SourceText};

/// The parsed form of a set of rules files.
#[derive(Default)]
pub(crate) struct RuleCache {
    lab: bool,
    files: BTreeMap<String, CachedFile>,
    /// The number of declarations of each object.
    counts: HashMap<ObjectId, usize>,
    /// The objects with more than one declaration.
    duplicates: BTreeSet<ObjectId>,
    /// The objects of `proposal` other than the independent rules.
    dependent: Vec<ObjectId>,
    proposal: Proposal,
}

struct CachedFile {
    text: Arc<str>,
    /// The contents or the error of each PEM file that it names.
    pem_files: Vec<(String, Result<Vec<u8>, String>)>,
    claims: Vec<CachedClaim>,
    /// The results other than the claims.
    summary: Collected,
}

struct CachedClaim {
    claim: Claim,
    is_rule_without_references: bool,
    /// Whether the proposal has it as an independent rule.
    is_independent: bool,
}

impl RuleCache {
    pub(crate) fn new(lab: bool) -> Self {
        Self { lab, ..Self::default() }
    }

    pub(crate) fn proposal(&self) -> &Proposal {
        &self.proposal
    }

    /// Makes the proposal equal to the result of [`parse_update`](super::parse_update) for `texts`, by file name.
    pub(crate) fn update<'a>(
        &mut self,
        texts: &BTreeMap<&str, &Arc<str>>,
        unreadable: Report,
        approved: impl Iterator<Item = (&'a ObjectId, &'a Declaration)>,
        load: PemLoader<'_>,
    ) {
        for id in &self.dependent {
            self.proposal.objects.remove(id);
        }
        self.replace_files(texts, load);

        let mut collected = Collected::default();
        for file in self.files.values() {
            collected.extend(&file.summary);
        }

        let disputed = self.disputed(approved, &collected, &unreadable);
        collected.claims = self.separate_claims(&disputed);
        let mut proposal = collected.resolve(unreadable, &disputed);
        proposal.rules.rules = self.merge_rules(&proposal.rules.rules);

        self.dependent = proposal.objects.keys().cloned().collect();
        let mut objects = std::mem::take(&mut self.proposal.objects);
        objects.extend(proposal.objects);
        self.proposal = Proposal { objects, ..proposal };
    }

    fn replace_files(&mut self, texts: &BTreeMap<&str, &Arc<str>>, load: PemLoader<'_>) {
        for (name, mut file) in std::mem::take(&mut self.files) {
            if let Some(text) = texts.get(name.as_str())
                && file.is_current(text, load)
            {
                file.text = Arc::clone(text);
                self.files.insert(name, file);
            } else {
                self.forget(&file);
            }
        }

        for (name, text) in texts {
            if !self.files.contains_key(*name) {
                self.insert(name, CachedFile::parse(name, text, self.lab, load));
            }
        }
    }

    fn insert(&mut self, name: &str, file: CachedFile) {
        for CachedClaim { claim, .. } in &file.claims {
            let count = self.counts.entry(claim.id.clone()).or_default();
            *count += 1;
            if *count > 1 {
                self.duplicates.insert(claim.id.clone());
            }
        }

        self.files.insert(name.to_owned(), file);
    }

    fn forget(&mut self, file: &CachedFile) {
        for CachedClaim { claim, .. } in &file.claims {
            self.proposal.objects.remove(&claim.id);

            let Some(count) = self.counts.get_mut(&claim.id) else { continue };
            *count -= 1;
            match *count {
                0 => _ = self.counts.remove(&claim.id),
                1 => _ = self.duplicates.remove(&claim.id),
                _ => {}
            }
        }
    }

    /// Returns the approved forms that can decide whether a claim counts.
    fn disputed<'a>(
        &self,
        approved: impl Iterator<Item = (&'a ObjectId, &'a Declaration)>,
        collected: &Collected,
        unreadable: &Report,
    ) -> Approved<'a> {
        let unreadable = unreadable.problems.iter().map(|problem| &problem.file);
        let unparsable: BTreeSet<_> = collected.proposal.unparsable.iter().chain(unreadable).collect();

        let disputed = approved.filter(|(id, last)| {
            !matches!(id, ObjectId::Rule { .. }) || self.duplicates.contains(id) || unparsable.contains(&last.file)
        });
        disputed.collect()
    }

    /// Updates the declarations of the independent rules in the proposal, and returns all other claims.
    fn separate_claims(&mut self, disputed: &Approved<'_>) -> Vec<Claim> {
        let mut dependent = Vec::new();
        for cached in self.files.values_mut().flat_map(|file| &mut file.claims) {
            let Claim { id, file, object, .. } = &cached.claim;
            let was_independent = cached.is_independent;
            cached.is_independent =
                cached.is_rule_without_references && !self.duplicates.contains(id) && !disputed.contains_key(id);

            if !cached.is_independent {
                self.proposal.objects.remove(id);
                dependent.push(cached.claim.clone());
            } else if !was_independent && let Ok((source, _)) = object {
                let declaration = Declaration { file: file.to_string(), source: source.clone(), origin: None };
                self.proposal.objects.insert(id.clone(), declaration);
            }
        }

        dependent
    }

    /// Returns the independent rules and those in `resolved`, in file order.
    fn merge_rules(&self, resolved: &[Arc<Rule>]) -> Vec<Arc<Rule>> {
        let mut resolved = resolved.iter().peekable();
        let mut rules = Vec::with_capacity(self.counts.len());
        for cached in self.files.values().flat_map(|file| &file.claims) {
            let Ok((_, Object::Rule(rule))) = &cached.claim.object else { continue };
            if cached.is_independent || resolved.next_if(|next| Arc::ptr_eq(next, rule)).is_some() {
                rules.push(Arc::clone(rule));
            }
        }

        rules
    }
}

impl CachedFile {
    fn parse(name: &str, text: &Arc<str>, lab: bool, load: PemLoader<'_>) -> Self {
        let pem_files = RefCell::new(Vec::new());
        let load_and_record = |name: &str| {
            let result = load(name);
            pem_files.borrow_mut().push((name.to_owned(), result.as_ref().cloned().map_err(ToString::to_string)));
            result
        };

        let mut collector = Collector::new(lab, &load_and_record);
        collector.add(SourceText { file: name, text });

        let mut summary = collector.collected;
        let claims = std::mem::take(&mut summary.claims).into_iter().map(CachedClaim::new).collect();
        Self { text: Arc::clone(text), pem_files: pem_files.take(), claims, summary }
    }

    fn is_current(&self, text: &Arc<str>, load: PemLoader<'_>) -> bool {
        (Arc::ptr_eq(&self.text, text) || self.text == *text)
            && self.pem_files.iter().all(|(name, last)| load(name).map_err(|error| error.to_string()) == *last)
    }
}

impl CachedClaim {
    fn new(claim: Claim) -> Self {
        let is_rule_without_references = matches!(&claim.object, Ok((_, Object::Rule(rule))) if !rule.has_references());
        Self { claim, is_rule_without_references, is_independent: false }
    }
}
