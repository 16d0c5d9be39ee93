//! A cloud with a running host. The host has no uplink, so nothing leaves its namespaces.

use std::panic::AssertUnwindSafe;
use std::process::Output;

use futures_util::FutureExt;
use kodiak_host::Host;
use kodiak_network::Settings;
use kodiak_service::db::{Database, DatabaseSettings, rows};
use kodiak_service::testing::{skip, until};
use tokio::process::Command;
use tokio::sync::watch;
use tokio::task::JoinSet;

use crate::cloud::Cloud;

/// Starts the host, runs the test, and stops the host even if the test fails.
pub async fn with_host(settings: Settings, test: impl AsyncFnOnce(&Cloud)) {
    if let Some(missing) = kodiak_host::prerequisites().iter().find(|check| !check.ok) {
        return skip(&format!("the host lacks {}", missing.name));
    }
    let folder = tempfile::tempdir().unwrap();
    let file = DatabaseSettings { file: folder.path().join("test.db"), ..Default::default() };
    let cloud = Cloud::new(Database::open(&file).await.unwrap(), settings).await;
    let run = async {
        cloud.host.start().await.unwrap();
        test(&cloud).await;
    };
    let outcome = AssertUnwindSafe(run).catch_unwind().await;
    cloud.host.stop().await.unwrap();
    outcome.unwrap_or_else(|panic| std::panic::resume_unwind(panic));
}

/// The service's background work. Dropping it ends the work wherever it is, like a crash.
pub struct Driver {
    _task: JoinSet<()>,
    _stop: watch::Sender<bool>,
}

impl Cloud {
    pub fn driver(&self) -> Driver {
        let (stop, stopped) = watch::channel(false);
        Driver { _task: JoinSet::from_iter([self.service.clone().background(stopped)]), _stop: stop }
    }

    /// A shell in the host's network, with OVN's and Open vSwitch's tools pointed at its daemons.
    pub fn shell(&self, script: &str) -> Command {
        self.shell_on(&self.host, script)
    }

    pub fn shell_on(&self, host: &Host, script: &str) -> Command {
        let live = host.settings().folder.join("live");
        let mut command = Command::from(host.command("sh").unwrap());
        command.args(["-ec", script]).env("OVS_RUNDIR", &live).current_dir(self.folder.path());
        command.env("OVN_NB_DB", format!("unix:{}/nb.sock", live.display())).kill_on_drop(true);
        command
    }

    pub async fn attempt(&self, script: &str) -> Output {
        self.shell(script).output().await.unwrap()
    }

    pub async fn run(&self, script: &str) -> String {
        let output = self.attempt(script).await;
        assert!(output.status.success(), "{script}: {output:?}");
        String::from_utf8(output.stdout).unwrap()
    }

    /// Waits until the northbound database has every change.
    pub async fn applied(&self) {
        let pending =
            async || rows(&mut self.db.read().await.unwrap(), "SELECT id FROM network_changes", vec![]).await;
        until(async || pending().await.unwrap().len(), |count| *count == 0).await;
    }

    /// Waits until the switch has every change.
    pub async fn installed(&self) {
        self.applied().await;
        self.run("ovn-nbctl --timeout=100 --wait=hv sync").await;
        self.revalidated(&self.host).await;
    }

    /// Waits until the host's datapath has no stale cached flows. `--wait=hv` covers only the OpenFlow tables.
    pub async fn revalidated(&self, host: &Host) {
        // The first pass may have started before the change.
        let script = "for pass in 1 2; do ovs-appctl --timeout=100 revalidator/wait; done";
        let output = self.shell_on(host, script).output().await.unwrap();
        assert!(output.status.success(), "{script}: {output:?}");
    }
}
