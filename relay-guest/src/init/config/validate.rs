//! Validation of the guest configuration.

use std::path::{Component, Path};

use nova_proto::guest::{EgressSocket, ExitAction, GuestConfig};

use crate::config::{ConfigError, Diagnostics, is_host_name, is_socket_name};
use crate::relay::config::RelayConfig;

/// Upper bound for `ready_timeout_s`. Even nested emulation needs only about two minutes.
const MAX_READY_TIMEOUT_S: u32 = 3600;
/// Size of `sun_path`, excluding the terminating NUL.
const MAX_SOCKET_PATH_LEN: usize = 107;

/// Validates every field and reports all errors together.
pub(crate) fn validate(config: &GuestConfig) -> Result<(), ConfigError> {
    let mut errors = Diagnostics::default();

    // This also applies when another program is PID 1. An app running as root in a VM could change kernel settings
    // and use them to kill the relay and the forwarder.
    let is_vm = config.is_vm();
    let needs_users = config.is_guest_init || is_vm && (config.syscalls || config.is_service());
    errors.require(is_host_name(&config.workload), || format!("workload {:?} is not a host name", config.workload));
    check_service(config, &mut errors);

    for (field, uid, is_used) in
        [("relay_uid", config.relay_uid, true), ("app_uid", config.app_uid, !config.command.is_empty())]
    {
        errors.require(uid != Some(0), || format!("{field} is 0: use an unprivileged user"));
        errors.require(!(needs_users && is_used && uid.is_none()), || {
            format!("{field} is missing and is required in a microVM: use an unprivileged user")
        });
    }

    errors.require(config.socket_gid != Some(0), || {
        "socket_gid is 0, which puts the relay in the root group: use a dedicated group".into()
    });
    errors.require(config.relay_uid.is_none() || config.relay_uid != config.app_uid, || {
        "relay_uid and app_uid are equal, so the app could kill the relay: use different users".into()
    });

    for name in config.env.keys() {
        errors.require(!name.is_empty() && !name.contains(['=', '\0']), || format!("env name {name:?} is not valid"));
    }

    check_egress_sockets(config, &mut errors);
    if let Some(dir) = &config.trust_dir {
        check_disjoint(config, "trust_dir", dir, &mut errors);
    }

    // The path is used in Java options, which are separated by spaces.
    let is_plain = |dir: &Path| dir.is_absolute() && !dir.to_string_lossy().contains(char::is_whitespace);
    errors.require(config.trust_dir.as_deref().is_none_or(is_plain), || {
        "trust_dir must be an absolute path without spaces, such as \"/run/nova/trust\"".into()
    });

    if let Err(ConfigError(relay_errors)) = RelayConfig::new(config).validate() {
        for error in relay_errors {
            errors.require(false, || error);
        }
    }

    errors.finish()
}

fn check_service(config: &GuestConfig, errors: &mut Diagnostics) {
    errors.require(!(config.is_guest_init && config.is_service()), || {
        "command is empty: set it, or set is_guest_init to false to run nova-init in service mode".into()
    });
    let has_bare_app = !config.command.is_empty() || !config.env.is_empty() || config.app_uid.is_some();
    errors.require(config.container.is_none() || !has_bare_app, || {
        "command, env and app_uid do not apply to a container: set them in container.process".into()
    });
    errors.require(config.on_exit.is_none() || config.is_service(), || {
        "on_exit only applies in service mode, but this guest has a command: remove one of them".into()
    });
    errors.require(config.is_vm() || config.on_exit != Some(ExitAction::PowerOff), || {
        "on_exit is power_off, but a process guest cannot power off: use exit".into()
    });
    errors.require((1..=MAX_READY_TIMEOUT_S).contains(&config.ready_timeout_s), || {
        format!("ready_timeout_s is {}: must be between 1 and {MAX_READY_TIMEOUT_S}", config.ready_timeout_s)
    });
}

fn check_egress_sockets(config: &GuestConfig, errors: &mut Diagnostics) {
    let Some(dir) = &config.egress_dir else { return };
    errors.require(dir.is_absolute(), || format!("egress_dir {} must start with /", dir.display()));
    check_disjoint(config, "egress_dir", dir, errors);

    let sockets = config.egress_sockets();
    for (index, EgressSocket { name, .. }) in sockets.iter().enumerate() {
        errors.require(is_socket_name(name), || {
            format!("egress socket {name:?} must be a single file name in printable ASCII")
        });
        let length = dir.join(name).as_os_str().len();
        errors.require(length <= MAX_SOCKET_PATH_LEN, || {
            format!(
                "path of egress socket {name} is {length} bytes, limit is {MAX_SOCKET_PATH_LEN}: set a \
                     shorter `socket` on the dependency"
            )
        });

        let is_duplicate = sockets[..index].iter().any(|other| other.name == *name);
        errors.require(!is_duplicate, || {
            format!("two egress sockets are named {name}: set a different `socket` on one of them")
        });
    }
}

/// Checks that `dir` and `socket_dir` are not nested. The app owns `socket_dir`, so it could replace entries of
/// `dir` in either case.
fn check_disjoint(config: &GuestConfig, field: &str, dir: &Path, errors: &mut Diagnostics) {
    let sockets = &config.relay.socket_dir;
    for (name, dir) in [(field, dir), ("socket_dir", sockets)] {
        errors.require(!dir.components().any(|part| part == Component::ParentDir), || {
            format!("{name} {} contains `..`: use a normalized path", dir.display())
        });
    }

    errors.require(!are_nested(dir, sockets), || {
        let dir = dir.display();
        let sockets = sockets.display();
        format!(
            "{field} {dir} and socket_dir {sockets} are nested, and the app owns socket_dir: use \
                 separate directories"
        )
    });
}

/// Returns whether the paths are equal or one contains the other.
pub(crate) fn are_nested(a: &Path, b: &Path) -> bool {
    a.starts_with(b) || b.starts_with(a)
}
