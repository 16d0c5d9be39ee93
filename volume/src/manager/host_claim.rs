//! Keeps two processes from running back ends under one host name. They would take each other's jobs.
//!
//! The process that uses a name records itself in the host's `cinder-backup` row with every heartbeat. Another process
//! with that name stands by until the row is released or its heartbeat expires.
//!
//! After a power cut, the row names a process of an earlier boot. So does the row of a running machine, as its clone sees it.
//! The holder therefore copies each heartbeat to its disk: a clone's copy is out of date after the original's next heartbeat.

use std::path::{Path, PathBuf};
use std::sync::Arc;
use std::time::Duration;

use kodiak_service::body::Attributes;
use kodiak_service::clock::Timestamp;
use rustix::io::Errno;
use rustix::process::{Pid, getpid, test_kill_process};
use serde::{Deserialize, Serialize};
use serde_json::json;
use tokio::sync::Mutex;

use crate::model::Service;

/// The key in the row's capabilities.
const KEY: &str = "process";
/// The copy of the last heartbeat, in the folder of the exports.
const FILE: &str = "heartbeat.json";
/// Well below the interval of heartbeats, which wait for the copy.
const WRITE_TIMEOUT: Duration = Duration::from_secs(2);

/// This process's claim to its host name.
pub struct Claim {
    process: Process,
    file: PathBuf,
    /// The file's content when this process started.
    inherited: Option<Heartbeat>,
    /// Held during a write, so that a disk that hangs does not collect threads.
    writing: Arc<Mutex<()>>,
}

#[derive(PartialEq, Serialize, Deserialize)]
struct Heartbeat {
    process: Process,
    at: Timestamp,
}

impl Claim {
    pub fn open(exports: &Path) -> Claim {
        let file = exports.join(FILE);
        let inherited = std::fs::read(&file).ok().and_then(|json| serde_json::from_slice(&json).ok());
        Claim { process: Process::current(exports), file, inherited, writing: Arc::default() }
    }

    /// Adds this process to the capabilities of the host's row.
    pub fn add_to(&self, capabilities: &mut Attributes) {
        self.process.claim(capabilities);
    }

    /// The other process that holds the host name, if it may still be running.
    pub fn rival(&self, row: &Service) -> Option<Process> {
        let last = Heartbeat { process: self.process.rival(row)?, at: row.updated_at };
        let has_rebooted = last.process.boot != self.process.boot
            && last.process.machine == self.process.machine
            && self.inherited.as_ref() == Some(&last);
        (!has_rebooted).then_some(last.process)
    }

    /// Copies a heartbeat that the database has committed. Without the copy, the next boot waits until that expires.
    pub async fn remember(&self, at: Timestamp) {
        let Ok(writing) = self.writing.clone().try_lock_owned() else { return };
        let json = json!(Heartbeat { process: self.process.clone(), at }).to_string();
        let file = self.file.clone();
        let write = tokio::task::spawn_blocking(move || {
            let _writing = writing;
            kodiak_fs::replace(&file, json.as_bytes(), kodiak_fs::PRIVATE)
        });
        if let Ok(Ok(Err(error))) = tokio::time::timeout(WRITE_TIMEOUT, write).await {
            tracing::debug!(%error, file = %self.file.display(), "failed to copy a heartbeat to disk");
        }
    }
}

/// A process that runs back ends.
#[derive(Clone, Debug, PartialEq, Eq, Serialize, Deserialize)]
pub struct Process {
    machine: String,
    boot: String,
    exports: String,
    pid: i32,
}

impl Process {
    /// This process.
    fn current(exports: &Path) -> Process {
        let kernel = |name: &str| {
            let text = std::fs::read_to_string(Path::new("/proc/sys/kernel").join(name));
            text.unwrap_or_default().trim().to_owned()
        };
        Process {
            machine: kernel("hostname"),
            boot: kernel("random/boot_id"),
            exports: exports.display().to_string(),
            pid: getpid().as_raw_nonzero().get(),
        }
    }

    fn claim(&self, capabilities: &mut Attributes) {
        capabilities.insert(KEY.into(), json!(self));
    }

    /// Like [`Claim::rival`], but any process of another boot counts.
    fn rival(&self, row: &Service) -> Option<Process> {
        let holder: Process = serde_json::from_value(row.capabilities.get(KEY)?.clone()).ok()?;
        (row.is_up() && holder != *self && !self.replaces(&holder)).then_some(holder)
    }

    /// Whether `earlier` ran in the same place and has exited. A restart then need not wait for its heartbeat to expire.
    fn replaces(&self, earlier: &Process) -> bool {
        let is_same_place = *earlier == Process { pid: earlier.pid, ..self.clone() };
        is_same_place
            && Pid::from_raw(earlier.pid).is_some_and(|pid| test_kill_process(pid) == Err(Errno::SRCH))
    }
}

impl std::fmt::Display for Process {
    fn fmt(&self, f: &mut std::fmt::Formatter<'_>) -> std::fmt::Result {
        write!(f, "process {} on {} with exports in {}", self.pid, self.machine, self.exports)
    }
}

#[cfg(test)]
mod tests {
    use super::*;
    use crate::model::ServiceKind;

    fn row(holder: &Process) -> Service {
        let mut row = Service::new(ServiceKind::Backup, "local", "nova");
        holder.claim(&mut row.capabilities);
        row
    }

    #[test]
    fn only_a_holder_that_may_be_running_is_a_rival() {
        let own = Process::current(Path::new("/srv/nbd"));
        let remote = Process { machine: "other".into(), ..own.clone() };
        assert_eq!(own.rival(&row(&own)), None);
        assert_eq!(own.rival(&row(&remote)), Some(remote.clone()));
        assert_eq!(own.rival(&Service { updated_at: Timestamp(0), ..row(&remote) }), None);
        assert_eq!(own.rival(&Service::new(ServiceKind::Backup, "local", "nova")), None);

        let mut child =
            std::process::Command::new("cat").stdin(std::process::Stdio::piped()).spawn().unwrap();
        let local = Process { pid: child.id().try_into().unwrap(), ..own.clone() };
        assert_eq!(own.rival(&row(&local)), Some(local.clone()));
        child.wait().unwrap();
        assert_eq!(own.rival(&row(&local)), None);
    }

    #[tokio::test]
    async fn a_machine_knows_its_claim_after_a_reboot_and_its_clone_does_not() {
        let exports = tempfile::tempdir().unwrap();
        let boot = |id: &str| {
            let claim = Claim::open(exports.path());
            Claim { process: Process { boot: id.into(), ..claim.process }, ..claim }
        };
        let original = boot("original");
        let mut last = row(&original.process);
        assert!(boot("without a copy").rival(&last).is_some());
        original.remember(last.updated_at).await;

        let clone = boot("clone");
        last.updated_at = last.updated_at.after(Duration::from_millis(1));
        original.remember(last.updated_at).await;
        assert_eq!(clone.rival(&last), Some(original.process.clone()));

        let rebooted = boot("rebooted");
        assert_eq!(rebooted.rival(&last), None);
        let mut on_shared_folder = boot("other");
        on_shared_folder.process.machine = "other".into();
        assert!(on_shared_folder.rival(&last).is_some());

        // Of two machines with the same disk, only the first to claim the name has it.
        assert_eq!(boot("twin").rival(&row(&rebooted.process)), Some(rebooted.process));
    }
}
