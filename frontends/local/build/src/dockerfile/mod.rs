//! Finds and replaces the names of images in a Dockerfile. Everything else is left to the builder.
//!
//! The builder pulls nothing, so a name that is missed here only makes the build fail.

mod ignore;
mod syntax;
#[cfg(test)]
mod tests;
mod variables;

use std::collections::{BTreeMap, BTreeSet};

pub use self::ignore::IgnoreRules;
use self::syntax::Instruction;
pub use self::variables::ExpansionError;
use self::variables::Variables;

/// Bounds the pulls and the memory that one Dockerfile can cause.
const MAX_REFERENCES: usize = 1024;

/// A Dockerfile, split at its references to images and stages.
#[derive(Debug)]
pub struct Template {
    references: Vec<Reference>,
    /// The text after the last reference.
    tail: String,
    stages: Vec<Stage>,
}

/// The reason why the base images of a Dockerfile are unknown.
#[derive(Debug, Clone, PartialEq, Eq, thiserror::Error)]
pub enum ScanError {
    #[error(transparent)]
    Expansion(#[from] ExpansionError),
    #[error("it has no FROM instruction")]
    NoStage,
    #[error("it has no stage {0:?}; check the target")]
    UnknownTarget(String),
    #[error("this host cannot build for {0:?}; remove --platform")]
    ForeignPlatform(String),
    #[error("it names more than {MAX_REFERENCES} images and stages")]
    TooManyReferences,
}

#[derive(Debug)]
struct Reference {
    /// The text since the previous reference.
    prefix: String,
    name: String,
    /// The index of the stage that contains it.
    stage: usize,
    is_from: bool,
}

#[derive(Debug)]
struct Stage {
    name: Option<String>,
    foreign_platform: Option<String>,
}

impl Template {
    /// Splits `text`, and expands the build arguments in its references. `arch` is the host's, such as `amd64`.
    pub fn parse(text: &str, args: &BTreeMap<String, String>, arch: &str) -> Result<Self, ScanError> {
        let mut template = Self { references: Vec::new(), tail: String::new(), stages: Vec::new() };
        let mut variables = Variables::new(args, arch);

        for instruction in syntax::instructions(text) {
            let has_stage = !template.stages.is_empty();
            match instruction.keyword.as_str() {
                "FROM" => template.add_from(&instruction, &variables, arch)?,
                "COPY" | "RUN" if has_stage => template.add_step(&instruction, &variables)?,
                "ARG" if !has_stage => {
                    variables.declare(&syntax::words(&instruction.arguments));
                    template.tail += &instruction.source;
                }
                _ => template.tail += &instruction.source,
            }
            template.tail += &instruction.heredocs;
        }

        Ok(template)
    }

    /// Returns the images that the stage `target`, or else the last one, depends on. The names are not validated.
    pub fn base_images(&self, target: Option<&str>) -> Result<BTreeSet<String>, ScanError> {
        let target = match target {
            Some(name) => find_stage(&self.stages, name).ok_or_else(|| ScanError::UnknownTarget(name.to_owned()))?,
            None => self.stages.len().checked_sub(1).ok_or(ScanError::NoStage)?,
        };

        let mut needed = BTreeSet::from([target]);
        let mut images = BTreeSet::new();
        for reference in self.references.iter().rev() {
            if !needed.contains(&reference.stage) {
                continue;
            }
            if let Some(platform) = &self.stages[reference.stage].foreign_platform {
                return Err(ScanError::ForeignPlatform(platform.clone()));
            }

            if let Some(stage) = self.referenced_stage(reference) {
                needed.insert(stage);
            } else if reference.name != "scratch" {
                images.insert(reference.name.clone());
            }
        }

        Ok(images)
    }

    /// Returns the Dockerfile with the names of images replaced.
    pub fn render(&self, replacements: &BTreeMap<String, String>) -> String {
        let mut text = String::new();
        for reference in &self.references {
            let replacement = match self.referenced_stage(reference) {
                // Unlike Docker, buildah distinguishes upper and lower case.
                Some(stage) => self.stages[stage].name.as_ref(),
                None => replacements.get(&reference.name),
            };

            text += &reference.prefix;
            text += replacement.unwrap_or(&reference.name);
        }

        text + &self.tail
    }

    fn referenced_stage(&self, reference: &Reference) -> Option<usize> {
        match reference.name.parse() {
            Ok(index) if !reference.is_from && index < reference.stage => Some(index),
            _ => find_stage(&self.stages[..reference.stage], &reference.name),
        }
    }

    fn add_from(&mut self, instruction: &Instruction, variables: &Variables<'_>, arch: &str) -> Result<(), ScanError> {
        let words = syntax::words(&instruction.arguments);
        let name = match words[..] {
            [_] => None,
            [_, keyword, name] if keyword.eq_ignore_ascii_case("as") => Some(name),
            _ => {
                self.tail += &instruction.source;
                return Ok(());
            }
        };

        let platform = instruction.flags.iter().find_map(|flag| flag.strip_prefix("--platform="));
        let platform = variables.expand(platform.unwrap_or_default())?;
        let is_native =
            platform.split('/').take(2).all(|part| ["", "linux", arch, std::env::consts::ARCH].contains(&part));
        self.stages.push(Stage { name: name.map(str::to_owned), foreign_platform: (!is_native).then_some(platform) });

        self.tail += "FROM ";
        self.add_reference(variables.expand(words[0])?, true)?;
        self.tail.extend(name.map(|name| format!(" AS {name}")));
        self.tail += "\n";
        Ok(())
    }

    /// Handles `COPY --from=NAME` and `RUN --mount=from=NAME`.
    fn add_step(&mut self, instruction: &Instruction, variables: &Variables<'_>) -> Result<(), ScanError> {
        if !instruction.flags.iter().any(|flag| source_offset(flag).is_some()) {
            self.tail += &instruction.source;
            return Ok(());
        }

        self.tail += &instruction.keyword;
        for flag in &instruction.flags {
            self.tail += " ";
            let Some(start) = source_offset(flag) else {
                self.tail += flag;
                continue;
            };

            let end = flag[start..].find(',').map_or(flag.len(), |length| start + length);
            self.tail += &flag[..start];
            self.add_reference(variables.expand(&flag[start..end])?, false)?;
            self.tail += &flag[end..];
        }

        self.tail += &format!(" {}\n", instruction.arguments);
        Ok(())
    }

    fn add_reference(&mut self, name: String, is_from: bool) -> Result<(), ScanError> {
        if self.references.len() == MAX_REFERENCES {
            return Err(ScanError::TooManyReferences);
        }

        let prefix = std::mem::take(&mut self.tail);
        self.references.push(Reference { prefix, name, stage: self.stages.len() - 1, is_from });
        Ok(())
    }
}

fn find_stage(stages: &[Stage], name: &str) -> Option<usize> {
    stages.iter().rposition(|stage| stage.name.as_ref().is_some_and(|own| own.eq_ignore_ascii_case(name)))
}

/// Returns the position of the image or stage in a flag.
fn source_offset(flag: &str) -> Option<usize> {
    ["--from=", "--mount=from=", ",from="].into_iter().find_map(|key| Some(flag.find(key)? + key.len()))
}
