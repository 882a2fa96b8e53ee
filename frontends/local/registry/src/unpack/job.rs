//! The code that runs inside the jail.

use std::fs::File;
use std::io::{self, BufReader, BufWriter, Read, Write};
use std::path::{Path, PathBuf};
use std::str::FromStr;

use flate2::bufread::MultiGzDecoder;
use nova_images::flatten::Tree;
use serde::{Deserialize, Serialize};

/// The hidden subcommand of `nova` that runs the [`Job`] in its only argument.
pub const SUBCOMMAND: &str = "unpack";
/// The exit code after a [`JobError`], whose message is then on stderr. It is `EX_DATAERR`, and differs from the codes
/// of a jail that cannot be set up.
pub const EXIT_INVALID: u8 = 65;
/// The capacity of a pipe.
pub(crate) const BUFFER_BYTES: usize = 1 << 16;

/// The work of one jailed process. Its text form is JSON.
#[derive(Debug, Clone, Serialize, Deserialize)]
#[serde(rename_all = "snake_case")]
pub enum Job {
    /// Decompresses the input.
    Decompress(Compression),
    /// Merges the layers in `dir`. The output is their footprint as a line of JSON, and then a tar archive.
    Flatten { dir: PathBuf, count: usize },
}

/// The compression of a layer or an archive.
#[derive(Debug, Clone, Copy, Serialize, Deserialize)]
#[serde(rename_all = "snake_case")]
pub enum Compression {
    /// RFC 1952.
    Gzip,
    /// RFC 8878.
    Zstd,
}

/// A failed job.
#[derive(Debug, thiserror::Error)]
pub enum JobError {
    #[error("layer {number} is invalid: {cause}")]
    InvalidLayer { number: usize, cause: io::Error },
    #[error(transparent)]
    Io(#[from] io::Error),
}

impl Job {
    /// Does the work in this process, which must be the jailed one.
    pub fn run(&self, input: impl Read, output: impl Write) -> Result<(), JobError> {
        let mut output = BufWriter::with_capacity(BUFFER_BYTES, output);
        match self {
            Self::Decompress(compression) => compression.decode(input, &mut output)?,
            Self::Flatten { dir, count } => flatten(dir, *count, &mut output)?,
        }

        Ok(output.flush()?)
    }
}

impl Compression {
    /// Recognizes the first four bytes of a stream, since media types are often wrong.
    pub(super) fn detect(magic: &[u8]) -> Option<Self> {
        match magic {
            [0x1f, 0x8b, ..] => Some(Self::Gzip),
            [0x28, 0xb5, 0x2f, 0xfd] => Some(Self::Zstd),
            _ => None,
        }
    }

    fn decode(self, input: impl Read, output: &mut impl Write) -> io::Result<()> {
        let input = BufReader::with_capacity(BUFFER_BYTES, input);
        match self {
            // eStargz layers have many members.
            Self::Gzip => io::copy(&mut MultiGzDecoder::new(input), output)?,
            Self::Zstd => io::copy(&mut zstd::Decoder::with_buffer(input)?, output)?,
        };
        Ok(())
    }
}

/// Returns the file from which [`Job::Flatten`] reads a layer. The lowest has the index 0.
pub(crate) fn layer_path(dir: &Path, index: usize) -> PathBuf {
    dir.join(format!("{index}.tar"))
}

fn flatten(dir: &Path, count: usize, output: &mut impl Write) -> Result<(), JobError> {
    let mut tree = Tree::new();
    for index in 0..count {
        let layer = File::open(layer_path(dir, index))?;
        tree.apply(layer).map_err(|cause| JobError::InvalidLayer { number: index + 1, cause })?;
    }

    writeln!(output, "{}", serde_json::json!(tree.footprint()))?;
    Ok(tree.write(output)?)
}

impl FromStr for Job {
    type Err = serde_json::Error;

    fn from_str(json: &str) -> serde_json::Result<Self> {
        serde_json::from_str(json)
    }
}
