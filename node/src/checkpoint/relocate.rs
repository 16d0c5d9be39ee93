//! Adapts a checkpoint's database to a site without the old nodes, hosts and local disks.
//!
//! The writer runs the same statements and rolls them back, so its list of what is not covered is what a restore finds.

use anyhow::Result;
use kodiak_compute::Relocation;
use kodiak_service::clock::Timestamp;
use kodiak_service::db::{Write, execute, rows};
use kodiak_service::values;
use serde::{Deserialize, Serialize};

use super::snapshot::Snapshot;

/// Further resources are only counted.
const MAX_NAMED: usize = 10_000;

/// The resources whose data a checkpoint lacks.
#[derive(Default, Serialize, Deserialize)]
pub struct Uncovered {
    pub count: usize,
    pub named: Vec<String>,
}

impl Uncovered {
    fn add(&mut self, kind: &str, id: &str, name: &str, reason: &str) {
        self.count += 1;
        if self.named.len() < MAX_NAMED {
            self.named.push(format!("{kind} {id} {:?}: {reason}", format!("{name:.64}")));
        }
    }
}

pub async fn preview(snapshot: &Snapshot) -> Result<Uncovered> {
    let mut db = snapshot.0.db.write().await?;
    let stale = "SELECT id, COALESCE(name, '') AS name FROM volumes WHERE id IN checkpoint_stale";
    let stale = rows(&mut db, stale, values![]).await?;
    let mut uncovered = relocate(&mut db, "", "").await?;
    for row in stale {
        uncovered.add(
            "volume",
            &row.get::<String>("id")?,
            &row.get::<String>("name")?,
            "its latest writes could not be read",
        );
    }
    let sql = "SELECT kind, it.id, COALESCE(name, '') AS name, 'it is only in the external store ' || m.store AS reason
               FROM (SELECT 'image' AS kind, id, name, manifest FROM images
                     UNION ALL SELECT 'backup', id, name, manifest FROM volume_backups) it
               JOIN manifests m ON m.id = it.manifest WHERE m.store <> '' AND it.id > $1 ORDER BY it.id LIMIT 1000";
    list(&mut db, sql, &mut uncovered).await?;
    drop(db);
    // The rollback runs in the background, and the next transaction waits for it.
    snapshot.0.db.write().await?.commit().await?;
    Ok(uncovered)
}

/// `host` takes over all volumes. Those without data go to its `backend`, which can delete them.
pub async fn relocate(db: &mut Write, host: &str, backend: &str) -> Result<Uncovered> {
    let sql = "CREATE TEMP TABLE site AS SELECT $1 AS host, $2 AS backend, $3 AS now";
    execute(db, sql, values![host, backend, Timestamp::now()]).await?;
    execute(db, include_str!("before_servers.sql"), values![]).await?;
    let (mut servers, mut uncovered) = (Relocation::default(), Uncovered::default());
    let sql = "SELECT id FROM volumes WHERE status LIKE 'error%'
               UNION SELECT id FROM compute_base_images WHERE manifest IN checkpoint_damaged";
    for row in rows(db, sql, values![]).await? {
        servers.lost.insert(row.get("id")?);
    }
    for row in rows(db, "SELECT server, base, created_at FROM root_backups", values![]).await? {
        servers.backups.insert(row.get("server")?, (row.get("base")?, row.get("created_at")?));
    }
    servers.apply(db, &mut |id, name, reason| uncovered.add("server", id, name, reason)).await?;
    execute(db, include_str!("after_servers.sql"), values![]).await?;
    let sql =
        "SELECT kind, id, COALESCE(name, '') AS name, reason FROM lost WHERE id > $1 ORDER BY id LIMIT 1000";
    list(db, sql, &mut uncovered).await?;
    uncovered.named.sort();
    Ok(uncovered)
}

async fn list(db: &mut Write, sql: &'static str, uncovered: &mut Uncovered) -> Result<()> {
    let mut id = String::new();
    loop {
        let page = rows(db, sql, values![id]).await?;
        if page.is_empty() {
            return Ok(());
        }
        for row in page {
            id = row.get("id")?;
            let [kind, name, reason] = ["kind", "name", "reason"].map(|column| row.get::<String>(column));
            uncovered.add(&kind?, &id, &name?, &reason?);
        }
    }
}
