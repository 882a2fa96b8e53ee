//! `nova build`. Its flags follow Docker wherever Docker has them.

use std::collections::{BTreeMap, VecDeque};
use std::fs::File;
use std::io::{self, IsTerminal, Write};
use std::os::unix::fs::FileExt;
use std::path::{Path, PathBuf};

use anyhow::{Context, ensure};
use nova_build::{
    Build, BuildContext, BuildOutput, BuildSpec, DenialFeed, DenialReporter, Dockerfile, builder_workload,
};
use nova_images::store::Image;
use nova_local::compat::{parse_cpus, parse_memory};
use nova_local::home::Home;
use nova_local::shares::{self, SharedPaths};
use nova_local_api::Workload;
use nova_local_client::{Draft, LocalNode};
use nova_registry::{PullPolicy, parse_platform, parse_tag, spool, spool_decompressed};
use rustix::fs::{CWD, Mode, OFlags, ResolveFlags, openat2};

use crate::observe::{self, DenialNotices};
use crate::rules::RuleArgs;
use crate::run::args::parse_label;
use crate::{image, node, output};

/// The path that stands for standard input.
const STDIN: &str = "-";
/// The output that `--quiet` keeps for the case of a failure.
const MAX_TAIL_BYTES: usize = 64 * 1024;

#[derive(clap::Args)]
pub(crate) struct BuildArgs {
    /// A directory, or - for a tar archive or a Dockerfile on standard input
    context: PathBuf,
    /// Name the image
    #[arg(short, long, value_name = "NAME[:TAG]", value_parser = parse_tag)]
    tag: Vec<String>,
    /// The Dockerfile, or - for standard input [default: CONTEXT/Dockerfile]
    #[arg(short, long)]
    file: Option<PathBuf>,
    /// Set an ARG, or pass on nova's own variable. The image's history shows the value
    #[arg(long, value_name = "NAME[=VALUE]")]
    build_arg: Vec<String>,
    /// Build this stage instead of the last one
    #[arg(long, value_name = "STAGE")]
    target: Option<String>,
    /// Attach metadata to the image
    #[arg(long, value_name = "KEY[=VALUE]", value_parser = parse_label)]
    label: Vec<(String, String)>,
    /// Run all steps again
    #[arg(long)]
    no_cache: bool,
    /// Pull base images even if they are cached
    #[arg(long)]
    pull: bool,
    /// Show the output of the steps only if the build fails
    #[arg(short, long)]
    quiet: bool,
    /// Write the image ID to a file
    #[arg(long, value_name = "FILE")]
    iidfile: Option<PathBuf>,
    /// Only this host's platform is accepted
    #[arg(long = "platform", value_name = "PLATFORM", value_parser = parse_platform)]
    _platform: Option<String>,
    /// Docker's flags for behaviour that is always on
    #[arg(long = "rm", aliases = ["force-rm", "load"], hide = true, action = clap::ArgAction::Count)]
    _defaults: u8,
    /// The output is always plain
    #[arg(long = "progress", hide = true, value_parser = ["auto", "plain"])]
    _progress: Option<String>,

    #[command(flatten, next_help_heading = "Network")]
    rules: RuleArgs,

    /// Memory limit, such as 512m or 4g [default: 2g]
    #[arg(short, long, value_name = "SIZE", value_parser = parse_memory, help_heading = "Isolation")]
    memory: Option<u64>,
    /// Number of CPUs, such as 0.5 or 4 [default: 2]
    #[arg(long, value_name = "NUMBER", value_parser = parse_cpus, help_heading = "Isolation")]
    cpus: Option<u64>,
    /// Without KVM, emulate the microVM, which is not a security boundary [env: NOVA_ALLOW_EMULATION=1]
    #[arg(long, help_heading = "Isolation")]
    allow_emulation: bool,
}

/// Describes the denials of a builder as `nova run` does, from the audit logs.
pub(crate) struct AuditedDenials(pub(crate) Home);

/// A writer that keeps the last [`MAX_TAIL_BYTES`].
#[derive(Default)]
struct Tail(VecDeque<u8>);

/// Prints the ID of the new image.
pub(crate) fn run(home: &Home, args: &BuildArgs) -> anyhow::Result<()> {
    let node = node::local(home);
    let shared = SharedPaths::load(home)?;
    let id_file = args.iidfile.as_deref().map(|path| shared.resolve(path)).transpose()?;
    let build = Build::prepare(args.to_spec(home, &shared)?, &shared)?;
    let builder = args.to_builder(&node, shared)?;

    let policy = if args.pull { PullPolicy::Always } else { PullPolicy::Missing };
    let mut tail = Tail::default();
    let writer: &mut dyn Write = if args.quiet { &mut tail } else { &mut io::stderr() };
    let mut log = BuildOutput { writer, denials: &AuditedDenials(home.clone()) };

    let built = build.run(&node, builder, &mut |name| Ok(node.puller().ensure_named(name, policy)?), &mut log);
    let image = built.inspect_err(|_| tail.print())?;

    for name in &args.tag {
        image::tag(home, name, &image)?;
    }
    if let Some(path) = id_file {
        write_id(&path, &image).with_context(|| format!("failed to write {}", path.display()))?;
    }

    output::print(&format!("{}\n", image.id))
}

impl BuildArgs {
    fn to_spec(&self, home: &Home, shared: &SharedPaths) -> anyhow::Result<BuildSpec> {
        let (context, dockerfile) = if self.context == Path::new(STDIN) {
            self.piped_sources(home)?
        } else {
            self.local_sources(home, shared)?
        };
        let cache_scope = match &context {
            BuildContext::Directory(dir) => format!("directory:{dir:?}"),
            BuildContext::Archive(_) => format!("stdin:{:?}", std::env::current_dir()?),
        };

        Ok(BuildSpec {
            context,
            dockerfile,
            args: self.arguments(),
            target: self.target.clone(),
            labels: self.label.iter().cloned().collect(),
            no_cache: self.no_cache,
            cache_scope,
        })
    }

    fn local_sources(&self, home: &Home, shared: &SharedPaths) -> anyhow::Result<(BuildContext, Dockerfile)> {
        let dockerfile = match &self.file {
            Some(path) if path == Path::new(STDIN) => Dockerfile::Inline(shares::read_text(read_stdin(home)?)?),
            Some(path) => Dockerfile::Path(std::path::absolute(path)?),
            None => Dockerfile::Default,
        };

        Ok((BuildContext::Directory(shared.resolve(&self.context)?), dockerfile))
    }

    fn piped_sources(&self, home: &Home) -> anyhow::Result<(BuildContext, Dockerfile)> {
        let input = read_stdin(home)?;
        let mut header = tar::Header::new_old();
        let has_header = input.read_exact_at(header.as_mut_bytes(), 0).is_ok();
        if has_header && (header.as_ustar().is_some() || header.as_gnu().is_some()) {
            return Ok((BuildContext::Archive(input), self.file.clone().map_or(Dockerfile::Default, Dockerfile::Path)));
        }

        ensure!(self.file.is_none(), "standard input is not a tar archive, so it is the Dockerfile: remove --file");
        let empty = spool(&home.images(), |_| io::Result::Ok(()))?;
        Ok((BuildContext::Archive(empty), Dockerfile::Inline(shares::read_text(input)?)))
    }

    fn arguments(&self) -> BTreeMap<String, String> {
        let mut arguments = BTreeMap::new();
        for entry in &self.build_arg {
            if let Some((name, value)) = entry.split_once('=') {
                arguments.insert(name.to_owned(), value.to_owned());
            } else if let Ok(value) = std::env::var(entry) {
                arguments.insert(entry.clone(), value);
            }
        }

        arguments
    }

    fn to_builder(&self, node: &LocalNode, shared: SharedPaths) -> anyhow::Result<Draft> {
        let mut workload = builder_workload();
        workload.guest.memory_mib = self.memory;
        workload.guest.options.millicpus = self.cpus;

        let mut draft = Draft::new(node, workload, &self.rules.to_request(), shared)?;
        draft.set_emulation(self.allow_emulation);
        Ok(draft)
    }
}

fn read_stdin(home: &Home) -> anyhow::Result<File> {
    ensure!(!io::stdin().is_terminal(), "standard input is a terminal: pipe a file into it");
    spool_decompressed(&home.images(), io::stdin()).context("failed to read standard input")
}

/// Fails if a workload has planted a symlink at the real path during the build.
fn write_id(real: &Path, image: &Image) -> io::Result<()> {
    let flags = OFlags::WRONLY | OFlags::CREATE | OFlags::TRUNC | OFlags::NONBLOCK | OFlags::CLOEXEC;
    let file = openat2(CWD, real, flags, Mode::from_raw_mode(0o666), ResolveFlags::NO_SYMLINKS)?;
    File::from(file).write_all(image.id.as_str().as_bytes())
}

impl DenialReporter for AuditedDenials {
    fn follow(&self, builder: &Workload) -> DenialFeed {
        let mut notices = DenialNotices::open(&self.0, builder);
        Box::new(move || notices.poll())
    }

    fn summarize(&self, builder: &Workload) -> String {
        match observe::build_summary(&self.0, builder) {
            Ok(summary) => summary,
            Err(error) => format!("nova: failed to summarize the denials: {error:#}"),
        }
    }
}

impl Tail {
    fn print(&mut self) {
        let _ = io::stderr().write_all(String::from_utf8_lossy(self.0.make_contiguous()).as_bytes());
    }
}

impl Write for Tail {
    fn write(&mut self, data: &[u8]) -> io::Result<usize> {
        self.0.extend(data);
        self.0.drain(..self.0.len().saturating_sub(MAX_TAIL_BYTES));
        Ok(data.len())
    }

    fn flush(&mut self) -> io::Result<()> {
        Ok(())
    }
}
