//! Merges an image's configuration with a pod's overrides, by Docker's rules.

use nova_images::store::ImageConfig;
use nova_model::{ImageLaunch, Launch, parse_signal};
use nova_proto::container::{Healthcheck, Process};

use crate::guest::GuestError;

/// Docker's default interval and timeout of health checks.
const DEFAULT_HEALTH_MS: u64 = 30_000;
const DEFAULT_HEALTH_RETRIES: u32 = 3;

pub(super) fn process(image: &ImageConfig, guest: &Launch, launch: &ImageLaunch) -> Result<Process, GuestError> {
    // The image's CMD holds arguments for its own ENTRYPOINT only.
    let uses_cmd = guest.command.is_empty() && launch.entrypoint.is_none();
    let entrypoint = launch.entrypoint.as_ref().unwrap_or(&image.entrypoint);
    let entrypoint: &[String] = if *entrypoint == [""] { &[] } else { entrypoint };
    let command: &[String] = if uses_cmd { &image.cmd } else { &guest.command };
    let args = [entrypoint, command].concat();
    if args.is_empty() {
        return Err(GuestError::Placement(format!("image {} has no command: specify one", launch.name)));
    }

    let is_inherited = |entry: &&String| entry.split_once('=').is_some_and(|(name, _)| !guest.env.contains_key(name));
    let overrides = guest.env.iter().map(|(name, value)| format!("{name}={value}"));
    Ok(Process {
        args,
        env: image.env.iter().filter(is_inherited).cloned().chain(overrides).collect(),
        workdir: override_or_inherit(launch.workdir.as_deref(), image.workdir.as_deref()),
        user: override_or_inherit(launch.user.as_deref(), image.user.as_deref()),
        tty: launch.tty,
        stdin: launch.stdin,
        host_term: launch.options.host_term.clone(),
    })
}

/// Returns the placement's value, or else the image's. An empty value clears the setting.
fn override_or_inherit(placement: Option<&str>, image: Option<&str>) -> Option<String> {
    placement.or(image).filter(|value| !value.is_empty()).map(str::to_owned)
}

pub(super) fn stop_signal(image: &ImageConfig, launch: &ImageLaunch) -> Result<u8, GuestError> {
    if let Some(signal) = launch.stop_signal {
        return Ok(signal);
    }

    let name = image.stop_signal.as_deref().unwrap_or("TERM");
    parse_signal(name).map_err(|_| {
        GuestError::Placement(format!("the image's STOPSIGNAL {name:?} is not a signal: set guest.stop_signal"))
    })
}

/// Merges field by field. Zero means that a field is not set.
pub(super) fn healthcheck(image: &ImageConfig, launch: &ImageLaunch) -> Option<Healthcheck> {
    let ours = &launch.healthcheck;
    let its = image.healthcheck.clone().unwrap_or_default();
    let test = if ours.test.is_empty() { &its.test } else { &ours.test };
    let args = match test.split_first()? {
        (kind, args @ [_, ..]) if kind == "CMD" => args.to_vec(),
        (kind, args @ [_, ..]) if kind == "CMD-SHELL" => [&["/bin/sh".to_owned(), "-c".to_owned()], args].concat(),
        _ => return None,
    };

    let millis = |ours, its_ns: u64| first_set(ours, its_ns.div_ceil(1_000_000));
    let retries = first_set(ours.retries, its.retries.into()).and_then(|retries| retries.try_into().ok());
    Some(Healthcheck {
        args,
        interval_ms: millis(ours.interval_ms, its.interval_ns).unwrap_or(DEFAULT_HEALTH_MS),
        timeout_ms: millis(ours.timeout_ms, its.timeout_ns).unwrap_or(DEFAULT_HEALTH_MS),
        start_period_ms: millis(ours.start_period_ms, its.start_period_ns).unwrap_or(0),
        retries: retries.unwrap_or(DEFAULT_HEALTH_RETRIES),
    })
}

/// Returns the placement's value, or else the image's, ignoring zeros.
fn first_set(placement: Option<u64>, image: u64) -> Option<u64> {
    match placement {
        Some(value) if value > 0 => Some(value),
        _ if image > 0 => Some(image),
        _ => None,
    }
}

#[cfg(test)]
mod tests {
    use nova_images::store::ImageHealthcheck;

    use super::*;

    fn words(text: &str) -> Vec<String> {
        text.split_terminator(',').map(str::to_owned).collect()
    }

    #[test]
    fn combines_entrypoint_and_command() {
        let image = ImageConfig { entrypoint: words("init"), cmd: words("serve"), ..ImageConfig::default() };
        let args = |entrypoint: Option<&str>, command| {
            let guest = Launch { command: words(command), ..Launch::default() };
            let launch = ImageLaunch { entrypoint: entrypoint.map(words), ..ImageLaunch::default() };
            process(&image, &guest, &launch).ok().map(|process| process.args.join(" "))
        };
        assert_eq!(args(None, "").unwrap(), "init serve");
        assert_eq!(args(None, "ls,-l").unwrap(), "init ls -l");
        assert_eq!(args(Some("sh"), "").unwrap(), "sh");
        assert_eq!(args(Some(","), "ls").unwrap(), "ls");
        assert_eq!(args(Some(""), ""), None);
    }

    #[test]
    fn overrides_variables() {
        let image = ImageConfig { cmd: words("x"), env: words("A=1,B=2"), ..ImageConfig::default() };
        let guest = Launch { env: [("A".to_owned(), String::new())].into(), ..Launch::default() };
        assert_eq!(process(&image, &guest, &ImageLaunch::default()).unwrap().env, ["B=2", "A="]);
    }

    #[test]
    fn merges_healthcheck_fields() {
        let check = ImageHealthcheck { test: words("CMD-SHELL,true"), timeout_ns: 2_000_000, ..Default::default() };
        let image = ImageConfig { healthcheck: Some(check), ..Default::default() };
        let mut launch = ImageLaunch::default();
        launch.healthcheck.retries = Some(5);
        let args = words("/bin/sh,-c,true");
        let expected = Healthcheck { args, interval_ms: 30_000, timeout_ms: 2, start_period_ms: 0, retries: 5 };
        assert_eq!(healthcheck(&image, &launch), Some(expected));

        launch.healthcheck.test = words("NONE");
        assert_eq!(healthcheck(&image, &launch), None);
    }
}
