//! The files behind `nova profile`.
//!
//! | Path | Contents |
//! |---|---|
//! | `node/recordings/<pod>.jsonl` | Written by the syscall supervisor, and kept until approved |
//! | `profiles/<image ID>.json` | The approved profile of an image |
//! | `profiles/names.json` | For each image name, the last ID that had a profile under it |
//! | `node/syscall-inputs/profiles/<workload>.json` | A copy of it that is signed for one workload |

use std::collections::BTreeSet;
use std::path::{Path, PathBuf};
use std::time::SystemTime;
use std::{fs, io};

use nova_audit::{Record, SyscallKind};
use nova_bundle::VerifyKeys;
use nova_daemon::files::unless_missing;
use nova_profile::{Profile, Proposal, ProposalOptions};
use nova_proto::ids::{ImageDigest, WorkloadId};
use serde_json::json;

use super::error::ProfileError;
use crate::home::{Home, StateError};

/// Stands for the workload in the profile of an image.
const ANY_WORKLOAD: &str = "any";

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
    pub fn all(home: &Home) -> Result<Vec<Self>, ProfileError> {
        let mut recordings = Vec::new();
        for (pod_uid, path) in files(&home.join("node/recordings"), "jsonl")? {
            if let Some(recording) = Self::read(pod_uid, &path)
                .map_err(|cause| ProfileError::DamagedRecording { path: path.clone(), cause: Box::new(cause) })?
            {
                recordings.push(recording);
            }
        }

        recordings.sort_by_key(|recording| recording.modified);
        Ok(recordings)
    }

    fn read(pod_uid: String, path: &Path) -> Result<Option<Self>, ProfileError> {
        let text = fs::read(path)?;
        let modified = fs::metadata(path)?.modified()?;

        // The last line may still be being written. Any other damage means that a syscall is missing.
        let lines = text.split_inclusive(|byte| *byte == b'\n').filter(|line| line.ends_with(b"\n"));
        let mut calls = Vec::new();
        let mut is_incomplete = false;
        for line in lines {
            match Record::parse(line) {
                Ok(Record::Syscall(record)) if record.event.kind == SyscallKind::Syscall => calls.push(record),
                _ => is_incomplete = true,
            }
        }

        let Some(first) = calls.first() else { return Ok(None) };
        let workload = first.workload.clone();
        let image = ImageDigest::new(first.image.as_str())?;

        for record in &mut calls {
            ANY_WORKLOAD.clone_into(&mut record.workload);
        }

        let log = calls.iter().map(|record| json!(record).to_string() + "\n").collect();
        Ok(Some(Self { path: path.to_owned(), pod_uid, workload, image, is_incomplete, log, modified }))
    }
}

/// Extends `active` with `recordings`, all of which must be of `image`.
pub fn propose(
    image: &ImageDigest,
    active: Option<&Profile>,
    recordings: &[&Recording],
) -> Result<Proposal, ProfileError> {
    let log: String = recordings.iter().map(|recording| recording.log.as_str()).collect();
    let workload = WorkloadId::new(ANY_WORKLOAD)?;
    let image = Some(image.clone());
    Ok(nova_profile::propose(&log, ProposalOptions { tenant: None, workload, image, from: active.cloned() })?)
}

/// Returns the images that have a profile or one of `recordings`.
pub fn images(home: &Home, recordings: &[Recording]) -> Result<BTreeSet<ImageDigest>, ProfileError> {
    let approved = files(&home.join("profiles"), "json")?.into_iter();
    let approved = approved.filter_map(|(hex, _)| ImageDigest::new(format!("sha256:{hex}")).ok());
    Ok(approved.chain(recordings.iter().map(|recording| recording.image.clone())).collect())
}

/// Returns the approved profile of `image`. A damaged one is an error, so that the image never runs unsupervised.
pub fn active(home: &Home, image: &ImageDigest) -> Result<Option<Profile>, ProfileError> {
    let id = super::short_id(image);
    read_verified(home, image).map_err(|cause| ProfileError::Unusable { id: id.to_owned(), cause: Box::new(cause) })
}

fn read_verified(home: &Home, image: &ImageDigest) -> Result<Option<Profile>, ProfileError> {
    let Some(text) = unless_missing(fs::read(profile_path(home, image)))? else { return Ok(None) };
    let keys = fs::read_to_string(home.join("node/policy/keys.json"))?;
    let keys = VerifyKeys::from_json(&keys)?;

    let profile = nova_profile::verify(&text, &keys)?.profile;
    if profile.image != *image {
        return Err(ProfileError::OtherImage);
    }
    Ok(Some(profile))
}

/// Returns the names that refer to `image` in the image store.
pub fn names_of(home: &Home, image: &ImageDigest) -> io::Result<impl Iterator<Item = String>> {
    Ok(home.images().names()?.into_iter().filter(move |(_, named)| named.id == *image).map(|(name, _)| name))
}

/// Returns the file of the approved profile of `image`, which need not exist.
pub fn profile_path(home: &Home, image: &ImageDigest) -> PathBuf {
    home.join("profiles").join(format!("{}.json", image.as_str().trim_start_matches("sha256:")))
}

/// Lists the files of `dir` that have `extension`, with their names without it.
fn files(dir: &Path, extension: &str) -> Result<Vec<(String, PathBuf)>, StateError> {
    let entries = unless_missing(fs::read_dir(dir)).map_err(StateError::file("list", dir))?;
    let Some(entries) = entries else { return Ok(Vec::new()) };
    let paths = entries.flatten().map(|entry| entry.path()).filter(|path| path.extension() == Some(extension.as_ref()));
    Ok(paths.filter_map(|path| Some((path.file_stem()?.to_str()?.to_owned(), path))).collect())
}
