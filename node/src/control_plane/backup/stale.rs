//! Corrects what an old copy of the database says about data that may be gone.

use anyhow::Result;
use kodiak_service::db::{AssertSqlSafe, Database, execute, rows};
use kodiak_service::values;
use kodiak_volume::BackendSettings;

use crate::config::settings::Settings;
use crate::output::complain;

pub async fn correct(database: &Database, settings: &Settings) -> Result<()> {
    let has_volumes = database.has_table("volumes").await?;
    let mut db = database.write().await?;
    // A converted image is deleted with its last volume. Without its mark, the next volume converts the image again.
    execute(&mut db, "UPDATE manifests SET mark = NULL WHERE until = 0", values![]).await?;
    for own in settings.volume.iter().filter(|_| has_volumes) {
        for (name, backend) in &own.backends {
            // A missing folder may only be unmounted, and its backend stays unavailable.
            let BackendSettings::File { folder } = backend else { continue };
            for (table, kind) in [("volumes", "volume"), ("volume_snapshots", "snapshot")] {
                let sql = format!(
                    "SELECT id FROM {table} WHERE host = $1 AND status NOT IN ('creating', 'deleting', 'error')"
                );
                for row in
                    rows(&mut db, AssertSqlSafe(sql), values![format!("{}@{name}#{name}", own.host)]).await?
                {
                    let id: String = row.get("id")?;
                    if folder.is_dir() && !folder.join(format!("{kind}-{id}.raw")).try_exists()? {
                        complain(format_args!(
                            "Warning: {kind} {id} has no file in {}. Its status is now error.",
                            folder.display()
                        ));
                        let sql = format!("UPDATE {table} SET status = 'error' WHERE id = $1");
                        execute(&mut db, AssertSqlSafe(sql), values![id]).await?;
                    }
                }
            }
        }
    }
    Ok(db.commit().await?)
}
