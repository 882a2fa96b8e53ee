//! Standard streams of containers: `nova exec`, `nova logs` and a foreground `nova run`.

mod exec;
mod logs;
mod session;
mod stdio;

pub(crate) use exec::{ExecArgs, exec};
pub(crate) use logs::{LogsArgs, logs};
pub(crate) use session::start_attached;
pub(crate) use stdio::{check_terminal, write_output};
