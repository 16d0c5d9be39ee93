//! Letting somebody to a volume, and parting them from it. Whoever asks waits for it.

use kodiak_service::Result;
use kodiak_service::clock::Timestamp;
use kodiak_service::db::{Record, Write, execute, row};
use kodiak_service::queue::{Event, Task};
use kodiak_service::values;
use serde::{Deserialize, Serialize};
use serde_json::{Value, json};

use super::{Backend, Step};
use crate::model::{AttachStatus, Volume, wants_private_socket};
use crate::store;

/// Serves a volume to somebody.
#[derive(Clone, Debug, Serialize, Deserialize)]
pub struct Connect {
    /// Which.
    pub volume: String,
    /// The volume's pool when the job was enqueued.
    #[serde(default)]
    pub pool: Option<String>,
    /// The attachment that it is for; none in the older API.
    pub attachment: Option<String>,
    /// What they say of themselves.
    pub connector: Value,
    /// `rw` or `ro`.
    pub mode: String,
    /// Limits of speed that they have to see to.
    pub qos: Value,
    /// Whether it was served already: then it stays so whatever happens.
    pub shared: bool,
    /// What its bytes are encrypted with, sealed.
    #[serde(default)]
    pub key: Option<String>,
    /// Of its target, if they can reach it by iSCSI.
    #[serde(default)]
    pub password: Option<String>,
    /// The volume's size in GiB. An export from before an extension is replaced if no client is connected.
    #[serde(default)]
    pub size: i64,
    /// How it is reached: the answer.
    pub connection: Option<Value>,
}

impl Task for Connect {
    const NAME: &'static str = "volume.connect";
    const STEPS: &'static [Step] = &[Step::Work];

    type Step = Step;
    type Service = Backend;

    async fn act(&mut self, _: Step, backend: &Backend) -> Result<()> {
        backend.remove_stale_sockets(Some(&self.volume)).await?;
        if !self.shared && !is_connected(backend, &self.volume).await? {
            // If another node took this one for down and recorded the last detach, that client is still being served.
            backend.exports.stop(&self.volume).await?;
        }
        let private = self.attachment.as_ref().filter(|_| wants_private_socket(&self.connector));
        if let Some(attachment) = private {
            backend.add_private_socket(attachment, &self.volume).await?;
        }
        backend.exports.allow(&self.volume);
        // Some may write though others only read: their clients are told.
        let socket = backend.export(&self.volume, self.key.as_deref()).await?;
        if self.shared && self.password.is_none() {
            backend.lengthen(&self.volume, (self.size, self.key.as_deref())).await?;
        }
        let by_iscsi = match &self.password {
            Some(password) => backend.exports.lead(&self.volume, password).await?,
            None => None,
        };
        let socket = private.map_or(socket, |attachment| backend.exports.private_socket(attachment));
        let by_nbd = || json!({ "driver_volume_type": "nbd", "socket": socket, "export": self.volume });
        let mut connection = by_iscsi.unwrap_or_else(by_nbd);
        connection["volume_id"] = self.volume.clone().into();
        connection["access_mode"] = self.mode.clone().into();
        connection["qos_specs"] = self.qos.clone();
        // What is served is not, whatever lies behind it.
        connection["encrypted"] = false.into();
        // tgt would promise that unmapped blocks read as zeros, which not every back end's discard ensures.
        connection["discard"] = (connection["driver_volume_type"] == "nbd").into();
        self.connection = Some(connection);
        Ok(())
    }

    async fn undo(&mut self, _: Step, backend: &Backend) -> Result<()> {
        if self.shared { Ok(()) } else { backend.exports.stop(&self.volume).await }
    }

    async fn record(&self, event: Event<'_, Step>, db: &mut Write) -> Result<()> {
        let (exported, status) = match event {
            Event::Acted(_) | Event::Undone(_) => return Ok(()),
            Event::Done => (true, AttachStatus::Attaching),
            Event::Failed(_) => (self.shared, AttachStatus::ErrorAttaching),
        };
        if has_moved(db, &self.volume, self.pool.as_deref()).await? {
            return Ok(());
        }
        let sql = "UPDATE volumes SET exported = $1 WHERE id = $2";
        execute(db, sql, values![exported, self.volume]).await?;
        if !exported {
            // Whoever was told it is let in no more.
            let sql = "UPDATE volumes SET target_password = NULL WHERE id = $1";
            execute(db, sql, values![self.volume]).await?;
        }
        let Some(attachment) = &self.attachment else { return Ok(()) };
        let said = |name: &str| self.connector.get(name).and_then(Value::as_str).map(ToOwned::to_owned);
        let connection = self.connection.as_ref().map(Value::to_string);
        let sql = "UPDATE volume_attachments SET status = $1, connector = $2, connection = $3, host = $4, \
                   mountpoint = $5, mode = $6, attached_at = $7 WHERE id = $8 AND status <> $9";
        let values = values![
            status,
            self.connector.to_string(),
            connection,
            said("host"),
            said("mountpoint"),
            self.mode,
            Timestamp::now(),
            attachment,
            AttachStatus::Detaching
        ];
        execute(db, sql, values).await?;
        store::follow_attachments(db, &self.volume).await
    }
}

/// Parts somebody from a volume.
#[derive(Clone, Debug, Serialize, Deserialize)]
pub struct Disconnect {
    /// Which.
    pub volume: String,
    /// The volume's pool when the job was enqueued.
    #[serde(default)]
    pub pool: Option<String>,
    /// The attachment that ends; none if only the connection does.
    pub attachment: Option<String>,
    /// Whether nobody else uses it.
    pub last: bool,
}

impl Task for Disconnect {
    const NAME: &'static str = "volume.disconnect";
    const STEPS: &'static [Step] = &[Step::Work];

    type Step = Step;
    type Service = Backend;

    async fn act(&mut self, _: Step, backend: &Backend) -> Result<()> {
        if self.last { backend.exports.withdraw(&self.volume).await } else { Ok(()) }
    }

    /// They do not use it any more, whatever went wrong.
    async fn undo(&mut self, _: Step, _: &Backend) -> Result<()> {
        Ok(())
    }

    async fn record(&self, event: Event<'_, Step>, db: &mut Write) -> Result<()> {
        if matches!(event, Event::Acted(_) | Event::Undone(_)) {
            return Ok(());
        }
        if self.last && !has_moved(db, &self.volume, self.pool.as_deref()).await? {
            // What still runs is ended by whoever compares the servers with the rows.
            execute(
                db,
                "UPDATE volumes SET exported = 0, target_password = NULL WHERE id = $1",
                values![self.volume],
            )
            .await?;
        }
        if let Some(attachment) = &self.attachment {
            execute(db, "DELETE FROM volume_attachments WHERE id = $1", values![attachment]).await?;
        }
        store::follow_attachments(db, &self.volume).await
    }
}

async fn is_connected(backend: &Backend, volume: &str) -> Result<bool> {
    let sql = "SELECT id FROM volume_attachments WHERE volume_id = $1 AND connection IS NOT NULL LIMIT 1";
    Ok(row(&mut *backend.db.read().await?, sql, values![volume]).await?.is_some())
}

/// A node that was down finishes its old jobs when it returns. They must not end an export that another node serves by then.
async fn has_moved(db: &mut Write, volume: &str, pool: Option<&str>) -> Result<bool> {
    let Some(pool) = pool else { return Ok(false) };
    Ok(Volume::get(db, volume).await?.is_some_and(|volume| volume.host.as_deref() != Some(pool)))
}
