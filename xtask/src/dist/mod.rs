//! `cargo xtask dist`: builds the files of a release.

mod deb;
pub(crate) mod images;
mod merge;
mod oci;
mod pgo;
pub(crate) mod smoke;
mod third_party;

use std::fmt::Write;
use std::fs::{self, File};
use std::path::{Path, PathBuf};
use std::process::{Command, ExitCode};

use anyhow::{Context, bail};
use nix::sys::stat::{Mode, umask};
use sha2::{Digest, Sha256};

use self::pgo::OptimizedSupervisors;
use self::third_party::Inventory;
use crate::arch::Arch;
use crate::layout::{Contents, Engines};
use crate::lint::{self, Verdict};
use crate::tools::ToolSet;
use crate::tools::pinned::HELM;
use crate::{layout, paths, report, setup};

const NAME: &str = "nova-runtime";
const VERSION: &str = env!("CARGO_PKG_VERSION");
const RELEASE_TAG: &str = concat!("v", env!("CARGO_PKG_VERSION"));
const CHECKSUMS: &str = "SHA256SUMS";

/// Arguments of `cargo xtask dist`.
#[derive(clap::Args)]
pub(crate) struct Args {
    /// Fail unless TAG names this version and the advisories can be checked
    #[arg(long, value_name = "TAG", value_parser = [RELEASE_TAG])]
    release: Option<String>,
    /// Cargo profile of the programs
    #[arg(long, default_value = "production")]
    profile: String,
    /// Package the programs that are already built
    #[arg(long)]
    no_build: bool,
    /// Build the supervisor with profile-guided optimization
    #[arg(long, conflicts_with = "no_build")]
    pgo: bool,
    /// Combine the release files of several architectures, and build nothing
    #[arg(long, value_name = "DIR", num_args = 1.., conflicts_with_all = ["profile", "no_build", "pgo"])]
    merge: Vec<PathBuf>,
    /// Print the result as JSON
    #[arg(long)]
    json: bool,
}

/// The origin of the programs in the release files.
pub(crate) enum Programs {
    AlreadyBuilt,
    Build,
    /// Build them, and then replace the supervisors.
    BuildWith(OptimizedSupervisors),
}

impl Programs {
    fn prepare(&self, profile: &str, build: impl FnOnce(&str) -> anyhow::Result<()>) -> anyhow::Result<()> {
        match self {
            Self::AlreadyBuilt => Ok(()),
            Self::Build => build(profile),
            Self::BuildWith(supervisors) => {
                build(profile)?;
                supervisors.install(profile)
            }
        }
    }
}

pub(crate) fn run(args: &Args) -> anyhow::Result<ExitCode> {
    let dir = paths::target_dir()?.join("dist");
    if !args.merge.is_empty() {
        report::step("merging the release files", || merge::merge(&args.merge, &dir))?;
        return print_result(args, &dir, "not run: each architecture's build checks them");
    }

    setup::install(&[ToolSet::Microvm, ToolSet::Nova, ToolSet::Dist])?;
    let advisories = match lint::advisories().context("the advisory check failed")? {
        Verdict::Passed => "passed".to_owned(),
        Verdict::NotRun(reason) if args.release.is_some() => bail!("a release needs the advisory check: {reason}"),
        Verdict::NotRun(reason) => format!("not run: {reason}"),
    };

    let programs = if args.pgo {
        Programs::BuildWith(OptimizedSupervisors::build(&args.profile)?)
    } else if args.no_build {
        Programs::AlreadyBuilt
    } else {
        Programs::Build
    };

    package(&args.profile, &programs, &dir)?;
    print_result(args, &dir, &advisories)
}

fn print_result(args: &Args, dir: &Path, advisories: &str) -> anyhow::Result<ExitCode> {
    let files = layout::files(dir)?;
    if args.json {
        println!("{}", serde_json::json!({"directory": dir, "files": files, "advisories": advisories}));
    } else {
        println!("{}", dir.display());
        files.iter().for_each(|file| println!("  {}", file.display()));
        println!("advisories: {advisories}");
    }

    Ok(ExitCode::SUCCESS)
}

/// Replaces the contents of `output` with the release files.
pub(crate) fn package(profile: &str, programs: &Programs, output: &Path) -> anyhow::Result<()> {
    umask(Mode::from_bits_truncate(0o022));
    let work = paths::work_dir("dist")?;
    for dir in [output, &work] {
        if dir.exists() {
            fs::remove_dir_all(dir)?;
        }
        fs::create_dir_all(dir)?;
    }

    // The two builds have different features and some programs in common, so each is packed before the next.
    programs.prepare(profile, images::build)?;
    images::pack(profile, VERSION, output)?;
    for name in images::names() {
        fs::rename(output.join(format!("{name}.tar")), output.join(image_archive(name, Arch::HOST)))?;
    }
    programs.prepare(profile, |profile| layout::build(Contents::Platform, Engines::RegoAndWasm, profile))?;

    let programs =
        report::step("stripping the programs", || strip(&layout::programs(Contents::Platform, profile)?, &work))?;
    let inventory = report::step("listing third-party code", Inventory::read)?;
    let sbom = output.join(format!("{}.cdx.json", platform_name(Arch::HOST)));
    let notices = inventory.notices()?;
    report::step("writing the SBOM", || inventory.write_sbom(&work.join("sbom"), &sbom))?;

    let install = |root: &Path, prefix: &str| {
        layout::install(Contents::Platform, &programs, root, Path::new(prefix))?;
        anyhow::Ok(fs::write(root.join(layout::DOC_DIR).join("THIRD-PARTY"), &notices)?)
    };

    // Debug programs are large, and are packaged only for tests.
    let is_fast = profile == "dev";
    report::step("packing the tarball", || {
        let name = platform_name(Arch::HOST);
        install(&work.join(&name), "/usr/local")?;
        let mut tar = Command::new("tar");
        tar.args(["--create", "--sort=name", "--owner=0", "--group=0", "--numeric-owner", "--use-compress-program"]);
        tar.arg(if is_fast { "gzip -1" } else { "gzip -9" }).arg("--file").arg(output.join(format!("{name}.tar.gz")));
        report::quiet(tar.arg(name).current_dir(&work))
    })?;

    report::step("packing the Debian package", || {
        install(&work.join("deb/usr"), "/usr")?;
        deb::pack(&work.join("deb"), is_fast, output)
    })?;

    let mut helm = Command::new(HELM.program()?);
    helm.args(["package", "--version", VERSION, "--app-version", VERSION, "--destination"]).arg(output);
    report::command("packing the chart", helm.arg(paths::root().join("deploy/helm/nova")))?;
    write_checksums(output)?;
    Ok(fs::remove_dir_all(work)?)
}

/// Installs the programs that are already built as the tarball would, and returns the directory.
pub(crate) fn unpacked(profile: &str) -> anyhow::Result<PathBuf> {
    umask(Mode::from_bits_truncate(0o022));
    let work = paths::work_dir("unpacked")?;
    let root = work.join("root");
    if root.exists() {
        fs::remove_dir_all(&root)?;
    }

    let programs = strip(&layout::programs(Contents::Platform, profile)?, &work)?;
    layout::install(Contents::Platform, &programs, &root, Path::new("/usr/local"))?;
    Ok(root)
}

/// Writes stripped copies into `dir`, and returns their paths.
fn strip(programs: &[PathBuf], dir: &Path) -> anyhow::Result<Vec<PathBuf>> {
    let strip = |program: &PathBuf| {
        let stripped = dir.join(program.file_name().unwrap_or_default());
        images::strip(program, &stripped)?;
        if layout::GUEST_PROGRAMS.iter().any(|name| program.ends_with(name)) {
            images::ensure_static(program)?;
        }
        Ok(stripped)
    };
    programs.iter().map(strip).collect()
}

/// Returns the name of the tarball and of the SBOM, without an extension.
fn platform_name(arch: Arch) -> String {
    format!("{NAME}-{VERSION}-linux-{}", arch.name())
}

/// Returns the file name of an image for one architecture.
fn image_archive(image: &str, arch: Arch) -> String {
    format!("{image}-{}.tar", arch.debian_name())
}

fn write_checksums(dir: &Path) -> anyhow::Result<()> {
    Ok(fs::write(dir.join(CHECKSUMS), checksums(dir)?)?)
}

/// Returns the checksums of the release files in `dir`, in the format of sha256sum(1).
fn checksums(dir: &Path) -> anyhow::Result<String> {
    let mut sums = String::new();
    for file in layout::files(dir)?.into_iter().filter(|file| file != Path::new(CHECKSUMS)) {
        let mut hash = Sha256::new();
        std::io::copy(&mut File::open(dir.join(&file))?, &mut hash)?;
        writeln!(sums, "{:x}  {}", hash.finalize(), file.display())?;
    }
    Ok(sums)
}
