//! Images without their bytes.

use kodiak_service::chunks::release;
use kodiak_service::clock::Timestamp;
use kodiak_service::db::{Record, Select, Write};
use kodiak_service::{Error, Result};
use serde_json::Value;

use super::quotas::{COUNT, QUOTAS};
use super::{Deed, Entries, Images, Rights, transition};
use crate::model::{self, Image, Relocation, Status};
use crate::store::{self, Viewer};

/// A change of one attribute.
#[derive(Clone, Debug)]
pub enum Change {
    /// Sets it; `is_new` if it must not be there yet.
    Add {
        /// The attribute.
        name: String,
        /// What it will be.
        value: Value,
        /// Whether it must not be there yet.
        is_new: bool,
    },
    /// Sets one that is there.
    Replace {
        /// The attribute.
        name: String,
        /// What it will be.
        value: Value,
    },
    /// Takes a property away.
    Remove {
        /// The property.
        name: String,
    },
    /// Changes where its bytes are.
    Move(Relocation),
}

/// Attributes that every image has.
const OWN: [&str; 11] = [
    "name",
    "visibility",
    "owner",
    "protected",
    "os_hidden",
    "disk_format",
    "container_format",
    "min_disk",
    "min_ram",
    "tags",
    "locations",
];

impl Change {
    /// The attribute.
    pub fn name(&self) -> &str {
        match self {
            Change::Add { name, .. } | Change::Replace { name, .. } | Change::Remove { name } => name,
            Change::Move(_) => "locations",
        }
    }

    /// What it will be.
    pub fn value(&self) -> Option<&Value> {
        match self {
            Change::Add { value, .. } | Change::Replace { value, .. } => Some(value),
            Change::Remove { .. } | Change::Move(_) => None,
        }
    }

    fn apply(&self, image: &mut Image, rights: &Rights) -> Result<()> {
        let name = self.name();
        let is_own = OWN.contains(&name);
        let is_there = is_own || image.properties.contains_key(name) && rights.may(Deed::Read, name);
        let deed = match self {
            Change::Move(relocation) => return relocation.apply(image),
            Change::Add { is_new: true, .. } if is_there => {
                return Err(Error::Conflict(format!("Property {name} already present.")));
            }
            Change::Replace { .. } | Change::Remove { .. } if !is_there => {
                return Err(Error::Conflict(format!("Property {name} does not exist.")));
            }
            Change::Remove { .. } if is_own => {
                return Err(Error::Refused(format!("Property {name} may not be removed.")));
            }
            Change::Remove { .. } => Deed::Delete,
            Change::Add { .. } | Change::Replace { .. } if is_there => Deed::Update,
            Change::Add { .. } | Change::Replace { .. } => Deed::Create,
        };
        if !is_own {
            rights.check(deed, name)?;
        }
        match self.value() {
            Some(value) => model::set(image, name, value.clone()),
            None => {
                image.properties.remove(name);
                Ok(())
            }
        }
    }
}

/// An image that is about to be changed.
pub(super) async fn load(db: &mut Write, id: &str) -> Result<Image> {
    Image::get(db, id).await?.ok_or_else(|| Error::not_found("image", id))
}

impl Images {
    /// An image that somebody may see; for all others there is none.
    pub async fn find(&self, viewer: &Viewer, id: &str) -> Result<Image> {
        let select = store::visible(Select::new().equal("id", id), viewer, None);
        let found = select.first(&mut *self.db.read().await?).await?;
        let image = found.ok_or_else(|| Error::not_found("image", id))?;
        kodiak_service::audit::name_resource(id, image.name.as_deref().unwrap_or_default());
        Ok(image)
    }

    /// Makes an image, still without bytes, in a transaction with the answer.
    pub async fn create(db: &mut Write, image: &Image) -> Result<()> {
        if let Some(owner) = &image.owner {
            QUOTAS.check(db, owner, &[(COUNT, 1)]).await?;
        }
        store::insert(db, image).await
    }

    /// Makes all of these changes, or none, for somebody who has these rights to properties.
    pub async fn update(&self, id: &str, changes: Vec<Change>, rights: Rights) -> Result<Image> {
        let changed = self.db.group((id.to_owned(), changes, rights), |(id, changes, rights), db| {
            Box::pin(async move {
                let mut image = load(db, id).await?;
                changes.iter().try_for_each(|change| change.apply(&mut image, rights))?;
                if !changes.is_empty() {
                    image.updated_at = Timestamp::now();
                    store::update(db, &image).await?;
                }
                Ok(image)
            })
        });
        changed.await
    }

    /// Changes tags.
    pub async fn retag(&self, id: &str, tag: &str, has: bool) -> Result<()> {
        let changed = self.db.group((id.to_owned(), tag.to_owned(), has), |(id, tag, has), db| {
            Box::pin(async move {
                let mut image = load(db, id).await?;
                let at = image.tags.iter().position(|known| known == tag);
                let mut tags = image.tags.clone();
                match (at, has) {
                    (None, true) => tags.push(tag.clone()),
                    (None, false) => return Err(Error::not_found("tag", tag)),
                    (Some(_), true) => return Ok(()),
                    (Some(at), false) => drop(tags.remove(at)),
                }
                model::set(&mut image, "tags", tags.into())?;
                image.updated_at = Timestamp::now();
                store::update(db, &image).await.map(drop)
            })
        });
        changed.await
    }

    /// Deletes an image. Who is reading it goes on for a while; its chunks go if nothing else has them.
    pub async fn delete(&self, id: &str) -> Result<()> {
        let deleted = self.db.group((self.clone(), id.to_owned()), |(images, id), db| {
            Box::pin(async move {
                let mut image = load(db, id).await?;
                if image.protected {
                    let message = format!("Image {id} is protected and cannot be deleted.");
                    return Err(Error::Refused(message));
                }
                for manifest in image.manifests().into_iter().chain(image.begin_anew()) {
                    release(db, &manifest).await?;
                }
                images.forget(db, &Entries::Of(id.clone())).await?;
                Ok(store::delete(db, id).await?)
            })
        });
        deleted.await
    }

    /// Takes the bytes of an image out of one of several stores.
    pub async fn leave_store(&self, id: &str, store: &str) -> Result<()> {
        let left = self.db.group((id.to_owned(), store.to_owned()), |(id, store), db| {
            Box::pin(async move {
                let mut image = load(db, id).await?;
                if !image.has_data() || !image.stores().contains(&store.as_str()) {
                    return Err(Error::not_found("image in that store", id));
                }
                if image.stores().len() == 1 {
                    let message = "Cannot delete image data from the only store containing it. Consider deleting the \
                                   image instead.";
                    return Err(Error::Refused(message.into()));
                }
                if let Some(manifest) = image.take_copy(store) {
                    release(db, &manifest).await?;
                }
                image.updated_at = Timestamp::now();
                store::update(db, &image).await.map(drop)
            })
        });
        left.await
    }

    /// Lets an image be used, or not.
    pub async fn activate(&self, id: &str, wanted: Status) -> Result<()> {
        let changed = self.db.group((id.to_owned(), wanted), |(id, wanted), db| {
            Box::pin(async move {
                let mut image = load(db, id).await?;
                if !image.has_data() {
                    // Glance calls this one a bad request.
                    return Err(Error::invalid(transition(image.status, *wanted).to_string()));
                }
                if image.status != *wanted {
                    (image.status, image.updated_at) = (*wanted, Timestamp::now());
                    store::update(db, &image).await?;
                }
                Ok(())
            })
        });
        changed.await
    }
}
