//! The commands that only read: `list`, `show` and `log`.

use std::io::IsTerminal;

use anyhow::Result;
use kodiak_launch::{Protection, RestorePoint, Server, ServerDisk, Survives};
use kodiak_node::output::raw_line;
use kodiak_node::text::printable;
use serde_json::{Value, json};

use super::Options;
use super::actions::Selected;

pub async fn list(options: &Options) -> Result<()> {
    let mut servers = options.connect("compute").await?.servers().await?;
    servers.sort_by(|a, b| a.name.cmp(&b.name));

    let mut rows = vec![["NAME", "STATUS", "FLAVOR", "ADDRESSES", "ID"].map(String::from)];
    for server in &servers {
        let addresses = server.addresses().join(", ");
        rows.push([
            server.name.clone(),
            status(server),
            server.flavor_name().into(),
            addresses,
            server.id.clone(),
        ]);
    }
    let text = match servers.is_empty() {
        true => "This project has no servers. Create one with `kodiak launch`.".into(),
        false => table(&rows),
    };
    options.print(&servers.iter().map(summary).collect::<Value>(), &text);
    Ok(())
}

pub async fn show(Selected { cloud, server, options }: &Selected<'_>) -> Result<()> {
    let protection = cloud.protection(server).await?;
    let (snapshots, backups): (Vec<_>, Vec<_>) =
        cloud.restore_points(server).await?.into_iter().partition(is_snapshot);

    let mut paragraphs = vec![facts(server, &protection), disk_table(&protection.disks)];
    for (heading, points) in [("SNAPSHOT", &snapshots), ("BACKUP", &backups)] {
        if !points.is_empty() {
            paragraphs.push(restore_point_table(heading, points));
        }
    }

    let mut json = summary(server);
    json["protection"] = json!(protection);
    json["snapshots"] = json!(snapshots);
    json["host_key_alias"] = cloud.host_key_alias(server).await?.into();
    json["backups"] = json!(backups);
    options.print(&json, &paragraphs.join("\n\n"));
    Ok(())
}

pub async fn log(Selected { cloud, server, options }: &Selected<'_>, lines: Option<u32>) -> Result<()> {
    let output = cloud.console_log(server, lines).await?;
    let mut text = output.strip_suffix('\n').unwrap_or(&output).to_owned();
    if std::io::stdout().is_terminal() {
        // A guest must not drive the user's terminal.
        text.retain(|it| !it.is_control() || matches!(it, '\n' | '\t'));
    }
    if options.json {
        options.print(&json!({ "output": output }), &text);
    } else {
        raw_line(&text);
    }
    Ok(())
}

/// The JSON form of a server.
pub fn summary(server: &Server) -> Value {
    json!({
        "id": server.id,
        "name": server.name,
        "status": server.status,
        "host_down": server.is_host_down(),
        "task": server.task(),
        "fault": server.fault(),
        "flavor": server.flavor_name(),
        "addresses": server.addresses(),
    })
}

pub fn is_snapshot(point: &RestorePoint) -> bool {
    point.kind == "snapshot"
}

/// The words are those of the dashboard.
pub fn survival(survives: Survives) -> &'static str {
    match survives {
        Survives::Nothing => "lost if a disk fails",
        Survives::Disk => "survives a disk failure",
        Survives::Node => "survives a node failure",
        _ => "unknown (depends on the backend)",
    }
}

/// The name or id of a disk's volume. A local disk has none.
pub fn volume_label(disk: &ServerDisk) -> Option<&str> {
    let id = disk.volume_id.as_deref()?;
    Some(disk.name.as_deref().filter(|name| !name.is_empty()).unwrap_or(id))
}

/// Shortens a time of the APIs to the minute.
pub fn minute(time: &str) -> String {
    format!("{} UTC", time.get(.."2000-01-01T00:00".len()).unwrap_or(time).replace('T', " "))
}

fn status(server: &Server) -> String {
    let status = &server.status;
    match (server.is_host_down(), server.task()) {
        (true, _) if status == "ACTIVE" => "UNKNOWN (host down)".into(),
        (true, _) => format!("{status} (host down)"),
        (false, Some(task)) => format!("{status} ({task})"),
        (false, None) => status.clone(),
    }
}

/// Says that only the data survives, because the server itself may stay down.
fn durability(protection: &Protection) -> &'static str {
    match protection.survives {
        Survives::Node => "data survives a node failure",
        survives => survival(survives),
    }
}

fn availability(protection: &Protection) -> &'static str {
    match protection.highly_available {
        true if protection.lacks_spare_host() => "yes, but no other host can take it",
        true => "yes",
        false => "no",
    }
}

fn facts(server: &Server, protection: &Protection) -> String {
    let mut rows = vec![
        ["Name".into(), server.name.clone()],
        ["Id".into(), server.id.clone()],
        ["Status".into(), status(server)],
        ["Flavor".into(), server.flavor_name().into()],
        ["Addresses".into(), server.addresses().join(", ")],
        ["Durability".into(), durability(protection).into()],
        ["Highly available".into(), availability(protection).into()],
        ["Backup schedule".into(), protection.backup_schedule.as_deref().unwrap_or("none").into()],
        ["Last backup".into(), protection.last_backup_at.as_deref().map_or("never".into(), minute)],
    ];
    rows.extend(protection.warnings.iter().map(|text| ["Warning".into(), text.clone()]));
    if let Some(fault) = server.fault() {
        rows.push(["Fault".into(), fault.into()]);
    }
    table(&rows)
}

fn disk_table(disks: &[ServerDisk]) -> String {
    let mut rows = vec![["DISK", "SIZE", "VOLUME", "STORAGE", "DURABILITY"].map(String::from)];
    for disk in disks {
        let storage = match &disk.volume_id {
            None => "local",
            Some(_) if disk.in_store => "object store",
            Some(_) => "other backend",
        };
        let size = format!("{} GiB", disk.size_gib);
        let volume = volume_label(disk).unwrap_or_default();
        rows.push([disk.device.clone(), size, volume.into(), storage.into(), survival(disk.survives).into()]);
    }
    table(&rows)
}

fn restore_point_table(heading: &str, points: &[RestorePoint]) -> String {
    let mut rows = vec![[heading, "CREATED", "STATUS", "DISKS"].map(String::from)];
    for point in points {
        rows.push([
            point.label().into(),
            minute(&point.created_at),
            point.status.clone(),
            point.devices.join(", "),
        ]);
    }
    table(&rows)
}

fn table<const N: usize>(rows: &[[String; N]]) -> String {
    let cell = |text: &String| if text.is_empty() { "-".into() } else { printable(text) };
    let rows: Vec<[String; N]> = rows.iter().map(|row| row.each_ref().map(cell)).collect();
    let widths: [usize; N] =
        std::array::from_fn(|column| rows.iter().map(|row| row[column].chars().count()).max().unwrap_or(0));

    let line = |row: &[String; N]| {
        let cells: Vec<String> =
            row.iter().zip(widths).map(|(text, width)| format!("{text:width$}")).collect();
        cells.join("  ").trim_end().to_owned()
    };
    rows.iter().map(line).collect::<Vec<_>>().join("\n")
}
