//! Debug logging of library errors at the point where they are reduced to a `Reason`.

use std::error::Error;

use nova_daemon::error_chain::format_error_chain;

/// Logs an error and its sources at debug level. The remaining arguments are those of [`tracing::debug`]. Nothing is
/// formatted unless that level is enabled.
macro_rules! log_cause {
    ($error:expr, $($event:tt)+) => {
        tracing::debug!(error = $crate::cause::describe($error), $($event)+)
    };
}
pub(crate) use log_cause;

/// Formats `error` and its sources.
///
/// Omits the debug data of a received GOAWAY frame, which h2 would print. A server can fill it with anything, including
/// the credential that was injected into the request.
pub(crate) fn describe(error: &(dyn Error + 'static)) -> String {
    let h2_error = causes(error).find_map(|error| error.downcast_ref::<h2::Error>());
    match h2_error.filter(|error| error.is_go_away() && error.is_remote()).and_then(h2::Error::reason) {
        Some(code) => format!("received GOAWAY with {code:?}"),
        None => format_error_chain(error),
    }
}

/// Iterates over an error and its sources.
pub(crate) fn causes<'a>(error: &'a (dyn Error + 'static)) -> impl Iterator<Item = &'a (dyn Error + 'static)> {
    std::iter::successors(Some(error), |error| Error::source(*error))
}
