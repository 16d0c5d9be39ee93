//! Where a new server's root disk goes.

use http::StatusCode;
use serde::Deserialize;
use serde_json::{Value, json};

use crate::api::{Cloud, Error, IMAGE, Request, Result, VOLUME, unless};
use crate::{Flavor, Image, Launch, Source};

/// The field of a create request that lists the server's volumes.
pub(crate) const MAPPINGS: &str = "block_device_mapping_v2";

/// The place of a root disk that is created from an image.
#[derive(Clone, Debug, PartialEq, Eq)]
#[non_exhaustive]
pub enum RootDisk {
    /// In the object store if [`Cloud::stores_root_disks`], and otherwise local.
    Default,
    /// A volume in the object store.
    Store,
    /// A file on the server's host.
    Local,
    /// A volume of the type with this name or id.
    VolumeType(String),
}

#[derive(Default, Deserialize)]
struct Store {
    volume_type: Option<String>,
    root_volume_type: Option<String>,
}

/// An image, with the properties that limit where its disk can go.
#[derive(Deserialize)]
struct BootImage {
    #[serde(flatten)]
    image: Image,
    disk_format: Option<String>,
    cinder_img_volume_type: Option<String>,
}

impl BootImage {
    fn is_installer(&self) -> bool {
        self.disk_format.as_deref() == Some("iso")
    }

    /// Compute restores a server's volumes and settings only from an `imageRef`, not from a mapping.
    fn describes_server(&self) -> bool {
        self.image.is_backup() || self.image.block_device_mapping.is_some()
    }
}

/// A checked choice of root disk. It is applied after the import, which determines the image's format and size.
pub(crate) struct RootPlan {
    choice: RootDisk,
    default_type: Option<String>,
    flavor: Flavor,
}

impl RootPlan {
    fn apply(&self, boot: BootImage, request: &mut Value) -> Result<()> {
        let source = Source::from(boot.image.clone());
        let refuse =
            |why: &str| Err(Error::invalid(format!("{} {why}. Use the default root disk.", source.name)));

        match &self.choice {
            RootDisk::Local if boot.image.needs_volume() => return refuse("can only start on a volume"),
            RootDisk::Local => {}
            RootDisk::Store => request["kodiak:root_disk"] = "store".into(),
            RootDisk::VolumeType(_) if boot.describes_server() => return refuse("has its own volume types"),
            RootDisk::VolumeType(kind) => self.map_volumes(&boot, Some(kind), request)?,
            RootDisk::Default if self.default_type.is_none() => {}
            RootDisk::Default => match (boot.describes_server(), &boot.cinder_img_volume_type) {
                (true, Some(_)) => {}
                (true, None) => request["kodiak:root_disk"] = "store".into(),
                (false, Some(kind)) => self.map_volumes(&boot, Some(kind), request)?,
                (false, None) => self.map_volumes(&boot, self.default_type.as_deref(), request)?,
            },
        }
        Ok(())
    }

    /// An ISO image becomes a CD, which boots until a system is installed on the empty root volume.
    fn map_volumes(&self, boot: &BootImage, kind: Option<&str>, request: &mut Value) -> Result<()> {
        let Source { id, disk_gib: needed, .. } = Source::from(boot.image.clone());
        let Flavor { name, disk, .. } = &self.flavor;
        if *disk < needed && (*disk > 0 || boot.is_installer()) {
            return Err(Error::invalid(format!(
                "Flavor {name} has a disk of {disk} GiB, but the image needs {needed} GiB."
            )));
        }

        let volume = |image: Option<&str>, size: u64, boot_index: u32| {
            json!({
                "source_type": if image.is_some() { "image" } else { "blank" },
                "uuid": image,
                "destination_type": "volume",
                "volume_type": kind,
                "volume_size": size.max(1),
                "boot_index": boot_index,
                "delete_on_termination": true,
            })
        };
        request["imageRef"] = "".into();
        request[MAPPINGS] = if boot.is_installer() {
            let mut cd = volume(Some(&id), needed, 1);
            cd["device_type"] = "cdrom".into();
            json!([volume(None, *disk, 0), cd])
        } else {
            json!([volume(Some(&id), needed.max(*disk), 0)])
        };
        Ok(())
    }
}

impl Cloud {
    async fn store(&self) -> Result<Store> {
        if !self.transport.offers(VOLUME) {
            return Ok(Store::default());
        }
        // Older releases lack the route, and a policy can keep a user from volumes.
        let store = self.fetch(Request::get(VOLUME, &["os-store"]), "store").await;
        let store = unless(StatusCode::FORBIDDEN, store);
        Ok(unless(StatusCode::NOT_FOUND, store)?.flatten().unwrap_or_default())
    }

    /// The id of a volume type whose volumes are in the object store, if the project has one.
    pub async fn store_type(&self) -> Result<Option<String>> {
        Ok(self.store().await?.volume_type)
    }

    pub(crate) async fn required_store_type(&self) -> Result<String> {
        self.store_type().await?.ok_or_else(|| {
            Error::invalid(
                "This cloud has no volume backend in the object store. \
                 An administrator adds one with `kodiak enable volume-store`.",
            )
        })
    }

    /// Whether root disks go to the object store by default.
    pub async fn stores_root_disks(&self) -> Result<bool> {
        Ok(self.store().await?.root_volume_type.is_some())
    }

    /// Whether an image is an ISO, whose server has no system to log in to until one is installed.
    pub async fn is_installer(&self, image: &str) -> Result<bool> {
        Ok(self.boot_image(image).await?.is_installer())
    }

    async fn boot_image(&self, id: &str) -> Result<BootImage> {
        self.fetch(Request::get(IMAGE, &["images", id]), "").await
    }

    pub(crate) async fn plan_root(&self, launch: &Launch, flavor: Flavor) -> Result<RootPlan> {
        let mut default_type = None;
        match &launch.root_disk {
            // Compute chooses the type for a highly available server.
            RootDisk::Default if launch.boots_volume || launch.highly_available => {}
            RootDisk::Default => {
                // Falling back to a local disk would silently leave the server unprotected.
                let store = self.store().await.map_err(|error| {
                    let message =
                        format!("The volume service failed. Try again, or choose a local root disk: {error}");
                    Error { message, ..error }
                })?;
                default_type = store.root_volume_type;
            }
            _ if launch.boots_volume => {
                return Err(Error::invalid(
                    "An existing volume stays where it is. Use the default root disk.",
                ));
            }
            RootDisk::Local if launch.highly_available => {
                return Err(Error::invalid(
                    "A highly available server cannot have a local root disk. Use the default root disk.",
                ));
            }
            RootDisk::Store => drop(self.required_store_type().await?),
            RootDisk::Local | RootDisk::VolumeType(_) => {}
        }
        Ok(RootPlan { choice: launch.root_disk.clone(), default_type, flavor })
    }

    pub(crate) async fn place_root(&self, plan: &RootPlan, image: &str, request: &mut Value) -> Result<()> {
        plan.apply(self.boot_image(image).await?, request)
    }
}
