//! The consoleauth role: short-lived, single-use tokens for the VNC console, and the proxy that takes them.

mod pages;
mod proxy;

use std::sync::Arc;
use std::time::Duration;

use kodiak_service::Result;
use kodiak_service::clock::Timestamp;
use kodiak_service::db::{Record, Write};
use kodiak_service::queue::{Event, Task, Worker};
use serde::{Deserialize, Serialize};
use tokio::sync::watch;

use crate::Compute;
use crate::manager::workflow::OneStep;
use crate::model::guest::ServerId;
use crate::store::credentials::{self, ConsoleToken};

const TOPIC: &str = "compute.consoleauth";
const TIMEOUT: Duration = Duration::from_secs(30);

pub fn worker(compute: &Compute, stop: watch::Receiver<bool>) -> Worker<()> {
    Worker::new(&compute.queue, TOPIC, Arc::new(()), stop).does::<Authorize>()
}

/// Neither the queue nor the database holds a token itself.
fn hash(token: &str) -> String {
    blake3::hash(token.as_bytes()).to_string()
}

/// Issues a token for the server's console and returns the URL of the page that uses it.
pub async fn console_url(compute: &Compute, server: &ServerId) -> Result<String> {
    let token = hex::encode(rand::random::<[u8; 24]>());
    let expires_at =
        Timestamp::now().after(Duration::from_secs(compute.settings.console.token_lifetime.into()));
    let task = Authorize(ConsoleToken { id: hash(&token), server_id: server.clone(), expires_at });
    compute.queue.call(TOPIC, &task, TIMEOUT).await?;
    Ok(format!("{}/vnc_lite.html?path=%3Ftoken%3D{token}", compute.console_url.trim_end_matches('/')))
}

/// The server of a valid token, which is then no longer valid.
async fn spend(compute: &Compute, token: &str) -> Result<Option<ServerId>> {
    let hash = hash(token);
    // Anyone can send tokens, so an unknown one must not take the write lock.
    if ConsoleToken::get(&mut *compute.db.read().await?, &hash).await?.is_none() {
        return Ok(None);
    }
    compute.db.group(hash, |hash, db| Box::pin(credentials::spend_console_token(db, hash))).await
}

#[derive(Serialize, Deserialize)]
pub struct Authorize(ConsoleToken);

impl Task for Authorize {
    const NAME: &'static str = "compute.authorize_console";
    const STEPS: &'static [OneStep] = &[OneStep::Run];

    type Step = OneStep;
    type Service = ();

    async fn act(&mut self, _: OneStep, (): &()) -> Result<()> {
        Ok(())
    }

    async fn undo(&mut self, _: OneStep, (): &()) -> Result<()> {
        Ok(())
    }

    async fn record(&self, event: Event<'_, OneStep>, db: &mut Write) -> Result<()> {
        if event == Event::Done { self.0.insert(db).await } else { Ok(()) }
    }
}
