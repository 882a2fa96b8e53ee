//! The steps of one build.

use std::collections::{BTreeMap, BTreeSet};
use std::fs::File;
use std::io;
use std::path::PathBuf;

use nova_daemon::error_chain::BoxError;
use nova_images::store::Image;
use nova_local::home::Home;
use nova_local::shares::SharedPaths;
use nova_local::{records, secret};
use nova_local_api::WorkloadSpec;
use nova_local_client::{Draft, LocalNode};
use oci_spec::image::Arch;

use crate::base::{BaseImage, append_bytes};
use crate::builder::Builder;
use crate::context::{BuildContext, Dockerfile};
use crate::dockerfile::{IgnoreRules, Template};
use crate::environment;
use crate::error::{BuildError, StepError};
use crate::log::{BuildLog, BuildOutput};
use crate::secrets::HiddenSecrets;

// The directories of `builder.sh`.
const WORK_DIR: &str = "/nova-build";
const CONTEXT_DIR: &str = "/nova-build/context";

/// The inputs of a build.
pub struct BuildSpec {
    /// The files that the steps can read.
    pub context: BuildContext,
    /// The steps.
    pub dockerfile: Dockerfile,
    /// Values for `ARG`.
    pub args: BTreeMap<String, String>,
    /// The stage to build, if not the last.
    pub target: Option<String>,
    /// The labels of the image.
    pub labels: BTreeMap<String, String>,
    /// Whether cached steps are repeated.
    pub no_cache: bool,
    /// Builds with the same scope share a cache, which each can read and poison. They run one at a time.
    pub cache_scope: String,
}

/// A build whose Dockerfile has been read.
pub struct Build {
    spec: BuildSpec,
    dockerfile: Template,
    ignored: IgnoreRules,
    base_images: BTreeSet<String>,
    hidden: HiddenSecrets,
}

/// Base images by their names in the Dockerfile.
type BaseImages = BTreeMap<String, BaseImage>;

impl Build {
    /// Reads the Dockerfile and `.dockerignore`. Later changes to them have no effect.
    pub fn prepare(spec: BuildSpec, shared: &SharedPaths) -> Result<Self, BuildError> {
        Self::read(spec, shared).map_err(BuildError::Step)
    }

    /// Returns the images that [`Self::run`] resolves. Each is a valid name in a registry.
    pub fn base_images(&self) -> &BTreeSet<String> {
        &self.base_images
    }

    /// Keeps these secrets out of the image, as well as the builder's own.
    pub fn hide(&mut self, secrets: HiddenSecrets) -> Result<(), BuildError> {
        self.check_secrets(&secrets)?;
        self.hidden = secrets;
        Ok(())
    }

    /// Builds the image and adds it to the store, without a name.
    ///
    /// `draft` has the builder's grants, secrets, variables, limits and labels.
    /// `resolve` supplies each of the [base images](Self::base_images).
    pub fn run(
        &self,
        node: &LocalNode,
        draft: Draft,
        resolve: &mut dyn FnMut(&str) -> Result<Image, BoxError>,
        output: &mut BuildOutput<'_>,
    ) -> Result<Image, BuildError> {
        let home = node.home();
        let mut hidden = self.hidden.clone();
        hidden.add(&draft);
        hidden
            .files
            .extend(records::list(home)?.iter().flat_map(|workload| secret::files(workload)).map(PathBuf::from));
        self.check_secrets(&hidden)?;

        let store = home.images();
        let mut log = BuildLog::new(&mut *output.writer);

        let mut bases = BaseImages::new();
        for name in self.base_images() {
            let image = resolve(name).map_err(BuildError::Resolve)?;
            let base =
                BaseImage::new(&store, &image).map_err(|cause| BuildError::BaseImage { name: name.clone(), cause })?;
            log.say(&format!("Using {name} as {:.12}", base.id))?;
            bases.insert(name.clone(), base);
        }

        let builder = Builder::start(node, draft, &self.spec.cache_scope, output.denials, &mut log)?;
        let archive = self.execute(home, &builder, &bases, &hidden, &mut log).map_err(BuildError::Step);
        let workload = builder.workload.clone();
        drop(builder);

        log.say(&output.denials.summarize(&workload))?;

        let imported = nova_registry::import_untrusted(&store, archive?);
        imported.map_err(|cause| BuildError::Step(StepError::Import(cause)))
    }

    fn read(mut spec: BuildSpec, shared: &SharedPaths) -> Result<Self, StepError> {
        spec.target.take_if(|target| target.is_empty());
        let text = spec.context.read_dockerfile(&spec.dockerfile, shared)?;
        let ignored = spec.context.ignore_rules(&spec.dockerfile, shared)?;

        let dockerfile =
            Template::parse(&text, &spec.args, &Arch::default().to_string()).map_err(StepError::Dockerfile)?;
        let base_images = dockerfile.base_images(spec.target.as_deref()).map_err(StepError::Dockerfile)?;
        for name in &base_images {
            nova_registry::parse_name(name).map_err(StepError::BaseName)?;
        }

        Ok(Self { spec, dockerfile, ignored, base_images, hidden: HiddenSecrets::default() })
    }

    fn check_secrets(&self, hidden: &HiddenSecrets) -> Result<(), BuildError> {
        let dockerfile = self.dockerfile.render(&BTreeMap::new());
        let settings = self.spec.args.iter().chain(&self.spec.labels).flat_map(<[_; 2]>::from);

        let Some(variable) = settings.chain([&dockerfile]).find_map(|text| hidden.find(text.as_bytes())) else {
            return Ok(());
        };
        Err(BuildError::SecretInInputs { variable: variable.to_owned() })
    }

    /// Returns the builder's archive of the image.
    fn execute(
        &self,
        home: &Home,
        builder: &Builder<'_>,
        bases: &BaseImages,
        hidden: &HiddenSecrets,
        log: &mut BuildLog<'_>,
    ) -> Result<File, StepError> {
        self.upload_setup(home, builder, bases, log)?;

        log.say("Copying the build context")?;
        let secret_files: Vec<_> = hidden.files.iter().map(PathBuf::as_path).collect();
        let copied = builder.upload(CONTEXT_DIR, |output| {
            self.spec.context.pack(home, &self.ignored, &secret_files, &mut hidden.scan(output))
        });
        copied.map_err(StepError::CopyContext)?;

        builder.call("build", self.flags(&builder.workload), &mut io::sink(), log).map_err(StepError::Run)?;

        log.say("Saving the image")?;
        let saved = nova_registry::spool(&home.images(), |archive| builder.call("save", Vec::new(), archive, log));
        saved.map_err(StepError::Save)
    }

    /// Sends the Dockerfile, the runtime, and the base images that the cache lacks.
    fn upload_setup(
        &self,
        home: &Home,
        builder: &Builder<'_>,
        bases: &BaseImages,
        log: &mut BuildLog<'_>,
    ) -> Result<(), StepError> {
        let builder_env = builder.query("prepare", log)?;
        let cached_ids = builder.query("list_images", log)?;
        let ids = bases.iter().map(|(name, base)| (name.clone(), base.id.clone())).collect();

        let uploaded = builder.upload(WORK_DIR, |output| {
            let mut archive = tar::Builder::new(output);
            append_bytes(&mut archive, "Dockerfile", self.dockerfile.render(&ids).as_bytes())?;
            environment::pack(&builder_env, &builder.workload.guest.env, &mut archive)?;

            for base in bases.values().filter(|base| !cached_ids.contains(&base.id)) {
                base.pack(&home.images(), &mut archive)?;
            }
            archive.finish()
        });
        uploaded.map_err(StepError::CopyBases)
    }

    /// Returns flags for `buildah build`. Each is one word, so no value can become another flag.
    fn flags(&self, builder: &WorkloadSpec) -> Vec<String> {
        let spec = &self.spec;
        let mut flags = Vec::new();
        flags.extend(spec.args.iter().map(|(name, value)| format!("--build-arg={name}={value}")));
        flags.extend(spec.labels.iter().map(|(key, value)| format!("--label={key}={value}")));
        flags.extend(spec.target.iter().map(|target| format!("--target={target}")));
        flags.extend(builder.secrets.iter().map(|secret| format!("--secret=id={0},env={0}", secret.variable)));

        if spec.no_cache {
            flags.push("--no-cache".to_owned());
        }
        if matches!(spec.context, BuildContext::Directory(_)) {
            // It is already filtered, possibly by another file than the one that buildah would choose.
            flags.push(format!("--ignorefile={WORK_DIR}/ignore"));
        }

        flags
    }
}
