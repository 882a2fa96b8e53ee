//! Prints the events of a project, and watches for Ctrl-C.

use std::sync::atomic::{AtomicBool, Ordering};
use std::thread;

use nova_compose::{Event, Observer};
use nova_local_api::{State, Workload, WorkloadStatus};
use nova_local_client::OutOfMemoryError;
use tokio::signal::unix::{SignalKind, signal};

use crate::terminal::write_output;
use crate::{image, output};

/// Exit code of a process that was interrupted by `SIGINT`.
const EXIT_INTERRUPTED: i32 = 130;

/// Set when a foreground `nova up` must stop its services.
static IS_INTERRUPTED: AtomicBool = AtomicBool::new(false);

/// Prints the services' output to stdout, and all other events to stderr.
#[derive(Default)]
pub(super) struct ProjectDisplay {
    /// The length of the longest name of a service.
    pub(super) prefix_width: usize,
}

impl Observer for ProjectDisplay {
    fn report(&self, event: Event<'_>) {
        match event {
            Event::Warning(text) => output::note(&format!("nova: warning: {text}")),
            Event::PortMoved { service, old, new } => output::note(&format!(
                "nova: warning: {service} listens on port {new}, because {old} needs root or \
                 `sysctl net.ipv4.ip_unprivileged_port_start={old}`"
            )),
            Event::WaitingForLock { project } => {
                output::note(&format!("nova: waiting for another `nova up` of {project}"))
            }
            Event::Service { name, step } => output::note(&format!("{name}: {step}")),
            Event::Tagged { name, replaced } => image::print_tag(name, replaced),
            Event::Output { name, line } => print_line(name, self.prefix_width, line),
            Event::Ended { workload, status } => print_end(workload, status),
            Event::Stopping => output::note("nova: stopping the services; press Ctrl-C again to stop waiting"),
            Event::VolumeRemoved(name) => output::note(&format!("volume {name}: removed")),
            Event::VolumeReleased(name) => {
                output::note(&format!("volume {name}: kept, but the next `nova up` gets a new one"))
            }
        }
    }

    fn is_interrupted(&self) -> bool {
        IS_INTERRUPTED.load(Ordering::Relaxed)
    }
}

fn print_end(workload: &Workload, status: &WorkloadStatus) {
    let name = workload.short_name();
    match &status.state {
        State::Exited { exit_code, .. } => output::note(&format!("{name}: exited with code {exit_code}")),
        State::Failed { error } => output::note(&format!("{name}: failed: {error}")),
        _ => output::note(&format!("{name}: stopped")),
    }

    if status.is_oom_killed {
        output::note(&OutOfMemoryError::new(workload).to_string());
    }
}

/// Prints a line of a service. A closed stdout stops the services.
fn print_line(name: &str, width: usize, line: &[u8]) {
    if write_output(false, format_line(name, width, line).as_bytes()).is_err() {
        IS_INTERRUPTED.store(true, Ordering::Relaxed);
    }
}

/// Escapes control characters, with which a service could overwrite its prefix and speak for another.
fn format_line(name: &str, width: usize, line: &[u8]) -> String {
    let mut text = format!("{name:width$} | ");
    for c in String::from_utf8_lossy(line).trim_end_matches(['\r', '\n']).chars() {
        if c.is_control() && c != '\t' { text.extend(c.escape_default()) } else { text.push(c) }
    }
    text + "\n"
}

/// Sets [`IS_INTERRUPTED`] at the first signal, and exits at the second.
pub(super) fn watch_signals() -> std::io::Result<()> {
    let runtime = tokio::runtime::Builder::new_current_thread().enable_io().build()?;
    for kind in [SignalKind::interrupt(), SignalKind::terminate(), SignalKind::hangup()] {
        let _context = runtime.enter();
        let mut signals = signal(kind)?;
        runtime.spawn(async move {
            while signals.recv().await.is_some() {
                if IS_INTERRUPTED.swap(true, Ordering::Relaxed) {
                    std::process::exit(EXIT_INTERRUPTED);
                }
            }
        });
    }

    thread::Builder::new().spawn(move || runtime.block_on(std::future::pending::<()>()))?;
    Ok(())
}

#[cfg(test)]
mod tests {
    use super::*;

    #[test]
    fn service_cannot_overwrite_its_prefix() {
        assert_eq!(format_line("web", 4, "\rdb | é\t\x1b[1A\r\n".as_bytes()), "web  | \\rdb | é\t\\u{1b}[1A\n");
    }
}
