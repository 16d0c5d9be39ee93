//! Lists of role assignments, read in batches so that a list of any length is complete.
//!
//! No connection is held between batches. An assignment that changes during the list may or may not be in it.

use std::collections::{BTreeMap, BTreeSet, VecDeque};

use kodiak_service::db::{Connection, Select};
use kodiak_service::{Result, values};

use super::Identity;
use super::access::closure;
use crate::model::{Actor, Assignment, Place, Project, Role};
use crate::store::access;
use crate::store::assignments::{self, AssignmentQuery, BATCH, Source};
use crate::store::projects::ABOVE;

/// An entry of a list.
#[derive(Clone, Debug)]
pub struct Listed {
    /// The stored or effective assignment.
    pub assignment: Assignment,
    /// The stored assignment that it follows from, unless that is hidden from the caller.
    pub source: Option<Assignment>,
}

/// The unread part of a list.
pub struct Assignments {
    identity: Identity,
    query: AssignmentQuery,
    position: Position,
}

enum Position {
    After(Option<Assignment>),
    Effective(Box<Effective>),
    End,
}

impl Identity {
    /// The whole list in memory.
    pub async fn assignments(&self, query: &AssignmentQuery) -> Result<Vec<Assignment>> {
        let (mut batches, mut all) = (self.assignment_batches(query.clone()).await?, Vec::new());
        while !batches.is_finished() {
            all.extend(batches.next_batch().await?.into_iter().map(|listed| listed.assignment));
        }
        Ok(all)
    }

    /// Starts a list.
    pub(crate) async fn assignment_batches(&self, query: AssignmentQuery) -> Result<Assignments> {
        let position = match query.effective {
            true => Position::Effective(Box::new(Effective::new(&mut *self.db.read().await?, &query).await?)),
            false => Position::After(None),
        };
        Ok(Assignments { identity: self.clone(), query, position })
    }
}

impl Assignments {
    /// Whether every entry has been read.
    pub fn is_finished(&self) -> bool {
        matches!(self.position, Position::End)
    }

    /// The next entries. A batch can be empty before the list is finished.
    pub async fn next_batch(&mut self) -> Result<Vec<Listed>> {
        let mut db = self.identity.db.read().await?;
        match &mut self.position {
            Position::End => Ok(Vec::new()),
            Position::After(last) => {
                let found = assignments::stored(&mut db, &self.query, last.as_ref()).await?;
                self.position =
                    if found.len() < BATCH { Position::End } else { Position::After(found.last().cloned()) };
                Ok(found
                    .into_iter()
                    .map(|one| Listed { source: Some(one.clone()), assignment: one })
                    .collect())
            }
            Position::Effective(effective) => {
                let batch = effective.next_batch(&mut db, &self.query).await?;
                if effective.is_finished() {
                    self.position = Position::End;
                }
                Ok(batch)
            }
        }
    }
}

/// Expands assignments one user at a time. Memory grows only with the projects of that user.
struct Effective {
    implied: BTreeMap<String, BTreeSet<String>>,
    /// Domain-specific roles, which count only for the roles that they imply.
    domain_roles: BTreeSet<String>,
    /// The projects above the place of the query.
    above: Vec<String>,
    users: VecDeque<String>,
    has_more_users: bool,
    /// The user whose places are being listed.
    user: String,
    grants: Vec<Grant>,
    /// The unlisted places of the user, with the indexes of the grants that reach each.
    places: BTreeMap<Place, Vec<usize>>,
}

/// An assignment, and the matching roles that it gives.
struct Grant {
    assignment: Assignment,
    is_hidden: bool,
    roles: BTreeSet<String>,
}

impl Effective {
    async fn new(db: &mut Connection, query: &AssignmentQuery) -> Result<Effective> {
        let domain_roles = Select::<Role>::new().and("domain_id IS NOT NULL", Vec::new()).all(db).await?;
        let above = match &query.place {
            Some(place) if query.subtree => {
                Select::<Project>::new().and(ABOVE, values![place.id()]).all(db).await?
            }
            _ => Vec::new(),
        };
        Ok(Effective {
            implied: access::implications(db).await?,
            domain_roles: domain_roles.into_iter().map(|role| role.id).collect(),
            above: above.into_iter().map(|project| project.id).collect(),
            users: VecDeque::new(),
            has_more_users: true,
            user: String::new(),
            grants: Vec::new(),
            places: BTreeMap::new(),
        })
    }

    fn is_finished(&self) -> bool {
        !self.has_more_users && self.users.is_empty() && self.places.is_empty()
    }

    async fn next_batch(&mut self, db: &mut Connection, query: &AssignmentQuery) -> Result<Vec<Listed>> {
        if self.users.is_empty() && self.has_more_users {
            self.users = assignments::users(db, query, &self.user).await?.into();
            self.has_more_users = self.users.len() == BATCH;
        }
        let mut batch = Vec::new();
        while batch.len() < BATCH {
            if let Some((place, grants)) = self.places.pop_first() {
                self.list(&place, &grants, &mut batch);
            } else if let Some(user) = self.users.pop_front() {
                self.expand(db, query, user).await?;
            } else {
                break;
            }
        }
        Ok(batch)
    }

    /// Lists each role once, with the most direct grant as its source.
    fn list(&self, place: &Place, grants: &[usize], batch: &mut Vec<Listed>) {
        let mut roles: BTreeMap<&String, &Grant> = BTreeMap::new();
        for grant in grants.iter().filter_map(|index| self.grants.get(*index)) {
            for role in &grant.roles {
                roles.entry(role).or_insert(grant);
            }
        }
        batch.extend(roles.into_iter().map(|(role, grant)| Listed {
            assignment: Assignment {
                actor: Actor::User(self.user.clone()),
                place: place.clone(),
                role_id: role.clone(),
                inherited: grant.assignment.inherited,
            },
            source: (!grant.is_hidden).then(|| grant.assignment.clone()),
        }));
    }

    async fn expand(&mut self, db: &mut Connection, query: &AssignmentQuery, user: String) -> Result<()> {
        self.grants.clear();
        for Source { assignment, group_domain } in assignments::sources(db, query, &user).await? {
            let mut roles = closure(&assignment.role_id, &self.implied);
            roles.retain(|role| {
                !self.domain_roles.contains(role)
                    && query.role_id.as_ref().is_none_or(|wanted| wanted == role)
            });
            if roles.is_empty() {
                continue;
            }
            for place in self.reached(db, query, &assignment).await? {
                self.places.entry(place).or_default().push(self.grants.len());
            }
            let is_hidden = query.domain.is_some() && group_domain.is_some() && group_domain != query.domain;
            self.grants.push(Grant { assignment, is_hidden, roles });
        }
        self.user = user;
        Ok(())
    }

    /// The places within the query on which an assignment takes effect.
    async fn reached(
        &self,
        db: &mut Connection,
        query: &AssignmentQuery,
        of: &Assignment,
    ) -> Result<Vec<Place>> {
        let (mut places, top) = match &query.place {
            _ if !of.inherited => return Ok(vec![of.place.clone()]),
            Some(place) if !query.subtree => return Ok(vec![place.clone()]),
            Some(place) if self.above.iter().any(|id| id == of.place.id()) => (vec![place.clone()], place),
            _ => (Vec::new(), &of.place),
        };
        places.extend(access::below(db, top.id()).await?.into_iter().map(Place::Project));
        Ok(places)
    }
}
