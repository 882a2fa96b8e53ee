//! Runs squashfs-tools in the jail.

use std::io;
use std::path::PathBuf;
use std::process::Command;

use nova_images::store::{Tool, ToolRunner};
use nova_launcher::{Jail, Launch, Role};

use crate::host::find_in;

/// A [`ToolRunner`] whose tools reach only their input and their output.
#[derive(Debug, Clone)]
pub struct JailedTools {
    /// Path of the agent's executable.
    pub launcher: PathBuf,
}

impl ToolRunner for JailedTools {
    fn command(&self, tool: &Tool<'_>) -> io::Result<Command> {
        let search_path = std::env::var_os("PATH").unwrap_or_default();
        let Some(program) = find_in(std::env::split_paths(&search_path), tool.program) else {
            return Err(io::Error::other(format!("{} is missing: install squashfs-tools 4.5 or later", tool.program)));
        };

        let role = if tool.extracts { Role::ImageExtractor } else { Role::ImageTool };
        let mut jail = Jail::new(role, None);
        if let Some(input) = tool.input {
            jail.read(input);
        }
        if let Some(output) = tool.output {
            jail.write(output);
        }

        let mut command = vec![program.display().to_string()];
        command.extend(tool.args.iter().map(|arg| (*arg).to_owned()));
        Ok(Launch::with_private_network(command).in_jail(jail).to_jailed_command(&self.launcher))
    }
}
