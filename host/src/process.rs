//! Identifies processes across restarts of Kodiak, and runs short commands.

use std::ffi::{OsStr, OsString};
use std::fs;
use std::path::{Path, PathBuf};
use std::process::Stdio;
use std::time::{Duration, Instant};

use rustix::fs::Access;
use rustix::process::{Pid, PidfdFlags, Signal, pidfd_open, pidfd_send_signal};
use tokio::process::Command;

use crate::error::{Context, Error, Result};
use crate::start_time::process_start_time;

/// Shell code with which a process writes its own record to the file `$0`. A daemon therefore has a record even if
/// Kodiak is killed while starting it.
pub(crate) const WRITE_RECORD: &str =
    r#"cat /proc/$$/stat /proc/sys/kernel/random/boot_id > "$0.new" && mv "$0.new" "$0""#;
pub(crate) const POLL: Duration = Duration::from_millis(10);
const COMMAND_TIMEOUT: Duration = Duration::from_secs(90);
/// How long a process has to exit after each signal.
const EXIT_TIMEOUT: Duration = Duration::from_secs(10);

/// One process. Unlike a bare pid, this never refers to a later process with the same number.
#[derive(Clone, Copy, Debug, PartialEq, Eq)]
pub struct Process {
    /// The process ID.
    pub pid: i32,
    /// In clock ticks since boot.
    pub(crate) start_time: u64,
}

impl Process {
    /// The live process with this pid.
    pub fn find(pid: i32) -> Option<Process> {
        Some(Process { pid, start_time: process_start_time(pid.cast_unsigned()).ok()?? })
    }

    /// The process that wrote this record, if it is alive.
    pub fn recorded(path: &Path) -> Option<Process> {
        let record = fs::read_to_string(path).ok()?;
        let (stat, boot) = record.split_once('\n')?;
        let same_boot = boot == fs::read_to_string("/proc/sys/kernel/random/boot_id").ok()?;
        Process::parse(stat).filter(|process| same_boot && process.is_alive())
    }

    /// Reads a line of `/proc/PID/stat`. A zombie does not count.
    pub(crate) fn parse(stat: &str) -> Option<Process> {
        let pid = stat.split(' ').next()?.parse().ok()?;
        // The program's name is in parentheses, and may contain any character.
        let mut fields = stat.rsplit_once(") ")?.1.split(' ');
        let exited = matches!(fields.next()?, "Z" | "X");
        let start_time = fields.nth(18)?.parse().ok()?;
        (!exited).then_some(Process { pid, start_time })
    }

    /// Whether it still runs.
    pub fn is_alive(self) -> bool {
        Process::find(self.pid) == Some(self)
    }

    /// Does nothing if the process has exited.
    pub fn signal(self, signal: Signal) {
        // The descriptor pins the process, so the pid cannot be reused between the check and the signal.
        if let Some(pid) = Pid::from_raw(self.pid)
            && let Ok(descriptor) = pidfd_open(pid, PidfdFlags::empty())
            && self.is_alive()
            && let Err(error) = pidfd_send_signal(descriptor, signal)
        {
            tracing::debug!(pid = self.pid, %error, "failed to signal a process");
        }
    }
}

/// Sends SIGTERM, then SIGKILL, and waits for all the processes to exit.
pub async fn terminate(processes: &[Process]) -> Result<()> {
    let survivor = || processes.iter().find(|process| process.is_alive());
    for signal in [Signal::TERM, Signal::KILL] {
        processes.iter().for_each(|process| process.signal(signal));
        let deadline = Instant::now() + EXIT_TIMEOUT;
        while survivor().is_some() && Instant::now() < deadline {
            tokio::time::sleep(POLL).await;
        }
    }
    survivor().map_or(Ok(()), |process| {
        Err(Error::program("kill", format!("process {} did not exit", process.pid)))
    })
}

/// The caller's `PATH` plus the `sbin` folders, which ordinary users often lack.
pub fn search_path() -> OsString {
    let mut path = std::env::var_os("PATH").unwrap_or_else(|| "/usr/local/bin:/usr/bin:/bin".into());
    path.push(":/usr/local/sbin:/usr/sbin:/sbin");
    path
}

/// A command that inherits none of Kodiak's environment, which may hold secrets.
pub fn command(program: &str) -> Command {
    let path = search_path();
    // With a bare name and its own `PATH`, the standard library would fork this large process instead of using `posix_spawn`.
    let mut command = Command::new(locate(program, &path).unwrap_or_else(|| program.into()));
    command.arg0(program).env_clear().env("PATH", path).current_dir("/").stdin(Stdio::null());
    command
}

/// The file that a shell in `/` would run.
fn locate(program: &str, path: &OsStr) -> Option<PathBuf> {
    if program.contains('/') {
        return None;
    }
    let mut files = std::env::split_paths(path).map(|folder| Path::new("/").join(folder).join(program));
    files.find(|file| file.is_file() && rustix::fs::access(file, Access::EXEC_OK).is_ok())
}

/// Runs a command to its end and returns its output. `name` identifies it in errors.
pub async fn run(name: &str, command: &mut Command) -> Result<String> {
    let output = tokio::time::timeout(COMMAND_TIMEOUT, command.kill_on_drop(true).output())
        .await
        .map_err(|_| Error::program(name, format!("timed out after {COMMAND_TIMEOUT:?}")))?
        .context(format!("run {name}"))?;
    if output.status.success() {
        return Ok(String::from_utf8_lossy(&output.stdout).into_owned());
    }
    let message = String::from_utf8_lossy(&output.stderr);
    Err(Error::program(name, format!("{} ({})", message.trim(), output.status)))
}

#[cfg(test)]
mod tests {
    use super::*;

    #[tokio::test]
    async fn a_record_matches_only_the_process_that_wrote_it() {
        let folder = tempfile::tempdir().unwrap();
        let path = folder.path().join("record");
        let script = format!("{WRITE_RECORD} && exec sleep 600");
        let mut child = command("sh").args(["-c", &script]).arg(&path).kill_on_drop(true).spawn().unwrap();
        while !path.exists() {
            tokio::time::sleep(POLL).await;
        }
        let process = Process::recorded(&path).unwrap();
        assert_eq!(child.id(), Some(process.pid as u32));

        let earlier = Process { start_time: process.start_time - 1, ..process };
        terminate(&[earlier]).await.unwrap();
        assert!(child.try_wait().unwrap().is_none(), "a process that reused the pid was signalled");

        let other_boot = folder.path().join("other");
        let record = fs::read_to_string(&path).unwrap();
        fs::write(&other_boot, format!("{}\nanother-boot\n", record.lines().next().unwrap())).unwrap();
        assert_eq!(Process::recorded(&other_boot), None);

        terminate(&[process]).await.unwrap();
        assert_eq!(Process::recorded(&path), None);
    }
}
