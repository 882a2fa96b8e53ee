//! Pulls and builds for the clients of `nova serve`.

use std::io::Write;

use nova_docker_api::{ApiError, Backend, BuildJob, Credentials, PullProgress, RegistryLogin};
use nova_images::store::Image;
use nova_local::home::Home;
use nova_local::shares::SharedPaths;
use nova_local_api::Workload;

use crate::build::{self, Build, BuildContext, BuildSpec, Dockerfile};
use crate::image::{self, Login, PullErrorKind, PullEvent};
use crate::rules::RuleArgs;
use crate::run::{self, Draft};
use crate::{emulation, limits, output};

/// Bounds the text from a request in a note.
const MAX_NOTE_LEN: usize = 600;

/// The code behind `nova pull` and `nova build`.
pub(super) struct HostBackend {
    pub(super) home: Home,
    pub(super) allows_emulation: bool,
}

impl Backend for HostBackend {
    fn pull(
        &self,
        name: &str,
        login: RegistryLogin,
        report: &(dyn Fn(PullProgress) + Sync),
    ) -> Result<Image, ApiError> {
        let login = match login {
            RegistryLogin::Anonymous => Login::Anonymous,
            RegistryLogin::User => Login::DockerConfig,
            RegistryLogin::Client(credentials) => client_login(credentials),
        };

        let pulled = image::pull_from_registry(&self.home, name, &login, &|event| self.report_pull(event, report));
        pulled.map_err(|error| match error.kind {
            PullErrorKind::InvalidName => ApiError::invalid(error),
            // Clients recognize this phrase.
            PullErrorKind::NotFound | PullErrorKind::Denied => ApiError::not_found(format!("No such image: {error}")),
            PullErrorKind::Other => ApiError::internal(error),
        })
    }

    fn build(
        &self,
        job: BuildJob,
        resolve: &mut dyn FnMut(&str) -> anyhow::Result<Image>,
        output: &mut dyn Write,
    ) -> anyhow::Result<Image> {
        let spec = BuildSpec {
            context: BuildContext::Archive(job.context),
            dockerfile: job.dockerfile.map_or(Dockerfile::Default, |path| Dockerfile::Path(path.into())),
            args: job.args,
            target: job.target,
            labels: job.labels,
            no_cache: job.no_cache,
            cache_scope: job.cache_scope,
        };
        let shared = SharedPaths::load(&self.home)?;
        let build = Build::prepare(spec, &shared)?;

        let mut workload = build::builder_workload();
        job.limits.apply(&mut workload.guest);
        let mut builder = Draft::from_workload(workload, &RuleArgs::default(), shared)?;
        builder.set_emulation(self.allows_emulation);

        for (credential, value) in job.access.apply(&mut builder.workload) {
            builder.secrets.push((credential, value.into_bytes().into()));
        }

        build.run(&self.home, builder, resolve, output)
    }

    fn check(&self, workload: &Workload) -> anyhow::Result<()> {
        run::check_tools(workload)?;
        limits::check(&self.home, workload)?;
        emulation::check(&self.home, workload)
    }

    fn note(&self, message: &str) {
        output::note(&format!("nova: {}", output::truncate(&message.replace('\n', " "), MAX_NOTE_LEN)));
    }
}

impl HostBackend {
    fn report_pull(&self, event: PullEvent<'_>, report: &dyn Fn(PullProgress)) {
        let step = |layer, status: &str| PullProgress { layer, status: status.to_owned(), bytes: None };
        match event {
            PullEvent::Started { .. } => report(step(None, "Pulling")),
            PullEvent::Progress { layer, bytes } => {
                report(PullProgress { bytes: Some(bytes), ..step(Some(layer), "Downloading") })
            }
            PullEvent::Verified { layer } => report(step(Some(layer), "Download complete")),
            PullEvent::Converting => report(step(None, "Converting")),
            // It may name the user's mirrors and credential helpers.
            PullEvent::Warning(text) => self.note(&format!("warning: {text}")),
        }
    }
}

fn client_login(Credentials { username, password, identity_token, registry_token }: Credentials) -> Login {
    match (registry_token, identity_token) {
        (Some(token), _) => Login::RegistryToken(token.into()),
        (_, Some(token)) => Login::IdentityToken(token.into()),
        _ => Login::Password { user: username.unwrap_or_default(), password: password.unwrap_or_default().into() },
    }
}
