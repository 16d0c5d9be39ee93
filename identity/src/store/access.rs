//! Who has which roles where.

use std::collections::{BTreeMap, BTreeSet};

use kodiak_service::clock::Timestamp;
use kodiak_service::context::Named;
use kodiak_service::db::{Connection, Row, execute, row, rows};
use kodiak_service::{Result, values};

use crate::model::{Actor, Assignment};

/// The roles that a user has at a place: their own and their groups', those inherited from the projects above it, and all
/// that these imply. Roles of a domain count only for what they imply.
pub async fn roles_at(db: &mut Connection, user: &str, place: &str) -> Result<Vec<Named>> {
    let sql = "WITH RECURSIVE above (id) AS (
            SELECT parent_id FROM projects WHERE id = $2
            UNION SELECT projects.parent_id FROM projects JOIN above ON projects.id = above.id),
        held (id) AS (
            SELECT role_id FROM assignments
            WHERE actor IN (SELECT $1 UNION ALL SELECT group_id FROM memberships WHERE user_id = $1)
            AND place IN (SELECT $2 UNION ALL SELECT id FROM above)
            AND inherited = CASE WHEN place = $2 THEN 0 ELSE 1 END
            UNION SELECT implied_id FROM implied_roles JOIN held ON prior_id = held.id)
        SELECT roles.id AS id, roles.name AS name FROM roles JOIN held ON roles.id = held.id
        WHERE roles.domain_id IS NULL ORDER BY roles.name";
    let read = |row: &Row| Ok(Named { id: row.get("id")?, name: row.get("name")? });
    rows(db, sql, values![user, place]).await?.iter().map(read).collect()
}

/// A condition on `projects`: a user has a role there, of their own, by a group, or by one that is inherited. It takes the
/// user's id four times.
pub const REACHED: &str = "id IN (
    SELECT place FROM assignments WHERE inherited = 0
        AND (actor = ? OR actor IN (SELECT group_id FROM memberships WHERE user_id = ?))
    UNION SELECT id FROM (
        WITH RECURSIVE below (id) AS (
            SELECT projects.id FROM projects JOIN assignments ON projects.parent_id = place
            WHERE inherited = 1 AND (actor = ? OR actor IN (SELECT group_id FROM memberships WHERE user_id = ?))
            UNION SELECT projects.id FROM projects JOIN below ON projects.parent_id = below.id)
        SELECT id FROM below) AS inherited_by)";

/// Gives a role; whether it is new.
pub async fn assign(db: &mut Connection, assignment: &Assignment) -> Result<bool> {
    let Assignment { actor, place, role_id, inherited } = assignment;
    let sql =
        "INSERT INTO assignments (actor, is_group, place, role_id, inherited) VALUES ($1, $2, $3, $4, $5)
        ON CONFLICT DO NOTHING";
    let is_group = matches!(actor, Actor::Group(_));
    Ok(execute(db, sql, values![actor.id(), is_group, place.id(), role_id, inherited]).await? > 0)
}

/// Takes a role; whether there was such an assignment.
pub async fn revoke(db: &mut Connection, assignment: &Assignment) -> Result<bool> {
    let Assignment { actor, place, role_id, inherited } = assignment;
    let sql = "DELETE FROM assignments WHERE actor = $1 AND place = $2 AND role_id = $3 AND inherited = $4";
    Ok(execute(db, sql, values![actor.id(), place.id(), role_id, inherited]).await? > 0)
}

/// Whether there is such an assignment.
pub async fn is_assigned(db: &mut Connection, assignment: &Assignment) -> Result<bool> {
    let Assignment { actor, place, role_id, inherited } = assignment;
    let sql = "SELECT actor FROM assignments
        WHERE actor = $1 AND place = $2 AND role_id = $3 AND inherited = $4";
    Ok(row(db, sql, values![actor.id(), place.id(), role_id, inherited]).await?.is_some())
}

/// Takes all roles of an actor, or all at a place.
pub async fn forget(db: &mut Connection, id: &str) -> Result<()> {
    execute(db, "DELETE FROM assignments WHERE actor = $1 OR place = $1", values![id]).await?;
    Ok(())
}

/// Whether a user or group has any role assignment.
pub async fn has_assignments(db: &mut Connection, actor: &str) -> Result<bool> {
    Ok(row(db, "SELECT actor FROM assignments WHERE actor = $1 LIMIT 1", values![actor]).await?.is_some())
}

/// A role that a user or group holds somewhere in one domain, or on the system.
pub struct Held {
    /// The role's ID.
    pub role_id: String,
    /// The role's name.
    pub role_name: String,
    /// The domain of a domain-specific role.
    pub role_domain: Option<String>,
    /// The domain in which it is held; none for the system.
    pub domain: Option<String>,
    /// Whether it is inherited, or held on a project of the name given to [`held`].
    pub reaches_project: bool,
}

/// The roles of a user or group, including those of the user's groups and optionally those of the user's trustors.
///
/// A redelegated trust gives the roles of the first trustor of its chain, so every trustor in the chain counts.
pub async fn held(db: &mut Connection, actor: &str, project: &str, with_trusts: bool) -> Result<Vec<Held>> {
    let sql = "WITH RECURSIVE chain (trustor, parent) AS (
            SELECT trustor_user_id, redelegated_trust_id FROM trusts
            WHERE trustee_user_id = $1 AND $3 = 1 AND (expires_at IS NULL OR expires_at > $4)
            UNION SELECT trustor_user_id, redelegated_trust_id FROM trusts JOIN chain ON trusts.id = chain.parent),
        people (id) AS (SELECT $1 UNION SELECT trustor FROM chain)
        SELECT DISTINCT role_id, roles.name AS role_name, roles.domain_id AS role_domain,
            COALESCE(projects.domain_id, projects.id) AS place_domain,
            CAST(CASE WHEN inherited = 1 OR (projects.name = $2 AND is_domain = 0) THEN 1 ELSE 0 END AS BIGINT)
                AS reaches_project
        FROM assignments LEFT JOIN roles ON roles.id = role_id LEFT JOIN projects ON projects.id = place
        WHERE actor IN (SELECT id FROM people
            UNION SELECT group_id FROM memberships WHERE user_id IN (SELECT id FROM people))";
    let read = |row: &Row| {
        Ok(Held {
            role_id: row.get("role_id")?,
            role_name: row.get("role_name")?,
            role_domain: row.get("role_domain")?,
            domain: row.get("place_domain")?,
            reaches_project: row.get("reaches_project")?,
        })
    };
    rows(db, sql, values![actor, project, with_trusts, Timestamp::now()]).await?.iter().map(read).collect()
}

/// All projects below one.
pub async fn below(db: &mut Connection, place: &str) -> Result<Vec<String>> {
    let sql = "WITH RECURSIVE below (id) AS (
            SELECT id FROM projects WHERE parent_id = $1
            UNION SELECT projects.id FROM projects JOIN below ON projects.parent_id = below.id)
        SELECT id FROM below";
    Ok(rows(db, sql, values![place]).await?.iter().map(|row| row.get("id")).collect::<Result<_, _>>()?)
}

/// Who has a role has the other one too; whether that is new.
pub async fn imply(db: &mut Connection, prior: &str, implied: &str) -> Result<bool> {
    let sql = "INSERT INTO implied_roles (prior_id, implied_id) VALUES ($1, $2) ON CONFLICT DO NOTHING";
    Ok(execute(db, sql, values![prior, implied]).await? > 0)
}

/// Ends that; whether it was so.
pub async fn imply_no_longer(db: &mut Connection, prior: &str, implied: &str) -> Result<bool> {
    let sql = "DELETE FROM implied_roles WHERE prior_id = $1 AND implied_id = $2";
    Ok(execute(db, sql, values![prior, implied]).await? > 0)
}

/// Which roles each role implies at once.
pub async fn implications(db: &mut Connection) -> Result<BTreeMap<String, BTreeSet<String>>> {
    let mut implied: BTreeMap<String, BTreeSet<String>> = BTreeMap::new();
    for row in rows(db, "SELECT prior_id, implied_id FROM implied_roles", values![]).await? {
        implied.entry(row.get("prior_id")?).or_default().insert(row.get("implied_id")?);
    }
    Ok(implied)
}
