//! Verified downloads from a Debian archive. See <https://wiki.debian.org/DebianRepository/Format>.

use std::fmt;
use std::io::{Seek, Write};
use std::process::{Command, Stdio};

use anyhow::{Context, bail, ensure};
use sha2::{Digest, Sha256};
use tempfile::NamedTempFile;

use super::deb;
use super::index::{self, ListedFile, SignedText};
use crate::arch::Arch;

const KEYRING_PACKAGE: &str = "debian-archive-keyring";
const KEYRING_PATH: &str = "usr/share/keyrings/debian-archive-keyring.pgp";

/// The base URL of an archive, which has the directories `dists` and `pool`.
#[derive(Clone)]
pub(super) struct Archive(String);

/// A directory in `dists`.
pub(super) struct Suite<'a> {
    pub(super) codename: &'a str,
    /// Fingerprint of the OpenPGP key or subkey that signs its `Release` file.
    pub(super) key: &'a str,
}

/// OpenPGP public keys from a mirror. Only those with a pinned fingerprint are trusted.
pub(super) struct Keyring(NamedTempFile);

impl Archive {
    pub(super) fn new(url: &str) -> Self {
        Self(url.trim_end_matches('/').to_owned())
    }

    /// Downloads Debian's keys, which other distributions do not have.
    pub(super) fn keyring(&self, suite: &Suite<'_>) -> anyhow::Result<Keyring> {
        let release = self.release(suite)?;
        let packages = self.packages(suite, Arch::HOST, &release.text)?;
        let package = index::find_packages(&packages, KEYRING_PACKAGE).next();
        let package = package.with_context(|| format!("the index lacks {KEYRING_PACKAGE}"))?;

        let keys = deb::read(&self.download(&package.file)?, KEYRING_PATH)?;
        Ok(Keyring(temporary_file(&keys)?))
    }

    /// Returns the text of the suite's `Packages` index. Fails unless the suite's key has signed it.
    pub(super) fn verified_packages(&self, suite: &Suite<'_>, arch: Arch, keyring: &Keyring) -> anyhow::Result<String> {
        let release = self.release(suite)?;
        keyring.verify(&release, suite.key)?;

        // The same key signs other suites.
        ensure!(index::field(&release.text, "Codename") == Some(suite.codename), "the index is for another suite");
        self.packages(suite, arch, &release.text)
    }

    /// Downloads a file and checks its digest.
    pub(super) fn download(&self, file: &ListedFile) -> anyhow::Result<Vec<u8>> {
        let bytes = self.get(&file.path).with_context(|| file.path.clone())?;
        let digest = format!("{:x}", Sha256::digest(&bytes));
        ensure!(digest == file.sha256, "{} has the wrong SHA-256 digest; try again, or use another mirror", file.path);
        Ok(bytes)
    }

    fn release(&self, suite: &Suite<'_>) -> anyhow::Result<SignedText> {
        let bytes = self.get(&format!("dists/{}/InRelease", suite.codename))?;
        SignedText::parse(&String::from_utf8_lossy(&bytes)).context("the index is not signed")
    }

    fn packages(&self, suite: &Suite<'_>, arch: Arch, release: &str) -> anyhow::Result<String> {
        let dir = format!("main/binary-{}", arch.debian_name());
        let sha256 = index::release_digest(release, &format!("{dir}/Packages.xz"));
        let sha256 = sha256.with_context(|| format!("the Release file lacks {dir}"))?;
        let file = |name: &str| ListedFile {
            path: format!("dists/{}/{dir}/{name}", suite.codename),
            sha256: sha256.to_owned(),
        };

        // A cache can be out of step under the plain name, but not every mirror has the other.
        let by_hash = self.download(&file(&format!("by-hash/SHA256/{sha256}")));
        let compressed = by_hash.or_else(|_| self.download(&file("Packages.xz")))?;
        Ok(String::from_utf8(deb::decompress(compressed.as_slice())?)?)
    }

    fn get(&self, path: &str) -> anyhow::Result<Vec<u8>> {
        // A URL may contain a password, so it is not an argument.
        let url = format!("{}/{path}", self.0);
        let mut config = tempfile::tempfile()?;
        writeln!(config, "url = {url:?}")?;
        config.rewind()?;

        let mut curl = Command::new("curl");
        curl.args(["--fail", "--silent", "--show-error", "--location", "--globoff"]);
        curl.args(["--connect-timeout", "15", "--speed-time", "60", "--config", "-"]);
        curl.stdin(config).stdout(Stdio::piped()).stderr(Stdio::piped());
        let mut child = curl.spawn().context("failed to run curl")?;

        // Before version 8.4, curl's own limit applies only to responses with a length.
        let body = deb::read_limited(child.stdout.take().context("curl has no stdout")?);
        let output = child.wait_with_output()?;
        if !output.status.success() {
            bail!("{}", String::from_utf8_lossy(&output.stderr).lines().next().unwrap_or("curl failed"));
        }
        Ok(body?)
    }
}

impl Keyring {
    fn verify(&self, signed: &SignedText, fingerprint: &str) -> anyhow::Result<()> {
        // gpgv gets a detached signature, so that it cannot disagree about which text is signed.
        let data = temporary_file(signed.text.as_bytes())?;
        let signature = temporary_file(signed.signature.as_bytes())?;

        let mut gpgv = Command::new("gpgv");
        gpgv.args(["--status-fd=1", "--keyring"]).args([self.0.path(), signature.path(), data.path()]);
        let output = gpgv.output().context("failed to run gpgv")?;

        // The exit status is of no use: any key in the file satisfies gpgv, and a second, unknown signer fails it.
        let expected = format!("[GNUPG:] VALIDSIG {fingerprint} ");
        let status = String::from_utf8_lossy(&output.stdout);
        ensure!(status.lines().any(|line| line.starts_with(&expected)), "the index is not signed by Debian's key");
        Ok(())
    }
}

impl fmt::Display for Archive {
    /// Omits the user name and password.
    fn fmt(&self, f: &mut fmt::Formatter<'_>) -> fmt::Result {
        f.write_str(self.0.rsplit('@').next().unwrap_or_default())
    }
}

fn temporary_file(contents: &[u8]) -> anyhow::Result<NamedTempFile> {
    let mut file = NamedTempFile::new()?;
    file.write_all(contents)?;
    Ok(file)
}
