//! The third-party code in a release: its licence notices and the software bill of materials (SBOM).

use std::collections::{BTreeMap, BTreeSet};
use std::fmt::Write;
use std::fs;
use std::path::{Path, PathBuf};
use std::process::Command;

use anyhow::Context;
use serde_json::{Value, json};

use super::{NAME, VERSION, images};
use crate::arch::Arch;
use crate::tools::kernel;
use crate::tools::pinned::{BUNDLED, SYFT};
use crate::{layout, paths, report};

const NOTICE_PREFIXES: [&str; 5] = ["COPYING", "COPYRIGHT", "LICENCE", "LICENSE", "NOTICE"];

/// The crates that are compiled into the released programs.
pub(super) struct Inventory(Vec<Project>);

/// A Cargo project with a lock file.
struct Project {
    name: &'static str,
    dir: PathBuf,
    /// SPDX licence expressions, by `NAME-VERSION`. Build and test dependencies are not included.
    crates: BTreeMap<String, String>,
}

impl Inventory {
    pub(super) fn read() -> anyhow::Result<Self> {
        let packages = layout::Contents::Platform.packages().into_iter().chain(images::packages());
        let args: Vec<_> = packages.flat_map(|package| ["--package", package]).chain([layout::WASM]).collect();
        let mut projects = vec![Project::read(NAME, paths::root(), &args)?];
        for tool in BUNDLED {
            projects.push(Project::read(tool.name, tool.crate_source()?, &[])?);
        }

        Ok(Self(projects))
    }

    /// Returns the text of the `THIRD-PARTY` file.
    pub(super) fn notices(&self) -> anyhow::Result<String> {
        let mut text = String::from("nova-runtime includes the following Rust crates, from https://crates.io.\n\n");
        let mut notices = BTreeMap::<String, BTreeSet<&str>>::new();
        for (id, licence) in self.0.iter().flat_map(|project| &project.crates).collect::<BTreeMap<_, _>>() {
            // The workspace's own crates are not in the registry.
            let Some(dir) = paths::source_dir(id) else { continue };
            writeln!(text, "{id}: {licence}")?;
            for path in layout::files(&dir)?.iter().filter(|path| is_notice(path)) {
                notices.entry(String::from_utf8_lossy(&fs::read(dir.join(path))?).into()).or_default().insert(id);
            }
        }

        for (notice, crates) in notices {
            write!(text, "\n==== {}\n\n{notice}", Vec::from_iter(crates).join(", "))?;
        }

        let kernel = kernel::install(Arch::HOST)?;
        let kernel_package = format!("linux-image-{}", kernel.release);
        for (root, package, part) in [
            (&*kernel.root, &*kernel_package, "The guest kernel"),
            (Path::new("/"), "libc6", "The C library in static programs"),
        ] {
            let path = root.join("usr/share/doc").join(package).join("copyright");
            let notice = fs::read_to_string(&path).with_context(|| format!("failed to read {}", path.display()))?;
            write!(text, "\n==== {part}\n\nUnmodified, from the Debian package {package}.\n")?;
            write!(text, "Its source is at https://snapshot.debian.org/binary/{package}/.\n\n{notice}")?;
        }

        Ok(text)
    }

    /// Writes a CycloneDX document. Syft scans the lock files, reduced to the released crates.
    pub(super) fn write_sbom(&self, work_dir: &Path, output: &Path) -> anyhow::Result<()> {
        for project in &self.0 {
            let mut lock: toml::Table = fs::read_to_string(project.dir.join("Cargo.lock"))?.parse()?;
            let packages = lock.get_mut("package").and_then(toml::Value::as_array_mut).context("empty Cargo.lock")?;
            packages.retain(|package| {
                let field = |key| package.get(key).and_then(toml::Value::as_str).unwrap_or_default();
                project.crates.contains_key(&format!("{}-{}", field("name"), field("version")))
            });

            fs::create_dir_all(work_dir.join(project.name))?;
            fs::write(work_dir.join(project.name).join("Cargo.lock"), toml::to_string(&lock)?)?;
        }

        let mut syft = Command::new(SYFT.program()?);
        syft.args(["scan", "dir:.", "--source-name", NAME, "--source-version", VERSION, "--output", "cyclonedx-json"]);
        syft.env("SYFT_CHECK_FOR_APP_UPDATE", "false").env("SYFT_FILE_METADATA_SELECTION", "none");
        let mut sbom: Value = serde_json::from_str(&report::quiet(syft.current_dir(work_dir))?)?;

        let components = sbom["components"].as_array_mut().context("Syft found no components")?;
        components.push(kernel_component(&kernel::install(Arch::HOST)?.release));
        Ok(fs::write(output, sbom.to_string())?)
    }
}

/// Describes the guest kernel as Syft would. Syft itself does not recognize arm64 kernels.
fn kernel_component(release: &str) -> Value {
    let purl = format!("pkg:generic/linux-kernel@{}", release.replace('+', "%2B"));
    let cpe = format!("cpe:2.3:o:linux:linux_kernel:{}:*:*:*:*:*:*:*", release.replace('+', "\\+"));
    json!({"bom-ref": purl, "type": "library", "name": "linux-kernel", "version": release, "cpe": cpe, "purl": purl})
}

impl Project {
    fn read(name: &'static str, dir: PathBuf, args: &[&str]) -> anyhow::Result<Self> {
        let mut cargo = paths::cargo();
        cargo.args(["tree", "--locked", "--edges=normal,no-proc-macro", "--prefix=none", "--format={p}|{l}|"]);
        let tree = report::quiet(cargo.args(args).arg("--manifest-path").arg(dir.join("Cargo.toml")))?;

        let parse = |line: &str| {
            let (package, rest) = line.split_once('|')?;
            let (name, version) = package.split_once(" v")?;
            Some((format!("{name}-{}", version.split(' ').next()?), rest.split('|').next()?.to_owned()))
        };
        Ok(Self { name, dir, crates: tree.lines().filter_map(parse).collect() })
    }
}

fn is_notice(path: &Path) -> bool {
    let name = path.file_name().unwrap_or_default().to_string_lossy().to_uppercase();
    NOTICE_PREFIXES.iter().any(|prefix| name.starts_with(prefix)) && !name.ends_with(".RS")
}
