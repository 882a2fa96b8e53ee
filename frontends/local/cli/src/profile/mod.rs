//! `nova profile`: turns the recordings of `nova run --record` into syscall profiles, which belong to an image ID.

use std::collections::BTreeSet;

use anyhow::{Context, ensure};
use nova_local::home::Home;
use nova_local::profile::store::{self, Recording};
use nova_local::profile::{image_name, image_of, short_id};
use nova_local::records;
use nova_local::shares::SharedPaths;
use nova_local_api::{ApproveProfile, EndRecordings, RemoveProfile, RemoveRecordings, Workload};
use nova_profile::Profile;
use nova_proto::ids::ImageDigest;
use nova_registry::PullPolicy;
use serde::Serialize;

use crate::observe::{ProposeArgs, propose_profile};
use crate::profile_review::{additions, describe, section};
use crate::{node, output};

#[derive(clap::Subcommand)]
pub(crate) enum ProfileCommand {
    /// Review what `nova run --record` saw, and enforce it on later runs of the image
    Approve {
        /// A recorded workload, or an image for all of its recordings
        #[arg(value_name = "WORKLOAD|IMAGE")]
        target: String,
        /// Do not ask
        #[arg(short, long)]
        yes: bool,
    },
    /// Print a SyscallProfile from a cluster's recordings or denials
    Propose(ProposeArgs),
    /// List images that have a profile or a recording
    Ls {
        /// Print the list as JSON
        #[arg(long)]
        json: bool,
    },
    /// Show what a profile permits
    Show {
        #[arg(value_name = "WORKLOAD|IMAGE")]
        target: String,
        /// Print the profile as JSON
        #[arg(long)]
        json: bool,
    },
    /// Remove the profile and the recordings of an image
    Rm {
        #[arg(value_name = "WORKLOAD|IMAGE")]
        target: String,
        /// Discard only the recordings, and keep the profile
        #[arg(long)]
        recordings: bool,
    },
}

/// A row of `nova profile ls`.
#[derive(Serialize)]
struct Listing {
    image: ImageDigest,
    name: String,
    is_enforced: bool,
    programs: usize,
    /// Recorded permissions that have not been approved.
    pending: usize,
    /// Existing workloads of the image that do not run under its profile.
    unenforced: Vec<String>,
}

pub(crate) fn run(home: &Home, command: &ProfileCommand) -> anyhow::Result<()> {
    match command {
        ProfileCommand::Approve { target, yes } => approve(home, target, *yes),
        ProfileCommand::Propose(args) => propose_profile(args),
        ProfileCommand::Ls { json } => list(home, *json),
        ProfileCommand::Show { target, json } => show(home, target, *json),
        ProfileCommand::Rm { target, recordings } => remove(home, target, *recordings),
    }
}

fn approve(home: &Home, target: &str, yes: bool) -> anyhow::Result<()> {
    // Read first, so that the recording of a pod that is missing here is known to be final.
    let pods: BTreeSet<String> = records::all(home)?.into_iter().map(|workload| workload.spec.pod_uid).collect();
    let recordings = Recording::all(home)?;
    let (image, selected) = select(home, target, &recordings)?;
    let name = image_name(home, &image);
    ensure!(!selected.is_empty(), "no recording of {target}: make one with `nova run --record {name}`");

    let active = store::active(home, &image)?;
    let proposal = store::propose(&image, active.as_ref(), &selected)?;
    let changes = additions(active.as_ref(), &proposal.profile);

    let mut text = match (&active, changes.is_empty()) {
        (_, true) => format!("The profile of {name} permits all that was recorded.\n"),
        (Some(_), false) => format!("The profile of {name} will also permit:\n{}", describe(&changes)),
        (None, false) => format!("The profile of {name} will permit only:\n{}", describe(&changes)),
    };

    let incomplete = selected.iter().filter(|recording| recording.is_incomplete);
    let incomplete = incomplete.map(|it| format!("the recording of {} lacks some syscalls: record again", it.workload));
    text += &section("Recorded, but never permitted", proposal.skipped.iter().cloned());
    text += &section("Warnings", incomplete.chain(proposal.warnings.iter().map(|warning| warning.replace('\n', " "))));
    output::say(&text)?;

    if !changes.is_empty() {
        if !yes {
            output::confirm("Approve?")?;
        }
        activate(home, active.as_ref(), proposal.profile)?;
    }

    end_recordings(home, &image)?;
    if !changes.is_empty() {
        output::say(&format!("Approved. New runs of {name} are enforced."))?;
    }

    let ids = selected.iter().map(|recording| recording.pod_uid.clone()).filter(|id| !pods.contains(id)).collect();
    Ok(node::client(home).call(RemoveRecordings { ids })?)
}

/// Has the node sign `profile` as the successor of `previous`.
fn activate(home: &Home, previous: Option<&Profile>, profile: Profile) -> anyhow::Result<()> {
    let call = ApproveProfile { profile: Box::new(profile), replaces: previous.map(Profile::sha256) };
    for name in node::client(home).call(call)? {
        output::note(&format!("To apply it to {name}, run its command again with `nova restart {name}`."));
    }

    Ok(())
}

/// Makes the workloads that record `image` stop doing so when the user next starts them.
fn end_recordings(home: &Home, image: &ImageDigest) -> anyhow::Result<()> {
    if users(home, image)?.iter().any(|workload| workload.guest.record_syscalls) {
        node::client(home).call(EndRecordings { image: image.clone() })?;
    }

    for workload in users(home, image)?.into_iter().filter(|workload| !workload.is_enforced()) {
        output::note(&unenforced_warning(&workload));
    }
    Ok(())
}

fn unenforced_warning(workload: &Workload) -> String {
    let needs_approval = workload.guest.record_syscalls && !workload.is_recording_approved;
    let approve = if needs_approval { "approve its recording and " } else { "" };
    let automatic = if workload.guest.restart.is_some() { " Automatic restarts do not count." } else { "" };
    format!("{0} is not enforced until you {approve}run it again with `nova restart {0}`.{automatic}", workload.name)
}

fn list(home: &Home, json: bool) -> anyhow::Result<()> {
    let recordings = Recording::all(home)?;
    let mut listings = Vec::new();
    let mut warnings = String::new();
    for image in store::images(home, &recordings)? {
        let active = store::active(home, &image)?;
        let unenforced: Vec<_> = users(home, &image)?.into_iter().filter(|user| !user.is_enforced()).collect();
        if active.is_some() {
            for user in &unenforced {
                warnings += &output::wrap(&unenforced_warning(user));
                warnings.push('\n');
            }
        }

        let recorded = of_image(&recordings, &image);
        let pending = if recorded.is_empty() {
            0
        } else {
            let proposal = store::propose(&image, active.as_ref(), &recorded)?;
            additions(active.as_ref(), &proposal.profile).len()
        };

        listings.push(Listing {
            unenforced: unenforced.into_iter().map(|user| user.spec.name).collect(),
            name: image_name(home, &image),
            is_enforced: active.is_some(),
            programs: active.as_ref().map_or(0, |profile| profile.nova.programs.len()),
            pending,
            image,
        });
    }

    if json {
        return output::print_json(&listings);
    }

    let rows = listings.into_iter().map(|listing| {
        let state = if listing.unenforced.is_empty() { "enforced" } else { "new runs only" };
        let status = match (listing.is_enforced, listing.pending) {
            (false, _) => "recorded".to_owned(),
            (true, 0) => state.to_owned(),
            (true, pending) => format!("{state}, {pending} to approve"),
        };
        [short_id(&listing.image).to_owned(), listing.name, status, listing.programs.to_string()]
    });
    output::print(&(output::table(["ID", "IMAGE", "STATUS", "PROGRAMS"], rows) + &warnings))
}

fn show(home: &Home, target: &str, json: bool) -> anyhow::Result<()> {
    let recordings = Recording::all(home)?;
    let (image, _) = select(home, target, &recordings)?;

    let profile = store::active(home, &image)?;
    let profile = profile.with_context(|| format!("{target} has no approved profile: see `nova profile ls`"))?;
    if json {
        return output::print(&profile.to_json());
    }

    let text = format!("The profile of {} permits only:\n", image_name(home, &image));
    output::say(&(text + &describe(&additions(None, &profile))))
}

fn remove(home: &Home, target: &str, only_recordings: bool) -> anyhow::Result<()> {
    let recordings = Recording::all(home)?;
    let (image, _) = select(home, target, &recordings)?;
    let is_known = store::images(home, &recordings)?.contains(&image);
    ensure!(is_known, "{target} has no profile and no recording: see `nova profile ls`");

    Ok(node::client(home).call(RemoveProfile { image, only_recordings })?)
}

/// Resolves a workload, which may have been removed since it was recorded, or an image. Also returns its recordings.
fn select<'a>(
    home: &Home,
    target: &str,
    recordings: &'a [Recording],
) -> anyhow::Result<(ImageDigest, Vec<&'a Recording>)> {
    let workload = records::lookup(home, target)?;
    let target = workload.as_ref().map_or(target, |workload| &workload.name);
    let workload_image = match &workload {
        Some(workload) => Some(image_of(workload)?),
        None => recordings.iter().rfind(|it| it.workload == target).map(|it| it.image.clone()),
    };
    if let Some(image) = workload_image {
        let selected = of_image(recordings, &image).into_iter().filter(|it| it.workload == target).collect();
        return Ok((image, selected));
    }

    // A profile outlives its image, so the image store may not know the ID.
    let has_id = |image: &ImageDigest| short_id(image) == target || image.as_str() == target;
    let image = match store::images(home, recordings)?.into_iter().find(has_id) {
        Some(image) => image,
        None => {
            let found = node::local(home).puller().ensure(&SharedPaths::load(home)?, target, PullPolicy::Never).ok();
            found.with_context(|| format!("no workload or image {target}: see `nova profile ls`"))?.id
        }
    };

    let selected = of_image(recordings, &image);
    Ok((image, selected))
}

fn of_image<'a>(recordings: &'a [Recording], image: &ImageDigest) -> Vec<&'a Recording> {
    recordings.iter().filter(|recording| recording.image == *image).collect()
}

fn users(home: &Home, image: &ImageDigest) -> anyhow::Result<Vec<Workload>> {
    Ok(records::list(home)?.into_iter().filter(|it| it.has_image(image)).collect())
}
