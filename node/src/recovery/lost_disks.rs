//! Names the servers whose local disks were lost with the data directory.

use anyhow::Result;
use kodiak_service::db::{Database, rows};
use kodiak_service::values;

use crate::config::settings::Settings;
use crate::operator;
use crate::output::complain;

const WITH_LOCAL_DISKS: &str =
    "SELECT id, name, root_image_id FROM compute_servers WHERE host = $1 AND deleted = 0
    AND (root_image_id IS NOT NULL OR flavor_id IN (SELECT id FROM compute_flavors WHERE ephemeral_gib > 0))
    ORDER BY name, id";

/// Prints a warning if there are such servers. An unreadable database does not fail the restore.
pub fn report(settings: &Settings) -> Result<()> {
    let Some(compute) = &settings.compute else { return Ok(()) };
    if settings.database.url.is_none() && !settings.database.file.exists() {
        return Ok(());
    }

    match operator::runtime()?.block_on(find(settings, compute)) {
        Ok(servers) if servers.is_empty() => {}
        Ok(servers) => complain(format_args!(
            "Warning: these servers have lost their local disks:\n  {}\n\
             Those without a root disk do not start. Once the node is up, restore each with `kodiak server rollback`.\n\
             If you still have their folders, copy them to {} before you start the node.",
            servers.join("\n  "),
            compute.hypervisor.folder.display()
        )),
        Err(error) => {
            complain(format_args!("Warning: cannot list the servers that have lost local disks: {error:#}"))
        }
    }
    Ok(())
}

async fn find(settings: &Settings, compute: &kodiak_compute::Settings) -> Result<Vec<String>> {
    let database = Database::open_unmigrated(&settings.database).await?;
    let servers = rows(&mut *database.read().await?, WITH_LOCAL_DISKS, values![compute.host]).await;
    database.close().await;

    let mut lost = Vec::new();
    for server in servers? {
        let id: String = server.get("id")?;
        let name: String = server.get("name")?;
        let root_image: Option<String> = server.get("root_image_id")?;
        if !compute.hypervisor.folder.join(&id).try_exists()? {
            let disk = if root_image.is_some() { "root disk" } else { "ephemeral disk" };
            lost.push(format!("{id} {name:?} ({disk})"));
        }
    }
    Ok(lost)
}
