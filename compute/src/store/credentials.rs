//! Key pairs, console tokens and the projects' certificate authorities.

use kodiak_service::clock::Timestamp;
use kodiak_service::db::{Connection, Select, Write, execute, row};
use kodiak_service::{Error, Result, record, values};

use crate::model::guest::ServerId;
use crate::model::project::Keypair;

fn keypairs_of(user: &str) -> Select<Keypair> {
    Select::new().equal("user_id", user)
}

pub async fn keypair(db: &mut Connection, user: &str, name: &str) -> Result<Keypair> {
    keypairs_of(user).equal("name", name).first(db).await?.ok_or_else(|| Error::not_found("key pair", name))
}

/// A user's key pairs by name, after the one named `marker`.
pub async fn keypairs(db: &mut Connection, user: &str, marker: &str, limit: i64) -> Result<Vec<Keypair>> {
    Ok(keypairs_of(user).and("name > ?", values![marker]).order("name".into()).limit(limit).all(db).await?)
}

pub async fn count_keypairs(db: &mut Connection, user: &str) -> Result<i64> {
    Ok(keypairs_of(user).count(db).await?)
}

record! {
    /// Permission to open one console once.
    #[derive(Clone, serde::Serialize, serde::Deserialize)]
    pub struct ConsoleToken in "compute_console_tokens" {
        /// A hash of the token.
        pub id: String,
        pub server_id: ServerId,
        pub expires_at: Timestamp,
    }
}

/// Deletes a token and returns its server, if it was valid. Of two concurrent calls, one gets the server.
pub async fn spend_console_token(db: &mut Write, hash: &str) -> Result<Option<ServerId>> {
    let sql = "DELETE FROM compute_console_tokens WHERE id = $1 AND expires_at > $2 RETURNING server_id";
    Ok(row(db, sql, values![hash, Timestamp::now()]).await?.map(|row| row.get("server_id")).transpose()?)
}

pub async fn expire_console_tokens(db: &mut Write) -> Result<()> {
    execute(db, "DELETE FROM compute_console_tokens WHERE expires_at <= $1", values![Timestamp::now()])
        .await?;
    Ok(())
}

record! {
    /// A project's certificate authority.
    #[derive(Clone)]
    pub struct Authority in "compute_authorities" {
        /// The project.
        pub id: String,
        /// In PEM.
        pub certificate: String,
        pub encrypted_key: String,
    }
}
