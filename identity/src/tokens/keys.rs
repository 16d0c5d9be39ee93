//! The keys that seal tokens. They are in the database, sealed, so that every instance has them; a new one is made from
//! time to time, and old ones are kept as long as a token of theirs may be shown.

use std::collections::BTreeMap;
use std::sync::atomic::{AtomicU64, Ordering};
use std::time::Duration;

use arc_swap::ArcSwap;
use chacha20poly1305::XChaCha20Poly1305;
use chacha20poly1305::aead::KeyInit;
use kodiak_service::clock::Timestamp;
use kodiak_service::db::{Connection, Database, execute, row, rows};
use kodiak_service::{Error, Result, values};
use rand::Rng;
use tokio::sync::Mutex;
use tokio::time::{Instant, sleep_until};
use zeroize::Zeroizing;

use super::Vault;
use super::claims::{Claims, Kind, Sealed};

/// The keys are not read more often than this, however many forged tokens name one that is not known.
const LOOK_AGAIN: Duration = Duration::from_millis(20);

/// Seals and opens tokens.
pub struct TokenKeys {
    known: ArcSwap<BTreeMap<u32, XChaCha20Poly1305>>,
    /// What [`Events::epoch_of_keys`](super::Events::epoch_of_keys) was when all keys were read.
    epoch: AtomicU64,
    /// When the last reading began. Held while reading, so that an older one never replaces a newer one.
    looked: Mutex<Option<Instant>>,
}

impl TokenKeys {
    /// Reads the keys, and makes the first one.
    pub async fn open(db: &Database, vault: &Vault) -> Result<TokenKeys> {
        let keys =
            TokenKeys { known: ArcSwap::default(), epoch: AtomicU64::default(), looked: Mutex::default() };
        keys.rotate(db, vault, (Duration::MAX, Duration::MAX)).await?;
        Ok(keys)
    }

    /// Reads the keys again if some may be gone since the last time.
    pub async fn heed(&self, epoch: u64, db: &Database, vault: &Vault) -> Result<()> {
        if self.epoch.load(Ordering::Acquire) != epoch {
            self.read(db, vault).await?;
            self.epoch.store(epoch, Ordering::Release);
        }
        Ok(())
    }

    /// Puts a new key in the place of all others: no token is good any more. Others have to be told.
    pub async fn replace(db: &mut Connection, vault: &Vault) -> Result<()> {
        let newest = row(db, "SELECT COALESCE(MAX(id), 0) AS id FROM token_keys", values![]).await?;
        let newest: i64 = newest.map_or(Ok(0), |row| row.get("id"))?;
        execute(db, "DELETE FROM token_keys", values![]).await?;
        add(db, vault, newest + 1).await
    }

    /// The token, or receipt, that says this.
    pub fn seal(&self, kind: Kind, claims: &Claims) -> Result<String> {
        let known = self.known.load();
        let (id, cipher) = known.last_key_value().ok_or_else(|| Error::internal("no token key is loaded"))?;
        claims.seal(kind, (*id, cipher)).ok_or_else(|| Error::internal("the token would be too long"))
    }

    /// What a token says, if it is one of ours.
    pub async fn unseal(&self, (kind, token): (Kind, &str), db: &Database, vault: &Vault) -> Result<Claims> {
        let sealed = Sealed::read(kind, token).ok_or(Error::Unauthenticated)?;
        if !self.known.load().contains_key(&sealed.key) {
            self.read(db, vault).await?;
        }
        let known = self.known.load();
        let cipher = known.get(&sealed.key).ok_or(Error::Unauthenticated)?;
        sealed.open(cipher).ok_or(Error::Unauthenticated)
    }

    /// Makes a new key if the newest one is older than `life`, and forgets those that no token can be of: `shown` is the
    /// longest time between a token's issue and its last use.
    pub async fn rotate(
        &self,
        database: &Database,
        vault: &Vault,
        (life, shown): (Duration, Duration),
    ) -> Result<()> {
        let mut db = database.write().await?;
        let (now, newest) = (Timestamp::now(), "SELECT id, made_at FROM token_keys ORDER BY id DESC LIMIT 1");
        let newest = rows(&mut db, newest, values![]).await?.pop();
        let newest: Option<(i64, Timestamp)> =
            newest.map(|row| Ok::<_, Error>((row.get("id")?, row.get("made_at")?))).transpose()?;
        let due = newest.is_none_or(|(_, made_at)| made_at.after(life) <= now);
        if due {
            add(&mut db, vault, newest.map_or(1, |(id, _)| id + 1)).await?;
            // A key is used until the next one is made.
            let kept = i64::try_from(life.saturating_add(shown).as_micros()).unwrap_or(i64::MAX);
            let oldest = now.0.saturating_sub(kept);
            execute(&mut db, "DELETE FROM token_keys WHERE made_at < $1", values![oldest]).await?;
        }
        db.commit().await?;
        self.read(database, vault).await
    }

    /// Makes every key known that was committed before this call. Those who wait together share one reading.
    async fn read(&self, db: &Database, vault: &Vault) -> Result<()> {
        let asked = Instant::now();
        let mut looked = self.looked.lock().await;
        match *looked {
            Some(looked) if looked > asked => return Ok(()),
            Some(looked) => sleep_until(looked + LOOK_AGAIN).await,
            None => {}
        }
        let (begun, mut known) = (Instant::now(), BTreeMap::new());
        for row in rows(&mut *db.read().await?, "SELECT id, sealed FROM token_keys", values![]).await? {
            let (id, sealed): (i64, String) = (row.get("id")?, row.get("sealed")?);
            let key = vault.unseal(&purpose(id), &sealed)?;
            let cipher = XChaCha20Poly1305::new_from_slice(&key).map_err(Error::internal)?;
            let id = u32::try_from(id).map_err(Error::internal)?;
            known.insert(id, cipher);
        }
        self.known.store(known.into());
        *looked = Some(begun);
        Ok(())
    }
}

/// Makes a new key.
async fn add(db: &mut Connection, vault: &Vault, id: i64) -> Result<()> {
    let mut key = Zeroizing::new([0; 32]);
    rand::rng().fill_bytes(&mut *key);
    let sealed = vault.seal(&purpose(id), &*key)?;
    let insert = "INSERT INTO token_keys (id, sealed, made_at) VALUES ($1, $2, $3)";
    execute(db, insert, values![id, sealed, Timestamp::now()]).await?;
    Ok(())
}

fn purpose(id: i64) -> String {
    format!("token key {id}")
}
