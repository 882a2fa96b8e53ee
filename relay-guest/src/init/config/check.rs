//! What is wrong with the values of a configuration.

use std::path::{Component, Path};

use super::{ExitAction, GuestConfig};
use crate::config::{ConfigError, EgressSocket, HostLink, Diagnostics, is_host_name, is_socket_name};

/// An emulator in an emulator needs two minutes; whoever waits longer waits for nothing.
const MAX_READY_TIMEOUT_S: u32 = 3600;
/// What fits into a socket address beside its end.
const MAX_SOCKET_PATH_LEN: usize = 107;

impl GuestConfig {
    /// Checks every value.
    ///
    /// # Errors
    /// Lists all mistakes.
    pub fn validate(&self) -> Result<(), ConfigError> {
        let mut diagnostics = Diagnostics::default();
        // Also where another program is the first process. As root of a machine the app could change its kernel's settings, and with them
        // end the relay and the forwarder.
        let is_vm = matches!(self.link, HostLink::Vsock { .. });
        let needs_users = self.is_guest_init || is_vm && (self.syscalls || self.is_service());
        diagnostics.require(is_host_name(&self.workload), || format!("workload {:?} is not a host name", self.workload));
        self.check_service(&mut diagnostics);
        for (field, uid, is_used) in
            [("relay_uid", self.relay_uid, true), ("app_uid", self.app_uid, !self.is_service())]
        {
            diagnostics.require(uid != Some(0), || format!("{field} is 0: give an unprivileged user"));
            diagnostics.require(!(needs_users && is_used && uid.is_none()), || {
                format!("{field} is missing: a microVM needs it, give an unprivileged user")
            });
        }
        diagnostics.require(self.socket_gid != Some(0), || {
            "socket_gid is 0: the relay would be in root's group, give the sockets one of their own".into()
        });
        diagnostics.require(self.relay_uid.is_none() || self.relay_uid != self.app_uid, || {
            "relay_uid and app_uid are the same: the app could stop the relay, give two users".into()
        });
        for name in self.env.keys() {
            diagnostics
                .require(!name.is_empty() && !name.contains(['=', '\0']), || format!("env name {name:?} is not valid"));
        }
        self.check_egress_sockets(&mut diagnostics);
        // Java's options are separated by spaces.
        if let Some(dir) = &self.trust_dir {
            self.check_disjoint("trust_dir", dir, &mut diagnostics);
        }
        let is_plain = |dir: &Path| dir.is_absolute() && !dir.to_string_lossy().contains(char::is_whitespace);
        diagnostics.require(self.trust_dir.as_deref().is_none_or(is_plain), || {
            "trust_dir is not an absolute path without spaces: write one such as \"/run/nova/trust\"".into()
        });
        if let Err(ConfigError(relay_errors)) = self.for_relay().validate() {
            relay_errors.into_iter().for_each(|diagnostic| diagnostics.require(false, || diagnostic));
        }
        diagnostics.finish()
    }

    fn check_service(&self, diagnostics: &mut Diagnostics) {
        diagnostics.require(!(self.is_guest_init && self.is_service()), || {
            "command is empty: name the app's program, or start nova-init as a service with is_guest_init: false".into()
        });
        diagnostics.require(self.at_end.is_none() || self.is_service(), || {
            "at_end is for a service, and this guest has a command: remove one of them".into()
        });
        let is_vm = matches!(self.link, HostLink::Vsock { .. });
        diagnostics.require(is_vm || self.at_end != Some(ExitAction::PowerOff), || {
            "at_end is power_off, but a process guest has no machine of its own: write exit".into()
        });
        diagnostics.require((1..=MAX_READY_TIMEOUT_S).contains(&self.ready_timeout_s), || {
            format!("ready_timeout_s is {}: give 1 to {MAX_READY_TIMEOUT_S}", self.ready_timeout_s)
        });
    }

    fn check_egress_sockets(&self, diagnostics: &mut Diagnostics) {
        let Some(dir) = &self.egress_dir else { return };
        diagnostics.require(dir.is_absolute(), || format!("egress_dir {} must start with /", dir.display()));
        self.check_disjoint("egress_dir", dir, diagnostics);
        let sockets = self.egress_sockets();
        for (index, EgressSocket { name, .. }) in sockets.iter().enumerate() {
            diagnostics.require(is_socket_name(name), || {
                format!("egress socket {name:?} must be one file name of printable ASCII")
            });
            let length = dir.join(name).as_os_str().len();
            diagnostics.require(length <= MAX_SOCKET_PATH_LEN, || {
                format!(
                    "the path of egress socket {name} has {length} bytes and may have {MAX_SOCKET_PATH_LEN}: give the \
                     dependency a shorter `socket`"
                )
            });
            let is_duplicate = sockets[..index].iter().any(|other| other.name == *name);
            diagnostics.require(!is_duplicate, || format!("two egress sockets are named {name}: give one another `socket`"));
        }
    }

    /// The app owns `socket_dir`: what is below it could be replaced by the app, and so could what it is below of.
    fn check_disjoint(&self, field: &str, dir: &Path, diagnostics: &mut Diagnostics) {
        let sockets = &self.socket_dir;
        for (name, dir) in [(field, dir), ("socket_dir", sockets)] {
            diagnostics.require(!dir.components().any(|part| part == Component::ParentDir), || {
                format!("{name} {} goes up with `..`: write where it leads", dir.display())
            });
        }
        diagnostics.require(!are_nested(dir, sockets), || {
            let (dir, sockets) = (dir.display(), sockets.display());
            format!("{field} {dir} and socket_dir {sockets} are one in the other: the app owns socket_dir, give two side by side")
        });
    }
}

/// Whether one path is the other one, or below it.
pub(crate) fn are_nested(a: &Path, b: &Path) -> bool {
    a.starts_with(b) || b.starts_with(a)
}
