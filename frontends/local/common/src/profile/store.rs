//! The files behind `nova profile`.
//!
//! | Path | Contents |
//! |---|---|
//! | `node/recordings/<pod>.jsonl` | Written by the syscall supervisor, and kept until approved |
//! | `profiles/<image ID>.json` | The approved profile of an image |
//! | `profiles/names.json` | For each image name, the last ID that had a profile under it |
//! | `node/syscall-inputs/profiles/<workload>.json` | A copy of it that is signed for one workload |

use std::collections::{BTreeMap, BTreeSet};
use std::fs;
use std::path::{Path, PathBuf};
use std::time::{Duration, SystemTime};

use anyhow::Context;
use nova_bundle::{SigningKey, VerifyKeys};
use nova_daemon::files::unless_missing;
use nova_local_api::Workload;
use nova_profile::{Profile, Proposal, ProposalOptions};
use nova_proto::admin::syscalls::Request;
use nova_proto::ids::{ImageDigest, WorkloadId};
use serde_json::Value;

use crate::home::{Home, StateLock, write_private};
use crate::{admin, pod};

/// Stands for the workload in the profile of an image.
const ANY_WORKLOAD: &str = "any";
const NAMES_FILE: &str = "profiles/names.json";
const SUPERVISOR_TIMEOUT: Duration = Duration::from_secs(30);

/// The contents of [`NAMES_FILE`].
type ProfiledNames = BTreeMap<String, ImageDigest>;

/// The syscalls that one pod has made under `--record`.
pub struct Recording {
    pub path: PathBuf,
    pub pod_uid: String,
    pub workload: String,
    pub image: ImageDigest,
    pub is_incomplete: bool,
    /// Its syscall records, attributed to [`ANY_WORKLOAD`].
    log: String,
    modified: SystemTime,
}

impl Recording {
    /// Returns all recordings that are not empty, oldest first.
    pub fn all(home: &Home) -> anyhow::Result<Vec<Self>> {
        let mut recordings = Vec::new();
        for (pod_uid, path) in files(&home.join("node/recordings"), "jsonl")? {
            let context = || format!("failed to read {}; delete it and record again", path.display());
            if let Some(recording) = Self::read(pod_uid, &path).with_context(context)? {
                recordings.push(recording);
            }
        }

        recordings.sort_by_key(|recording| recording.modified);
        Ok(recordings)
    }

    fn read(pod_uid: String, path: &Path) -> anyhow::Result<Option<Self>> {
        let text = fs::read(path)?;
        let modified = fs::metadata(path)?.modified()?;

        // The last line may still be being written. Any other damage means that a syscall is missing.
        let lines = text.split_inclusive(|byte| *byte == b'\n').filter(|line| line.ends_with(b"\n"));
        let records: Vec<Value> = lines.map(|line| serde_json::from_slice(line).unwrap_or_default()).collect();
        let (mut calls, gaps): (Vec<_>, Vec<_>) = records.into_iter().partition(|record| record["kind"] == "syscall");

        let Some(first) = calls.first() else { return Ok(None) };
        let field = |name: &str| first[name].as_str().unwrap_or_default().to_owned();
        let workload = field("workload");
        let image = ImageDigest::new(field("image"))?;

        for record in &mut calls {
            record["workload"] = ANY_WORKLOAD.into();
        }

        let log = calls.iter().map(|record| record.to_string() + "\n").collect();
        let is_incomplete = !gaps.is_empty();
        Ok(Some(Self { path: path.to_owned(), pod_uid, workload, image, is_incomplete, log, modified }))
    }
}

/// Extends `active` with `recordings`, all of which must be of `image`.
pub fn propose(image: &ImageDigest, active: Option<&Profile>, recordings: &[&Recording]) -> anyhow::Result<Proposal> {
    let log: String = recordings.iter().map(|recording| recording.log.as_str()).collect();
    let workload = WorkloadId::new(ANY_WORKLOAD)?;
    let image = Some(image.clone());
    Ok(nova_profile::propose(&log, ProposalOptions { tenant: None, workload, image, from: active.cloned() })?)
}

/// Returns the images that have a profile or one of `recordings`.
pub fn images(home: &Home, recordings: &[Recording]) -> anyhow::Result<BTreeSet<ImageDigest>> {
    let approved = files(&home.join("profiles"), "json")?.into_iter();
    let approved = approved.filter_map(|(hex, _)| ImageDigest::new(format!("sha256:{hex}")).ok());
    Ok(approved.chain(recordings.iter().map(|recording| recording.image.clone())).collect())
}

/// Returns the approved profile of `image`. A damaged one is an error, so that the image never runs unsupervised.
pub fn active(home: &Home, image: &ImageDigest) -> anyhow::Result<Option<Profile>> {
    let id = super::short_id(image);
    read_verified(home, image)
        .with_context(|| format!("the syscall profile of {id} is unusable; remove it with `nova profile rm {id}`"))
}

fn read_verified(home: &Home, image: &ImageDigest) -> anyhow::Result<Option<Profile>> {
    let Some(text) = unless_missing(fs::read(profile_path(home, image)))? else { return Ok(None) };
    let keys = fs::read_to_string(home.join("node/policy/keys.json"))?;
    let keys = VerifyKeys::from_json(&keys)?;

    let profile = nova_profile::verify(&text, &keys)?.profile;
    anyhow::ensure!(profile.image == *image, "it is for another image");
    Ok(Some(profile))
}

pub fn save(home: &Home, _lock: &StateLock, profile: &Profile) -> anyhow::Result<()> {
    write_signed(home, &profile_path(home, &profile.image), profile)
}

/// Remembers that the current names of `image` have a profile, for [`predecessor`].
pub fn save_names(home: &Home, lock: &StateLock, image: &ImageDigest) -> anyhow::Result<()> {
    let mut names: ProfiledNames = home.read_json(NAMES_FILE)?;
    names.extend(names_of(home, image)?.map(|name| (name, image.clone())));
    home.write_json(lock, NAMES_FILE, &names)
}

/// Returns an image that still has a profile, and that one of the names of `image` used to refer to.
pub fn predecessor(home: &Home, image: &ImageDigest) -> anyhow::Result<Option<ImageDigest>> {
    let mut names: ProfiledNames = home.read_json(NAMES_FILE)?;
    Ok(names_of(home, image)?.filter_map(|name| names.remove(&name)).find(|old| profile_path(home, old).exists()))
}

pub(crate) fn names_of(home: &Home, image: &ImageDigest) -> anyhow::Result<impl Iterator<Item = String>> {
    Ok(home.images().names()?.into_iter().filter(move |(_, named)| named.id == *image).map(|(name, _)| name))
}

/// Gives the syscall supervisor a copy of `profile` for `workload`.
pub fn install(home: &Home, _lock: &StateLock, profile: &Profile, workload: &Workload) -> anyhow::Result<()> {
    let profile = Profile { workload: WorkloadId::new(workload.name.as_str())?, ..profile.clone() };
    write_signed(home, &installed_path(home, workload), &profile)
}

/// Makes the syscall supervisor read its files now. It may still be starting.
pub fn reload(home: &Home) -> anyhow::Result<()> {
    let socket = admin::syscall_socket(home);
    let response =
        admin::poll(SUPERVISOR_TIMEOUT, || Ok(nova_daemon::admin::call::<bool>(&socket, &Request::Reload).ok()))?;
    response.map(drop).context("the syscall supervisor is not responding: run `nova doctor`")
}

pub fn profile_path(home: &Home, image: &ImageDigest) -> PathBuf {
    home.join("profiles").join(format!("{}.json", image.as_str().trim_start_matches("sha256:")))
}

pub(crate) fn installed_path(home: &Home, workload: &Workload) -> PathBuf {
    home.join("node/syscall-inputs/profiles").join(format!("{}.json", workload.name))
}

fn write_signed(home: &Home, path: &Path, profile: &Profile) -> anyhow::Result<()> {
    let key = SigningKey::from_file(&home.join("node/key.pem"))?;
    let signed = nova_profile::sign_without_approvals(profile, &key, pod::KEY_ID)?;
    write_private(path, signed.as_bytes())?;
    Ok(())
}

/// Lists the files of `dir` that have `extension`, with their names without it.
fn files(dir: &Path, extension: &str) -> anyhow::Result<Vec<(String, PathBuf)>> {
    let entries = unless_missing(fs::read_dir(dir)).with_context(|| format!("failed to list {}", dir.display()))?;
    let Some(entries) = entries else { return Ok(Vec::new()) };
    let paths = entries.flatten().map(|entry| entry.path()).filter(|path| path.extension() == Some(extension.as_ref()));
    Ok(paths.filter_map(|path| Some((path.file_stem()?.to_str()?.to_owned(), path))).collect())
}
