//! Standard streams of containers: `nova attach`, `exec` and `logs`, and a foreground `nova run` or `start`.

mod attach;
mod exec;
mod logs;
mod modes;
mod session;
mod stdio;

pub(crate) use attach::{AttachArgs, StartArgs, attach, conclude, run_attached, start};
pub(crate) use exec::{ExecArgs, exec};
pub(crate) use logs::{LogsArgs, logs};
pub(crate) use stdio::{check_terminal, host_term, write_output};
