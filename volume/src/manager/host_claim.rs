//! Keeps two processes from running back ends under one host name. They would take each other's jobs.
//!
//! The process that uses a name records itself in the host's `cinder-backup` row with every heartbeat. Another process
//! with that name stands by until the row is released or its heartbeat expires.

use std::path::Path;

use kodiak_service::body::Attributes;
use rustix::io::Errno;
use rustix::process::{Pid, getpid, test_kill_process};
use serde::{Deserialize, Serialize};
use serde_json::json;

use crate::model::Service;

/// The key in the row's capabilities.
const KEY: &str = "process";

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
    pub fn current(exports: &Path) -> Process {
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

    /// Adds this process to the capabilities of the host's row.
    pub fn claim(&self, capabilities: &mut Attributes) {
        capabilities.insert(KEY.into(), json!(self));
    }

    /// The other process that holds the host name, if it may still be running.
    pub fn rival(&self, row: &Service) -> Option<Process> {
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
    use kodiak_service::clock::Timestamp;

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
}
