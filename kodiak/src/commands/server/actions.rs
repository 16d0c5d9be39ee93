//! The commands that change a server.

use std::time::SystemTime;

use anyhow::{Context, Result, ensure};
use kodiak_launch::{Action, Cloud, Protection, Server, ServerDisk, Volume};
use kodiak_node::output::complain;
use kodiak_node::text::printable;
use serde_json::json;

use super::view::{is_snapshot, minute, summary, survival, volume_label};
use super::{Delete, Options, Rollback};
use crate::prompt::Confirmation;

const RUNNING: &str = "ACTIVE";
const STOPPED: &str = "SHUTOFF";

/// The server that a command names.
pub struct Selected<'a> {
    pub cloud: Cloud,
    pub server: Server,
    pub options: &'a Options,
}

impl Selected<'_> {
    fn name(&self) -> String {
        printable(&self.server.name)
    }

    fn rests_in(&self, status: &str) -> bool {
        self.server.status == status && self.server.task().is_none()
    }

    async fn act(&mut self, verb: &str, action: Action<'_>) -> Result<()> {
        let changed = self.cloud.act(&self.server, action).await;
        self.server = changed.with_context(|| format!("cannot {verb} {}", self.name()))?;
        Ok(())
    }

    /// A guest can power itself off right after its start, and another user can act on it.
    fn expect_status(&self, wanted: &str) -> Result<()> {
        let status = &self.server.status;
        let is_unknown = wanted == RUNNING && self.server.is_host_down();
        ensure!(!is_unknown, "the host of {} is down: see `kodiak server show`", self.name());
        ensure!(status == wanted, "{} is {status} instead of {wanted}: see `kodiak server log`", self.name());
        Ok(())
    }

    fn report(&self, predicate: &str) {
        self.options.print(&summary(&self.server), &format!("{} {}.", self.name(), printable(predicate)));
    }

    pub async fn start(mut self) -> Result<()> {
        if !self.rests_in(RUNNING) {
            self.act("start", Action::Start).await?;
        }
        self.expect_status(RUNNING)?;
        self.report("is running");
        Ok(())
    }

    pub async fn stop(mut self) -> Result<()> {
        if !self.rests_in(STOPPED) {
            self.act("stop", Action::Stop).await?;
        }
        self.expect_status(STOPPED)?;
        self.report("is stopped");
        Ok(())
    }

    pub async fn reboot(mut self, action: Action<'_>) -> Result<()> {
        self.act("reboot", action).await?;
        self.expect_status(RUNNING)?;
        self.report("has restarted");
        Ok(())
    }

    /// Repeating the command confirms a resize that was interrupted.
    pub async fn resize(mut self, flavor: &str) -> Result<()> {
        let flavor = self.cloud.find_flavor(flavor).await?;
        if !self.server.has_flavor(&flavor) || self.server.task().is_some() {
            self.act("resize", Action::Resize(&flavor.id)).await?;
        }
        if self.server.status == "VERIFY_RESIZE" {
            self.act("confirm the resize of", Action::ConfirmResize).await?;
        }
        ensure!(self.server.has_flavor(&flavor), "the resize of {} was reverted", self.name());
        self.report(&format!("has the flavor {}", flavor.name));
        Ok(())
    }

    pub async fn snapshot(mut self, name: Option<&str>) -> Result<()> {
        let now = humantime::format_rfc3339_seconds(SystemTime::now());
        let name = name.map_or_else(|| format!("{:.200}-{now}", self.server.name), str::to_owned);
        let is_free = self.cloud.restore_points(&self.server).await?.iter().all(|it| it.label() != name);
        ensure!(is_free, "{} has a snapshot or backup named {name:?}: choose another name", self.name());

        self.act("take a snapshot of", Action::Snapshot(&name)).await?;
        let snapshot = self.cloud.find_restore_point(&self.server, &name).await?;
        ensure!(snapshot.status == "available", "the snapshot {name:?} is {}", snapshot.status);

        let mut disks = self.cloud.protection(&self.server).await?.disks;
        disks.retain(|disk| !snapshot.devices.contains(&disk.device));
        let text = format!("Created the snapshot {} of {}.", printable(&name), self.name())
            + &section("It does not include:", disks.iter().map(describe));
        self.options.print(&json!(snapshot), &text);
        Ok(())
    }

    pub async fn roll_back(mut self, arguments: &Rollback) -> Result<()> {
        let point = self.cloud.find_restore_point(&self.server, &arguments.snapshot).await?;
        let disks = self.cloud.protection(&self.server).await?.disks;
        // Replacing a local root disk erases the other local disks.
        let has_local_root = disks.iter().any(|disk| disk.is_root() && disk.volume_id.is_none());
        // A volume may have had another device name when the snapshot was taken.
        let has_volumes = !arguments.root_only && point.devices.len() > 1;
        let overwritten = disks.iter().filter_map(|disk| match disk.volume_id {
            _ if disk.is_root() => Some(describe(disk)),
            None => has_local_root.then(|| describe(disk)),
            Some(_) => has_volumes.then(|| format!("{}, if it was attached then", describe(disk))),
        });
        let warning = format!("This returns {} to {}.", self.name(), minute(&point.created_at))
            + &section("It overwrites:", overwritten);
        arguments.confirmation.ask(&warning)?;

        let action =
            if arguments.root_only { Action::RollbackRoot(&point.id) } else { Action::Rollback(&point.id) };
        self.act("roll back", action).await?;
        self.report(&format!("is back at the {} {}", point.kind, point.label()));
        Ok(())
    }

    pub async fn delete_snapshot(self, wanted: &str, confirmation: &Confirmation) -> Result<()> {
        let snapshot = self.cloud.find_restore_point(&self.server, wanted).await?;
        let name = printable(snapshot.label());
        ensure!(
            is_snapshot(&snapshot),
            "{name} is a backup: delete it on the server's page in the dashboard"
        );
        confirmation
            .ask(&format!("This deletes the snapshot {name} from {}.", minute(&snapshot.created_at)))?;

        self.cloud.delete_snapshot(&snapshot).await?;
        let json = json!({ "id": snapshot.id, "name": snapshot.name });
        self.options.print(&json, &format!("Deleted the snapshot {name}."));
        Ok(())
    }

    pub async fn move_to_store(mut self) -> Result<()> {
        // An ephemeral disk always stays on its host.
        let is_stored = |it: &Protection| {
            !it.disks.is_empty()
                && it.disks.iter().all(|disk| disk.in_store || (disk.volume_id.is_none() && !disk.is_root()))
        };
        let mut protection = self.cloud.protection(&self.server).await?;
        if !is_stored(&protection) {
            let status = &self.server.status;
            ensure!(
                status == STOPPED,
                "{} is {status}: stop it first with `kodiak server stop`",
                self.name()
            );
            self.act("move the disks of", Action::MoveToStore).await?;
            protection = self.cloud.protection(&self.server).await?;
        }
        ensure!(
            is_stored(&protection),
            "{} still has a disk outside the store: see `kodiak server show`",
            self.name()
        );

        let survives = survival(protection.survives);
        let rest = if protection.disks.iter().all(|disk| disk.in_store) {
            ""
        } else {
            ", except for its ephemeral disk"
        };
        let text = format!("{} is in the object store{rest}. Durability: {survives}.", self.name());
        let mut json = summary(&self.server);
        json["protection"] = json!(protection);
        self.options.print(&json, &text);
        Ok(())
    }

    pub async fn delete(self, arguments: &Delete) -> Result<()> {
        let points = self.cloud.restore_points(&self.server).await?;
        let (snapshots, kept_points): (Vec<_>, Vec<_>) =
            points.into_iter().partition(|point| arguments.snapshots && is_snapshot(point));
        let mut disks = self.cloud.protection(&self.server).await?.disks;
        disks.retain(|disk| disk.delete_on_termination);
        let losses =
            disks.iter().map(describe).chain(snapshots.iter().map(|it| format!("snapshot {}", it.label())));
        let warning =
            format!("This deletes the server {}.", self.name()) + &section("It also deletes:", losses);
        arguments.confirmation.ask(&warning)?;

        // The server goes first, so that a refusal leaves its snapshots.
        let deleted = self.cloud.delete_server(&self.server).await;
        let mut volumes = deleted.with_context(|| format!("cannot delete {}", self.name()))?;
        let is_doomed =
            |volume: &Volume| disks.iter().any(|disk| disk.volume_id.as_ref() == Some(&volume.id));
        let mut released = Vec::new();
        for volume in &volumes {
            if is_doomed(volume) && self.cloud.is_kept_only_by(volume, &snapshots).await? {
                released.push(volume.clone());
            }
        }
        for snapshot in &snapshots {
            let deleted = self.cloud.delete_snapshot(snapshot).await;
            deleted.with_context(|| {
                format!("deleted {}, but not its snapshot {:?}", self.name(), snapshot.label())
            })?;
        }

        for volume in &released {
            complain(format_args!("Deleting the volume {}", printable(volume.label())));
            if self.cloud.await_deletion(volume).await? {
                volumes.retain(|it| it.id != volume.id);
            }
        }

        let mut remaining = Vec::new();
        for volume in &volumes {
            let note = if is_doomed(volume) && volume.status == "available" {
                "until its snapshots are gone"
            } else {
                &volume.status
            };
            remaining.push(format!("volume {} ({note})", volume.label()));
        }
        remaining.extend(kept_points.iter().map(|point| format!("{} {}", point.kind, point.label())));
        let json = json!({
            "id": self.server.id,
            "name": self.server.name,
            "remaining_volumes": volumes.iter().map(|volume| &volume.id).collect::<Vec<_>>(),
            "remaining_images": kept_points.iter().map(|point| &point.id).collect::<Vec<_>>(),
        });
        self.options
            .print(&json, &(format!("Deleted {}.", self.name()) + &section("These remain:", remaining)));
        Ok(())
    }
}

fn describe(disk: &ServerDisk) -> String {
    let kind = volume_label(disk).map_or("local disk".into(), |volume| format!("volume {volume}"));
    format!("{kind} ({}, {} GiB)", disk.device, disk.size_gib)
}

/// A heading and its indented items, to follow a sentence. It is empty if there are no items.
fn section(heading: &str, items: impl IntoIterator<Item = String>) -> String {
    let lines: String = items.into_iter().map(|item| format!("\n  {}", printable(&item))).collect();
    if lines.is_empty() { lines } else { format!(" {heading}{lines}") }
}
