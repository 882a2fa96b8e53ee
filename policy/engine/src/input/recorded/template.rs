//! Hashes inputs that differ only in their path, without serializing each of them.

use std::sync::Arc;

use aws_lc_rs::digest::{Context, SHA256};

use super::{CachedHash, InputHash};
use crate::input::Input;

/// A request's input whose path can be replaced cheaply.
pub struct InputTemplate {
    input: Arc<Input>,
    /// The SHA-256 state after the JSON that precedes the path, which is most of it.
    before_path: Context,
    after_path: Box<[u8]>,
}

impl InputTemplate {
    /// Creates a template with all fields of `input` but its path.
    pub fn new(input: Arc<Input>) -> Self {
        // A search for the field's name could find a label or a claim instead.
        let empty = json_with_path(&input, "");
        let root = json_with_path(&input, "/");
        let offset = empty.iter().zip(&root).take_while(|(left, right)| left == right).count();

        let mut before_path = Context::new(&SHA256);
        before_path.update(&empty[..offset]);
        Self { input, before_path, after_path: empty[offset..].into() }
    }

    /// Returns the template's input with the path of `request`.
    pub fn with_path_of(&self, request: &Input) -> Input {
        let mut fields = self.input.0.clone();
        fields.path.clone_from(&request.0.path);

        match request.path() {
            Some(path) if fields.readings == request.0.readings => fields.hash = CachedHash(self.hash(path).into()),
            _ => fields.readings.clone_from(&request.0.readings),
        }

        Input(fields)
    }

    fn hash(&self, path: &str) -> InputHash {
        let mut context = self.before_path.clone();
        // A canonical path has no quote, backslash or control character, so JSON escapes none of it.
        context.update(path.as_bytes());
        context.update(&self.after_path);
        InputHash::truncate(&context.finish())
    }
}

fn json_with_path(input: &Input, path: &str) -> Vec<u8> {
    let input = input.clone().modify(|fields| fields.path = Some(path.into()));

    let mut json = Vec::new();
    input.write_json(&mut json);
    json
}
