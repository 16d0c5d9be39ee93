//! Checks what the machine must provide.

use std::fs::{self, File};
use std::path::Path;
use std::process::{Command, Stdio};
use std::time::Duration;

use serde::{Deserialize, Serialize};

use crate::daemons::{Daemon, NORTHBOUND_SCHEMA, OVS_SCHEMA};
use crate::process::{self, search_path};
use crate::{Backend, Host, bridge};

/// Programs and files, by the Debian package that has them.
const PACKAGES: [(&str, &[&str]); 14] = [
    ("util-linux", &["unshare", "nsenter", "setsid", "setpriv", "mkswap", "pivot_root"]),
    ("mount", &["mount"]),
    ("iproute2", &["ip"]),
    ("nftables", &["nft"]),
    ("ethtool", &["ethtool"]),
    ("slirp4netns", &["slirp4netns"]),
    ("openvswitch-switch", &["ovsdb-server", "ovsdb-tool", "ovs-vswitchd", "ovs-vsctl", OVS_SCHEMA]),
    ("ovn-central", &["ovn-northd", NORTHBOUND_SCHEMA]),
    ("ovn-host", &["ovn-controller"]),
    ("libvirt-daemon", &["libvirtd", "virtlogd"]),
    ("qemu-system-x86", &["qemu-system-x86_64"]),
    ("qemu-utils", &["qemu-img", "qemu-nbd"]),
    ("genisoimage", &["genisoimage"]),
    ("e2fsprogs", &["mkfs.ext4"]),
];
/// A first start that runs into this on a busy machine chooses emulation for good.
const KVM_PROBE_TIMEOUT: Duration = Duration::from_secs(90);

/// The state of one prerequisite.
#[derive(Clone, Debug, PartialEq, Eq, Serialize, Deserialize)]
pub struct Check {
    /// A Debian package or a kernel feature.
    pub name: String,
    /// Whether the machine has it.
    pub ok: bool,
    /// What is missing. Empty if `ok`.
    pub problem: String,
    /// A command that fixes it. Empty if `ok`.
    pub fix: String,
}

impl Check {
    pub(crate) fn new(name: &str, problem: Option<String>, fix: &str) -> Check {
        let fix = if problem.is_some() { fix.into() } else { String::new() };
        Check { name: name.into(), ok: problem.is_none(), problem: problem.unwrap_or_default(), fix }
    }
}

/// Checks everything that running servers needs. It blocks for a few milliseconds.
pub fn prerequisites() -> Vec<Check> {
    let mut checks: Vec<Check> = PACKAGES.iter().map(|(name, files)| package(name, files)).collect();
    checks.extend([tun_device(), user_namespaces()]);
    checks
}

impl Host {
    /// Like [`prerequisites`], but checks only what this host's settings and role need.
    pub fn prerequisites(&self) -> Vec<Check> {
        let (backend, is_private) = (self.settings().backend, !self.is_system());
        let is_needed = |name: &str| match name {
            "slirp4netns" => self.wants(Daemon::Uplink) || self.wants(Daemon::Tunnel),
            "openvswitch-switch" => backend != Backend::Linuxbridge,
            "ovn-central" => self.wants(Daemon::Northd),
            "ovn-host" => self.wants(Daemon::Controller),
            "libvirt-daemon" | "qemu-system-x86" => self.wants(Daemon::Libvirtd),
            "qemu-utils" | "genisoimage" | "e2fsprogs" => self.runs_guests(),
            _ => true,
        };
        let packages = PACKAGES.iter().filter(|(name, _)| is_needed(name));
        let mut checks: Vec<Check> = packages.map(|(name, files)| package(name, files)).collect();
        checks.extend([tun_device(), if is_private { user_namespaces() } else { root() }]);
        if backend == Backend::Linuxbridge {
            checks.extend(bridge::PACKAGES.iter().map(|(name, files)| package(name, files)));
            checks.push(bridge::netfilter_check());
        }
        checks
    }
}

/// Fixes go in a file under `/etc`, so that they survive a reboot.
fn write_file(path: &str, line: &str) -> String {
    format!("echo '{line}' | sudo tee -a /etc/{path}")
}

fn set_sysctl(setting: &str) -> String {
    format!("{} && sudo sysctl --system", write_file("sysctl.d/99-kodiak.conf", setting))
}

pub(crate) fn load_module(name: &str) -> String {
    format!("{} && sudo modprobe {name}", write_file("modules-load.d/kodiak.conf", name))
}

fn root() -> Check {
    let problem = (!rustix::process::geteuid().is_root()).then(|| "[host.system] requires root".to_owned());
    Check::new("root", problem, "run Kodiak as root, or remove [host.system]")
}

fn package(name: &str, files: &[&str]) -> Check {
    let path = search_path();
    // Joining an absolute path yields that path.
    let exists = |file: &str| std::env::split_paths(&path).any(|folder| folder.join(file).is_file());
    let missing: Vec<&str> = files.iter().copied().filter(|file| !exists(file)).collect();
    let problem = (!missing.is_empty()).then(|| format!("{} not found", missing.join(", ")));
    Check::new(name, problem, &format!("sudo apt-get install --no-install-recommends {name}"))
}

fn tun_device() -> Check {
    const DEVICE: &str = "/dev/net/tun";
    let opened = File::options().read(true).write(true).open(DEVICE);
    let fix = &match Path::new(DEVICE).exists() {
        true => format!(
            "{} && sudo systemd-tmpfiles --create kodiak-tun.conf",
            write_file("tmpfiles.d/kodiak-tun.conf", "z /dev/net/tun 0666")
        ),
        false => load_module("tun"),
    };
    Check::new(DEVICE, opened.err().map(|error| format!("cannot open {DEVICE}: {error}")), fix)
}

fn user_namespaces() -> Check {
    let mut command = Command::new("unshare");
    command.args(["--user", "--map-root-user", "--net", "--mount"]);
    command.args(["unshare", "--user", "--map-user=1", "--map-group=1", "true"]);
    let reason = match command.env("PATH", search_path()).stdin(Stdio::null()).output() {
        Ok(output) if output.status.success() => None,
        Ok(output) => Some(String::from_utf8_lossy(&output.stderr).trim().to_owned()),
        Err(error) => Some(error.to_string()),
    };
    let is = |setting: &str, value: &str| {
        fs::read_to_string(format!("/proc/sys/kernel/{setting}")).is_ok_and(|found| found.trim() == value)
    };
    let fix = &if is("apparmor_restrict_unprivileged_userns", "1") {
        set_sysctl("kernel.apparmor_restrict_unprivileged_userns=0")
    } else if is("unprivileged_userns_clone", "0") {
        set_sysctl("kernel.unprivileged_userns_clone=1")
    } else {
        set_sysctl("user.max_user_namespaces=10000") + "  # a container must also permit unshare(2)"
    };
    Check::new(
        "user namespaces",
        reason.map(|reason| format!("cannot create a user namespace: {reason}")),
        fix,
    )
}

/// Whether KVM can run guests here.
///
/// The presence of `/dev/kvm` is not enough: without VT-x or AMD-V it may be a software implementation, such as PVM,
/// on which stock kernels hang.
pub async fn probe_kvm() -> bool {
    let cpu = fs::read_to_string("/proc/cpuinfo").unwrap_or_default();
    cpu.split_whitespace().any(|flag| flag == "vmx" || flag == "svm") && firmware_runs("kvm", "host").await
}

/// Starts a machine without disks. Its firmware finds nothing to boot and resets it, which ends QEMU.
async fn firmware_runs(accelerator: &str, cpu: &str) -> bool {
    let mut qemu = process::command("qemu-system-x86_64");
    qemu.args(["-accel", accelerator, "-cpu", cpu, "-m", "32", "-nodefaults", "-display", "none"]);
    qemu.args(["-no-reboot", "-boot", "reboot-timeout=0"]);
    matches!(tokio::time::timeout(KVM_PROBE_TIMEOUT, process::run("QEMU", &mut qemu)).await, Ok(Ok(_)))
}

#[cfg(test)]
mod tests {
    use super::*;

    #[test]
    fn a_missing_program_is_named_with_its_package() {
        let check = package("some-package", &["sh", "/bin/sh", "no-such-program"]);
        assert!(!check.ok);
        assert_eq!(check.problem, "no-such-program not found");
        assert!(check.fix.ends_with(" some-package"));
        assert!(package("dash", &["sh"]).ok);
    }

    #[tokio::test]
    #[ignore = "needs QEMU"]
    async fn the_probe_tells_a_working_accelerator_from_a_missing_one() {
        assert!(firmware_runs("tcg", "qemu64").await);
        assert!(!firmware_runs("missing", "qemu64").await);
    }
}
