//! Verifies that all control nodes encrypt the database's secrets with the same key.

use kodiak_service::db::{Connection, Database, execute, row};
use kodiak_service::vault::Vault;
use kodiak_service::{Error, Result, values};

const PURPOSE: &str = "compute key check";

/// Records the key of the first node that starts, and fails on a node with another key.
pub async fn verify(db: &Database, vault: &Vault) -> Result<()> {
    let mut stored = read(&mut *db.read().await?).await?;
    if stored.is_none() {
        let mut db = db.write().await?;
        let sql = "INSERT INTO compute_key_check (id, encrypted) VALUES (1, $1) ON CONFLICT DO NOTHING";
        let encrypted = vault.seal(PURPOSE, b"")?;
        execute(&mut db, sql, values![encrypted]).await?;
        stored = read(&mut db).await?;
        db.commit().await?;
    }
    if vault.unseal(PURPOSE, &stored.unwrap_or_default()).is_ok() {
        return Ok(());
    }
    Err(Error::Invalid(
        "This node's key cannot decrypt the compute service's secrets. Copy the key from the first control node: \
         identity.master_key, or without [identity] the file compute.key in compute.hypervisor.folder. \
         If you have removed [identity], copy identity.key to that file."
            .into(),
    ))
}

async fn read(db: &mut Connection) -> Result<Option<String>> {
    let found = row(db, "SELECT encrypted FROM compute_key_check", values![]).await?;
    Ok(found.map(|row| row.get("encrypted")).transpose()?)
}

#[cfg(test)]
mod tests {
    use kodiak_service::testing::on_each_database;

    use super::*;
    use crate::store::MIGRATIONS;

    #[tokio::test]
    async fn only_the_key_of_the_first_node_is_accepted() {
        on_each_database(async |db| {
            db.migrate("compute", MIGRATIONS).await.unwrap();
            let (first, other) = (Vault::new(&[1; 32]), Vault::new(&[2; 32]));
            verify(&db, &first).await.unwrap();
            assert!(verify(&db, &other).await.unwrap_err().to_string().contains("compute.key"));
            verify(&db, &first).await.unwrap();
        })
        .await;
    }
}
