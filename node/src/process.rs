//! Process-wide setup of the server: logging, resource limits and exit.

use std::io::IsTerminal;
use std::os::unix::process::CommandExt;
use std::path::{Path, PathBuf};
use std::process::{Command, ExitCode, Stdio};
use std::sync::atomic::{AtomicBool, Ordering};
use std::sync::{Arc, LazyLock};

use anyhow::{Context, Result, ensure};
use kodiak_service::log::{ACCESS, Log};
use tracing::level_filters::LevelFilter;
use tracing_subscriber::filter::Targets;
use tracing_subscriber::layer::SubscriberExt;
use tracing_subscriber::util::SubscriberInitExt;

use crate::config::settings::LogSettings;

static SKIPS_EXIT_HANDLERS: AtomicBool = AtomicBool::new(false);
static RESTARTS: AtomicBool = AtomicBool::new(false);
/// Set by a stop signal, which overrules a restart.
static MUST_STOP: LazyLock<Arc<AtomicBool>> = LazyLock::new(Arc::default);
/// Read at the start, because the kernel renames a program file that an upgrade has replaced.
static PROGRAM: LazyLock<PathBuf> = LazyLock::new(|| std::env::current_exe().unwrap_or_default());

/// Whether this process plays a build of the next version, which calls itself later and speaks one more version to other
/// nodes. For the tests of rolling upgrades only.
pub(crate) static AHEAD: LazyLock<bool> = LazyLock::new(|| std::env::var_os("KODIAK_PLAYS_AHEAD").is_some());

/// What this build calls itself.
pub fn version() -> &'static str {
    if *AHEAD { concat!(env!("CARGO_PKG_VERSION"), "+ahead") } else { env!("CARGO_PKG_VERSION") }
}

/// RocksDB's exit handler joins its threads, and would wait for a hung disk forever.
pub fn skip_exit_handlers() {
    SKIPS_EXIT_HANDLERS.store(true, Ordering::Relaxed);
}

/// The result of `main`. After [`skip_exit_handlers`], it ends the process instead.
#[expect(unsafe_code, reason = "the standard library has no `_exit`")]
pub fn finish(mut code: u8) -> ExitCode {
    if code == 0 && RESTARTS.load(Ordering::Relaxed) && !MUST_STOP.load(Ordering::Relaxed) {
        // The process ID stays, so systemd and container runtimes see no exit.
        let error = Command::new(&*PROGRAM).args(std::env::args_os().skip(1)).exec();
        tracing::error!(%error, program = %PROGRAM.display(), "cannot restart");
        code = 1;
    }
    if SKIPS_EXIT_HANDLERS.load(Ordering::Relaxed) {
        // SAFETY: `_exit` has no preconditions.
        unsafe { libc::_exit(code.into()) }
    }
    code.into()
}

/// Remembers the program file, and reaps the children that the process had before a restart.
pub(crate) fn prepare_for_restarts() {
    use rustix::process::{Pid, WaitOptions, waitpid};
    LazyLock::force(&PROGRAM);

    let children = std::fs::read_to_string("/proc/thread-self/children").unwrap_or_default();
    for child in children.split_whitespace().filter_map(|pid| Pid::from_raw(pid.parse().ok()?)) {
        let _ = std::thread::Builder::new()
            .name("reaper".into())
            .spawn(move || waitpid(Some(child), WaitOptions::empty()));
    }
}

/// Has the program file, as it is now, check the configuration.
pub(crate) fn check_next_start(config: &Path) -> Result<()> {
    let output = Command::new(&*PROGRAM).args(["config", "check"]).arg(config).stdin(Stdio::null()).output();
    let output = output.with_context(|| format!("cannot run {}", PROGRAM.display()))?;
    let complaint = String::from_utf8_lossy(&output.stderr);
    ensure!(
        output.status.success(),
        "`kodiak config check` has failed ({}). {}",
        output.status,
        complaint.trim()
    );
    Ok(())
}

/// Makes [`finish`] start the program again, with the same arguments.
pub(crate) fn restart_after_stop() {
    RESTARTS.store(true, Ordering::Relaxed);
}

/// Lets SIGTERM and SIGINT cancel a restart, even after the runtime has ended. They then no longer end the process by themselves.
pub(crate) fn cancel_restart_on_signals() -> std::io::Result<()> {
    for signal in [libc::SIGTERM, libc::SIGINT] {
        signal_hook::flag::register(signal, MUST_STOP.clone())?;
    }
    Ok(())
}

pub(crate) fn cancel_restart() {
    MUST_STOP.store(true, Ordering::Relaxed);
}

/// Logs to standard error what `KODIAK_LOG` says, as `info,kodiak_volume=debug`. Each request is a line of `kodiak::access`.
pub fn log() -> Log {
    let log = Log::new(&LogSettings::default().filter()).unwrap_or_default();
    // If standard error is closed, reporting the failed write there would panic.
    let lines =
        tracing_subscriber::fmt::layer().with_writer(|| crate::recent_log::Writer).log_internal_errors(false);
    let lines = if std::io::stderr().is_terminal() { lines } else { lines.with_ansi(false) };
    // This fails only if a subscriber is already installed.
    let _ = tracing_subscriber::registry().with(lines).with(log.clone()).try_init();
    log
}

/// Replaces all levels.
pub(crate) fn set_log_filter(log: &Log, settings: &LogSettings) {
    let Ok(filter) = settings.filter().parse::<Targets>() else { return };
    let mut levels: Vec<(&str, LevelFilter)> = filter.iter().collect();
    // Setting a target also sets those below it, except for the access log.
    levels.sort();
    levels.insert(0, ("", filter.default_level().unwrap_or(LevelFilter::OFF)));
    let access =
        levels.iter().rfind(|(target, _)| ACCESS.starts_with(*target)).map(|(_, level)| (ACCESS, *level));
    for (target, level) in access.into_iter().chain(levels) {
        log.set(target, level);
    }
}

/// Ten thousand connections need as many file descriptors.
pub fn raise_file_limit() {
    use rustix::process::{Resource, Rlimit, getrlimit, setrlimit};
    let limit = getrlimit(Resource::Nofile);
    if let Err(error) = setrlimit(Resource::Nofile, Rlimit { current: limit.maximum, ..limit }) {
        tracing::warn!(%error, "failed to raise the open file limit");
    }
}

/// Whether this process runs in Kodiak's container image.
pub fn is_in_image() -> bool {
    std::env::var_os("KODIAK_CONTAINER").is_some_and(|value| value == "1")
}
