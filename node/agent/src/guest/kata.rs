//! Pods of Kata Containers, whose machines the container runtime starts. Whoever makes it do so says which sandbox a pod has; this agent
//! finds the machine, tells supervisors of it, gives it its configuration, and answers when containers may start. `docs/kata.md` has the
//! whole way.
//!
//! A VMM without AF_VSOCK has a muxer, whose sockets lie elsewhere than supervisors look, so links lead from one to the other:
//!
//! ```text
//! <guest root>/<pod>/v.sock     -->  <muxer's socket>                       supervisors dial
//! <muxer's socket>_<port>       -->  <guest root>/<pod>/v.sock_<port>       supervisors listen
//! ```

use std::os::unix::fs::symlink;
use std::path::{Path, PathBuf};
use std::time::Duration;
use std::{fmt, fs, io};

use anyhow::Context;
use clap::Args;
use nova_daemon::causes;
use nova_kata::push::{Outcome, push};
use nova_kata::shim::{FOLDERS, Place, ShimError, locate_in};
use serde_json::{Map, Value};
use tokio::sync::oneshot;
use tokio::time::{Instant, sleep, timeout};

use super::config::{GuestPlace, Link, READY};
use super::{Boot, Guest, GuestError, config_bytes, failed};
use crate::children::Owned;

/// Time for a sandbox to be complete.
const PATIENCE: Duration = Duration::from_secs(20);
/// Between two questions to a shim.
const LOOK: Duration = Duration::from_secs(1);
/// A shim that leaves so many questions in a row without an answer is gone.
const MISSED: u32 = 3;
/// Time for a guest to listen for its configuration and to take it, beside what relay and forwarder may take.
const HAND_OVER: Duration = Duration::from_secs(30);
/// What `guest.json` says of the app that nova-init starts. Here the container runtime starts it.
const OF_APPS: [&str; 7] = ["command", "env", "app_uid", "egress_dir", "hosts_file", "socket_dir", "trust_dir"];

/// Options for pods of Kata Containers.
#[derive(Debug, Clone, Args)]
pub struct KataOptions {
    /// Where Kata's shims have the folders of their sandboxes. May be repeated.
    #[arg(long, value_name = "DIR", default_values = FOLDERS)]
    pub kata_shims: Vec<PathBuf>,
    /// JSON object with keys of the guest's configuration that replace those of this agent, such as `ready_timeout_s`.
    #[arg(long, value_name = "FILE")]
    pub kata_settings: Option<PathBuf>,
}

impl KataOptions {
    /// Guests by these options.
    ///
    /// # Errors
    /// When the settings cannot be read.
    pub fn guests(&self) -> anyhow::Result<KataGuests> {
        let settings = match &self.kata_settings {
            Some(path) => {
                let wrong = || format!("{} must be a JSON object of settings; see --kata-settings", path.display());
                serde_json::from_slice(&fs::read(path).with_context(wrong)?).with_context(wrong)?
            }
            None => Map::new(),
        };
        Ok(KataGuests { folders: self.kata_shims.clone(), settings })
    }
}

/// How sandboxes are found, and what their guests are told.
#[derive(Debug, Clone)]
pub struct KataGuests {
    folders: Vec<PathBuf>,
    settings: Map<String, Value>,
}

/// The machine of a sandbox.
pub(super) struct Sandbox {
    pub(super) id: String,
    pub(super) place: Place,
    /// Text of its `guest.json` until it is handed over. It holds the boot token.
    config: Vec<u8>,
    patience: Duration,
}

impl fmt::Debug for Sandbox {
    fn fmt(&self, f: &mut fmt::Formatter<'_>) -> fmt::Result {
        f.debug_struct("Sandbox").field("id", &self.id).field("place", &self.place).finish_non_exhaustive()
    }
}

impl KataGuests {
    /// Finds the machine of the pod's sandbox.
    pub(super) async fn start(&self, boot: &Boot<'_>) -> Result<Guest, GuestError> {
        let Some(id) = boot.sandbox else {
            let what = "nobody has said which sandbox it has: call `nova-agent sandbox` when that runs";
            return Err(GuestError::Program(what.to_owned()));
        };
        let deadline = Instant::now() + PATIENCE;
        let place = loop {
            match self.locate(id).await {
                Ok(place) => break place,
                Err(ShimError::NotYet { .. }) if Instant::now() < deadline => sleep(LOOK).await,
                Err(error) => return Err(GuestError::Program(causes::on_one_line(&error))),
            }
        };
        if let Place::Hybrid { socket } = &place {
            let here = boot.folders.shared.join(&boot.placement.socket_file);
            join(socket, &here, &boot.ports.host).map_err(failed("lead supervisors to", socket))?;
        }
        let config = self.config(boot, &place)?;
        Ok(self.guest(id, place, config))
    }

    /// Goes on with a sandbox that an agent before us has configured.
    pub(super) async fn adopt(&self, id: &str) -> Result<Guest, String> {
        let place = self.locate(id).await.map_err(|error| causes::on_one_line(&error))?;
        Ok(self.guest(id, place, Vec::new()))
    }

    async fn locate(&self, id: &str) -> Result<Place, ShimError> {
        let folders: Vec<&Path> = self.folders.iter().map(PathBuf::as_path).collect();
        locate_in(&folders, id).await
    }

    fn guest(&self, id: &str, place: Place, config: Vec<u8>) -> Guest {
        let (kata, sandbox) = (self.clone(), id.to_owned());
        let log = Path::new("the log of the container runtime");
        // It has no process of ours, and ends when its shim does.
        let machine = Owned::watched("sandbox", 0, log, move |stop| async move { kata.watch(&sandbox, stop).await });
        let relay = self.settings.get("ready_timeout_s").and_then(Value::as_u64).unwrap_or(READY.into());
        let patience = HAND_OVER + Duration::from_secs(relay);
        Guest { children: vec![machine], sandbox: Some(Sandbox { id: id.to_owned(), place, config, patience }) }
    }

    /// Returns when the sandbox is gone, or when nobody wants to know any more.
    async fn watch(&self, id: &str, mut stop: oneshot::Receiver<()>) -> String {
        let mut missed = 0;
        while missed < MISSED {
            if timeout(LOOK, &mut stop).await.is_ok() {
                return "it is the container runtime's to end".to_owned();
            }
            missed = if self.locate(id).await.is_ok() { 0 } else { missed + 1 };
        }
        "its shim does not answer".to_owned()
    }

    fn config(&self, boot: &Boot<'_>, place: &Place) -> Result<Vec<u8>, GuestError> {
        let in_guest = GuestPlace {
            link: Link::Vsock { host_cid: 2 },
            modules: Vec::new(),
            is_guest_init: false,
            separate_users: true,
            has_tun: false,
            programs: "/nova".into(),
            is_emulated: false,
            // The kernel carries the end of one direction.
            carries_half_close: matches!(place, Place::Vsock { .. }),
        };
        let wrong = |error: serde_json::Error| GuestError::Program(error.to_string());
        let mut config: Map<String, Value> = serde_json::from_slice(&config_bytes(boot, in_guest)?).map_err(wrong)?;
        config.retain(|key, _| !OF_APPS.contains(&key.as_str()));
        config.extend(self.settings.clone());
        serde_json::to_vec(&config).map_err(wrong)
    }
}

impl Sandbox {
    /// Hands the configuration over. Unless that is well, no container may start in this machine, and it must be destroyed.
    pub(super) async fn configure(&mut self) -> Result<(), GuestError> {
        let config = std::mem::take(&mut self.config);
        let why = match push(&self.place, &config, self.patience).await {
            Outcome::Ready => return Ok(()),
            Outcome::Refused(why) => format!("the guest refuses its configuration: {why}"),
            Outcome::Unreachable(error) => {
                format!("the guest did not listen for its configuration: {error}; look at its console for nova-init")
            }
            Outcome::DestroyVm(why) => causes::on_one_line(&why),
        };
        Err(GuestError::Program(why))
    }
}

/// Leads supervisors from `here` to the muxer, and its guest to where they listen.
fn join(muxer: &Path, here: &Path, ports: &[u32]) -> io::Result<()> {
    link(here, muxer)?;
    ports.iter().try_for_each(|port| link(&with_port(muxer, *port), &with_port(here, *port)))
}

/// Makes a link, also in place of an older one, and of nothing else.
fn link(from: &Path, to: &Path) -> io::Result<()> {
    if fs::symlink_metadata(from).is_ok_and(|meta| meta.is_symlink()) {
        fs::remove_file(from)?;
    }
    symlink(to, from)
}

fn with_port(socket: &Path, port: u32) -> PathBuf {
    PathBuf::from(format!("{}_{port}", socket.display()))
}
