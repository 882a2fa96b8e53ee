//! `cargo xtask dist --merge`: combines the release files of several architectures.

use std::fs;
use std::path::{Path, PathBuf};

use anyhow::{Context, bail, ensure};

use super::{CHECKSUMS, VERSION, checksums, image_archive, images, platform_name, write_checksums};
use crate::arch::Arch;
use crate::layout;

/// The output of `cargo xtask dist` on one architecture.
struct Release<'a> {
    dir: &'a Path,
    arch: Arch,
}

/// Replaces the contents of `output`, which may be one of `dirs`, with their combined files.
pub(super) fn merge(dirs: &[PathBuf], output: &Path) -> anyhow::Result<()> {
    let releases = open_all(dirs)?;
    fs::create_dir_all(output)?;
    let work = tempfile::tempdir_in(output.parent().unwrap_or(output))?;
    let merged = work.path().join("dist");
    fs::create_dir(&merged)?;

    for release in &releases {
        release.copy_packages(&merged)?;
    }
    for name in images::names() {
        let archives: Vec<_> = releases.iter().map(|it| it.dir.join(image_archive(name, it.arch))).collect();
        images::merge(&archives, &merged.join(format!("{name}.tar")))?;
    }
    write_checksums(&merged)?;

    fs::remove_dir_all(output)?;
    Ok(fs::rename(merged, output)?)
}

/// Sorts the releases, so that the images' digests do not depend on the order of `dirs`.
fn open_all(dirs: &[PathBuf]) -> anyhow::Result<Vec<Release<'_>>> {
    let mut releases = Vec::<Release<'_>>::new();
    for dir in dirs {
        let release = Release::open(dir).with_context(|| format!("failed to merge {}", dir.display()))?;
        if releases.iter().any(|other| other.arch == release.arch) {
            bail!("two directories are for {}: pass one for each architecture", release.arch.name());
        }
        releases.push(release);
    }

    releases.sort_by_key(|release| release.arch.debian_name());
    Ok(releases)
}

impl<'a> Release<'a> {
    fn open(dir: &'a Path) -> anyhow::Result<Self> {
        let has_tarball = |arch: &Arch| dir.join(format!("{}.tar.gz", platform_name(*arch))).exists();
        let found: Vec<_> = [Arch::X86_64, Arch::Aarch64].into_iter().filter(has_tarball).collect();
        let [arch] = found[..] else {
            bail!("expected version {VERSION} for one architecture, from `cargo xtask dist`");
        };

        let expected = fs::read_to_string(dir.join(CHECKSUMS)).unwrap_or_default();
        ensure!(checksums(dir)? == expected, "the files do not match {CHECKSUMS}: copy or build them again");
        Ok(Self { dir, arch })
    }

    /// Copies everything but the images. The charts of all architectures have the same name and the same files.
    fn copy_packages(&self, output: &Path) -> anyhow::Result<()> {
        for file in layout::files(self.dir)? {
            let is_image = images::names().any(|name| file == Path::new(&image_archive(name, self.arch)));
            if !is_image {
                fs::copy(self.dir.join(&file), output.join(&file))?;
            }
        }
        Ok(())
    }
}

#[cfg(test)]
mod tests {
    use serde_json::Value;

    use super::*;

    fn write_release(parent: &Path, arch: Arch) -> anyhow::Result<PathBuf> {
        let dir = parent.join(arch.name());
        fs::create_dir(&dir)?;
        fs::write(dir.join(format!("{}.tar.gz", platform_name(arch))), arch.name())?;
        fs::write(dir.join("chart.tgz"), "chart")?;

        for name in images::names() {
            images::write_empty(arch, &dir.join(image_archive(name, arch)))?;
        }
        write_checksums(&dir)?;
        Ok(dir)
    }

    #[test]
    fn one_index_lists_both_architectures() -> anyhow::Result<()> {
        let root = tempfile::tempdir()?;
        let dirs = [write_release(root.path(), Arch::Aarch64)?, write_release(root.path(), Arch::X86_64)?];
        let output = &dirs[0];
        merge(&dirs, output)?;

        let sums = fs::read_to_string(output.join(CHECKSUMS))?;
        assert_eq!(sums.lines().count(), 3 + images::names().count(), "{sums}");

        tar::Archive::new(fs::File::open(output.join("nova-node.tar"))?).unpack(root.path())?;
        let read = |path: &str| anyhow::Ok(serde_json::from_slice::<Value>(&fs::read(root.path().join(path))?)?);
        let blob = |entry: &Value| read(&format!("blobs/{}", entry["digest"].as_str().unwrap_or("").replace(':', "/")));
        let index = blob(&read("index.json")?["manifests"][0])?;

        for (position, arch) in ["amd64", "arm64"].into_iter().enumerate() {
            let entry = &index["manifests"][position];
            assert_eq!(entry["platform"]["architecture"], arch);
            assert_eq!(blob(&blob(entry)?["config"])?["architecture"], arch);
        }
        Ok(())
    }

    #[test]
    fn bad_input_keeps_output() -> anyhow::Result<()> {
        let root = tempfile::tempdir()?;
        let intact = write_release(root.path(), Arch::X86_64)?;
        let damaged = write_release(root.path(), Arch::Aarch64)?;
        fs::write(damaged.join("chart.tgz"), "")?;

        for (other, expected) in [(&*damaged, "do not match"), (&intact, "two directories"), (root.path(), VERSION)] {
            let error = merge(&[intact.clone(), other.to_owned()], &intact).err().context(expected)?;
            assert!(format!("{error:#}").contains(expected), "{error:#}");
        }
        Release::open(&intact).map(drop)
    }
}
