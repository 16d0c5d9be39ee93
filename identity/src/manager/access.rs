//! Who has which role where: giving, taking, and looking.

use std::collections::{BTreeMap, BTreeSet};

use kodiak_service::context::{Named, Owned};
use kodiak_service::db::{Connection, Record};
use kodiak_service::policy::Target;
use kodiak_service::{Error, Result};

use super::application_credentials::end_with_roles;
use super::{Identity, Resource};
use crate::model::{Actor, Assignment, Domain, Group, Place, Project, Role, User};
use crate::store::access;
use crate::tokens::Event;

/// An assignment with the names of what it is about.
#[derive(Clone, Debug)]
pub struct NamedAssignment {
    /// It.
    pub assignment: Assignment,
    /// The role, with its domain if it has one.
    pub role: Owned,
    /// The user or group.
    pub actor: Owned,
    /// The project or domain.
    pub place: Owned,
}

impl Identity {
    /// What rules compare with when this role is given or taken. Everything it names exists.
    pub async fn grant_target(&self, actor: &Actor, place: &Place, role: Option<&str>) -> Result<Target> {
        let mut target = match actor {
            Actor::User(id) => self.get::<User>(id).await?.target(),
            Actor::Group(id) => self.get::<Group>(id).await?.target(),
        };
        match place {
            Place::Project(id) => target.extend(self.get::<Project>(id).await?.target()),
            Place::Domain(id) => target.extend(self.get::<Domain>(id).await?.target()),
            Place::System => {}
        }
        if let Some(role) = role {
            target.extend(self.get::<Role>(role).await?.target());
        }
        Ok(target)
    }

    /// Gives a role.
    pub async fn assign(&self, assignment: &Assignment) -> Result<()> {
        let mut db = self.change().await?;
        check_role_domain(&mut db, assignment).await?;
        access::assign(&mut db, assignment).await?;
        db.tell(told(&assignment.actor));
        db.commit().await
    }

    /// Takes a role.
    pub async fn unassign(&self, assignment: &Assignment) -> Result<()> {
        let mut db = self.change().await?;
        if !access::revoke(&mut db, assignment).await? {
            return Err(unknown(assignment));
        }
        if let Actor::User(user) = &assignment.actor {
            end_with_roles(&mut db, user).await?;
        }
        db.tell(told(&assignment.actor));
        db.commit().await
    }

    /// Whether there is such an assignment.
    pub async fn check_assigned(&self, assignment: &Assignment) -> Result<()> {
        let found = access::is_assigned(&mut *self.db.read().await?, assignment).await?;
        if found { Ok(()) } else { Err(unknown(assignment)) }
    }

    /// Whether a user has any role at a place.
    pub async fn has_roles(&self, user: &str, place: &Place) -> Result<bool> {
        Ok(!access::roles_at(&mut *self.db.read().await?, user, place.id()).await?.is_empty())
    }

    /// Looks up the names in a batch of assignments.
    pub async fn named(&self, assignments: Vec<Assignment>) -> Result<Vec<NamedAssignment>> {
        let mut db = self.db.read().await?;
        let mut names = Names::default();
        let mut named = Vec::with_capacity(assignments.len());
        for assignment in assignments {
            named.push(NamedAssignment {
                role: names.of::<Role>(&mut db, &assignment.role_id).await?,
                actor: match &assignment.actor {
                    Actor::User(id) => names.of::<User>(&mut db, id).await?,
                    Actor::Group(id) => names.of::<Group>(&mut db, id).await?,
                },
                place: match &assignment.place {
                    Place::System => Owned::default(),
                    place => names.of::<Project>(&mut db, place.id()).await?,
                },
                assignment,
            });
        }
        Ok(named)
    }
}

/// A role of a domain is for the projects of that domain.
async fn check_role_domain(db: &mut Connection, assignment: &Assignment) -> Result<()> {
    let Place::Project(id) = &assignment.place else { return Ok(()) };
    let role = Role::get(db, &assignment.role_id).await?;
    let Some(domain) = role.and_then(|role| role.domain_id) else { return Ok(()) };
    match Project::get(db, id).await? {
        Some(project) if project.domain_id.as_ref() != Some(&domain) => Err(Error::Refused(format!(
            "Project {id} must be in the same domain as the role {} being assigned.",
            assignment.role_id
        ))),
        _ => Ok(()),
    }
}

fn told(actor: &Actor) -> Event {
    match actor {
        Actor::User(id) => Event::User(id.clone()),
        Actor::Group(_) => Event::Everybody,
    }
}

fn unknown(assignment: &Assignment) -> Error {
    Error::not_found(
        "role assignment",
        format!("role {}, actor {}", assignment.role_id, assignment.actor.id()),
    )
}

/// A role and all that it implies.
pub(super) fn closure(role: &str, implied: &BTreeMap<String, BTreeSet<String>>) -> BTreeSet<String> {
    let mut all = BTreeSet::new();
    let mut next = vec![role.to_owned()];
    while let Some(role) = next.pop() {
        next.extend(implied.get(&role).into_iter().flatten().filter(|role| !all.contains(*role)).cloned());
        all.insert(role);
    }
    all
}

/// Names that were looked up.
#[derive(Default)]
struct Names(BTreeMap<String, Owned>);

impl Names {
    async fn of<R: Resource>(&mut self, db: &mut Connection, id: &str) -> Result<Owned> {
        if let Some(known) = self.0.get(id) {
            return Ok(known.clone());
        }
        let record = <R as Record>::get(db, id).await?;
        let record =
            record.map(|record| serde_json::to_value(record)).transpose().map_err(Error::internal)?;
        let record = record.unwrap_or_default();
        let text = |name: &str| record[name].as_str().unwrap_or_default().to_owned();
        let domain = match record["domain_id"].as_str() {
            Some(id) => {
                let domain = Domain::get(db, id).await?;
                Named { id: id.to_owned(), name: domain.map(|domain| domain.name).unwrap_or_default() }
            }
            None => Named::default(),
        };
        let named = Owned { id: id.to_owned(), name: text("name"), domain };
        self.0.insert(id.to_owned(), named.clone());
        Ok(named)
    }
}

#[cfg(test)]
mod tests {
    use super::*;

    #[test]
    fn roles_may_imply_each_other_in_a_circle() {
        let one = |role: &str| BTreeSet::from([role.to_owned()]);
        let implied =
            BTreeMap::from([("a".into(), one("b")), ("b".into(), one("c")), ("c".into(), one("a"))]);
        assert_eq!(closure("b", &implied).len(), 3);
        assert_eq!(closure("x", &implied), one("x"));
    }
}
