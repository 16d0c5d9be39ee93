//! Uploads an archive's disks and creates the server.

use std::collections::BTreeMap;

use bytes::Bytes;
use futures_util::future::BoxFuture;
use futures_util::{StreamExt, stream};
use http::StatusCode;
use serde_json::{Value, json};
use tokio::sync::mpsc;

use super::archive::Entry;
use super::descriptor::Machine;
use super::{Data, Ova, Plan};
use crate::api::{COMPUTE, IMAGE, Request, poll, unless};
use crate::{Cloud, Error, Named, Result, Server, Source};

/// The number of bytes that identify a disk's format.
const SIGNATURE: usize = 512;

/// The id of each uploaded file's image.
type Images = BTreeMap<String, String>;

/// Sends image data as the user of a [`Cloud`].
pub trait Upload: Send + Sync {
    /// Makes the request `PUT /v2/images/{image}/file`.
    fn upload<'a>(&'a self, image: &'a str, size: u64, data: Data) -> BoxFuture<'a, Result<()>>;
}

/// A server whose volumes are being filled.
pub struct Imported {
    /// The server's id.
    pub server: String,
    images: Images,
}

impl Cloud {
    /// Reads the rest of the archive. If that fails, the images are deleted again.
    pub async fn import_ova(&self, ova: &mut Ova, plan: &Plan, sender: &dyn Upload) -> Result<Imported> {
        let mut images = Images::new();
        if let Err(error) = self.upload_disks(ova, plan, sender, &mut images).await {
            // The first error is the one to report.
            let _ = self.delete_imported_images(&images).await;
            return Err(error);
        }
        let server = self.create_imported(&ova.machine, plan, &images).await;
        Ok(Imported { server: server.map_err(|error| keeping(&images, error))?, images })
    }

    /// Waits until the server has started, and deletes the images.
    pub async fn finish_import(&self, imported: &Imported) -> Result<()> {
        let server = poll(|| self.server(&imported.server), |it: &Server| it.status != "BUILD").await;
        server.and_then(|it| it.is_building()).map_err(|error| keeping(&imported.images, error))?;
        self.delete_imported_images(&imported.images).await
    }

    async fn delete_imported_images(&self, images: &Images) -> Result<()> {
        for id in images.values() {
            unless(StatusCode::NOT_FOUND, self.send(Request::delete(IMAGE, &["images", id])).await)?;
        }
        Ok(())
    }

    async fn upload_disks(
        &self,
        ova: &mut Ova,
        plan: &Plan,
        sender: &dyn Upload,
        images: &mut Images,
    ) -> Result<()> {
        while let Some((index, entry)) = ova.next_disk().await? {
            let head = ova.archive.read_at_least(SIGNATURE).await?;
            let mut image = if index == 0 { plan.properties(&ova.machine) } else { json!({}) };
            image["name"] = format!("{:.240}-disk{}", plan.name, index + 1).into();
            image["disk_format"] = disk_format(&entry, &head).into();
            image["container_format"] = "bare".into();
            image["visibility"] = "private".into();
            let id: String = self.fetch(Request::post(IMAGE, &["images"], image), "id").await?;
            images.insert(entry.name.clone(), id.clone());

            let (pieces, mut queue) = mpsc::channel(1);
            let data = stream::poll_fn(move |context| queue.poll_recv(context)).boxed();
            let upload = async {
                let sent = sender.upload(&id, entry.size, data).await;
                sent.map_err(|error| Error {
                    message: format!("Cannot import {:?}: {error}", entry.name),
                    ..error
                })
            };
            tokio::try_join!(copy(ova, &entry, head.into(), pieces), upload)?;
        }
        Ok(())
    }

    async fn create_imported(&self, machine: &Machine, plan: &Plan, images: &Images) -> Result<String> {
        let mut mappings = Vec::new();
        for disk in &machine.disks {
            let mut mapping = json!({
                "source_type": "blank",
                "destination_type": "volume",
                "boot_index": if mappings.is_empty() { 0 } else { -1 },
                "volume_size": disk.size_gib,
                "volume_type": plan.options.volume_type,
                "delete_on_termination": true,
            });
            if let Some(id) = disk.file.as_ref().and_then(|file| images.get(file)) {
                let needed = Source::from(self.image(id).await?).disk_gib;
                mapping["source_type"] = "image".into();
                mapping["uuid"] = id.as_str().into();
                mapping["volume_size"] = disk.size_gib.max(needed).into();
            }
            mappings.push(mapping);
        }
        let mut networks = Vec::new();
        for nic in &plan.networks {
            networks.extend(self.choose_network(&nic.network).await?.map(|id| nic.request(&id)));
        }
        let flavor = match &plan.flavor_id {
            Some(id) => id.clone(),
            None => self.create_exact_flavor(plan).await?,
        };

        let networks = if networks.is_empty() { Value::from("none") } else { Value::from(networks) };
        let mut server = json!({
            "name": plan.name,
            "flavorRef": flavor,
            "networks": networks,
            "block_device_mapping_v2": mappings,
        });
        if plan.options.highly_available {
            server["metadata"] = json!({ "HA_Enabled": "True" });
        }
        let request = Request::post(COMPUTE, &["servers"], json!({ "server": server }));
        Ok(self.fetch::<Named>(request, "server").await?.id)
    }

    /// The flavor is private, and another project's import may have created it.
    async fn create_exact_flavor(&self, plan: &Plan) -> Result<String> {
        let id = &plan.flavor;
        let flavor = json!({ "flavor": {
            "id": id,
            "name": id,
            "vcpus": plan.vcpus,
            "ram": plan.memory_mib,
            "disk": 0,
            "os-flavor-access:is_public": false,
        }});
        unless(StatusCode::CONFLICT, self.send(Request::post(COMPUTE, &["flavors"], flavor)).await)?;
        let access = json!({ "addTenantAccess": { "tenant": self.project } });
        unless(
            StatusCode::CONFLICT,
            self.send(Request::post(COMPUTE, &["flavors", id, "action"], access)).await,
        )?;
        Ok(id.clone())
    }
}

/// Sends the current entry, and checks it against the manifest.
async fn copy(ova: &mut Ova, entry: &Entry, head: Bytes, pieces: mpsc::Sender<Result<Bytes>>) -> Result<()> {
    let mut hashers = ova.manifest.hashers();
    let mut next = Some(head);
    while let Some(piece) = next {
        hashers.iter_mut().for_each(|hasher| hasher.update(&piece));
        if pieces.send(Ok(piece)).await.is_err() {
            // The upload has failed, and reports why.
            return Ok(());
        }
        next = ova.archive.read().await?;
    }
    ova.manifest.record(&entry.name, hashers)
}

/// The image service verifies this, and finds the format of a compressed disk itself.
fn disk_format(entry: &Entry, head: &[u8]) -> &'static str {
    match head {
        _ if head.starts_with(b"QFI\xfb") => "qcow2",
        _ if head.starts_with(b"vhdxfile") => "vhdx",
        _ if head.get(0x40..).is_some_and(|rest| rest.starts_with(b"\x7f\x10\xda\xbe")) => "vdi",
        _ if head.starts_with(b"KDMV") => "vmdk",
        _ if head.starts_with(b"conectix") => "vhd",
        _ => {
            let mut formats = ["qcow2", "vdi", "vhd", "vhdx", "vmdk"].into_iter();
            formats.find(|format| entry.has_extension(&format!(".{format}"))).unwrap_or("raw")
        }
    }
}

/// Uploading the disks again could take hours, so they outlast a server that fails.
fn keeping(images: &Images, error: Error) -> Error {
    let ids: Vec<&str> = images.values().map(String::as_str).collect();
    Error { message: format!("{error} The uploaded disks are kept as images: {}.", ids.join(", ")), ..error }
}
