//! The queries of enrolment, sessions and the gateway registry.

use std::time::Duration;

use kodiak_service::clock::Timestamp;
use kodiak_service::db::{Connection, DbError, Row, Write, execute, row, rows};
use kodiak_service::{Result, values};

use super::protocol::GatewayEntry;

/// A gateway without a heartbeat for this long is no longer given to hosts.
const GATEWAY_EXPIRY: Duration = Duration::from_secs(3600);

pub struct StoredAuthority {
    pub certificate: String,
    pub encrypted_key: String,
}

pub async fn authority(db: &mut Connection) -> Result<Option<StoredAuthority>> {
    let sql = "SELECT certificate, encrypted_key FROM compute_host_authority";
    let Some(row) = row(db, sql, values![]).await? else { return Ok(None) };
    Ok(Some(StoredAuthority {
        certificate: row.get("certificate")?,
        encrypted_key: row.get("encrypted_key")?,
    }))
}

pub async fn insert_authority(db: &mut Write, authority: &StoredAuthority) -> Result<()> {
    let sql = "INSERT INTO compute_host_authority (id, certificate, encrypted_key) VALUES (1, $1, $2)";
    execute(db, sql, values![authority.certificate, authority.encrypted_key]).await?;
    Ok(())
}

/// A host that has joined at some time.
pub struct Identity {
    pub name: String,
    /// `None` after its removal.
    pub key_digest: Option<String>,
    pub certificate_expires_at: Timestamp,
    pub session: i64,
    pub gateway: Option<String>,
    pub address: Option<String>,
}

impl Identity {
    fn read(row: &Row) -> Result<Identity, DbError> {
        Ok(Identity {
            name: row.get("name")?,
            key_digest: row.get("key_digest")?,
            certificate_expires_at: row.get("certificate_expires_at")?,
            session: row.get("session")?,
            gateway: row.get("gateway")?,
            address: row.get("address")?,
        })
    }

    pub fn has_key(&self, key_digest: &str) -> bool {
        self.key_digest.as_deref() == Some(key_digest)
    }
}

pub async fn identity(db: &mut Connection, name: &str) -> Result<Option<Identity>> {
    let sql = "SELECT name, key_digest, certificate_expires_at, session, gateway, address
        FROM compute_host_identities WHERE name = $1";
    Ok(row(db, sql, values![name]).await?.as_ref().map(Identity::read).transpose()?)
}

pub async fn identities(db: &mut Connection) -> Result<Vec<Identity>> {
    let sql = "SELECT name, key_digest, certificate_expires_at, session, gateway, address
        FROM compute_host_identities";
    Ok(rows(db, sql, values![]).await?.iter().map(Identity::read).collect::<Result<_, _>>()?)
}

/// Whether a host of this name has joined and has not been removed.
pub async fn is_enrolled(db: &mut Connection, name: &str) -> Result<bool> {
    Ok(identity(db, name).await?.is_some_and(|identity| identity.key_digest.is_some()))
}

/// Binds the host's token and name to a key.
pub async fn enrol(db: &mut Write, name: &str, key_digest: &str, expires_at: Timestamp) -> Result<()> {
    let sql = "INSERT INTO compute_host_identities (name, key_digest, certificate_expires_at, session)
        VALUES ($1, $2, $3, 0) ON CONFLICT (name) DO UPDATE SET key_digest = $2, certificate_expires_at = $3";
    execute(db, sql, values![name, key_digest, expires_at]).await?;
    let sql = "UPDATE compute_host_tokens SET key_digest = $2 WHERE name = $1";
    execute(db, sql, values![name, key_digest]).await?;
    Ok(())
}

/// Records a new certificate. False if the key has been revoked.
pub async fn renew(db: &mut Write, name: &str, key_digest: &str, expires_at: Timestamp) -> Result<bool> {
    let sql =
        "UPDATE compute_host_identities SET certificate_expires_at = $3 WHERE name = $1 AND key_digest = $2";
    Ok(execute(db, sql, values![name, key_digest, expires_at]).await? > 0)
}

/// Voids the host's key, session and token. False if it had neither key nor token.
pub async fn revoke(db: &mut Write, name: &str) -> Result<bool> {
    let sql = "UPDATE compute_host_identities SET key_digest = NULL, session = session + 1, gateway = NULL
        WHERE name = $1 AND key_digest IS NOT NULL";
    let keys = execute(db, sql, values![name]).await?;
    let tokens = execute(db, "DELETE FROM compute_host_tokens WHERE name = $1", values![name]).await?;
    Ok(keys + tokens > 0)
}

pub struct NewSession {
    pub name: String,
    pub key_digest: String,
    pub gateway: String,
    pub address: String,
}

/// The host's next session epoch, unless the key has been revoked.
pub async fn next_session(db: &mut Write, new: &NewSession) -> Result<Option<i64>> {
    let sql = "UPDATE compute_host_identities SET session = session + 1, gateway = $3, address = $4
        WHERE name = $1 AND key_digest = $2 RETURNING session";
    let row = row(db, sql, values![new.name, new.key_digest, new.gateway, new.address]).await?;
    Ok(row.map(|row| row.get("session")).transpose()?)
}

/// Replaces the host's earlier token, and deletes expired ones.
pub async fn put_token(db: &mut Write, name: &str, secret_hash: &str, expires_at: Timestamp) -> Result<()> {
    let sql = "DELETE FROM compute_host_tokens WHERE name = $1 OR expires_at < $2";
    execute(db, sql, values![name, Timestamp::now()]).await?;
    let sql = "INSERT INTO compute_host_tokens (name, secret_hash, expires_at) VALUES ($1, $2, $3)";
    execute(db, sql, values![name, secret_hash, expires_at]).await?;
    Ok(())
}

pub struct Token {
    pub name: String,
    pub expires_at: Timestamp,
    /// The key that has used it.
    pub key_digest: Option<String>,
}

pub async fn token(db: &mut Connection, secret_hash: &str) -> Result<Option<Token>> {
    let sql = "SELECT name, expires_at, key_digest FROM compute_host_tokens WHERE secret_hash = $1";
    let Some(row) = row(db, sql, values![secret_hash]).await? else { return Ok(None) };
    Ok(Some(Token {
        name: row.get("name")?,
        expires_at: row.get("expires_at")?,
        key_digest: row.get("key_digest")?,
    }))
}

/// The names of hosts whose token is unused and valid.
pub async fn invited(db: &mut Connection) -> Result<Vec<String>> {
    let sql = "SELECT name FROM compute_host_tokens WHERE key_digest IS NULL AND expires_at > $1";
    let found = rows(db, sql, values![Timestamp::now()]).await?;
    Ok(found.iter().map(|row| row.get("name")).collect::<Result<_, _>>()?)
}

/// Records a gateway's heartbeat, and deletes the gateways that have expired.
pub async fn register(db: &mut Write, gateway: &GatewayEntry) -> Result<()> {
    let now = Timestamp::now();
    let sql = "INSERT INTO compute_gateways (address, has_conductor, seen_at) VALUES ($1, $2, $3)
        ON CONFLICT (address) DO UPDATE SET has_conductor = $2, seen_at = $3";
    execute(db, sql, values![gateway.address, gateway.has_conductor, now]).await?;
    super::revocations::mark_running(db, &gateway.address).await?;
    execute(db, "DELETE FROM compute_gateways WHERE seen_at < $1", values![now.before(GATEWAY_EXPIRY)])
        .await?;
    Ok(())
}

/// The most recent heartbeat first.
pub async fn gateways(db: &mut Connection) -> Result<Vec<GatewayEntry>> {
    let sql = "SELECT address, has_conductor FROM compute_gateways ORDER BY seen_at DESC";
    let read = |row: &Row| {
        Ok(GatewayEntry { address: row.get("address")?, has_conductor: row.get("has_conductor")? })
    };
    Ok(rows(db, sql, values![]).await?.iter().map(read).collect::<Result<_, DbError>>()?)
}
