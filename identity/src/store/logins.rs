//! Users' log-ins and memberships.

use kodiak_service::body::Attributes;
use kodiak_service::clock::Timestamp;
use kodiak_service::db::{Connection, execute, row, rows};
use kodiak_service::{Result, values};

/// What a log-in needs of a user.
#[derive(Clone, Debug)]
pub struct LoginRow {
    /// The user.
    pub user_id: String,
    /// Whether they, and their domain, are enabled. A federated user without a password also needs an enabled provider.
    pub enabled: bool,
    /// What a token is scoped to if the log-in does not say.
    pub default_project_id: Option<String>,
    /// The password, if there is one.
    pub password_hash: Option<String>,
    /// When it ends.
    pub password_expires_at: Option<Timestamp>,
    /// When the user changed it; none if somebody else has set it.
    pub changed_at: Option<Timestamp>,
    /// When it was last used, to a day.
    pub active_at: Option<Timestamp>,
    /// The user's switches.
    pub options: Attributes,
    /// Tokens of others are not good.
    pub generation: i64,
}

/// By the user's id.
pub async fn login(db: &mut Connection, user: &str) -> Result<Option<LoginRow>> {
    let sql = "SELECT users.id AS user_id, default_project_id, users.enabled * domains.enabled *
        CASE WHEN idp_id IS NULL OR password_hash IS NOT NULL THEN 1 ELSE COALESCE(idp.enabled, 0) END AS enabled,
        password_hash, password_expires_at, changed_at, active_at, users.options AS options, generation
        FROM users JOIN projects AS domains ON domains.id = users.domain_id
        LEFT JOIN federated_users ON federated_users.user_id = users.id
        LEFT JOIN identity_providers AS idp ON idp.id = idp_id
        JOIN logins ON logins.user_id = users.id WHERE users.id = $1";
    let Some(row) = row(db, sql, values![user]).await? else { return Ok(None) };
    Ok(Some(LoginRow {
        user_id: row.get("user_id")?,
        enabled: row.get("enabled")?,
        default_project_id: row.get("default_project_id")?,
        password_hash: row.get("password_hash")?,
        password_expires_at: row.get("password_expires_at")?,
        changed_at: row.get("changed_at")?,
        active_at: row.get("active_at")?,
        options: row.get("options")?,
        generation: row.get("generation")?,
    }))
}

/// Gives a new user what to log in with, or an old one another password.
pub async fn set_password(db: &mut Connection, user: &str, hash: Option<&str>) -> Result<()> {
    let sql = "INSERT INTO logins (user_id, password_hash, generation) VALUES ($1, $2, 0)
        ON CONFLICT (user_id) DO UPDATE SET password_hash = excluded.password_hash";
    execute(db, sql, values![user, hash]).await?;
    Ok(())
}

/// Lets a new user log in by other means than a password here. Their id may have been there before, with tokens that are over.
pub async fn begin(db: &mut Connection, user: &str) -> Result<()> {
    let generation = Timestamp::now().0 / 1_000_000;
    let sql = "INSERT INTO logins (user_id, password_hash, generation) VALUES ($1, NULL, $2)";
    execute(db, sql, values![user, generation]).await?;
    Ok(())
}

/// Notes that a user has changed their password by themselves, or that somebody else has.
pub async fn note_change(db: &mut Connection, user: &str, changed_at: Option<Timestamp>) -> Result<()> {
    execute(db, "UPDATE logins SET changed_at = $1 WHERE user_id = $2", values![changed_at, user]).await?;
    Ok(())
}

/// Notes that a user has logged in.
pub async fn note_activity(db: &mut Connection, user: &str, now: Timestamp) -> Result<()> {
    execute(db, "UPDATE logins SET active_at = $1 WHERE user_id = $2", values![now, user]).await?;
    Ok(())
}

/// Keeps a user's password as one that they had; of these only the last ones are kept.
pub async fn keep_password(db: &mut Connection, user: &str, kept: u32) -> Result<()> {
    let now = Timestamp::now();
    let sql = "INSERT INTO past_passwords (user_id, ended_at, password_hash)
        SELECT user_id, $2, password_hash FROM logins WHERE user_id = $1 AND password_hash IS NOT NULL";
    execute(db, sql, values![user, now]).await?;
    let sql = "DELETE FROM past_passwords WHERE user_id = $1 AND ended_at NOT IN
        (SELECT ended_at FROM past_passwords WHERE user_id = $1 ORDER BY ended_at DESC LIMIT $2)";
    execute(db, sql, values![user, i64::from(kept)]).await?;
    Ok(())
}

/// Passwords that a user had, the last one first.
pub async fn past_passwords(db: &mut Connection, user: &str) -> Result<Vec<String>> {
    let sql = "SELECT password_hash FROM past_passwords WHERE user_id = $1 ORDER BY ended_at DESC";
    let past = rows(db, sql, values![user]).await?;
    Ok(past.iter().map(|row| row.get("password_hash")).collect::<Result<_, _>>()?)
}

/// Ends all tokens of a user.
pub async fn end_tokens(db: &mut Connection, user: &str) -> Result<()> {
    execute(db, "UPDATE logins SET generation = generation + 1 WHERE user_id = $1", values![user]).await?;
    Ok(())
}

/// Puts a user into a group.
pub async fn join(db: &mut Connection, user: &str, group: &str) -> Result<()> {
    let sql = "INSERT INTO memberships (user_id, group_id) VALUES ($1, $2) ON CONFLICT DO NOTHING";
    execute(db, sql, values![user, group]).await?;
    Ok(())
}

/// Takes a user out of a group; whether they were in it.
pub async fn leave(db: &mut Connection, user: &str, group: &str) -> Result<bool> {
    let sql = "DELETE FROM memberships WHERE user_id = $1 AND group_id = $2";
    Ok(execute(db, sql, values![user, group]).await? > 0)
}

/// Whether a user is in a group.
pub async fn is_member(db: &mut Connection, user: &str, group: &str) -> Result<bool> {
    let sql = "SELECT user_id FROM memberships WHERE user_id = $1 AND group_id = $2";
    Ok(row(db, sql, values![user, group]).await?.is_some())
}

/// Whether the user was created by a login through an identity provider.
pub async fn is_federated(db: &mut Connection, user: &str) -> Result<bool> {
    Ok(row(db, "SELECT user_id FROM federated_users WHERE user_id = $1", values![user]).await?.is_some())
}
