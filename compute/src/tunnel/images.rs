//! Both ends of [`Tunnel::Images`].

use std::sync::Arc;

use async_trait::async_trait;
use kodiak_service::Result;
use kodiak_service::nbd::{Device, Exports};
use kodiak_tunnel::read_only::{self, ReadOnlyExport};

use super::access::Access;
use super::{ByteStream, Dial, Tunnel};

/// The base images, as a host reads them. Each open image has a tunnel of its own.
pub struct RemoteImages(Arc<dyn Dial>);

impl RemoteImages {
    pub fn new(dial: Arc<dyn Dial>) -> RemoteImages {
        RemoteImages(dial)
    }
}

#[async_trait]
impl Exports for RemoteImages {
    async fn open(&self, image: &str) -> Result<Arc<dyn Device>> {
        let dial = self.0.clone();
        let connect = move || {
            let dial = dial.clone();
            async move { dial.dial(Tunnel::Images).await }
        };
        match ReadOnlyExport::open(image.to_owned(), connect).await {
            Ok(export) => Ok(Arc::new(export)),
            Err(error) => {
                tracing::warn!(image, ?error, "failed to open an image through a gateway");
                Err(error)
            }
        }
    }
}

struct Authorized {
    access: Access,
    images: Arc<dyn Exports>,
}

#[async_trait]
impl Exports for Authorized {
    async fn open(&self, image: &str) -> Result<Arc<dyn Device>> {
        self.access.image(image).await?;
        self.images.open(image).await
    }
}

/// The gateway's end. It authorizes the export that the host names in the NBD handshake.
pub fn serve(access: Access, images: Arc<dyn Exports>) -> ByteStream {
    read_only::serve_exports(Box::new(Authorized { access, images }))
}
