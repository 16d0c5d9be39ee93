//! Downloads from the web, with progress and a verified checksum.

use std::convert::Infallible;
use std::sync::atomic::{AtomicU64, Ordering};
use std::time::Duration;

use futures_util::{StreamExt, TryStreamExt};
use kodiak_service::{Error, Result};

use super::Images;
use super::images::load;
use super::unpack::Original;
use crate::checksum::{Checksum, Digest};
use crate::model::{Content, Image, Status};
use crate::store;

/// The properties with the bytes received and the bytes expected, while an image is `importing`.
pub const PROGRESS: [&str; 2] = ["os_glance_import_bytes", "os_glance_import_total"];
const PROGRESS_INTERVAL: Duration = Duration::from_secs(1);
const MAX_CHECKSUM_FILE: usize = 1 << 20;

impl Images {
    /// Downloads an image's data. Deleting the image stops the download.
    pub(super) async fn download_from(&self, image: &Image, url: &str) -> Result<(Content, Original)> {
        let (total, body) = self.web.fetch_sized(url).await?;
        let received = AtomicU64::new(0);
        let body = body.inspect_ok(|piece| {
            received.fetch_add(piece.len() as u64, Ordering::Relaxed);
        });
        let body = body.boxed();
        tokio::select! {
            file = self.receive_file(image, false, body) => Ok(file?),
            Err(error) = self.report_progress(&image.id, &received, total) => Err(error),
        }
    }

    /// The image gets the checksum's algorithm, so `os_hash_value` is the published digest, unless it is unpacked.
    pub(super) async fn download_verified(
        &self,
        image: Image,
        url: &str,
        checksum: &Checksum,
    ) -> Result<Content> {
        let Digest { algorithm, hex } = match checksum {
            Checksum::Digest(digest) => digest.clone(),
            Checksum::File(file) => Digest::find(&self.checksum_file(file).await?, url)?,
        };
        let image = Image { os_hash_algo: Some(algorithm.word().to_owned()), ..image };
        let (content, original) = self.download_from(&image, url).await?;
        if original.hash != hex {
            return Err(Error::invalid(format!(
                "The download does not match its checksum. Check the URL and import it again. Its {} is {}.",
                content.algorithm, original.hash
            )));
        }
        Ok(content)
    }

    async fn checksum_file(&self, url: &str) -> Result<String> {
        let mut body = self.web.fetch(url).await.map_err(|error| match error {
            Error::Invalid(reason) => Error::invalid(format!("Failed to read the checksum file. {reason}")),
            other => other,
        })?;
        let mut text = Vec::new();
        while let Some(piece) = body.try_next().await? {
            text.extend_from_slice(&piece);
            if text.len() > MAX_CHECKSUM_FILE {
                return Err(Error::invalid("The checksum file is larger than 1 MiB. Check its URL."));
            }
        }
        Ok(String::from_utf8_lossy(&text).into_owned())
    }

    /// Progress is in the database, so that every node can show it. Returns when the image is gone.
    async fn report_progress(
        &self,
        id: &str,
        received: &AtomicU64,
        total: Option<u64>,
    ) -> Result<Infallible> {
        loop {
            tokio::time::sleep(PROGRESS_INTERVAL).await;
            let values = [Some(received.load(Ordering::Relaxed)), total];
            let recorded: Result<()> = self
                .db
                .group((id.to_owned(), values), |(id, values), db| {
                    Box::pin(async move {
                        let mut image = load(db, id).await?;
                        if image.status == Status::Importing {
                            for (name, value) in PROGRESS.into_iter().zip(*values) {
                                image.properties.extend(value.map(|it| (name.into(), it.to_string().into())));
                            }
                            store::update(db, &image).await?;
                        }
                        Ok(())
                    })
                })
                .await;
            match recorded {
                Err(error @ Error::NotFound { .. }) => return Err(error),
                Err(error) => tracing::debug!(%error, image = id, "failed to record import progress"),
                Ok(()) => {}
            }
        }
    }
}
