//! Decompresses and flattens layers in a jail, so that a defect in a parser does not give away the user's account.
//!
//! ```text
//! blob --> [decompress] --> check the diff ID --> staging --> [flatten] --> [mksquashfs] --> store
//! ```
//!
//! Each step in brackets has a jail of its own. The first two are [jobs](Job) of the hidden command `nova unpack`.
//! They can write only to a pipe, so this process still checks every digest, and the floor of free space for what it
//! writes. It does trust the second job to report the size of the unpacked image.

mod job;
mod process;

use std::io::{self, BufRead, BufReader, Cursor, ErrorKind, Read};
use std::path::Path;
use std::process::Stdio;
use std::thread;

use nova_images::space::Footprint;

pub(crate) use self::job::{BUFFER_BYTES, layer_path};
pub use self::job::{Compression, EXIT_INVALID, Job, JobError, SUBCOMMAND};
use self::process::JailedJob;
pub(crate) use self::process::jailed_tools;

/// Bounds the line that precedes a flattened archive.
const MAX_FOOTPRINT_BYTES: u64 = 256;

/// The root file system of an image.
pub(crate) struct Flattened {
    pub(crate) footprint: Footprint,
    /// A tar archive, which ends with an error if a layer turns out to be invalid.
    pub(crate) archive: Box<dyn Read>,
}

/// Passes the decompressed contents of `input` to `consume`. Data that is neither gzip nor zstd is passed unchanged,
/// and needs no jail.
///
/// # Errors
/// A damaged stream ends with [`ErrorKind::InvalidData`].
pub fn decompress<T>(
    mut input: impl Read + Send,
    consume: impl FnOnce(&mut dyn Read) -> io::Result<T>,
) -> io::Result<T> {
    let mut magic = Vec::new();
    input.by_ref().take(4).read_to_end(&mut magic)?;
    let compression = Compression::detect(&magic);

    let mut input = BufReader::with_capacity(BUFFER_BYTES, Cursor::new(magic).chain(input));
    let Some(compression) = compression else { return consume(&mut input) };

    // With the file's own descriptor, the job could change the mode of a cached layer.
    let (reader, mut writer) = io::pipe()?;
    let mut job = JailedJob::spawn(&Job::Decompress(compression), reader.into())?;

    thread::scope(|scope| {
        let feeder = scope.spawn(move || io::copy(&mut input, &mut writer));
        let consumed = consume(&mut job);
        drop(job);

        // Each side fails when the other does. Report the cause.
        match feeder.join().unwrap_or_else(|panic| std::panic::resume_unwind(panic)) {
            Err(error) if error.kind() != ErrorKind::BrokenPipe => Err(error),
            _ => consumed,
        }
    })
}

/// Merges `count` verified and uncompressed layers. The job sees all of `dir`, which must hold nothing else.
pub(crate) fn flatten(dir: &Path, count: usize) -> io::Result<Flattened> {
    let job = JailedJob::spawn(&Job::Flatten { dir: dir.to_owned(), count }, Stdio::null())?;
    let mut output = BufReader::with_capacity(BUFFER_BYTES, job);

    let mut line = Vec::new();
    output.by_ref().take(MAX_FOOTPRINT_BYTES).read_until(b'\n', &mut line)?;
    Ok(Flattened { footprint: serde_json::from_slice(&line)?, archive: Box::new(output) })
}
