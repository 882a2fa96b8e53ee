//! Pulls, lists and removes images.

mod import;
mod local;
mod progress;
mod registry;

use std::io;
use std::os::unix::fs::MetadataExt;

use anyhow::{Context, bail, ensure};
use indicatif::DecimalBytes;
use nova_images::store::{Image, ImageStore, NamedImage, normalize};
use nova_proto::ids::ImageDigest;
use serde::Serialize;

pub(crate) use self::import::parse_platform;
use self::local::LocalImage;
use crate::home::Home;
use crate::output;
use crate::shares::SharedPaths;
use crate::workload::Workload;

/// Hex digits of an ID in listings, and the shortest prefix that selects an image.
const SHORT_ID_LEN: usize = 12;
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
    let input = args.input.as_ref().map(|file| format!("docker-archive:{file}"));
    let store = home.images();

    let reference = input.or(args.image.clone()).unwrap_or_default();
    let fetched = fetch(&store, &SharedPaths::load(home)?, &reference, PullPolicy::Always);
    let (image, tags) = fetched.map_err(|it| explain(home, &reference, &it))?;
    for tag in tags {
        let named = NamedImage { id: image.id.clone(), stamp: None };
        let mut previous = None;
        store.edit_names(|names| previous = names.insert(tag.clone(), named).filter(|it| it.id != image.id))?;
        let replaced = previous.map(|previous| format!(", which was {}", short_id(&previous.id)));
        output::note(&format!("Tagged {}{}", output::escape(&tag), replaced.unwrap_or_default()));
    }

    output::print(&format!("{}\n", image.id))
}

pub(crate) fn list(home: &Home, args: &ImagesArgs) -> anyhow::Result<()> {
    let images = listings(&home.images())?;
    if args.json {
        return output::print_json(&images);
    }

    let rows = images.iter().flat_map(|image| {
        let names = image.names.iter().map(String::as_str).chain(image.names.is_empty().then_some("<none>"));
        let size = DecimalBytes(image.size_bytes);
        names.map(move |name| {
            [shorten(name), short_id(&image.id).into(), size.to_string(), output::age(image.pulled_at)]
        })
    });
    output::print(&output::table(["NAME", "ID", "SIZE", "PULLED"], rows))
}

/// Removes names, and each image that loses its last name or is selected by ID.
pub(crate) fn remove(home: &Home, args: &RmiArgs) -> anyhow::Result<()> {
    let store = home.images();
    let _lock = home.lock()?;
    let workloads = Workload::with_storage(home)?;
    let user = |id: &ImageDigest| workloads.iter().find(|it| it.guest.image.as_deref() == Some(id.as_str()));

    let delete = |id: &ImageDigest| {
        let removed = store.remove(id, |dir| crate::node::remove_tree(dir).map_err(io::Error::other));
        removed.with_context(|| format!("failed to remove image {}", short_id(id)))?;
        output::print(&format!("Deleted {}\n", short_id(id)))
    };

    for reference in &args.images {
        let name = LocalImage::parse(reference, &SharedPaths::default())?;
        let name = name.map_or_else(|| normalize(reference), |local| local.name());
        let mut names = store.names()?;
        let id = match names.remove(&name) {
            Some(removed) if names.values().any(|other| other.id == removed.id) => {
                store.edit_names(|names| _ = names.remove(&name))?;
                output::print(&format!("Untagged {}\n", shorten(&name)))?;
                continue;
            }
            Some(removed) => removed.id,
            None => {
                find_by_id(&store, reference)?.with_context(|| format!("no image {reference}: see `nova images`"))?.id
            }
        };

        if let Some(Workload { name, .. }) = user(&id) {
            bail!("cannot remove {reference}: workload {name} uses it; run `nova rm {name}` first");
        }

        delete(&id)?;
    }

    let is_dangling = |image: &&Listing| args.dangling && image.names.is_empty() && user(&image.id).is_none();
    listings(&store)?.iter().filter(is_dangling).try_for_each(|image| delete(&image.id))
}

/// Returns the image from the store, pulling or importing it if necessary. Local sources are always checked for
/// changes.
pub(crate) fn ensure(home: &Home, reference: &str, policy: PullPolicy) -> anyhow::Result<Image> {
    let fetched = fetch(&home.images(), &SharedPaths::load(home)?, reference, policy);
    fetched.map(|(image, _)| image).map_err(|error| explain(home, reference, &error))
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
    let is_current = |known: &&NamedImage| local.is_none() || (stamp.is_some() && known.stamp == stamp);
    if let Some(known) = known.as_ref().filter(is_current).filter(|_| policy != PullPolicy::Always)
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

    Ok((store.find(named.id.as_str())?.context("it was removed meanwhile; try again")?, tags))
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
    Ok(ids.first().map(|id| store.find(id.as_str())).transpose()?.flatten())
}

/// Returns all images, most recently pulled first.
fn listings(store: &ImageStore) -> anyhow::Result<Vec<Listing>> {
    let all_names = store.names()?;
    let mut images = Vec::new();
    for id in store.ids()? {
        // Another command may be removing it.
        let Some(root) = store.find(id.as_str())?.and_then(|image| image.root.metadata().ok()) else { continue };
        let names = all_names.iter().filter(|(_, named)| named.id == id).map(|(name, _)| name.clone()).collect();
        images.push(Listing { id, names, size_bytes: root.len(), pulled_at: root.mtime().unsigned_abs() * 1000 });
    }

    images.sort_by_key(|image| (std::cmp::Reverse(image.pulled_at), image.id.clone()));
    Ok(images)
}

pub(crate) fn short_id(id: &ImageDigest) -> &str {
    &id.as_str()["sha256:".len()..][..SHORT_ID_LEN]
}

/// Cuts the middle out of a long name, since both its ends are significant.
fn shorten(name: &str) -> String {
    let name = output::escape(name);
    if name.len() <= MAX_NAME_WIDTH {
        return name;
    }
    let kept = (MAX_NAME_WIDTH - 3) / 2;
    format!("{}...{}", &name[..kept], &name[name.len() - kept..])
}
