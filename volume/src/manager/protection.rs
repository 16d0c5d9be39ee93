//! Which volumes are in the object store, and what they survive.

use futures_util::future::BoxFuture;
use kodiak_service::clock::Timestamp;
use kodiak_service::db::{Connection, Record, Select};
use kodiak_service::{Error, Result, values};
use serde::Serialize;

use super::place::{Demand, candidates, meets};
use super::types::by_name;
use super::{QUOTAS, VISIBLE, Volumes, Who, again, get};
use crate::model::{
    Backup, BackupStatus, CONTAINER_OF_TYPE, SCHEDULE_OF_TYPE, Service, ServiceKind, StoreRank, Survives,
    Volume, VolumeStatus, VolumeType, new_id,
};
use crate::store::undamaged;

const STORE_TYPE: &str = "object-store";

/// What the object store offers a project.
#[derive(Serialize)]
pub struct StoreOffer {
    /// The id of a type that is limited to the store.
    volume_type: Option<String>,
    /// The id of the type for new root disks, if they go to the store by default.
    root_volume_type: Option<String>,
    survives: Survives,
}

/// How safe one volume is.
pub struct Protection {
    pub in_store: bool,
    pub survives: Survives,
    /// The time of the data in its newest complete backup.
    pub last_backup: Option<Timestamp>,
    pub has_harmless_error: bool,
}

impl Volumes {
    /// Sets what this node's `object` backends report, and publishes a change at once.
    pub fn set_store_protection(&self, survives: Survives, rank: StoreRank) -> BoxFuture<'_, Result<()>> {
        let before = std::mem::replace(&mut *self.store_protection.lock(), (survives, rank));
        Box::pin(async move { if before == (survives, rank) { Ok(()) } else { self.greet().await } })
    }

    /// Whether the object store has a current replica of the SQLite database, or will have with the first volume.
    pub fn has_database_replica(&self) -> bool {
        self.chunks.database_replica().is_some_and(|replica| !replica.is_failing())
    }

    /// Creates the type `object-store`, unless a public type is already limited to the store.
    pub fn ensure_store_type(&self) -> BoxFuture<'_, Result<()>> {
        Box::pin(async move {
            let mut db = self.db.write().await?;
            let backends = backends(&mut db).await?;
            if !backends.iter().all(is_in_store)
                && store_types(&mut db, "", &backends).await?.is_empty()
                && by_name(&mut db, STORE_TYPE).await?.is_none()
            {
                let kind = VolumeType {
                    id: new_id(),
                    name: STORE_TYPE.into(),
                    description: Some("In the object store".into()),
                    is_public: true,
                    extra_specs: [("location_info".to_owned(), "<in> object:".into())].into_iter().collect(),
                    qos_specs_id: None,
                    encryption: Default::default(),
                    created_at: Timestamp::now(),
                };
                kind.insert(&mut db).await?;
            }
            Ok(db.commit().await?)
        })
    }

    pub(crate) async fn store_offer(&self, project: &str) -> Result<StoreOffer> {
        let mut db = self.db.read().await?;
        let backends = backends(&mut db).await?;
        let limited = store_types(&mut db, project, &backends).await?;
        let default = self.default_type(&mut db, project).await?;

        let chosen = candidates(&backends, Demand { size: 0, zone: None, kind: &default });
        let takes_roots = chosen.iter().any(|backend| backend.rank(&backends) == StoreRank::First);
        Ok(StoreOffer {
            volume_type: limited.first().map(|kind| kind.id.clone()),
            root_volume_type: takes_roots.then_some(default.id),
            survives: store_survives(&backends),
        })
    }

    pub(crate) async fn protection(&self, volume: &Volume) -> Result<Protection> {
        let mut db = self.db.read().await?;
        let backends = backends(&mut db).await?;
        let own = backends.iter().find(|backend| Some(backend.pool()) == volume.host);
        let in_store = own.is_some_and(is_in_store);
        let survives =
            if in_store { store_survives(&backends) } else { own.map(Service::survives).unwrap_or_default() };

        // The owner cannot restore the backups of an operator or of a previous owner.
        let backups = Select::<Backup>::new()
            .equal("volume_id", &volume.id)
            .equal("project_id", &volume.project_id)
            .and("status IN (?, ?)", values![BackupStatus::Available, BackupStatus::Restoring]);
        let newest = backups.order("data_timestamp DESC".into()).first(&mut db).await?;
        let has_harmless_error = undamaged::has_harmless_error(&mut db, volume).await?;
        Ok(Protection {
            in_store,
            survives,
            has_harmless_error,
            last_backup: newest.map(|backup| backup.data_timestamp),
        })
    }

    /// Begins to migrate a volume to the store, unless it is there. It keeps its type if that allows the store.
    pub(crate) async fn move_to_store(&self, who: &Who, seen: &Volume) -> Result<()> {
        let mut db = self.db.write().await?;
        let volume = again(&mut db, seen).await?;
        let backends = backends(&mut db).await?;
        let stores: Vec<Service> = backends.iter().filter(|it| is_in_store(it)).cloned().collect();
        if stores.iter().any(|store| Some(store.pool()) == volume.host) {
            return Ok(());
        }
        if stores.is_empty() {
            return Err(Error::invalid(
                "No volume backend is in the object store. An administrator can add one with `kodiak enable volume-store`.",
            ));
        }

        let mut kind: VolumeType = get(&mut db, "volume type", &volume.volume_type_id).await?;
        if !stores.iter().any(|store| meets(store, &kind)) {
            let mut others = store_types(&mut db, &volume.project_id, &backends).await?.into_iter();
            let similar = others.find(|other| {
                other.encryption.is_empty() == volume.sealed_key.is_none()
                    && other.multiattach() == volume.multiattach
                    && other.qos_specs_id == kind.qos_specs_id
                    && [SCHEDULE_OF_TYPE, CONTAINER_OF_TYPE]
                        .iter()
                        .all(|name| other.spec(name) == kind.spec(name))
            });
            kind = similar.ok_or_else(|| {
                Error::invalid(format!(
                    "No volume type in the object store has the encryption, multiattach, QoS and backup settings of \
                     type {}. An administrator must create one.",
                    kind.name
                ))
            })?;
            let asked = [("volumes", 1), ("gigabytes", volume.size)];
            QUOTAS.check_kind(&mut db, &volume.project_id, &kind.name, &asked).await?;
        }
        self.begin_move(&mut db, (volume, who), (&stores, &kind), VolumeStatus::Retyping).await?;
        Ok(db.commit().await?)
    }
}

fn is_in_store(backend: &Service) -> bool {
    backend.location().is_some()
}

async fn backends(db: &mut Connection) -> Result<Vec<Service>> {
    Ok(Select::<Service>::new().equal("kind", ServiceKind::Volume).all(db).await?)
}

/// The worst that a running backend has measured.
fn store_survives(backends: &[Service]) -> Survives {
    let running = backends.iter().filter(|it| is_in_store(it) && it.is_up());
    running.map(Service::survives).filter(|it| *it != Survives::Unknown).min().unwrap_or_default()
}

/// A project's types that only backends in the store can serve, the oldest first.
async fn store_types(db: &mut Connection, project: &str, backends: &[Service]) -> Result<Vec<VolumeType>> {
    let visible = Select::<VolumeType>::new().and(VISIBLE, values![project]);
    let mut kinds = visible.order("created_at, id".into()).all(db).await?;
    kinds.retain(|kind| {
        let mut serving = backends.iter().filter(|backend| meets(backend, kind)).peekable();
        serving.peek().is_some() && serving.all(is_in_store)
    });
    Ok(kinds)
}
