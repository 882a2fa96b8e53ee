//! The part of the command line that is about supervisors which this agent runs itself.

use std::path::PathBuf;
use std::{fs, io};

use anyhow::{Context, bail};
use clap::Args;
use nova_proto::ids::SpiffeId;
use nova_proto::link::MIN_GUEST_PORT;
use toml::Table;

use crate::children::IdRange;

/// First port of dedicated supervisors: far from those that the shared ones and the syscall supervisor have by default.
const DEFAULT_DEDICATED_PORT: u32 = 15_100;

/// Options for supervisors.
#[derive(Debug, Clone, Args)]
pub struct SupervisorOptions {
    /// Configuration of a supervisor that this agent starts, and starts again when it ends. Twice: both slots. Without it somebody else
    /// starts them.
    #[arg(long, value_name = "FILE")]
    pub supervisor: Vec<PathBuf>,
    /// Their program; the `nova-supervisor` beside this one without it.
    #[arg(long, value_name = "PATH")]
    pub supervisor_program: Option<PathBuf>,
    /// Starts a supervisor for each dedicated workload that no --dedicated names, with the configuration that this template says.
    #[arg(long, value_name = "FILE", requires = "dedicated_dir")]
    pub dedicated_config: Option<PathBuf>,
    /// Folder for what these supervisors have of their own. Only this agent and root may be able to write it and those above it.
    #[arg(long, value_name = "DIR", requires = "dedicated_config")]
    pub dedicated_dir: Option<PathBuf>,
    /// Users of these supervisors, each its own, and groups of the same numbers. Nothing else may run as one of them: it would end. Without
    /// it they run as this agent does, as in a lab.
    #[arg(long, value_name = "FIRST-LAST", requires = "dedicated_config")]
    pub dedicated_users: Option<IdRange>,
    /// First of the ports between these supervisors and their guests; each has two.
    #[arg(long, default_value_t = DEFAULT_DEDICATED_PORT, value_parser = clap::value_parser!(u32).range(i64::from(MIN_GUEST_PORT)..))]
    pub dedicated_port: u32,
    /// Trust domain of placements that name none; that of the first configuration above without it.
    #[arg(long, value_name = "DOMAIN", value_parser = parse_trust_domain)]
    pub trust_domain: Option<String>,
}

impl SupervisorOptions {
    /// Supervisors work in other folders than we do.
    ///
    /// # Errors
    /// When the working folder is gone.
    pub fn make_absolute(&mut self) -> io::Result<()> {
        let optional = [&mut self.supervisor_program, &mut self.dedicated_config, &mut self.dedicated_dir];
        for path in self.supervisor.iter_mut().chain(optional.into_iter().flatten()) {
            *path = std::path::absolute(&*path)?;
        }
        Ok(())
    }

    /// Takes the trust domain from the configuration of the supervisors, if we are not told any. Once: whoever edits that file meanwhile
    /// must not give all pods other identities.
    pub fn resolve_trust_domain(&mut self) {
        let configured = || {
            let file = self.supervisor.first().or(self.dedicated_config.as_ref())?;
            let table = fs::read_to_string(file).ok()?.parse::<Table>().ok()?;
            parse_trust_domain(table.get("identity")?.get("trust_domain")?.as_str()?).ok()
        };
        self.trust_domain = self.trust_domain.clone().or_else(configured);
    }

    /// Their program.
    ///
    /// # Errors
    /// When one is to be started, and there is none.
    pub fn program(&self) -> anyhow::Result<PathBuf> {
        let default_path =
            std::env::current_exe().context("cannot find our own program")?.with_file_name("nova-supervisor");
        let program = self.supervisor_program.clone().unwrap_or(default_path);
        let is_needed = !self.supervisor.is_empty() || self.dedicated_config.is_some();
        if is_needed && !program.exists() {
            bail!("{} is missing: name the supervisor's program with --supervisor-program", program.display());
        }
        Ok(program)
    }
}

fn parse_trust_domain(text: &str) -> Result<String, String> {
    let id = SpiffeId::new(format!("spiffe://{text}/x")).ok().filter(|id| id.trust_domain() == text);
    id.map(|_| text.to_owned()).ok_or_else(|| "write a name like prod.example".to_owned())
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
    fn defaults_to_supervisor_trust_domain() {
        let dir = tempfile::tempdir().expect("a folder");
        let config = dir.path().join("supervisor.toml");
        fs::write(&config, "[identity]\nsource = \"files\"\ntrust_domain = \"prod.example\"\n").expect("written");
        let resolve = |args: &[&str]| {
            let mut options = TestCli::try_parse_from([&["nova-agent"][..], args].concat()).expect("options").options;
            options.resolve_trust_domain();
            options.trust_domain
        };
        let config = config.to_str().expect("UTF-8");
        assert_eq!(resolve(&["--supervisor", config]).as_deref(), Some("prod.example"));
        assert_eq!(
            resolve(&["--supervisor", config, "--trust-domain", "other.example"]).as_deref(),
            Some("other.example")
        );
        assert_eq!(resolve(&["--supervisor", "/none"]), None);
        assert!(TestCli::try_parse_from(["nova-agent", "--trust-domain", "a/b"]).is_err());
    }
}
