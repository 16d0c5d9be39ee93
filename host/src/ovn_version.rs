//! Keeps an ovn-controller from following a newer ovn-northd.
//!
//! An older controller skips the logical flows that it cannot parse, so guests lose some of their traffic and nothing
//! fails. With `ovn-match-northd-version` it keeps its flows instead, and plugs no new port. That option also stops it
//! for differences that are harmless, so it is off while there is such a difference.

use std::convert::Infallible;
use std::time::{Duration, Instant};

use crate::daemons::Daemon;
use crate::error::{Error, Result};
use crate::southbound::RELAY_SOCKET;
use crate::{Check, Host, process};

const INTERVAL: Duration = Duration::from_secs(30);
const RETRY_PAUSE: Duration = Duration::from_secs(3);
const FIRST_COMPARISON: Duration = Duration::from_secs(60);
/// Describes the mismatch, and is empty if there is none. It is missing before the first comparison.
const PROBLEM_FILE: &str = "live/ovn-version-problem";
const FIX: &str = "upgrade the package ovn-host on this host, and restart the machine";

/// The year and month of a version such as `23.03.1-20.27.0-70.6`.
fn release(version: &str) -> Result<(u32, u32)> {
    let mut numbers = version.split('.').map(|number| number.parse().ok());
    let release = numbers.next().flatten().zip(numbers.next().flatten());
    release.ok_or_else(|| Error::program("OVN", format!("unexpected version {version:?}")))
}

impl Host {
    /// Whether this host's OVN was new enough for the cloud's when its agent last looked. It is not a prerequisite,
    /// because only a running agent can find out.
    pub fn check_ovn_version(&self) -> Check {
        Check::new("OVN version", self.ovn_version_problem(), FIX)
    }

    fn ovn_version_problem(&self) -> Option<String> {
        self.folder().read(PROBLEM_FILE).ok().flatten().filter(|problem| !problem.is_empty())
    }

    /// Fails if the controller plugs no new ports.
    pub(crate) fn require_ovn_version(&self) -> Result<()> {
        self.ovn_version_problem().map_or(Ok(()), |problem| Err(Error::Settings(format!("{problem}; {FIX}"))))
    }

    /// Makes sure that the versions have been compared since the daemons started. Until then, a controller that is too
    /// old reports a port as installed although it lacks flows.
    pub(crate) async fn await_ovn_version(&self) -> Result<()> {
        let deadline = Instant::now() + FIRST_COMPARISON;
        while self.follows_remote_ovn() && self.folder().read(PROBLEM_FILE)?.is_none() {
            match self.compare_ovn_versions().await {
                Ok(()) => break,
                Err(error) if Instant::now() > deadline => return Err(error),
                Err(_) => tokio::time::sleep(RETRY_PAUSE).await,
            }
        }
        Ok(())
    }

    fn follows_remote_ovn(&self) -> bool {
        self.wants(Daemon::Controller) && !self.runs_central_daemons()
    }

    pub(crate) async fn watch_ovn_version(&self) -> Infallible {
        if !self.follows_remote_ovn() {
            std::future::pending::<!>().await;
        }
        loop {
            // The sender lives as long as this host, so this cannot fail.
            let _ = self.started().wait_for(|started| *started).await;
            let compared = self.compare_ovn_versions().await;
            if let Err(error) = &compared {
                tracing::debug!(%error, "failed to compare the versions of OVN");
            }
            tokio::time::sleep(if compared.is_ok() { INTERVAL } else { RETRY_PAUSE }).await;
        }
    }

    async fn compare_ovn_versions(&self) -> Result<()> {
        let (own, northd) = (self.controller_version().await?, self.northd_version().await?);
        let is_too_old = release(&own)? < release(&northd)?;
        // Two builds of one version can differ in the rest of the string. Only the controller's log shows that.
        let log = self.folder().read("log/ovn-controller.log")?.unwrap_or_default();
        let is_identical = northd.starts_with(&format!("{own}-"))
            && !log.contains(&format!("mismatch with northd version - {northd}"));
        let setting = format!(
            "external_ids:ovn-match-northd-version{}={}",
            self.key_suffix(),
            is_too_old || is_identical
        );
        let mut command = self.namespace()?.command("ovs-vsctl");
        command.args(["--timeout=60", "--no-wait", "set", "open_vswitch", ".", &setting]);
        process::run("ovs-vsctl", &mut command).await?;

        let northd = northd.split('-').next().unwrap_or_default();
        let problem = is_too_old.then(|| {
            format!("host {} has OVN {own}, which cannot follow the cloud's OVN {northd}", self.name())
        });
        if self.folder().read(PROBLEM_FILE)? == Some(problem.clone().unwrap_or_default()) {
            return Ok(());
        }
        if let Some(problem) = &problem {
            tracing::error!("{problem}; {FIX}");
        }
        self.folder().replace(PROBLEM_FILE, &problem.unwrap_or_default())
    }

    /// That of the running process, which can be older than the installed package.
    async fn controller_version(&self) -> Result<String> {
        let output = self.command_controller("version").await?;
        Ok(output.split_whitespace().nth(1).unwrap_or_default().to_owned())
    }

    /// Sends a command to the running ovn-controller.
    pub(crate) async fn command_controller(&self, name: &str) -> Result<String> {
        let pid = Daemon::Controller.process(self.folder()).ok_or(Error::NotRunning)?.pid;
        let mut command = process::command("ovs-appctl");
        command.current_dir(self.folder().join("live"));
        command.args(["--timeout=20", &format!("--target=/proc/self/cwd/ovn-controller.{pid}.ctl"), name]);
        process::run("ovs-appctl", &mut command).await
    }

    async fn northd_version(&self) -> Result<String> {
        let external = self.settings().ovn.as_ref().map(|ovn| ovn.southbound.join(","));
        let database = external.unwrap_or_else(|| format!("unix:/proc/self/cwd/{RELAY_SOCKET}"));
        let mut command = process::command("ovn-sbctl");
        command.current_dir(self.folder().root()).args(self.ovn_tls_arguments());
        command.args(["--timeout=20", "--no-leader-only", &format!("--db={database}")]);
        command.args(["get", "SB_Global", ".", "options:northd_internal_version"]);
        Ok(process::run("ovn-sbctl", &mut command).await?.trim().trim_matches('"').to_owned())
    }
}
