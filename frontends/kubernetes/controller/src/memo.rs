//! Caches the result of a computation for as long as its inputs are the same allocations.

use std::any::Any;
use std::sync::Arc;

/// An input. Keeping it alive prevents the reuse of its address.
pub(crate) type Input = Arc<dyn Any + Send + Sync>;

/// The last result of one computation.
#[derive(Default)]
pub(crate) struct Memo<T> {
    inputs: Option<Vec<Input>>,
    pub(crate) value: Arc<T>,
}

impl<T> Memo<T> {
    /// Replaces the value by `compute(previous value)` if `inputs` have changed.
    pub(crate) fn update(&mut self, inputs: Vec<Input>, compute: impl FnOnce(&Arc<T>) -> Arc<T>) -> &Arc<T> {
        let is_same = |last: &Vec<Input>| {
            last.len() == inputs.len() && last.iter().zip(&inputs).all(|(last, input)| Arc::ptr_eq(last, input))
        };
        if !self.inputs.as_ref().is_some_and(is_same) {
            self.value = compute(&self.value);
            self.inputs = Some(inputs);
        }

        &self.value
    }
}

pub(crate) fn input<T: Any + Send + Sync>(value: &Arc<T>) -> Input {
    Arc::clone(value) as Input
}

/// Returns `previous` if it equals `value`, so that the computations which depend on it are not repeated.
pub(crate) fn reuse<T: PartialEq>(previous: &Arc<T>, value: T) -> Arc<T> {
    if **previous == value { Arc::clone(previous) } else { Arc::new(value) }
}
