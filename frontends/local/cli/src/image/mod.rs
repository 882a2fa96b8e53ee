//! Pulls, lists and removes images.

#[path = "../../../registry/src/error.rs"]
mod error;
#[path = "../../../registry/src/import.rs"]
mod import;
#[path = "../../../registry/src/local.rs"]
mod local;
#[path = "../../../registry/src/login.rs"]
mod login;
#[path = "../../../registry/src/progress.rs"]
mod progress;
#[path = "../../../registry/src/registry.rs"]
mod registry;
#[path = "../../../registry/src/remote.rs"]
mod remote;
#[path = "../../../registry/src/retry.rs"]
mod retry;
#[path = "../../../registry/src/tls.rs"]
mod tls;
#[path = "../../../registry/src/transport.rs"]
mod transport;

use std::fs::File;
use std::io::{self, IsTerminal};
use std::os::unix::fs::MetadataExt;
use std::time::Duration;

use anyhow::{Context, bail, ensure};
use indicatif::DecimalBytes;
use nova_images::store::{Image, ImageStore, NamedImage, normalize};
use nova_local::home::Home;
use nova_local::profile::{SHORT_ID_LEN, short_id};
use nova_local::shares::SharedPaths;
use nova_local::{hints, records, trash};
use nova_local_api::Workload;
use nova_proto::ids::ImageDigest;
use oci_spec::distribution::Reference;
use serde::Serialize;

pub(crate) use self::error::{PullError, PullErrorKind, describe};
pub(crate) use self::import::{decompress, parse_platform, sha256};
use self::local::LocalImage;
pub(crate) use self::local::{spool, spool_decompressed};
pub(crate) use self::login::Login;
pub(crate) use self::progress::PullEvent;
use self::progress::{ProgressDisplay, Reporter};
pub(crate) use self::remote::parse_name;
use crate::output;

/// The width that the other columns leave.
const MAX_NAME_WIDTH: usize = 46;
const STDIN_NAME: &str = "standard input";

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

/// When to contact the registry.
#[derive(Debug, Clone, Copy, Default, PartialEq, Eq, clap::ValueEnum)]
pub(crate) enum PullPolicy {
    #[default]
    Missing,
    Always,
    Never,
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

    let store = home.images();
    // Nix and Bazel leave their archives behind symlinks.
    let shared = SharedPaths::load(home)?.trusting_checkouts();
    let fetched = match &reference {
        Some(reference) => fetch(&store, &shared, reference, PullPolicy::Always),
        None => load_stdin(&store),
    };

    let source = reference.as_deref().unwrap_or(STDIN_NAME);
    let (image, tags) = fetched.map_err(|error| PullError::new(home, source, &error))?;
    for name in tags {
        tag(home, &name, &image)?;
    }

    output::print(&format!("{}\n", image.id))
}

fn load_stdin(store: &ImageStore) -> anyhow::Result<(Image, Vec<String>)> {
    let file = spool_decompressed(store, io::stdin().lock())?;
    ensure!(file.metadata()?.len() > 0, "it is empty; name an image, or pipe an archive into this command");

    let display = ProgressDisplay::new(STDIN_NAME);
    let (id, tags) = local::import_archive(store, file, &|event| display.show(event))?;
    Ok((find_added(store, &id)?, tags))
}

/// Validates `NAME[:TAG]`, and returns its short form.
pub(crate) fn parse_tag(text: &str) -> anyhow::Result<String> {
    ensure!(parse_name(text)?.digest().is_none(), "a tag cannot have a digest: write NAME[:TAG]");
    Ok(normalize(text))
}

/// Makes a result of [`parse_tag`] refer to `image`, and tells the user.
pub(crate) fn tag(home: &Home, name: &str, image: &Image) -> anyhow::Result<()> {
    let named = NamedImage { id: image.id.clone(), stamp: None };
    let mut previous = None;
    home.images().edit_names(|names| previous = names.insert(name.to_owned(), named))?;

    let replaced = match previous {
        Some(previous) if previous.id != image.id => format!(", which was {}", short_id(&previous.id)),
        _ => String::new(),
    };
    output::note(&format!("Tagged {}{replaced}", output::escape(name)));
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
    let store = home.images();
    let _lock = home.lock()?;
    let workloads = records::with_storage(home)?;
    let user = |id: &ImageDigest| workloads.iter().find(|it| it.guest.image.as_deref() == Some(id.as_str()));

    for reference in &args.images {
        let name = match LocalImage::parse(reference, &SharedPaths::default())? {
            Some(local) => local.name(),
            None => normalize(reference),
        };
        let mut names = store.names()?;

        let id = match names.remove(&name) {
            Some(removed) if names.values().any(|other| other.id == removed.id) => {
                store.edit_names(|names| _ = names.remove(&name))?;
                output::print(&format!("Untagged {}\n", shorten(&name)))?;
                continue;
            }
            Some(removed) => removed.id,
            None => {
                let image = find_by_id(&store, reference)?;
                image.with_context(|| format!("no image {reference}: see `nova images`"))?.id
            }
        };

        if let Some(Workload { name, .. }) = user(&id) {
            bail!("cannot remove {reference}: workload {name} uses it; {}", hints::remove_first(name));
        }

        delete(&store, &id)?;
    }

    for image in listings(&store)? {
        if args.dangling && image.names.is_empty() && user(&image.id).is_none() {
            delete(&store, &image.id)?;
        }
    }

    store.collect_garbage(Duration::ZERO).context("failed to delete unused layers")
}

fn delete(store: &ImageStore, id: &ImageDigest) -> anyhow::Result<()> {
    let removed = store.remove(id, |dir| trash::remove_tree(dir).map_err(io::Error::other));
    removed.with_context(|| format!("failed to remove image {}", short_id(id)))?;

    output::print(&format!("Deleted {}\n", short_id(id)))
}

/// Returns the image from the store, pulling or importing it if necessary. Local sources are always checked for
/// changes.
pub(crate) fn ensure(home: &Home, shared: &SharedPaths, reference: &str, policy: PullPolicy) -> anyhow::Result<Image> {
    match fetch(&home.images(), shared, reference, policy) {
        Ok((image, _)) => Ok(image),
        Err(error) => Err(PullError::new(home, reference, &error).into()),
    }
}

/// Returns the origin of an image: its real path, or its repository without the tag and digest.
pub(crate) fn source(reference: &str, shared: &SharedPaths) -> anyhow::Result<String> {
    let local = LocalImage::parse(reference, shared).with_context(|| format!("cannot use the image {reference}"))?;
    if let Some(local) = local {
        return Ok(local.name());
    }

    Ok(match normalize(reference).parse::<Reference>() {
        Ok(name) if !reference.starts_with("sha256:") => format!("{}/{}", name.registry(), name.repository()),
        _ => reference.to_owned(),
    })
}

/// Like [`ensure`], for a name from an untrusted file. It is never taken for a path or an ID.
pub(crate) fn ensure_named(home: &Home, name: &str, policy: PullPolicy) -> anyhow::Result<Image> {
    parse_name(name)?;
    let (image, _) = fetch_named(&home.images(), name, None, &SharedPaths::default(), policy)
        .map_err(|error| PullError::new(home, name, &error))?;
    Ok(image)
}

/// Pulls an image that `login` may read from its registry. Changes no name in the store.
pub(crate) fn pull_from_registry(
    home: &Home,
    name: &str,
    login: &Login,
    report: Reporter<'_>,
) -> Result<Image, PullError> {
    let store = home.images();
    let pulled = remote::pull(&store, name, login, report).and_then(|id| find_added(&store, &id));
    pulled.map_err(|error| PullError::new(home, name, &error))
}

/// Imports an untrusted archive, and ignores its tags. Pass errors through [`describe`].
pub(crate) fn import_untrusted(store: &ImageStore, archive: File) -> anyhow::Result<Image> {
    let (id, _) = local::import_archive(store, archive, &|_| {})?;
    find_added(store, &id)
}

/// Returns the image, and its tags if it had to read an archive.
fn fetch(
    store: &ImageStore,
    shared: &SharedPaths,
    reference: &str,
    policy: PullPolicy,
) -> anyhow::Result<(Image, Vec<String>)> {
    if let Some(image) = find_by_id(store, reference)? {
        return Ok((image, Vec::new()));
    }

    fetch_named(store, reference, LocalImage::parse(reference, shared)?, shared, policy)
}

fn fetch_named(
    store: &ImageStore,
    reference: &str,
    local: Option<LocalImage>,
    shared: &SharedPaths,
    policy: PullPolicy,
) -> anyhow::Result<(Image, Vec<String>)> {
    let name = local.as_ref().map_or_else(|| normalize(reference), LocalImage::name);
    let stamp = local.as_ref().and_then(LocalImage::stamp);

    let known = store.names()?.remove(&name);
    if policy != PullPolicy::Always
        && let Some(known) = &known
        && (local.is_none() || (stamp.is_some() && known.stamp == stamp))
        && let Some(image) = store.find(known.id.as_str())?
    {
        return Ok((image, Vec::new()));
    }

    let display = ProgressDisplay::new(&name);
    let report: Reporter<'_> = &|event| display.show(event);
    let (id, tags) = match local {
        Some(local) => local.import(store, shared, report)?,
        None if reference.starts_with("sha256:") => bail!("no image has this ID: see `nova images`"),
        None if policy == PullPolicy::Never => bail!("it is not in the cache, and the pull policy is `never`"),
        None => (remote::pull(store, &name, &Login::DockerConfig, report)?, Vec::new()),
    };

    let named = NamedImage { id, stamp };
    if known.as_ref() != Some(&named) {
        store.edit_names(|names| _ = names.insert(name.clone(), named.clone()))?;
    }

    Ok((find_added(store, &named.id)?, tags))
}

fn find_added(store: &ImageStore, id: &ImageDigest) -> anyhow::Result<Image> {
    store.find(id.as_str())?.context("it was removed meanwhile; try again")
}

/// Returns the image whose ID starts with `reference`.
fn find_by_id(store: &ImageStore, reference: &str) -> anyhow::Result<Option<Image>> {
    let hex = reference.strip_prefix("sha256:").unwrap_or(reference);
    if hex.len() < SHORT_ID_LEN || !hex.bytes().all(|digit| digit.is_ascii_hexdigit()) {
        return Ok(None);
    }

    let mut ids = store.ids()?;
    ids.retain(|id| id.as_str().starts_with(&format!("sha256:{hex}")));
    ensure!(ids.len() <= 1, "several IDs start with {hex}: see `nova images --json`");

    let Some(id) = ids.first() else { return Ok(None) };
    Ok(store.find(id.as_str())?)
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
