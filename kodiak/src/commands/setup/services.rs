//! Starts and stops the node and its two privileged helpers: as systemd units, or else as detached processes.

use std::os::unix::ffi::OsStrExt;
use std::os::unix::process::CommandExt;
use std::path::Path;
use std::process::Stdio;

use anyhow::{Context, Result};
use kodiak_node::config::running;

use super::account::{Account, PACKAGED, capture, tool};

const NODE: &str = "kodiak.service";

/// The units name the package's program, user and data directory.
pub fn uses_systemd(account: &Account) -> bool {
    Path::new("/run/systemd/system").exists()
        && Path::new("/usr/lib/systemd/system").join(NODE).exists()
        && account.name == PACKAGED
        && account.has_packaged_folder()
}

fn systemctl(arguments: &[&str]) -> Result<()> {
    let result = capture(tool("systemctl").arg("--quiet").args(arguments));
    result.map(drop).with_context(|| format!("`systemctl {}` failed", arguments.join(" ")))
}

pub fn is_running(account: &Account) -> bool {
    running::endpoints(&account.folder).is_some()
}

/// Returns when the node serves.
pub fn start_node(account: &Account) -> Result<()> {
    if uses_systemd(account) {
        // For new entries in /etc/fstab.
        systemctl(&["daemon-reload"])?;
        systemctl(&["enable", NODE])?;
        // The unit would fail beside a node that was started by hand.
        return if is_running(account) { Ok(()) } else { systemctl(&["start", NODE]) };
    }
    if !is_running(account) {
        capture(&mut account.kodiak(&["up", "--detach"])).context("cannot start the node")?;
    }
    Ok(())
}

/// Also shuts the guests down, because OVN has to start again in its new role.
pub fn stop_node(account: &Account) -> Result<()> {
    if uses_systemd(account) {
        systemctl(&["stop", "kodiak-guests.service", NODE])?;
    }
    capture(&mut account.kodiak(&["down"])).map(drop).context("cannot stop the node")
}

/// A process that holds a privilege which the node lacks.
pub enum Helper<'a> {
    Address,
    Lan { interface: &'a str },
}

impl Helper<'_> {
    /// Does nothing if it runs.
    pub fn start(&self, account: &Account) -> Result<()> {
        let (unit, arguments, capabilities) = match self {
            Helper::Address => {
                ("kodiak-address.service".to_owned(), vec!["address", "serve"], &["net_admin", "net_raw"][..])
            }
            Helper::Lan { interface } => (
                format!("kodiak-lan@{interface}.service"),
                vec!["lan", "serve", interface],
                &["net_admin"][..],
            ),
        };
        if uses_systemd(account) {
            return systemctl(&["enable", "--now", &unit]);
        }
        if has_process(&arguments, &account.folder) {
            return Ok(());
        }

        // The shell opens the log as the user. Root must not follow a link in the user's directory.
        let log = account.folder.join(format!("{}.log", arguments[0]));
        let mut command = account.switch(capabilities);
        command.args(["sh", "-c", r#"exec "$@" >>"$0" 2>&1"#]).arg(log);
        command.arg(&account.program).args(&arguments).arg("--data").arg(&account.folder);
        command.stdin(Stdio::null()).stdout(Stdio::null()).stderr(Stdio::null()).process_group(0);
        command.spawn().map(drop).with_context(|| format!("cannot start `kodiak {}`", arguments.join(" ")))
    }
}

/// Whether some process has these arguments for this data directory.
fn has_process(arguments: &[&str], folder: &Path) -> bool {
    let mut ending = format!("\0{}\0--data\0", arguments.join("\0")).into_bytes();
    ending.extend(folder.as_os_str().as_bytes());
    ending.push(0);

    let mut processes = std::fs::read_dir("/proc").into_iter().flatten().flatten();
    processes.any(|it| std::fs::read(it.path().join("cmdline")).is_ok_and(|line| line.ends_with(&ending)))
}
