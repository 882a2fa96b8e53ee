//! `nova cp`, with the path rules of `docker cp`.

use std::io::{self, BufRead, BufWriter, IsTerminal, Write};
use std::path::{Path, PathBuf};
use std::time::Duration;

use anyhow::{Context, anyhow, bail, ensure};
use flate2::bufread::MultiGzDecoder;
use indicatif::{ProgressBar, ProgressFinish, ProgressStyle};
use nova_archive::{Destination, Skipped, Source};
use nova_daemon::files::{parent_dir, unless_missing};
use nova_images::space::Footprint;
use nova_local::files::{Files, base_name, names_directory};
use nova_local::home::Home;
use nova_local::records;
use nova_local::shares::SharedPaths;
use nova_local_api::DistrustPath;

use crate::{node, output};

/// The path that stands for a tar archive on a standard stream.
const STREAM: &str = "-";
const GZIP_MAGIC: [u8; 2] = [0x1f, 0x8b];
const TICK_INTERVAL: Duration = Duration::from_millis(100);

#[derive(clap::Args)]
pub(crate) struct CpArgs {
    /// Keep owners and setuid bits when copying into the workload
    #[arg(short, long)]
    archive: bool,
    /// Follow SOURCE if it is a symlink
    #[arg(short = 'L', long)]
    follow_link: bool,
    /// Show no progress
    #[arg(short, long)]
    quiet: bool,
    /// NAME:PATH, a local path, or - for a tar archive on standard input
    source: String,
    /// NAME:PATH, a local path, or - for a tar archive on standard output
    destination: String,
}

/// An argument of the form `NAME:PATH`.
struct GuestPath<'a> {
    workload: &'a str,
    path: &'a str,
}

/// One copy. Its paths stay text, because a final `/` or `/.` matters.
struct Transfer<'a> {
    home: &'a Home,
    args: &'a CpArgs,
    workload: &'a str,
    source: &'a str,
    destination: &'a str,
    progress: ProgressBar,
}

/// The directory that receives the copy, and the copy's name in it.
struct Target {
    dir: PathBuf,
    name: PathBuf,
}

pub(crate) fn run(home: &Home, args: &CpArgs) -> anyhow::Result<()> {
    let source = &args.source;
    let destination = &args.destination;

    let progress = if args.quiet { ProgressBar::hidden() } else { ProgressBar::new_spinner() };
    let progress = progress.with_finish(ProgressFinish::AndClear);
    progress.set_style(ProgressStyle::with_template("{spinner} Copying {decimal_bytes}")?);
    progress.enable_steady_tick(TICK_INTERVAL);

    let result = match (GuestPath::parse(source), GuestPath::parse(destination)) {
        (Some(GuestPath { workload, path }), None) => {
            Transfer { home, args, workload, source: path, destination, progress }.download()
        }
        (None, Some(GuestPath { workload, path })) => {
            Transfer { home, args, workload, source, destination: path, progress }.upload()
        }
        _ => bail!("exactly one path must be NAME:PATH; start a local path that has a colon with ./"),
    };

    // The cause may quote the guest's archive, which must not add lines to the message.
    result.map_err(|error| anyhow!("failed to copy {source}: {}", format!("{error:#}").replace('\n', " ")))
}

impl<'a> GuestPath<'a> {
    fn parse(text: &'a str) -> Option<Self> {
        let (workload, path) = text.split_once(':')?;
        if workload.contains('/') || workload.starts_with('.') { None } else { Some(Self { workload, path }) }
    }
}

impl Transfer<'_> {
    fn download(&self) -> anyhow::Result<()> {
        ensure!(!self.args.archive, "files on the host always belong to you: remove --archive");
        let is_stream = self.destination == STREAM;
        ensure!(!is_stream || !io::stdout().is_terminal(), "standard output is a terminal: redirect it");

        let files = self.open()?;
        let path = Path::new(self.source);
        let follow = self.follows_source();
        let stat = files.stat(path, follow)?.context("no such file or directory")?;

        if is_stream {
            let name = base_name(self.source);
            let output = self.progress.wrap_write(BufWriter::new(io::stdout()));
            return match files.read(path, follow, name, |input| nova_archive::rewrite(input, name, output)) {
                Err(error) if error.kind() == io::ErrorKind::BrokenPipe => Ok(()),
                result => Ok(result?),
            };
        }

        let real = SharedPaths::load(self.home)?.resolve(Path::new(self.destination))?;
        let existing = unless_missing(real.metadata())?;
        let Target { dir, name } = self.target(stat.is_dir(), &real, existing.map(|it| it.is_dir()))?;
        ensure!(dir.is_dir(), "the directory {dir:?} does not exist: create it");

        self.distrust(dir.join(&name).components().collect())?;

        let skipped = files.read(path, follow, &name, |input| {
            nova_archive::extract(self.progress.wrap_read(input), &name, &dir, Destination::Host { check_space })
        })?;

        self.progress.finish_and_clear();
        report_skipped(skipped, &name)
    }

    /// Records the copy like a writable share, since the guest can plant a `.git` or a preset in it too.
    fn distrust(&self, copy: PathBuf) -> anyhow::Result<()> {
        if SharedPaths::load(self.home)?.was_shared(&copy) {
            return Ok(());
        }
        Ok(node::client(self.home).call(DistrustPath { path: copy })?)
    }

    fn upload(&self) -> anyhow::Result<()> {
        if self.source == STREAM {
            return self.upload_stream();
        }

        let path = self.resolve_source()?;
        let is_dir = path.symlink_metadata()?.is_dir();

        let files = self.open()?;
        let destination = Path::new("/").join(self.destination);
        let Target { dir, name } = match files.stat(&destination, true)? {
            Some(stat) => self.target(is_dir, &stat.path, Some(stat.is_dir()))?,
            None => self.target(is_dir, &destination, None)?,
        };

        let source = Source { path: &path, name: &name, excluded: Some(self.home.dir()) };
        let written = files
            .write(&dir, self.args.archive, |output| nova_archive::pack(&source, self.progress.wrap_write(output)));
        written.with_context(|| format!("cannot write to {dir:?}"))
    }

    fn upload_stream(&self) -> anyhow::Result<()> {
        ensure!(!io::stdin().is_terminal(), "standard input is a terminal: pipe a tar archive into it");

        let dir = Path::new(self.destination);
        let written = self.open()?.write(dir, self.args.archive, |output| copy_stdin(self.progress.wrap_write(output)));
        written.with_context(|| format!("cannot write to {dir:?}"))
    }

    fn open(&self) -> anyhow::Result<Files> {
        ensure!(!self.source.is_empty() && !self.destination.is_empty(), "a path is empty: write NAME:/PATH");

        let workload = records::find(self.home, self.workload)?;
        Ok(Files::open(&node::client(self.home), &workload.pod_uid)?)
    }

    fn follows_source(&self) -> bool {
        self.args.follow_link || names_directory(self.source)
    }

    fn resolve_source(&self) -> anyhow::Result<PathBuf> {
        let shared = SharedPaths::load(self.home)?;
        let path = Path::new(self.source);

        if path.is_symlink() && !self.follows_source() {
            return Ok(shared.resolve(parent_dir(path))?.join(base_name(self.source)));
        }
        Ok(shared.resolve(path)?)
    }

    /// Applies Docker's rules to the resolved destination `path`. `is_dir` is `None` if that does not exist.
    fn target(&self, is_source_dir: bool, path: &Path, is_dir: Option<bool>) -> anyhow::Result<Target> {
        let destination = self.destination;
        ensure!(is_source_dir || !names_directory(self.source), "it is not a directory");

        match is_dir {
            Some(true) => Ok(Target { dir: path.to_owned(), name: base_name(self.source).to_owned() }),
            Some(false) if is_source_dir => bail!("{destination} is a file, which a directory cannot replace"),
            _ if !is_source_dir && names_directory(destination) => {
                bail!("the directory {destination} does not exist: create it")
            }
            _ => {
                let name = path.file_name().with_context(|| format!("{destination} does not exist"))?;
                Ok(Target { dir: parent_dir(path).to_owned(), name: name.into() })
            }
        }
    }
}

fn check_space(dir: &Path, bytes: u64) -> io::Result<()> {
    // A directory or a link also takes a block.
    Footprint { bytes: bytes.max(1), inodes: 1 }.check(dir)
}

fn copy_stdin(mut output: impl Write) -> io::Result<()> {
    let mut input = io::stdin().lock();
    if input.fill_buf()?.starts_with(&GZIP_MAGIC) {
        io::copy(&mut MultiGzDecoder::new(input), &mut output).map(drop)
    } else {
        io::copy(&mut input, &mut output).map(drop)
    }
}

fn report_skipped(Skipped { count, first }: Skipped, name: &Path) -> anyhow::Result<()> {
    let Some(first) = first else { return Ok(()) };
    ensure!(first != name, "it is a symlink, which would refer to a file of the host: use -L to copy its target");

    output::note(&format!(
        "nova: warning: skipped special files, and symlinks that lead out of the copy: {first:?} ({count} in all); \
         the destination - writes an archive that has the symlinks"
    ));
    Ok(())
}
