//! Both ends of [`Tunnel::Snapshot`].
//!
//! The host sends the data in frames, then an empty frame. Without that last frame the upload fails, so a cut connection
//! never leaves a truncated image. The gateway sends one frame: the result, in JSON.

use std::io;
use std::pin::pin;
use std::sync::Arc;

use async_trait::async_trait;
use bytes::Bytes;
use futures_util::StreamExt;
use futures_util::stream::{self, BoxStream};
use kodiak_service::{Error, Result};
use kodiak_tunnel::served_by;
use tokio::io::{AsyncRead, DuplexStream};
use tokio::sync::mpsc;

use super::frames::{self, MAX_FRAME};
use super::{ByteStream, Dial, Tunnel};
use crate::hypervisor::SnapshotUpload;
use crate::model::action::Failure;
use crate::model::guest::ImageId;

/// Uploads a host's snapshots through a gateway.
pub struct RemoteSnapshots(Arc<dyn Dial>);

impl RemoteSnapshots {
    pub fn new(dial: Arc<dyn Dial>) -> RemoteSnapshots {
        RemoteSnapshots(dial)
    }
}

#[derive(serde::Serialize, serde::Deserialize)]
#[serde(rename_all = "snake_case")]
enum Outcome {
    Stored,
    /// Another attempt may succeed.
    Interrupted(String),
    Failed(Failure),
}

fn cut(error: io::Error) -> Error {
    Error::Unavailable(format!("The upload of the snapshot was interrupted: {error}"))
}

#[async_trait]
impl SnapshotUpload for RemoteSnapshots {
    async fn upload(&self, image: &ImageId, mut data: BoxStream<'static, Result<Bytes>>) -> Result<()> {
        let stream = self.0.dial(Tunnel::Snapshot { image: image.clone() }).await?;
        let (mut reader, mut writer) = tokio::io::split(stream);
        let send = async {
            while let Some(piece) = data.next().await {
                let piece = piece?;
                for frame in piece.chunks(MAX_FRAME) {
                    frames::write(&mut writer, frame).await.map_err(cut)?;
                }
            }
            frames::write(&mut writer, &[]).await.map_err(cut)
        };
        // The result comes early if the image was deleted, or was stored by an earlier attempt.
        let mut outcome = pin!(frames::read_json::<Outcome>(&mut reader));
        let outcome = tokio::select! {
            biased;
            early = &mut outcome => early,
            sent = send => {
                sent?;
                outcome.await
            }
        };
        match outcome.map_err(cut)? {
            Outcome::Stored => Ok(()),
            Outcome::Interrupted(message) => Err(Error::Unavailable(message)),
            Outcome::Failed(failure) => Err(failure.into()),
        }
    }
}

/// The gateway's end. It stores at most `limit` bytes.
pub fn serve(images: Arc<dyn SnapshotUpload>, image: ImageId, limit: u64) -> ByteStream {
    served_by(move |stream| receive(images, image, limit, stream))
}

async fn receive(images: Arc<dyn SnapshotUpload>, image: ImageId, limit: u64, stream: DuplexStream) {
    let (reader, mut writer) = tokio::io::split(stream);
    let (sender, received) = mpsc::channel::<Vec<u8>>(1);
    let data = stream::try_unfold(received, |mut received| async move {
        match received.recv().await {
            Some(frame) if frame.is_empty() => Ok(None),
            Some(frame) => Ok(Some((Bytes::from(frame), received))),
            None => Err(cut(io::ErrorKind::UnexpectedEof.into())),
        }
    });
    let store = async {
        let outcome = match images.upload(&image, data.boxed()).await.map_err(Failure::unless_transient) {
            Ok(()) => Outcome::Stored,
            Err(Ok(failure)) => Outcome::Failed(failure),
            Err(Err(error)) => Outcome::Interrupted(error.to_string()),
        };
        frames::write_json(&mut writer, &outcome).await
    };
    let (read, written) = tokio::join!(read_frames(reader, sender, limit), store);
    if let Err(error) = read.and(written) {
        tracing::info!(%image, %error, "a snapshot tunnel ended early");
    }
}

/// Keeps reading after the upload has ended. Closing the tunnel while the host writes could discard the result.
async fn read_frames(
    mut reader: impl AsyncRead + Unpin,
    sender: mpsc::Sender<Vec<u8>>,
    limit: u64,
) -> io::Result<()> {
    let mut total = 0;
    loop {
        let frame = frames::read(&mut reader, MAX_FRAME).await?;
        let is_last = frame.is_empty();
        total += frame.len() as u64;
        if total > limit {
            return Err(io::Error::other(format!("the host sent more than the disk's {limit} bytes")));
        }
        let _ = sender.send(frame).await;
        if is_last {
            return Ok(());
        }
    }
}
