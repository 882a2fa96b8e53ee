//! Keeps the values of secrets out of a build's inputs, from where a `COPY` or an `ENV` would save them in the image.

use std::io::{self, Write};
use std::path::PathBuf;

use memchr::memmem;
use nova_local::secret::{self, SecretValue};
use nova_local_client::{Draft, MIN_DISTINCT_SECRET_LEN};
use zeroize::Zeroizing;

/// The secrets that a build must not see.
#[derive(Clone, Default)]
pub struct HiddenSecrets {
    /// The real paths that are left out of the context.
    pub(crate) files: Vec<PathBuf>,
    values: Vec<NamedValue>,
}

#[derive(Clone)]
struct NamedValue {
    variable: String,
    value: SecretValue,
}

/// A writer that fails before it completes the value of a secret.
pub(crate) struct SecretScanner<'a, W> {
    secrets: &'a HiddenSecrets,
    /// The end of the data so far, in which a value may have begun.
    recent: Zeroizing<Vec<u8>>,
    inner: W,
}

impl HiddenSecrets {
    /// Adds the files and values of the secrets of `draft`.
    pub fn add(&mut self, draft: &Draft) {
        self.files.extend(secret::files(&draft.workload).map(PathBuf::from));

        for (secret, (_, value)) in draft.workload.secrets.iter().zip(&draft.secrets) {
            if value.len() >= MIN_DISTINCT_SECRET_LEN {
                self.values.push(NamedValue { variable: secret.variable.clone(), value: value.clone() });
            }
        }
    }

    /// Returns the variable of a secret whose value is in `data`.
    pub(crate) fn find(&self, data: &[u8]) -> Option<&str> {
        let found = self.values.iter().find(|secret| memmem::find(data, &secret.value).is_some())?;
        Some(&found.variable)
    }

    pub(crate) fn scan<W>(&self, inner: W) -> SecretScanner<'_, W> {
        SecretScanner { secrets: self, recent: Zeroizing::default(), inner }
    }
}

impl<W: Write> Write for SecretScanner<'_, W> {
    fn write(&mut self, data: &[u8]) -> io::Result<usize> {
        self.recent.extend_from_slice(data);
        if let Some(variable) = self.secrets.find(&self.recent) {
            return Err(io::Error::other(format!("a file contains the value of the secret {variable}")));
        }

        let longest = self.secrets.values.iter().map(|secret| secret.value.len()).max().unwrap_or(0);
        let excess = self.recent.len().saturating_sub(longest);
        self.recent.drain(..excess);

        self.inner.write_all(data)?;
        Ok(data.len())
    }

    fn flush(&mut self) -> io::Result<()> {
        self.inner.flush()
    }
}

#[cfg(test)]
mod tests {
    use super::*;

    #[test]
    fn finds_value_across_writes() {
        let value = NamedValue { variable: "KEY".to_owned(), value: b"made-up-key".to_vec().into() };
        let secrets = HiddenSecrets { files: Vec::new(), values: vec![value] };

        let mut scanner = secrets.scan(Vec::new());
        scanner.write_all(b"A=1\nB=2\nKEY=made-").unwrap();
        scanner.write_all(b"up-key\n").unwrap_err();
        assert!(scanner.inner.ends_with(b"made-"));
    }
}
