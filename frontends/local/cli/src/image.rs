//! Pulls, lists and removes images.

use std::fs::File;
use std::io::{self, IsTerminal, Write};
use std::os::fd::AsFd;
use std::os::unix::fs::MetadataExt;
use std::process::ExitCode;

use anyhow::{Context, bail, ensure};
use indicatif::DecimalBytes;
use nova_images::store::{Image, ImageStore};
use nova_local::home::Home;
use nova_local::profile::short_id;
use nova_local::shares::SharedPaths;
use nova_local_api::{ErrorCode, ImageRemoval, PruneImages, RemoveImage};
use nova_proto::ids::ImageDigest;
use nova_registry::unpack::{EXIT_INVALID, Job};
use nova_registry::{PulledImage, Puller, find_by_id, parse_platform, stored_name};
use serde::Serialize;

use crate::{node, output, progress};

/// The width that the other columns leave.
const MAX_NAME_WIDTH: usize = 46;
const MAX_JOB_ERROR_CHARS: usize = 1000;

#[derive(clap::Args)]
pub(crate) struct PullArgs {
    /// [REGISTRY/]NAME[:TAG][@DIGEST], oci:DIR[:TAG], or a `docker save` archive [default: standard input]
    image: Option<String>,
    /// A `docker save` archive, whatever its file name
    #[arg(short, long, value_name = "FILE", conflicts_with = "image")]
    input: Option<String>,
    /// Only this host's platform is accepted
    #[arg(long = "platform", value_name = "PLATFORM", value_parser = parse_platform)]
    _platform: Option<String>,
}

#[derive(clap::Args)]
pub(crate) struct ImagesArgs {
    /// Print JSON
    #[arg(long)]
    json: bool,
}

#[derive(clap::Args)]
pub(crate) struct RmiArgs {
    /// Names or IDs
    #[arg(required_unless_present = "dangling")]
    images: Vec<String>,
    /// Remove unused images whose name now refers to a newer one
    #[arg(long)]
    dangling: bool,
}

/// An image in `nova images`.
#[derive(Serialize)]
struct Listing {
    id: ImageDigest,
    names: Vec<String>,
    size_bytes: u64,
    /// Unix milliseconds.
    pulled_at: u64,
}

/// Prints the ID of the image. No other command applies an archive's tags, with which it can replace any image.
pub(crate) fn pull(home: &Home, args: &PullArgs) -> anyhow::Result<()> {
    let reference = match (args.input.as_deref(), args.image.as_deref()) {
        (None | Some("-" | "/dev/stdin"), None | Some("-")) => None,
        (Some(file), _) => Some(format!("docker-archive:{file}")),
        (None, Some(image)) => Some(image.to_owned()),
    };
    ensure!(reference.is_some() || !io::stdin().is_terminal(), "name an image, or pipe an archive into this command");

    let puller = Puller::new(home, progress::display);
    // Nix and Bazel leave their archives behind symlinks.
    let shared = SharedPaths::load(home)?.trusting_checkouts();
    let PulledImage { image, tags } = match &reference {
        Some(reference) => puller.pull(&shared, reference)?,
        None => puller.load("standard input", io::stdin())?,
    };

    for name in tags {
        tag(home, &name, &image)?;
    }

    output::print(&format!("{}\n", image.id))
}

/// Runs a job for the pull that has started this process in a jail. That pull escapes and prints the error.
pub(crate) fn unpack(job: &Job) -> anyhow::Result<ExitCode> {
    // `Stdout` would split the data at line ends.
    let output = File::from(io::stdout().as_fd().try_clone_to_owned()?);

    let Err(error) = job.run(io::stdin().lock(), output) else { return Ok(ExitCode::SUCCESS) };

    // The message may quote a layer. It must fit in the pipe, which the parent reads only after the output has ended.
    let message = error.to_string();
    writeln!(io::stderr(), "{message:.MAX_JOB_ERROR_CHARS$}")?;
    Ok(ExitCode::from(EXIT_INVALID))
}

/// Makes `name` refer to `image`, and tells the user.
fn tag(home: &Home, name: &str, image: &Image) -> anyhow::Result<()> {
    let replaced = nova_registry::tag(&home.images(), name, image)?;

    let name = output::escape(name);
    match replaced {
        Some(id) => output::note(&format!("Tagged {name}, which was {}", short_id(&id))),
        None => output::note(&format!("Tagged {name}")),
    }
    Ok(())
}

pub(crate) fn list(home: &Home, args: &ImagesArgs) -> anyhow::Result<()> {
    let images = listings(&home.images())?;
    if args.json {
        return output::print_json(&images);
    }

    let unnamed = ["<none>".to_owned()];
    let mut rows = Vec::new();
    for image in &images {
        let names = if image.names.is_empty() { unnamed.as_slice() } else { &image.names };
        let size = DecimalBytes(image.size_bytes);
        for name in names {
            rows.push([shorten(name), short_id(&image.id).into(), size.to_string(), output::age(image.pulled_at)]);
        }
    }

    output::print(&output::table(["NAME", "ID", "SIZE", "PULLED"], rows))
}

/// Removes names, and each image that loses its last name or is selected by ID.
pub(crate) fn remove(home: &Home, args: &RmiArgs) -> anyhow::Result<()> {
    for reference in &args.images {
        remove_one(home, reference)?;
    }

    for image in node::client(home).call(PruneImages { dangling: args.dangling })? {
        output::print(&format!("Deleted {}\n", short_id(&image)))?;
    }
    Ok(())
}

fn remove_one(home: &Home, reference: &str) -> anyhow::Result<()> {
    let store = home.images();
    let name = stored_name(reference)?;

    let call = match store.names()?.remove(&name) {
        Some(named) => RemoveImage { image: named.id, name: Some(name.clone()) },
        None => {
            let found = find_by_id(&store, reference)?;
            let image = found.with_context(|| format!("no image {reference}: see `nova images`"))?;
            RemoveImage { image: image.id, name: None }
        }
    };

    let id = call.image.clone();
    match node::client(home).call(call) {
        Ok(ImageRemoval::Untagged) => output::print(&format!("Untagged {}\n", shorten(&name))),
        Ok(ImageRemoval::Deleted) => output::print(&format!("Deleted {}\n", short_id(&id))),
        Err(error) if error.code == ErrorCode::FailedPrecondition => bail!("cannot remove {reference}: {error}"),
        Err(error) => Err(error.into()),
    }
}

/// Returns all images, most recently pulled first.
fn listings(store: &ImageStore) -> anyhow::Result<Vec<Listing>> {
    let all_names = store.names()?;
    let mut images = Vec::new();
    for id in store.ids()? {
        // Another command may be removing it.
        let Some(image) = store.find(id.as_str())? else { continue };
        let Ok(root) = image.root.metadata() else { continue };

        let names = all_names.iter().filter(|(_, named)| named.id == id).map(|(name, _)| name.clone()).collect();
        images.push(Listing { id, names, size_bytes: root.len(), pulled_at: root.mtime().unsigned_abs() * 1000 });
    }

    images.sort_by_key(|image| (std::cmp::Reverse(image.pulled_at), image.id.clone()));
    Ok(images)
}

/// Cuts the middle out of a long name, since both its ends are significant.
fn shorten(name: &str) -> String {
    let name = output::escape(name);
    let width = MAX_NAME_WIDTH + (output::line_limit() - output::MIN_WIDTH);
    if name.len() <= width {
        return name;
    }

    let kept = (width - 3) / 2;
    format!("{}...{}", &name[..kept], &name[name.len() - kept..])
}
