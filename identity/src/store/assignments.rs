//! Queries that list role assignments in batches.

use kodiak_service::Result;
use kodiak_service::db::{AssertSqlSafe, Bind, Connection, Row, Value, rows};

use crate::model::{Actor, Assignment, Place};

/// Rows of one query.
pub const BATCH: usize = 1_000;

const COLUMNS: &str = "actor, is_group, place, role_id, inherited,
    (SELECT is_domain FROM projects WHERE projects.id = place) AS is_domain";

/// The filters of a list of role assignments.
#[derive(Clone, Debug, Default)]
pub struct AssignmentQuery {
    /// Only those of this user or group.
    pub actor: Option<Actor>,
    /// Only those on this project, domain or system.
    pub place: Option<Place>,
    /// Also those on the projects below `place`.
    pub(crate) subtree: bool,
    /// Only those of this role.
    pub role_id: Option<String>,
    /// Only inherited assignments, or only the others.
    pub inherited: Option<bool>,
    /// Expands groups to users, inheritance to projects, and roles to implied roles.
    pub effective: bool,
    /// Hides every assignment whose actor, place or role is outside this domain.
    pub(crate) domain: Option<String>,
}

/// An assignment that gives a user a role, directly or through a group.
pub struct Source {
    /// The stored assignment.
    pub assignment: Assignment,
    /// The domain of the group, if the actor is one.
    pub group_domain: Option<String>,
}

/// The conditions of a statement, and their values.
#[derive(Default)]
struct Conditions {
    parts: Vec<String>,
    values: Vec<Value>,
}

impl Conditions {
    /// Adds a value and returns its placeholder.
    fn bind(&mut self, value: impl Bind) -> String {
        self.values.push(value.bind());
        format!("${}", self.values.len())
    }

    fn equal(&mut self, expression: &str, value: impl Bind) {
        let value = self.bind(value);
        self.parts.push(format!("{expression} = {value}"));
    }

    fn sql(&self) -> String {
        if self.parts.is_empty() { "1 = 1".into() } else { self.parts.join(" AND ") }
    }

    /// A condition that matches the assignments on `place`.
    fn on(&mut self, place: &Place, subtree: bool) -> String {
        let id = self.bind(place.id());
        if subtree {
            return format!(
                "place IN (WITH RECURSIVE tree (id) AS (
                    SELECT id FROM projects WHERE id = {id}
                    UNION SELECT projects.id FROM projects JOIN tree ON projects.parent_id = tree.id)
                SELECT id FROM tree)"
            );
        }
        let is_domain = match place {
            Place::System => return format!("place = {id}"),
            Place::Project(_) => 0,
            Place::Domain(_) => 1,
        };
        format!("place = {id} AND (SELECT is_domain FROM projects WHERE id = {id}) = {is_domain}")
    }

    /// A condition that matches the assignments that take effect on `place`.
    fn reaching(&mut self, place: &Place, subtree: bool) -> String {
        let on = self.on(place, subtree);
        let own = if subtree { on } else { format!("{on} AND inherited = 0") };
        let Place::Project(id) = place else { return own };
        let id = self.bind(id);
        format!(
            "(({own}) OR (inherited = 1 AND place IN (WITH RECURSIVE above (id) AS (
                SELECT parent_id FROM projects WHERE id = {id}
                UNION SELECT projects.parent_id FROM projects JOIN above ON projects.id = above.id)
            SELECT id FROM above)))"
        )
    }

    /// Excludes the places and roles of other domains.
    fn confine(&mut self, domain: &str) {
        self.equal("(SELECT COALESCE(domain_id, id) FROM projects WHERE projects.id = place)", domain);
        let domain = self.bind(domain);
        self.parts.push(format!(
            "COALESCE((SELECT domain_id FROM roles WHERE roles.id = role_id), {domain}) = {domain}"
        ));
    }

    /// Excludes the users and groups of other domains. `from` is the lowest actor that the batch can have.
    fn confine_actors(&mut self, query: &AssignmentQuery, domain: &str, from: &str) {
        if query.actor.is_some() || query.place.is_some() {
            let actor_domain = "COALESCE((SELECT domain_id FROM users WHERE users.id = actor),
                (SELECT domain_id FROM groups WHERE groups.id = actor))";
            return self.equal(actor_domain, domain);
        }
        // Starts from the domain's actors, so that the size of other domains does not matter.
        let of_domain = format!("domain_id = {} AND id >= {}", self.bind(domain), self.bind(from));
        self.parts.push(format!(
            "actor IN (SELECT id FROM users WHERE {of_domain} UNION ALL SELECT id FROM groups WHERE {of_domain})"
        ));
    }
}

struct Statement {
    sql: String,
    values: Vec<Value>,
}

/// Orders by the columns that the filters leave open, so that each batch is one range of one index.
fn stored_statement(query: &AssignmentQuery, after: Option<&Assignment>) -> Statement {
    let mut conditions = Conditions::default();
    let mut order = Vec::new();
    match &query.actor {
        Some(actor) => {
            conditions.equal("actor", actor.id());
            conditions.equal("is_group", matches!(actor, Actor::Group(_)));
        }
        None => order.push(("actor", after.map(|last| last.actor.id().bind()))),
    }
    if let Some(place) = &query.place {
        let on = conditions.on(place, query.subtree);
        conditions.parts.push(on);
    }
    if query.place.is_none() || query.subtree {
        order.push(("place", after.map(|last| last.place.id().bind())));
    }
    match &query.role_id {
        Some(role) if query.place.is_none() && query.domain.is_none() => conditions.equal("role_id", role),
        role => {
            if let Some(role) = role {
                // An expression keeps the planner off the role's index, which spans the whole cloud.
                conditions.equal("role_id || ''", role);
            }
            order.push(("role_id", after.map(|last| last.role_id.bind())));
        }
    }
    order.push(("inherited", after.map(|last| last.inherited.bind())));
    if let Some(inherited) = query.inherited {
        conditions.equal("inherited + 0", inherited);
    }
    if let Some(domain) = &query.domain {
        conditions.confine(domain);
        conditions.confine_actors(query, domain, after.map_or("", |last| last.actor.id()));
    }
    let (columns, last): (Vec<&str>, Vec<Option<Value>>) = order.into_iter().unzip();
    let columns = columns.join(", ");
    let mut placeholders = Vec::new();
    for value in last.into_iter().flatten() {
        conditions.values.push(value);
        placeholders.push(format!("${}", conditions.values.len()));
    }
    if after.is_some() {
        conditions.parts.push(format!("({columns}) > ({})", placeholders.join(", ")));
    }
    let sql = format!(
        "SELECT {COLUMNS} FROM assignments WHERE {} ORDER BY {columns} LIMIT {BATCH}",
        conditions.sql()
    );
    Statement { sql, values: conditions.values }
}

/// The next [`BATCH`] stored assignments that match.
pub async fn stored(
    db: &mut Connection,
    query: &AssignmentQuery,
    after: Option<&Assignment>,
) -> Result<Vec<Assignment>> {
    let Statement { sql, values } = stored_statement(query, after);
    rows(db, AssertSqlSafe(sql), values).await?.iter().map(read).collect()
}

/// The next [`BATCH`] users who may have matching effective assignments.
pub async fn users(db: &mut Connection, query: &AssignmentQuery, after: &str) -> Result<Vec<String>> {
    let mut conditions = Conditions::default();
    let after = conditions.bind(after);
    conditions.parts.push(format!("id > {after}"));
    match (&query.actor, &query.place) {
        (Some(actor), _) => conditions.equal("id", actor.id()),
        (None, Some(place)) => {
            let reaching = conditions.reaching(place, query.subtree);
            conditions.parts.push(format!(
                "id IN (SELECT actor FROM assignments WHERE {reaching} UNION ALL SELECT user_id FROM memberships
                    WHERE group_id IN (SELECT actor FROM assignments WHERE {reaching}))"
            ));
        }
        (None, None) => {}
    }
    if let Some(domain) = &query.domain {
        conditions.equal("domain_id", domain);
    }
    let sql = format!("SELECT id FROM users WHERE {} ORDER BY id LIMIT {BATCH}", conditions.sql());
    let found = rows(db, AssertSqlSafe(sql), conditions.values).await?;
    Ok(found.iter().map(|row| row.get("id")).collect::<Result<_, _>>()?)
}

/// The assignments from which a user's matching effective assignments follow, the most direct first.
pub async fn sources(db: &mut Connection, query: &AssignmentQuery, user: &str) -> Result<Vec<Source>> {
    let mut conditions = Conditions::default();
    let user = conditions.bind(user);
    conditions.parts.push(format!(
        "actor IN (SELECT {user} UNION ALL SELECT group_id FROM memberships WHERE user_id = {user})"
    ));
    if let Some(place) = &query.place {
        let reaching = conditions.reaching(place, query.subtree);
        conditions.parts.push(reaching);
    }
    if let Some(inherited) = query.inherited {
        conditions.equal("inherited", inherited);
    }
    if let Some(domain) = &query.domain {
        conditions.confine(domain);
    }
    let sql = format!(
        "SELECT {COLUMNS}, (SELECT domain_id FROM groups WHERE groups.id = actor) AS group_domain
        FROM assignments WHERE {} ORDER BY inherited, is_group, actor, place, role_id",
        conditions.sql()
    );
    let source = |row: &Row| Ok(Source { assignment: read(row)?, group_domain: row.get("group_domain")? });
    rows(db, AssertSqlSafe(sql), conditions.values).await?.iter().map(source).collect()
}

fn read(row: &Row) -> Result<Assignment> {
    let (actor, place): (String, String) = (row.get("actor")?, row.get("place")?);
    Ok(Assignment {
        actor: if row.get("is_group")? { Actor::Group(actor) } else { Actor::User(actor) },
        place: match row.get::<Option<i64>>("is_domain")? {
            None => Place::System,
            Some(0) => Place::Project(place),
            Some(_) => Place::Domain(place),
        },
        role_id: row.get("role_id")?,
        inherited: row.get("inherited")?,
    })
}

#[cfg(test)]
mod tests {
    use kodiak_service::db::execute;
    use kodiak_service::testing::on_each_database;

    use super::*;
    use crate::store::MIGRATIONS;

    #[tokio::test]
    async fn each_batch_is_read_from_an_index_without_sorting() {
        on_each_database(async |database| {
            database.migrate("identity", MIGRATIONS).await.unwrap();
            let version = "SELECT sqlite_version()";
            let is_sqlite = rows(&mut database.read().await.unwrap(), version, Vec::new()).await.is_ok();
            let (explain, column) =
                if is_sqlite { ("EXPLAIN QUERY PLAN", "detail") } else { ("EXPLAIN", "QUERY PLAN") };
            let mut db = database.write().await.unwrap();
            for step in ["seqscan", "bitmapscan", "sort"].into_iter().filter(|_| !is_sqlite) {
                let off = AssertSqlSafe(format!("SET LOCAL enable_{step} = off"));
                execute(&mut db, off, Vec::new()).await.unwrap();
            }
            let (actor, place) = (Actor::User("u".into()), Place::Project("p".into()));
            let last = Assignment { actor, place, role_id: "r".into(), inherited: false };
            for filters in 0..8 {
                let query = AssignmentQuery {
                    actor: (filters & 1 != 0).then(|| last.actor.clone()),
                    place: (filters & 2 != 0).then(|| last.place.clone()),
                    role_id: (filters & 4 != 0).then(|| last.role_id.clone()),
                    ..Default::default()
                };
                let Statement { sql, values } = stored_statement(&query, Some(&last));
                let plan = rows(&mut db, AssertSqlSafe(format!("{explain} {sql}")), values).await.unwrap();
                let plan: Vec<String> = plan.iter().map(|row| row.get(column).unwrap()).collect();
                let is_slow =
                    |step: &String| ["SCAN", "B-TREE", "Seq Scan", "Sort"].iter().any(|s| step.contains(s));
                assert!(!plan.iter().any(is_slow), "{query:?}: {plan:#?}");
            }
        })
        .await;
    }
}
