//! Metadata definitions.

use kodiak_service::clock::Timestamp;
use kodiak_service::db::{Connection, Record, Select, execute};
use kodiak_service::{Error, Result, values};
use serde_json::{Map, Value};
use uuid::Uuid;

use super::Images;
use crate::model::{Item, Kind, Namespace};
use crate::store::Viewer;

/// Parts of a body, by their kind.
pub type Definitions = Vec<(Kind, String, Map<String, Value>)>;

async fn add(
    db: &mut Connection,
    namespace: &str,
    (kind, name, body): &(Kind, String, Map<String, Value>),
) -> Result<Item> {
    let now = Timestamp::now();
    let item = Item {
        id: Uuid::new_v4().to_string(),
        namespace_id: namespace.to_owned(),
        kind: *kind,
        name: name.clone(),
        body: body.clone(),
        created_at: now,
        updated_at: now,
    };
    item.insert(db).await?;
    Ok(item)
}

impl Images {
    /// Those that somebody may see.
    pub fn namespaces(viewer: &Viewer) -> Select<Namespace> {
        let select = Select::new();
        match &viewer.project {
            _ if viewer.is_admin => select,
            Some(project) => select.and("visibility = 'public' OR owner = ?", values![project]),
            None => select.and("visibility = 'public'", values![]),
        }
    }

    /// One of them, by its name.
    pub async fn namespace(&self, viewer: &Viewer, name: &str) -> Result<Namespace> {
        let found = Images::namespaces(viewer).equal("namespace", name);
        let found = found.first(&mut *self.db.read().await?).await?;
        found.ok_or_else(|| Error::not_found("namespace", name))
    }

    /// Makes one with all that is in it.
    pub async fn create_namespace(&self, namespace: Namespace, parts: Definitions) -> Result<()> {
        let made = self.db.group((namespace, parts), |(namespace, parts), db| {
            Box::pin(async move {
                namespace.insert(db).await?;
                for part in parts {
                    add(db, &namespace.id, part).await?;
                }
                Ok(())
            })
        });
        made.await
    }

    /// Changes one.
    pub async fn update_namespace(&self, namespace: Namespace) -> Result<()> {
        let changed = self
            .db
            .group(namespace, |namespace, db| Box::pin(async move { namespace.update(db).await.map(drop) }));
        changed.await
    }

    /// Deletes one with all that is in it.
    pub async fn delete_namespace(&self, namespace: &Namespace) -> Result<()> {
        namespace.check_unprotected()?;
        let deleted = self.db.group(namespace.id.clone(), |id, db| {
            Box::pin(async move {
                execute(db, "DELETE FROM metadef_items WHERE namespace_id = $1", values![id]).await?;
                Ok(Namespace::delete(db, id).await.map(drop)?)
            })
        });
        deleted.await
    }

    /// All parts of a namespace, or those of a kind, in the order in which they were made.
    pub async fn items(&self, namespace: &str, kind: Option<Kind>) -> Result<Vec<Item>> {
        let select = Select::<Item>::new().equal("namespace_id", namespace).order("created_at, name".into());
        let select = kind.into_iter().fold(select, |select, kind| select.equal("kind", kind));
        Ok(select.all(&mut *self.db.read().await?).await?)
    }

    /// One part.
    pub async fn item(&self, namespace: &str, kind: Kind, name: &str) -> Result<Item> {
        let select =
            Select::<Item>::new().equal("namespace_id", namespace).equal("kind", kind).equal("name", name);
        let found = select.first(&mut *self.db.read().await?).await?;
        found.ok_or_else(|| Error::not_found(kind.single(), name))
    }

    /// Adds parts, or with `instead` puts them in the places of all others of their kind.
    pub async fn add_items(
        &self,
        namespace: &str,
        parts: Definitions,
        instead: Option<Kind>,
    ) -> Result<Vec<Item>> {
        let added =
            self.db.group((namespace.to_owned(), parts, instead), |(namespace, parts, instead), db| {
                Box::pin(async move {
                    if let Some(kind) = instead {
                        let sql = "DELETE FROM metadef_items WHERE namespace_id = $1 AND kind = $2";
                        execute(db, sql, values![namespace, kind]).await?;
                    }
                    let mut items = Vec::new();
                    for part in parts {
                        items.push(add(db, namespace, part).await?);
                    }
                    Ok(items)
                })
            });
        added.await
    }

    /// Changes a part.
    pub async fn update_item(&self, item: Item) -> Result<Item> {
        let changed = self.db.group(item, |item, db| {
            Box::pin(async move {
                let item = Item { updated_at: Timestamp::now(), ..item.clone() };
                item.update(db).await?;
                Ok(item)
            })
        });
        changed.await
    }

    /// Deletes a part.
    pub async fn delete_item(&self, id: &str) -> Result<()> {
        let deleted = self.db.group(id.to_owned(), |id, db| {
            Box::pin(async move { Ok(Item::delete(db, id).await.map(drop)?) })
        });
        deleted.await
    }

    /// Names of all resource types that anybody has named.
    pub async fn resource_types(&self) -> Result<Vec<Item>> {
        let select = Select::<Item>::new().equal("kind", Kind::ResourceType).order("name, created_at".into());
        Ok(select.all(&mut *self.db.read().await?).await?)
    }
}
