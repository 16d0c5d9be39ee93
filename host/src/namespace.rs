//! Runs commands in the host's user, network and mount namespaces.

use std::fs::File;
use std::path::PathBuf;

use tokio::process::Command;

use crate::error::{Context, Result};
use crate::folder::MOUNT_POINT;
use crate::process::{self, Process};

/// The namespaces of a process that is known to be inside them.
#[derive(Clone, Debug)]
pub(crate) struct Namespace {
    pub member: Process,
    /// The run directory of the system's Open vSwitch. If it is set, these are the machine's own namespaces.
    pub system_switch: Option<PathBuf>,
}

impl Namespace {
    /// The arguments with which `nsenter` joins the user and network namespaces.
    pub fn nsenter_arguments(&self) -> [String; 4] {
        [
            format!("--target={}", self.member.pid),
            "--user".into(),
            "--net".into(),
            "--preserve-credentials".into(),
        ]
    }

    /// A command that sees the network and the folders as the daemons do.
    pub fn command(&self, program: &str) -> Command {
        if let Some(folder) = &self.system_switch {
            let mut command = process::command(program);
            command.env("OVS_RUNDIR", folder);
            return command;
        }
        let mut command = process::command("nsenter");
        command.args(self.nsenter_arguments()).args(["--mount", "--", program]);
        let (live, state) = (format!("{MOUNT_POINT}/live"), format!("{MOUNT_POINT}/state"));
        for variable in ["OVS_RUNDIR", "OVN_RUNDIR", "OVS_SYSCONFDIR", "OVN_SYSCONFDIR", "XDG_RUNTIME_DIR"] {
            command.env(variable, &live);
        }
        command
            .env("HOME", &state)
            .env("XDG_CONFIG_HOME", &state)
            .env("XDG_CACHE_HOME", format!("{state}/cache"));
        command
    }

    /// Runs a fixed shell script. Variable text goes in `arguments`, which the script sees as `$1` and so on.
    pub async fn script(&self, name: &str, script: &'static str, arguments: &[&str]) -> Result<String> {
        process::run(name, self.command("sh").args(["-ec", script, name]).args(arguments)).await
    }

    /// Opens one of the namespaces, such as `net`, for `setns`.
    pub fn open(&self, kind: &str) -> Result<File> {
        File::open(format!("/proc/{}/ns/{kind}", self.member.pid))
            .context(format!("open the {kind} namespace"))
    }
}
