//! Reads deb(5) packages without dpkg.

use std::io::{self, Read, Seek};
use std::path::Path;
use std::process::{Command, Stdio};

use anyhow::{Context, bail, ensure};

/// Limit on downloaded or decompressed data, some of which is not verified. The largest index has 60 MB.
const MAX_BYTES: u64 = 512 << 20;

/// Unpacks the files of a verified package into `dir`.
pub(super) fn unpack(package: &[u8], dir: &Path) -> anyhow::Result<()> {
    let data = data_archive(package)?;
    tar::Archive::new(data.as_slice()).unpack(dir).with_context(|| format!("failed to write to {}", dir.display()))
}

/// Returns one file of a package.
pub(super) fn read(package: &[u8], path: &str) -> anyhow::Result<Vec<u8>> {
    let data = data_archive(package)?;
    for entry in tar::Archive::new(data.as_slice()).entries()? {
        let entry = entry?;
        if entry.path()?.ends_with(path) {
            return Ok(read_limited(entry)?);
        }
    }

    bail!("the package lacks {path}")
}

/// Decompresses xz data.
pub(super) fn decompress(mut compressed: impl Read) -> anyhow::Result<Vec<u8>> {
    let mut input = tempfile::tempfile()?;
    io::copy(&mut compressed, &mut input)?;
    input.rewind()?;

    let mut xz = Command::new("xz");
    xz.arg("--decompress").stdin(input).stdout(Stdio::piped()).stderr(Stdio::null());
    let mut child = xz.spawn().context("failed to run xz")?;

    let output = read_limited(child.stdout.take().context("xz has no stdout")?);
    ensure!(child.wait()?.success(), "the download is not valid xz data, or is too large");
    Ok(output?)
}

fn data_archive(package: &[u8]) -> anyhow::Result<Vec<u8>> {
    let mut members = ar::Archive::new(package);
    while let Some(member) = members.next_entry() {
        let member = member.context("the download is not a Debian package")?;
        if member.header().identifier() == b"data.tar.xz" {
            return decompress(member);
        }
    }

    bail!("the package lacks data.tar.xz")
}

/// Reads up to the limit, and closes the reader.
pub(super) fn read_limited(reader: impl Read) -> io::Result<Vec<u8>> {
    let mut bytes = Vec::new();
    reader.take(MAX_BYTES).read_to_end(&mut bytes)?;
    Ok(bytes)
}
