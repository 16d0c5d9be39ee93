//! Imports of images from other regions.
//!
//! A region is asked after the request was answered, when only the job knows by whose token. Jobs lie in the database: there
//! the token is sealed, and opens only for the image that it was given for.

use kodiak_service::context::{Asker, Named};
use kodiak_service::{Error, Result};
use serde::{Deserialize, Serialize};
use uuid::Uuid;

use super::{Deed, Images, Method};
use crate::model::{Content, Image, Source};

/// An image that another region has.
#[derive(Clone, Debug, Serialize, Deserialize)]
pub struct Remote {
    /// The region's name, …
    pub region: String,
    /// … and which address of its image service is meant: `public`, …
    pub interface: String,
    /// The image's id there.
    pub image: String,
}

/// With whose rights it comes.
#[derive(Clone, Debug, Serialize, Deserialize)]
pub struct Behalf {
    /// Their token, sealed.
    token: String,
    /// What decides which properties they may give an image.
    roles: Vec<Named>,
}

/// What the token is sealed for.
fn purpose(image: &str) -> String {
    format!("token that imports {image}")
}

impl Images {
    /// How this image gets the bytes of one in another region, for an asker with this token.
    pub fn from_region(&self, id: &str, remote: Remote, (asker, token): (&Asker, &str)) -> Result<Method> {
        // Tempest looks for these words.
        Uuid::try_parse(&remote.image)
            .map_err(|_| Error::invalid("Remote image id does not look like a UUID."))?;
        let token = self.vault.seal(&purpose(id), token.as_bytes())?;
        Ok(Method::Region(remote, Behalf { token, roles: asker.roles.clone() }))
    }

    /// Takes the bytes of an image from the region that has them, and what it is there. Nobody's until something names them.
    pub(super) async fn bring_from_region(
        &self,
        mut image: Image,
        (remote, behalf): (&Remote, &Behalf),
    ) -> Result<(Content, Source)> {
        let lost = |_| Error::invalid("Cannot decrypt the token saved for this import. Start it again.");
        let token = self.vault.unseal(&purpose(&image.id), &behalf.token).map_err(lost)?;
        let token = std::str::from_utf8(&token).map_err(Error::internal)?;
        let address = self.regions.address(token, (&remote.region, &remote.interface), &remote.image).await?;
        let source = self.regions.find(token, &address).await?;
        let source = source.check(|name| self.protection.permits(&behalf.roles, Deed::Create, name))?;
        source.describe(&mut image);
        let body = self.regions.fetch(token, &address).await?;
        let (content, original) = self.receive_file(&image, false, body).await?;
        image.believes(&original.checksum, &original.hash)?;
        Ok((content, source))
    }
}
