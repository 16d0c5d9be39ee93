//! Process-wide setup of the server: logging and resource limits.

use std::io::IsTerminal;

use kodiak_service::log::Log;
use tracing_subscriber::layer::SubscriberExt;
use tracing_subscriber::util::SubscriberInitExt;

/// What is logged if nobody says otherwise.
const LOGGED: &str = "info,kodiak::access=off";

/// Logs to standard error what `KODIAK_LOG` says, as `info,kodiak_volume=debug`. Each request is a line of `kodiak::access`.
pub fn log() -> Log {
    let wanted = std::env::var("KODIAK_LOG").ok().and_then(|text| Log::new(&text).ok());
    let log = wanted.or_else(|| Log::new(LOGGED).ok()).unwrap_or_default();
    // If standard error is closed, reporting the failed write there would panic.
    let lines = tracing_subscriber::fmt::layer().with_writer(std::io::stderr).log_internal_errors(false);
    let lines = if std::io::stderr().is_terminal() { lines } else { lines.with_ansi(false) };
    // This fails only if a subscriber is already installed.
    let _ = tracing_subscriber::registry().with(lines).with(log.clone()).try_init();
    log
}

/// Ten thousand connections need as many file descriptors.
pub fn raise_file_limit() {
    use rustix::process::{Resource, Rlimit, getrlimit, setrlimit};
    let limit = getrlimit(Resource::Nofile);
    if let Err(error) = setrlimit(Resource::Nofile, Rlimit { current: limit.maximum, ..limit }) {
        tracing::warn!(%error, "failed to raise the open file limit");
    }
}
