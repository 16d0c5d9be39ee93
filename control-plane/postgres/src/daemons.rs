//! Starts, finds and stops the daemons.
//!
//! A daemon is found by its arguments, not by a file, because the folder may have been lost or rolled back under it.

use std::ffi::OsStr;
use std::fs::{self, File};
use std::os::unix::ffi::OsStrExt;
use std::os::unix::fs::MetadataExt;
use std::path::Path;
use std::time::Duration;

use kodiak_host::process::{self, Process};
use rustix::process::Signal;
use tokio::time::{Instant, sleep};

use crate::error::Context;
use crate::folder::{PATRONI_CONFIG, POSTGRES};
use crate::{Folder, Result, config};

const MAX_LOG_BYTES: u64 = 8 << 20;
/// Covers PostgreSQL's last checkpoint, and the handover to a standby.
const STOP_TIMEOUT: Duration = Duration::from_secs(30);

#[derive(Clone, Copy, Debug, PartialEq, Eq, Hash)]
pub(crate) enum Daemon {
    Etcd,
    Patroni,
    /// Patroni starts it, and shares its log.
    Postgres,
}

/// The daemons of one folder that were running when they were looked for.
#[derive(Default)]
pub(crate) struct Running(Vec<(Daemon, Process)>);

impl Daemon {
    const ALL: [Daemon; 3] = [Daemon::Etcd, Daemon::Patroni, Daemon::Postgres];

    pub fn name(self) -> &'static str {
        match self {
            Daemon::Etcd => "etcd",
            Daemon::Patroni => "patroni",
            Daemon::Postgres => "postgres",
        }
    }

    fn log_name(self) -> String {
        format!("log/{}.log", self.name())
    }

    fn has_command_line(self, folder: &Folder, words: &[&OsStr]) -> bool {
        let own_argument = match self {
            Daemon::Etcd => config::etcd_data_argument(folder),
            Daemon::Patroni => folder.text_path(PATRONI_CONFIG),
            Daemon::Postgres => folder.text_path(POSTGRES),
        };
        // An interpreter or `setsid` comes before the program.
        let programs = words.iter().take(2).filter(|word| **word != OsStr::new(&own_argument));
        let mut programs = programs.filter_map(|word| Path::new(word).file_name());
        let is_program = programs.any(|name| name == self.name());
        is_program && words.contains(&OsStr::new(&own_argument))
    }

    /// Does not wait until it is ready.
    pub fn start(self, folder: &Folder, arguments: &[String]) -> Result<()> {
        let path = folder.join(&self.log_name());
        let open_log = || {
            File::options()
                .create(true)
                .append(true)
                .open(&path)
                .context(format_args!("open {}", path.display()))
        };
        let mut command = process::command("setsid");
        command.arg(self.name()).args(arguments).stdout(open_log()?).stderr(open_log()?);
        command.env("HOME", folder.path()).env("LANG", "C.UTF-8");
        if cfg!(target_arch = "aarch64") {
            // etcd 3.4 requires it.
            command.env("ETCD_UNSUPPORTED_ARCH", "arm64");
        }

        // Tokio reaps the child after its handle is dropped.
        let pid = command.spawn().context(format_args!("start {}", self.name()))?.id().unwrap_or_default();
        tracing::info!(daemon = self.name(), pid, "started a database daemon");
        let _ = fs::write(folder.join("pids").join(self.name()), format!("{pid}\n"));
        Ok(())
    }

    /// Says why it has exited, as far as its log tells.
    pub fn exit_report(self, folder: &Folder) -> String {
        let log = fs::read(folder.join(&self.log_name())).unwrap_or_default();
        let log = String::from_utf8_lossy(&log);
        let last: String = log.lines().last().unwrap_or("no output").chars().take(200).collect();
        format!("{} keeps exiting ({last}). See {}", self.name(), folder.text_path(&self.log_name()))
    }

    /// The daemon appends to its log, so that can be truncated in place.
    pub fn rotate_log(self, folder: &Folder) {
        let path = folder.join(&self.log_name());
        if path.metadata().is_ok_and(|log| log.len() > MAX_LOG_BYTES) {
            // On a full disk, freeing the space matters more than the copy.
            let _ = fs::copy(&path, path.with_extension("log.1"));
            let _ = File::create(&path);
        }
    }
}

impl Running {
    pub fn find(folder: &Folder) -> Result<Running> {
        let data_directory = folder.path().parent().unwrap_or(folder.path());
        let owner =
            data_directory.metadata().context(format_args!("read {}", data_directory.display()))?.uid();
        let users = [owner, rustix::process::geteuid().as_raw()];

        let mut found = Vec::new();
        for entry in fs::read_dir("/proc").context("list the processes")?.flatten() {
            let pid = entry.file_name().to_str().and_then(|name| name.parse().ok());
            let is_ours = || entry.metadata().is_ok_and(|it| users.contains(&it.uid()));
            let Some(process) = pid.filter(|_| is_ours()).and_then(Process::find) else { continue };
            let line = fs::read(entry.path().join("cmdline")).unwrap_or_default();
            let words: Vec<&OsStr> = line.split(|byte| *byte == 0).map(OsStr::from_bytes).collect();
            let daemon = Daemon::ALL.into_iter().find(|daemon| daemon.has_command_line(folder, &words));
            found.extend(daemon.map(|daemon| (daemon, process)));
        }
        Ok(Running(found))
    }

    pub fn has(&self, daemon: Daemon) -> bool {
        self.processes(daemon).any(Process::is_alive)
    }

    /// Whether all daemons were found, and still run. Looking again is then unnecessary.
    pub fn is_complete(&self) -> bool {
        Daemon::ALL.into_iter().all(|daemon| self.has(daemon))
    }

    fn processes(&self, daemon: Daemon) -> impl Iterator<Item = Process> {
        self.0.iter().filter(move |(kind, _)| *kind == daemon).map(|(_, process)| *process)
    }

    async fn stop(&self, daemon: Daemon, signal: Signal) -> Result<()> {
        for process in self.processes(daemon) {
            tracing::info!(daemon = daemon.name(), pid = process.pid, "stopping a database daemon");
            process.signal(signal);
            process.signal(Signal::CONT);
        }
        let deadline = Instant::now() + STOP_TIMEOUT;
        while self.has(daemon) && Instant::now() < deadline {
            sleep(Duration::from_millis(50)).await;
        }
        Ok(process::terminate(&Vec::from_iter(self.processes(daemon))).await?)
    }
}

/// Stops Patroni and PostgreSQL. A primary hands over to a standby, if etcd has a quorum.
pub(crate) async fn stop_postgres(folder: &Folder) -> Result<()> {
    Running::find(folder)?.stop(Daemon::Patroni, Signal::TERM).await?;
    // A fast shutdown would wait for standbys that may be gone. Every commit is in the log.
    Running::find(folder)?.stop(Daemon::Postgres, Signal::QUIT).await
}

pub(crate) async fn stop_etcd(folder: &Folder) -> Result<()> {
    Running::find(folder)?.stop(Daemon::Etcd, Signal::TERM).await
}

#[cfg(test)]
mod tests {
    use super::*;

    #[test]
    fn only_the_daemons_of_this_folder_are_recognised() {
        let folder = Folder::new(Path::new("/nonexistent/database"));
        let find = |line: &str| {
            let words: Vec<&OsStr> = line.split(' ').map(OsStr::new).collect();
            Daemon::ALL.into_iter().find(|daemon| daemon.has_command_line(&folder, &words))
        };
        assert_eq!(find("python3 /usr/bin/patroni /nonexistent/database/patroni.yml"), Some(Daemon::Patroni));
        assert_eq!(find("etcd --name=a --data-dir=/nonexistent/database/etcd"), Some(Daemon::Etcd));
        assert_eq!(find("/usr/bin/postgres -D /nonexistent/database/postgres"), Some(Daemon::Postgres));
        assert_eq!(find("less /nonexistent/database/patroni.yml"), None);
        assert_eq!(find("du /nonexistent/database/postgres"), None);
        assert_eq!(find("etcd --data-dir=/nonexistent/database/etcd2"), None);
        assert_eq!(find("/usr/bin/postgres -D /var/lib/postgresql/15/main"), None);
    }
}
