//! The files of a build. Ignored files stay on the host, since a `RUN` step could read anything in the builder.

use std::fs::File;
use std::io::{self, BufReader, Read, Seek, Write};
use std::path::{Path, PathBuf};

use nova_archive::{EntryKind, Selection, Source};
use nova_daemon::files::{read_bounded, unless_missing};
use nova_images::flatten::clean;
use nova_local::home::Home;
use nova_local::shares::SharedPaths;
use nova_model::spec::MountSpec;
use nova_registry::unpack::decompress;

use crate::dockerfile::IgnoreRules;

const DEFAULT_DOCKERFILES: [&str; 2] = ["Dockerfile", "Containerfile"];
const IGNORE_FILES: [&str; 2] = [".dockerignore", ".containerignore"];
/// Bounds the memory for a Dockerfile or an ignore file.
const MAX_TEXT_BYTES: u64 = 1 << 20;
/// Bounds the time that a compressed or sparse archive can take.
const MAX_ARCHIVE_BYTES: u64 = 32 << 30;

/// The files that `COPY` and `ADD` can read.
pub enum BuildContext {
    /// A result of [`SharedPaths::resolve`].
    Directory(PathBuf),
    /// An untrusted tar archive, which may be compressed. Only the builder unpacks it.
    Archive(File),
}

/// The location of a Dockerfile.
pub enum Dockerfile {
    /// `Dockerfile` or `Containerfile` in the context.
    Default,
    /// A path relative to the context. It may lead out of a directory, but not out of an archive.
    Path(PathBuf),
    /// The text itself.
    Inline(String),
}

/// A Dockerfile or an ignore file that cannot be read.
#[derive(Debug, thiserror::Error)]
pub enum ContextError {
    #[error("the build context {dir:?} is not a directory; clone or unpack it first")]
    NotDirectory { dir: PathBuf },
    #[error("the Dockerfile {path:?} does not exist")]
    MissingDockerfile { path: PathBuf },
    #[error("the build context has no Dockerfile: create one, or name it with --file")]
    NoDockerfile,
    #[error("invalid .dockerignore: {cause}")]
    InvalidIgnoreFile { cause: regex::Error },
    #[error("failed to read {path:?}: {cause}")]
    Read { path: PathBuf, cause: io::Error },
}

impl BuildContext {
    pub(crate) fn read_dockerfile(
        &self,
        dockerfile: &Dockerfile,
        shared: &SharedPaths,
    ) -> Result<String, ContextError> {
        if let Self::Directory(dir) = self
            && !dir.is_dir()
        {
            return Err(ContextError::NotDirectory { dir: dir.clone() });
        }

        match dockerfile {
            Dockerfile::Inline(text) => Ok(text.clone()),
            Dockerfile::Path(path) => {
                self.read(path, shared)?.ok_or_else(|| ContextError::MissingDockerfile { path: path.clone() })
            }
            Dockerfile::Default => {
                let text = self.read_first(DEFAULT_DOCKERFILES.map(PathBuf::from), shared)?;
                text.ok_or(ContextError::NoDockerfile)
            }
        }
    }

    /// Returns the rules for a directory. The sender of an archive has already chosen its files.
    pub(crate) fn ignore_rules(
        &self,
        dockerfile: &Dockerfile,
        shared: &SharedPaths,
    ) -> Result<IgnoreRules, ContextError> {
        let own = match dockerfile {
            Dockerfile::Default => Some(Path::new(DEFAULT_DOCKERFILES[0])),
            Dockerfile::Path(path) => Some(path.as_path()),
            Dockerfile::Inline(_) => None,
        };
        let own = own.map(|path| path.with_added_extension("dockerignore"));

        let text = match self {
            Self::Directory(_) => self.read_first(own.into_iter().chain(IGNORE_FILES.map(PathBuf::from)), shared)?,
            Self::Archive(_) => None,
        };
        IgnoreRules::parse(&text.unwrap_or_default()).map_err(|cause| ContextError::InvalidIgnoreFile { cause })
    }

    /// Writes an archive without the ignored files, the state directory and the real paths `hidden`.
    pub(crate) fn pack(
        &self,
        home: &Home,
        rules: &IgnoreRules,
        hidden: &[&Path],
        output: &mut dyn Write,
    ) -> io::Result<()> {
        let dir = match self {
            Self::Directory(dir) => dir,
            Self::Archive(file) => return read_archive(file, |tar| io::copy(tar, output)).map(drop),
        };

        let source = Source { path: dir, name: Path::new("."), excluded: Some(home.dir()) };
        let hidden: Vec<_> = hidden.iter().flat_map(|path| path.strip_prefix(dir)).collect();
        nova_archive::pack_filtered(&source, &|path| select(path, rules, &hidden), output)
    }

    fn read_first(
        &self,
        paths: impl IntoIterator<Item = PathBuf>,
        shared: &SharedPaths,
    ) -> Result<Option<String>, ContextError> {
        paths.into_iter().find_map(|path| self.read(&path, shared).transpose()).transpose()
    }

    fn read(&self, path: &Path, shared: &SharedPaths) -> Result<Option<String>, ContextError> {
        let bytes = match self {
            Self::Directory(dir) => unless_missing(read_file(dir, path, shared)),
            Self::Archive(file) => read_archive(file, |tar| read_member(tar, &clean(path))),
        };

        let bytes = bytes.map_err(|cause| ContextError::Read { path: path.to_owned(), cause })?;
        Ok(bytes.map(|bytes| String::from_utf8_lossy(&bytes).into_owned()))
    }
}

fn select(path: &Path, rules: &IgnoreRules, hidden: &[&Path]) -> Selection {
    let name = path.to_string_lossy();
    if hidden.contains(&path) {
        Selection::Exclude
    } else if !rules.excludes(&name) {
        Selection::Include
    } else if rules.may_include_below(&name) {
        Selection::Search
    } else {
        Selection::Exclude
    }
}

fn read_file(dir: &Path, path: &Path, shared: &SharedPaths) -> io::Result<Vec<u8>> {
    // As for a mounted directory, a symlink in the context must not lead to another file of the host.
    let mount = MountSpec { host_path: Some(dir.display().to_string()), ..MountSpec::default() };
    let file = shared.clone().with_mounts([&mount]).open(&dir.join(path))?;
    Ok(read_bounded(file, MAX_TEXT_BYTES)?)
}

fn read_archive<T>(mut file: &File, consume: impl FnOnce(&mut dyn Read) -> io::Result<T>) -> io::Result<T> {
    file.rewind()?;
    decompress(file, |tar| consume(&mut BufReader::new(tar.take(MAX_ARCHIVE_BYTES))))
}

/// Returns the last member of this name, which is the one that an extraction leaves.
fn read_member(tar: &mut dyn Read, path: &Path) -> io::Result<Option<Vec<u8>>> {
    let mut found = None;
    let mut remaining = MAX_ARCHIVE_BYTES;

    nova_archive::for_each_entry(tar, Path::new("."), |entry, contents| {
        remaining = remaining.checked_sub(entry.size()).ok_or_else(|| io::Error::other("the archive is too large"))?;
        match entry.kind {
            _ if entry.path != path => _ = io::copy(contents, &mut io::sink())?,
            EntryKind::File(_) => found = Some(read_bounded(contents, MAX_TEXT_BYTES)?),
            _ => return Err(io::Error::other("not a regular file; if it is a link, name its target")),
        }
        Ok(())
    })?;

    Ok(found)
}

#[cfg(test)]
mod tests {
    use std::fs;

    use super::*;

    #[test]
    fn ignored_files_stay_on_host() {
        let dir = tempfile::tempdir().unwrap();
        let root = dir.path().canonicalize().unwrap();
        let home = Home::at(&root.join("home")).unwrap();

        fs::create_dir(root.join("data")).unwrap();
        for name in [".dockerignore", ".env", "app", "token", "data/keep", "data/private"] {
            fs::write(root.join(name), ".*\ndata\n!data/keep").unwrap();
        }

        let context = BuildContext::Directory(root.clone());
        let rules = context.ignore_rules(&Dockerfile::Default, &SharedPaths::default()).unwrap();
        let mut packed = Vec::new();
        context.pack(&home, &rules, &[&root.join("token")], &mut packed).unwrap();

        let mut archive = tar::Archive::new(packed.as_slice());
        let names: Vec<_> = archive.entries().unwrap().map(|it| it.unwrap().path().unwrap().into_owned()).collect();
        assert_eq!(names, [".", "app", "data/keep"].map(PathBuf::from));
    }
}
