//! Giving a volume to another project: whoever has the key may take it.

use kodiak_service::clock::Timestamp;
use kodiak_service::db::{Record, Select, execute};
use kodiak_service::{Error, Result, values};
use subtle::ConstantTimeEq;

use super::{Volumes, Who, again, get, quotas};
use crate::model::{Snapshot, SnapshotStatus, Transfer, Volume, VolumeStatus, new_id};

/// Bytes of a key.
const KEY: usize = 16;
/// Of the derivation: never changed, and never used for anything else.
const HASH: &str = "kodiak 2026-12-17 volume transfer v1";

/// Keys are random, so one round is enough. The transfer's id is its salt.
fn hash(transfer: &str, key: &str) -> String {
    let mut hasher = blake3::Hasher::new_derive_key(HASH);
    hasher.update(transfer.as_bytes()).update(&[0]).update(key.as_bytes());
    hasher.finalize().to_string()
}

/// The snapshots that go with a volume. Those of other projects, such as an operator's, stay with them.
fn own_snapshots(volume: &Volume) -> Select<Snapshot> {
    Select::new().equal("volume_id", &volume.id).equal("project_id", &volume.project_id)
}

impl Volumes {
    /// Offers a volume; the offer and its key, which nobody can find out later.
    pub async fn offer(
        &self,
        seen: &Volume,
        (name, no_snapshots): (Option<String>, bool),
    ) -> Result<(Transfer, String)> {
        let mut db = self.db.write().await?;
        let mut volume = again(&mut db, seen).await?;
        if volume.status != VolumeStatus::Available || volume.group_id.is_some() {
            return Err(Error::invalid(
                "Invalid volume: status must be available, and it must be in no group.",
            ));
        }
        let snapshots = own_snapshots(&volume).all(&mut db).await?;
        let busy = snapshots.iter().find(|snapshot| snapshot.status != SnapshotStatus::Available);
        if let Some(busy) = busy.filter(|_| !no_snapshots) {
            return Err(Error::invalid(format!(
                "Invalid snapshot: snapshot {} status must be available.",
                busy.id
            )));
        }
        let (id, key) = (new_id(), hex::encode(rand::random::<[u8; KEY]>()));
        let transfer = Transfer {
            auth_hash: hash(&id, &key),
            id,
            project_id: volume.project_id.clone(),
            volume_id: volume.id.clone(),
            name,
            no_snapshots,
            destination_id: None,
            accepted: false,
            created_at: Timestamp::now(),
        };
        transfer.insert(&mut db).await?;
        volume.status = VolumeStatus::AwaitingTransfer;
        volume.update(&mut db).await?;
        db.commit().await?;
        Ok((transfer, key))
    }

    /// Takes an offer back.
    pub async fn withdraw(&self, seen: &Transfer) -> Result<()> {
        let mut db = self.db.write().await?;
        let transfer = again(&mut db, seen).await?;
        let sql = "UPDATE volumes SET status = $1 WHERE id = $2 AND status = $3";
        let (back, from) = (VolumeStatus::Available, VolumeStatus::AwaitingTransfer);
        execute(&mut db, sql, values![back, transfer.volume_id, from]).await?;
        Transfer::delete(&mut db, &transfer.id).await?;
        Ok(db.commit().await?)
    }

    /// Takes the volume that is offered.
    pub async fn accept(&self, who: &Who, id: &str, key: &str) -> Result<Transfer> {
        self.reserve_backup_quota(&who.project).await?;

        let mut db = self.db.write().await?;
        let mut transfer: Transfer = get(&mut db, "transfer", id).await?;
        let right = hash(id, key).as_bytes().ct_eq(transfer.auth_hash.as_bytes());
        if transfer.accepted || !bool::from(right) {
            return Err(Error::invalid(format!(
                "Invalid auth key: Attempt to transfer {id} with invalid auth key."
            )));
        }
        let mut volume: Volume = get(&mut db, "volume", &transfer.volume_id).await?;
        let snapshots = own_snapshots(&volume).all(&mut db).await?;
        let moved = if transfer.no_snapshots { &[][..] } else { &snapshots[..] };
        let size = volume.size + moved.iter().map(|snapshot| snapshot.size).sum::<i64>();
        let count = i64::try_from(moved.len()).unwrap_or(i64::MAX);
        let asked = [
            ("volumes", 1),
            ("snapshots", count),
            ("gigabytes", size),
            ("per_volume_gigabytes", volume.size),
        ];
        quotas::check(&mut db, &who.project, &volume.volume_type_id, &asked).await?;
        if !transfer.no_snapshots {
            let sql = "UPDATE volume_snapshots SET project_id = $1, user_id = $2 WHERE volume_id = $3 AND project_id = $4";
            execute(&mut db, sql, values![who.project, who.user, volume.id, volume.project_id]).await?;
        }
        volume.project_id.clone_from(&who.project);
        volume.user_id.clone_from(&who.user);
        who.limit_schedule(&mut volume);
        volume.status = VolumeStatus::Available;
        volume.updated_at = Some(Timestamp::now());
        volume.update(&mut db).await?;
        transfer.accepted = true;
        transfer.destination_id = Some(who.project.clone());
        transfer.update(&mut db).await?;
        db.commit().await?;
        Ok(transfer)
    }
}
