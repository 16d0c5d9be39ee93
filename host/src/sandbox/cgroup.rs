//! Gives each QEMU a cgroup, where the unified hierarchy is delegated to Kodiak's user.

use std::fs;
use std::io::{self, ErrorKind};
use std::path::{Path, PathBuf};

use crate::process::Process;

const HIERARCHY: &str = "/sys/fs/cgroup";
/// The `DelegateSubgroup` of kodiak.service. Controllers need a parent that has no processes.
const OWN_SUBGROUP: &str = "kodiak-node";

/// Creates the cgroup of a guest that `libvirtd` will start.
pub(super) fn create(libvirtd: Process, guest: &str) -> io::Result<PathBuf> {
    fs::metadata(Path::new(HIERARCHY).join("cgroup.controllers"))?;
    let listed = fs::read_to_string(format!("/proc/{}/cgroup", libvirtd.pid))?;
    let own = listed.lines().find_map(|line| line.strip_prefix("0::/")).ok_or(ErrorKind::Unsupported)?;
    let mut parent = Path::new(HIERARCHY).join(own);
    if parent.ends_with(OWN_SUBGROUP) {
        parent.pop();
        for controller in ["+cpu", "+memory", "+io"] {
            if let Err(error) = fs::write(parent.join("cgroup.subtree_control"), controller) {
                tracing::debug!(controller, %error, "failed to enable a cgroup controller for guests");
            }
        }
    }
    let path = parent.join(format!("guest-{guest}"));
    fs::create_dir_all(&path).map(|()| path)
}
