//! Lets one process of the cloud run a driver at a time.

use std::convert::Infallible;
use std::fs;
use std::time::Duration;

use kodiak_service::db::Database;
use kodiak_service::{Error, Result};
use tokio::time::{sleep, timeout};

use crate::Networks;
use crate::store::backend;

/// Another process takes over this long after the last renewal.
const DURATION: Duration = Duration::from_secs(15);
const RENEWAL: Duration = Duration::from_secs(4);
/// With [`RENEWAL`], it ends the work before the lease expires, and leaves a margin for clock skew.
const RENEWAL_TIMEOUT: Duration = Duration::from_secs(8);

pub struct Lease {
    db: Database,
    name: String,
    holder: String,
}

impl Lease {
    /// The holder is the process's address and folder on this machine, which no other running process has. A restarted
    /// process has the same ones, so it does not wait for its own lease to expire.
    pub fn new(service: &Networks, name: String) -> Lease {
        let boot = fs::read_to_string("/proc/sys/kernel/random/boot_id");
        let holder = match (boot, fs::read_link("/proc/self/ns/net")) {
            (Ok(boot), Ok(namespace)) => {
                let folder = service.host.settings().folder.display();
                format!("{} {folder} {} {}", service.settings.listen, namespace.display(), boot.trim())
            }
            _ => uuid::Uuid::new_v4().to_string(),
        };
        Lease { db: service.db.clone(), name, holder }
    }

    /// Waits until no other process has the lease.
    pub async fn wait_until_free(&self) -> Result<()> {
        loop {
            let is_leased = backend::is_leased(&mut *self.db.read().await?, &self.name, &self.holder).await?;
            if !is_leased {
                return Ok(());
            }
            sleep(super::POLL).await;
        }
    }

    /// Takes the lease, and runs `work` until it fails or the lease cannot be renewed.
    pub async fn hold(&self, work: impl Future<Output = Result<Infallible>>) -> Result<Infallible> {
        self.renew().await?;
        let keep = async {
            loop {
                sleep(RENEWAL).await;
                if let Err(error) = self.renew().await {
                    return error;
                }
            }
        };
        tokio::select! {
            result = work => result,
            error = keep => Err(error),
        }
    }

    /// Lets another process take over at once. The work must have ended.
    pub async fn release(&self) -> Result<()> {
        let mut db = self.db.write().await?;
        backend::release(&mut db, &self.name, &self.holder).await?;
        Ok(db.commit().await?)
    }

    async fn renew(&self) -> Result<()> {
        let attempt = async {
            let mut db = self.db.write().await?;
            let is_ours = backend::lease(&mut db, &self.name, &self.holder, DURATION).await?;
            db.commit().await?;
            Ok::<bool, Error>(is_ours)
        };
        match timeout(RENEWAL_TIMEOUT, attempt).await {
            Ok(Ok(true)) => Ok(()),
            Ok(Ok(false)) => {
                Err(Error::Unavailable(format!("Another process runs the driver {}.", self.name)))
            }
            Ok(Err(error)) => Err(error),
            Err(_) => {
                Err(Error::Unavailable(format!("Renewing the lease of the driver {} timed out.", self.name)))
            }
        }
    }
}
