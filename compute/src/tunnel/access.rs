//! What a host may reach. Every decision comes from the database and from the name in the host's certificate.

use kodiak_service::db::{Database, Record, Select};
use kodiak_service::{Error, Result, values};

use super::Endpoint;
use crate::model::MIB;
use crate::model::action::Action;
use crate::model::devices::VolumeConnection;
use crate::model::guest::{Command, ImageId, ServerId, VolumeId};
use crate::model::plan::Step;
use crate::model::server::Server;

/// The permissions of one host. A refusal does not reveal whether the resource exists.
#[derive(Clone)]
pub struct Access {
    pub db: Database,
    pub host: String,
}

impl Access {
    fn refuse(&self, what: std::fmt::Arguments<'_>) -> Error {
        Error::Refused(format!("Host {} may not {what}.", self.host))
    }

    async fn server(&self, id: &ServerId) -> Result<Option<Server>> {
        Ok(Server::get(&mut *self.db.read().await?, id).await?.filter(|server| !server.deleted))
    }

    /// A base image of a server that is on the host, or is moving to or from it.
    pub async fn image(&self, image: &str) -> Result<()> {
        let condition = "(host = ? OR other_host = ?) AND (root_image_id = ? OR rescue_image_id = ?)";
        let select = Select::<Server>::new().and(condition, values![self.host, self.host, image, image]);
        match select.first(&mut *self.db.read().await?).await? {
            Some(_) => Ok(()),
            None => Err(self.refuse(format_args!("read image {image}: none of its servers uses it"))),
        }
    }

    /// A volume of a server that the host may run now, for a guest of that placement. It includes a volume that is being
    /// detached, because the guest writes to it until it has let go. Returns the id of its attachment too.
    pub async fn volume(
        &self,
        id: &ServerId,
        volume: &VolumeId,
        epoch: i64,
    ) -> Result<(VolumeConnection, Option<String>)> {
        let server = self.server(id).await?;
        let server = server.filter(|server| server.epoch_on(&self.host).is_some_and(|first| epoch >= first));
        let mut mappings = server.iter().flat_map(|server| &server.details.volumes);
        let mapping = mappings.find(|mapping| mapping.volume.as_ref() == Some(volume));
        let attachment = mapping.and_then(|mapping| mapping.attachment.as_ref()).map(ToString::to_string);
        mapping.and_then(|mapping| Some((mapping.connection.clone()?, attachment))).ok_or_else(|| {
            self.refuse(format_args!(
                "open volume {volume} for server {id} at epoch {epoch}: the server has moved or the volume is detached"
            ))
        })
    }

    /// The metadata of a server that the host may run now.
    pub fn metadata(&self, server: &Server) -> Result<()> {
        match server.epoch_on(&self.host).is_some() {
            true => Ok(()),
            false => Err(self.refuse(format_args!("read the metadata of another host's server"))),
        }
    }

    /// The image of a snapshot that the host is taking now. Returns the most bytes that it may upload.
    pub async fn snapshot(&self, image: &ImageId) -> Result<u64> {
        let on_host = "job_id > '' AND server_id IN (SELECT id FROM compute_servers WHERE host = ?)";
        let running = Select::<Action>::new().equal("pending", true).and(on_host, values![self.host]);
        let running = running.all(&mut *self.db.read().await?).await?;
        let step = Step::Guest(Command::Snapshot { image: image.clone() });
        let server = match running.iter().find(|action| action.progress.steps.front() == Some(&step)) {
            Some(action) => self.server(&action.server_id).await?,
            None => None,
        };
        let refused = || self.refuse(format_args!("upload image {image}: it is not taking that snapshot"));
        let details = server.ok_or_else(refused)?.details;
        // QEMU rounds the size of a disk up.
        Ok(details.root_size(&details.flavor).saturating_add(MIB))
    }

    /// The other host of a migration. The target of a cold one fetches disks, and the source of a live one sends everything.
    pub async fn relay(&self, other: &str, endpoint: &Endpoint) -> Result<()> {
        let server = self.server(endpoint.server()).await?;
        let is_allowed = server.is_some_and(|server| {
            let (hosts, is_live) = (server.migration_hosts(), server.live_move().is_some());
            match endpoint {
                Endpoint::Console(_) => false,
                Endpoint::Disks(_) if !is_live => hosts == Some((other, self.host.as_str())),
                _ => is_live && hosts == Some((self.host.as_str(), other)),
            }
        });
        match is_allowed {
            true => Ok(()),
            false => {
                Err(self.refuse(format_args!("reach {endpoint:?} on host {other}: no migration needs it")))
            }
        }
    }
}
