//! Volume types: who sees which, and which a project has by default.

use kodiak_service::clock::Timestamp;
use kodiak_service::db::{Connection, Record, Select, execute, row};
use kodiak_service::{Error, Result, values};

use super::Volumes;
use crate::model::{Volume, VolumeType, new_id};

/// The type of volumes that were not given one.
pub const DEFAULT_TYPE: &str = "__DEFAULT__";

/// A condition on types: public, or given to a project. It takes the project's id.
pub const VISIBLE: &str =
    "is_public = 1 OR id IN (SELECT type_id FROM volume_type_access WHERE project_id = ?)";

impl Volumes {
    /// There is always a type for volumes that were not given one.
    pub(super) async fn make_default_type(&self) -> Result<()> {
        let mut db = self.db.write().await?;
        if by_name(&mut db, DEFAULT_TYPE).await?.is_none() {
            let kind = VolumeType {
                id: new_id(),
                name: DEFAULT_TYPE.into(),
                description: Some("Default Volume Type".into()),
                is_public: true,
                extra_specs: Default::default(),
                qos_specs_id: None,
                encryption: Default::default(),
                created_at: Timestamp::now(),
            };
            kind.insert(&mut db).await?;
        }
        Ok(db.commit().await?)
    }

    /// The type with this id or name, if the project may use it.
    pub async fn visible_type(&self, db: &mut Connection, project: &str, kind: &str) -> Result<VolumeType> {
        let select = || Select::<VolumeType>::new().and(VISIBLE, values![project]);
        let found = match select().equal("id", kind).first(db).await? {
            Some(found) => Some(found),
            None => select().equal("name", kind).first(db).await?,
        };
        found.ok_or_else(|| Error::not_found("volume type", kind))
    }

    /// The type of a project's volumes that were not given one.
    pub async fn default_type(&self, db: &mut Connection, project: &str) -> Result<VolumeType> {
        let sql = "SELECT type_id FROM volume_default_types WHERE project_id = $1";
        if let Some(row) = row(db, sql, values![project]).await? {
            let id: String = row.get("type_id")?;
            if let Some(kind) = VolumeType::get(db, &id).await? {
                return Ok(kind);
            }
        }
        by_name(db, DEFAULT_TYPE).await?.ok_or_else(|| Error::internal("there is no default volume type"))
    }

    /// Takes a type away that no volume has.
    pub async fn delete_type(&self, id: &str) -> Result<()> {
        let mut db = self.db.write().await?;
        let kind: VolumeType = super::get(&mut db, "volume type", id).await?;
        if kind.name == DEFAULT_TYPE {
            return Err(Error::invalid("The default volume type cannot be deleted."));
        }
        let used = Select::<Volume>::new().equal("volume_type_id", id).first(&mut db).await?;
        if used.is_some() {
            return Err(Error::invalid("Target volume type is still in use."));
        }
        let sql = "SELECT project_id FROM volume_default_types WHERE type_id = $1 LIMIT 1";
        if row(&mut db, sql, values![id]).await?.is_some() {
            return Err(Error::invalid("The volume type is the default of a project."));
        }
        execute(&mut db, "DELETE FROM volume_type_access WHERE type_id = $1", values![id]).await?;
        VolumeType::delete(&mut db, id).await?;
        Ok(db.commit().await?)
    }
}

pub(super) async fn by_name(db: &mut Connection, name: &str) -> Result<Option<VolumeType>> {
    Ok(Select::new().equal("name", name).first(db).await?)
}
