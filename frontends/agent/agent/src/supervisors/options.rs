//! Command-line options for managed supervisors.

use std::path::PathBuf;
use std::time::Duration;
use std::{fs, io};

use clap::Args;
use nix::unistd::Group;
use nova_model::parse_trust_domain;
use nova_proto::link::MIN_GUEST_PORT;
use nova_supervisor_config::PartialConfig;
use nova_supervisor_config::file::RouteMode;

use crate::children::IdRange;

/// Default first port of dedicated supervisors, well clear of the defaults of the shared and syscall supervisors.
const DEFAULT_DEDICATED_PORT: u32 = 15_100;

/// Options for managed supervisors.
#[derive(Debug, Clone, Args)]
pub struct SupervisorOptions {
    /// Run a shared supervisor with this configuration
    ///
    /// The supervisor is restarted when it exits. Pass the option twice to fill both slots. If omitted, supervisors are
    /// managed externally.
    #[arg(long, value_name = "FILE")]
    pub supervisor: Vec<PathBuf>,
    /// Supervisor binary [default: `nova-supervisor` next to the agent]
    #[arg(long, value_name = "PATH")]
    pub supervisor_program: Option<PathBuf>,
    /// Configuration of a syscall supervisor to run.
    #[arg(skip)]
    pub syscall_supervisor: Option<PathBuf>,
    /// Whether each supervisor runs in a jail, which has only the paths that the local node's configurations use.
    #[arg(skip)]
    pub jail_supervisors: bool,
    /// The `SSL_CERT_FILE` of jailed supervisors, which cannot read the host's root certificates.
    #[arg(skip)]
    pub system_roots: Option<PathBuf>,
    /// The longest drain timeout of the pods, for which an adopted supervisor may keep running after SIGTERM.
    #[arg(skip = nova_model::DEFAULT_DRAIN_TIMEOUT)]
    pub drain_timeout: Duration,
    /// Configuration template for dedicated supervisors
    ///
    /// Starts a supervisor for each dedicated workload.
    #[arg(long, value_name = "FILE", requires = "dedicated_dir")]
    pub dedicated_config: Option<PathBuf>,
    /// State directory for dedicated supervisors
    ///
    /// It and its ancestors must be writable only by the agent and root.
    #[arg(long, value_name = "DIR", requires = "dedicated_config")]
    pub dedicated_dir: Option<PathBuf>,
    /// SVID files and credentials of dedicated workloads
    ///
    /// Each supervisor gets `<workload>.<tenant>/svids` and `<workload>.<tenant>/credentials` in this directory. The
    /// agent changes the owner of their files.
    #[arg(long, value_name = "DIR", requires = "dedicated_config")]
    pub dedicated_secrets: Option<PathBuf>,
    /// UID and GID range for dedicated supervisors, one ID each
    ///
    /// Any other process running under one of these UIDs is killed. If omitted, they run as the agent's user, which is
    /// suitable only for labs.
    #[arg(long, value_name = "FIRST-LAST", requires = "dedicated_config")]
    pub dedicated_users: Option<IdRange>,
    /// Group that may read the audit logs of dedicated supervisors, by name or ID
    #[arg(long, value_name = "GROUP", requires = "dedicated_config", value_parser = parse_group)]
    pub dedicated_audit_group: Option<u32>,
    /// First guest link port for dedicated supervisors (two each)
    #[arg(long, default_value_t = DEFAULT_DEDICATED_PORT, value_parser = clap::value_parser!(u32).range(i64::from(MIN_GUEST_PORT)..))]
    pub dedicated_port: u32,
    /// Trust domain for placements that do not specify one
    ///
    /// Defaults to that of the first supervisor configuration.
    #[arg(long, value_name = "DOMAIN", value_parser = parse_trust_domain)]
    pub trust_domain: Option<String>,
}

impl SupervisorOptions {
    /// Makes all paths absolute, since supervisors run in a different working directory.
    pub(crate) fn make_absolute(&mut self) -> io::Result<()> {
        let optional = [
            &mut self.supervisor_program,
            &mut self.dedicated_config,
            &mut self.dedicated_dir,
            &mut self.dedicated_secrets,
        ];
        for path in self.supervisor.iter_mut().chain(optional.into_iter().flatten()) {
            *path = std::path::absolute(&*path)?;
        }
        Ok(())
    }

    /// Defaults the trust domain to that of the supervisor configuration. Call this only once, so that a later edit of
    /// the file cannot change every pod's identity.
    pub(crate) fn resolve_trust_domain(&mut self) {
        if self.trust_domain.is_none() {
            self.trust_domain = self.configured_trust_domain();
        }
    }

    fn configured_trust_domain(&self) -> Option<String> {
        let trust_domain = self.first_config()?.trust_domain()?;
        parse_trust_domain(&trust_domain).ok()
    }

    /// Returns whether the supervisor configuration leaves routes to the agent, which is the supervisor's default.
    pub(crate) fn has_external_routes(&self) -> bool {
        let Some(config) = self.first_config() else { return false };
        config.route_mode() == Some(RouteMode::External)
    }

    fn first_config(&self) -> Option<PartialConfig> {
        let path = self.supervisor.first().or(self.dedicated_config.as_ref())?;
        let text = fs::read_to_string(path).ok()?;
        text.parse().ok()
    }
}

impl Default for SupervisorOptions {
    fn default() -> Self {
        Self {
            supervisor: Vec::new(),
            supervisor_program: None,
            syscall_supervisor: None,
            jail_supervisors: false,
            system_roots: None,
            drain_timeout: nova_model::DEFAULT_DRAIN_TIMEOUT,
            dedicated_config: None,
            dedicated_dir: None,
            dedicated_secrets: None,
            dedicated_users: None,
            dedicated_audit_group: None,
            dedicated_port: DEFAULT_DEDICATED_PORT,
            trust_domain: None,
        }
    }
}

fn parse_group(text: &str) -> Result<u32, String> {
    if let Ok(gid) = text.parse() {
        return Ok(gid);
    }

    match Group::from_name(text) {
        Ok(Some(group)) => Ok(group.gid.as_raw()),
        Ok(None) => Err("no such group; create it, or pass a numeric ID".to_owned()),
        Err(error) => Err(format!("failed to look up the group: {error}; pass a numeric ID")),
    }
}

#[cfg(test)]
mod tests {
    use clap::Parser;

    use super::*;

    #[derive(Parser)]
    struct TestCli {
        #[command(flatten)]
        options: SupervisorOptions,
    }

    #[test]
    fn parses_audit_group() {
        assert_eq!(parse_group("root"), Ok(0));
        assert_eq!(parse_group("71100"), Ok(71_100));
        assert!(parse_group("no-such-group").is_err());
    }

    #[test]
    fn reads_route_mode() {
        let config = tempfile::NamedTempFile::new().unwrap();
        let options = TestCli::parse_from(["nova-agent", "--supervisor", config.path().to_str().unwrap()]).options;
        for (mode, expected) in
            [("", true), ("mode = 'external'", true), ("mode = 'managed'", false), ("mode = 'loopback'", false)]
        {
            fs::write(&config, format!("[routes]\n{mode}")).unwrap();
            assert_eq!(options.has_external_routes(), expected, "{mode}");
        }
    }

    #[test]
    fn defaults_to_supervisor_trust_domain() {
        let dir = tempfile::tempdir().unwrap();
        let config = dir.path().join("supervisor.toml");
        fs::write(&config, "[identity]\nsource = \"files\"\ntrust_domain = \"prod.example\"\n").unwrap();

        let resolve = |args: &[&str]| {
            let mut options = TestCli::try_parse_from([&["nova-agent"][..], args].concat()).unwrap().options;
            options.resolve_trust_domain();
            options.trust_domain
        };

        let config = config.to_str().unwrap();
        assert_eq!(resolve(&["--supervisor", config]).as_deref(), Some("prod.example"));

        let explicit = resolve(&["--supervisor", config, "--trust-domain", "other.example"]);
        assert_eq!(explicit.as_deref(), Some("other.example"));
        assert_eq!(resolve(&["--supervisor", "/none"]), None);
        assert!(TestCli::try_parse_from(["nova-agent", "--trust-domain", "a/b"]).is_err());
    }
}
