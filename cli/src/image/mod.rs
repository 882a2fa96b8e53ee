//! Pulls, lists and removes images.

mod import;
mod local;
mod progress;
mod registry;
mod transport;

use std::io;
use std::os::unix::fs::MetadataExt;

use anyhow::{Context, bail, ensure};
use indicatif::DecimalBytes;
use nova_images::store::{Image, ImageStore, NamedImage, normalize};
use nova_local::home::Home;
use nova_local::profile::{SHORT_ID_LEN, short_id};
use nova_local::shares::SharedPaths;
use nova_local::{records, trash};
use nova_proto::ids::ImageDigest;
use nova_proto::local::Workload;
use oci_spec::distribution::Reference;
use serde::Serialize;

pub(crate) use self::import::parse_platform;
use self::local::LocalImage;
use crate::output;

/// The width that the other columns leave.
const MAX_NAME_WIDTH: usize = 46;
/// Bounds the text from an image or a registry in an error message.
const MAX_ERROR_LEN: usize = 600;

#[derive(clap::Args)]
pub(crate) struct PullArgs {
    /// [REGISTRY/]NAME[:TAG][@DIGEST], oci:DIR[:TAG], or a `docker save` archive
    #[arg(required_unless_present = "input")]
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
    let reference = match &args.input {
        Some(file) => format!("docker-archive:{file}"),
        None => args.image.clone().unwrap_or_default(),
    };

    let store = home.images();
    // Nix and Bazel leave their archives behind symlinks.
    let shared = SharedPaths::load(home)?.trusting_checkouts();
    let fetched = fetch(&store, &shared, &reference, PullPolicy::Always);
    let (image, tags) = fetched.map_err(|error| explain(home, &reference, &error))?;

    for tag in tags {
        let named = NamedImage { id: image.id.clone(), stamp: None };
        let mut previous = None;
        store.edit_names(|names| previous = names.insert(tag.clone(), named))?;

        let replaced = match previous {
            Some(previous) if previous.id != image.id => format!(", which was {}", short_id(&previous.id)),
            _ => String::new(),
        };
        output::note(&format!("Tagged {}{replaced}", output::escape(&tag)));
    }

    output::print(&format!("{}\n", image.id))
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
            bail!("cannot remove {reference}: workload {name} uses it; run `nova rm {name}` first");
        }

        delete(&store, &id)?;
    }

    for image in listings(&store)? {
        if args.dangling && image.names.is_empty() && user(&image.id).is_none() {
            delete(&store, &image.id)?;
        }
    }

    Ok(())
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
        Err(error) => Err(explain(home, reference, &error)),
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

/// Describes a failed pull. All of the cause is escaped, because any part may quote the image or the registry.
fn explain(home: &Home, reference: &str, error: &anyhow::Error) -> anyhow::Error {
    let is_full = |cause: &io::Error| matches!(cause.kind(), io::ErrorKind::StorageFull | io::ErrorKind::QuotaExceeded);
    let cause = match error.chain().filter_map(|cause| cause.downcast_ref()).any(is_full) {
        true => format!("no space left in {}; free some with `nova rmi`", home.dir().display()),
        false => output::truncate(&output::escape(&format!("{error:#}")), MAX_ERROR_LEN),
    };
    anyhow::anyhow!("failed to pull {reference}: {cause}")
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

    let local = LocalImage::parse(reference, shared)?;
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

    let (id, tags) = match local {
        Some(local) => local.import(store, shared)?,
        None if reference.starts_with("sha256:") => bail!("no image has this ID: see `nova images`"),
        None if policy == PullPolicy::Never => bail!("it is not in the cache, and the pull policy is `never`"),
        None => (registry::pull(store, &name)?, Vec::new()),
    };

    let named = NamedImage { id, stamp };
    if known.as_ref() != Some(&named) {
        store.edit_names(|names| _ = names.insert(name, named.clone()))?;
    }

    let image = store.find(named.id.as_str())?.context("it was removed meanwhile; try again")?;
    Ok((image, tags))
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
