//! What the operators of a node can do without a password. No route offers any of it.

use futures_util::future::BoxFuture;
use kodiak_auth::Secret;
use kodiak_service::body::Attributes;
use kodiak_service::clock::Timestamp;
use kodiak_service::db::{Record, Select};
use kodiak_service::{Error, Result};
use serde_json::json;

use super::Identity;
use super::resource::insert;
use crate::drivers::{self, DomainReference, Reference};
use crate::model::{
    AccessRule, Actor, ApplicationCredential, Assignment, DEFAULT_DOMAIN, Place, Role, ScopeId, User, new_id,
};
use crate::store::access;
use crate::store::logins::{self, LoginRow};
use crate::tokens::Claims;

const ADMIN: &str = "admin";
/// The `GET` requests of a read-only credential. They show no secret, and no content of an image or a disk.
const READ_ONLY_CALLS: [(&str, &str); 14] = [
    ("compute", "/v2.1/servers"),
    ("compute", "/v2.1/servers/*"),
    ("compute", "/v2.1/flavors"),
    ("compute", "/v2.1/flavors/*"),
    ("image", "/v2/images"),
    ("image", "/v2/images/*"),
    ("network", "/v2.0/*"),
    ("network", "/v2.0/*/*"),
    ("volume", "/v3/volumes"),
    ("volume", "/v3/volumes/*"),
    ("volume", "/v3/*/volumes"),
    ("volume", "/v3/*/volumes/*"),
    ("volume", "/v3/*/snapshots"),
    ("volume", "/v3/*/snapshots/*"),
];

/// A user without a password, who has one application credential in the administrators' project.
#[derive(Clone, Debug)]
#[non_exhaustive]
pub struct OperatorUser {
    /// The ID of both the user and the credential.
    pub id: String,
    /// The user's name.
    pub name: String,
    /// The credential's secret.
    pub secret: Secret,
    /// Gives the role `reader` and a few calls, in place of the role `admin`.
    pub is_read_only: bool,
    /// When the credential ends.
    pub expires_at: Option<Timestamp>,
}

impl OperatorUser {
    /// An administrator whose credential does not expire.
    pub fn new(id: String, name: String, secret: Secret) -> OperatorUser {
        OperatorUser { id, name, secret, is_read_only: false, expires_at: None }
    }
}

fn not_bootstrapped(what: &str) -> Error {
    Error::Conflict(format!("The {what} is missing or disabled. Run `kodiak identity bootstrap`."))
}

impl Identity {
    /// A token of the user `admin` for the administrators' project, and that project's ID.
    pub fn admin_token(&self) -> BoxFuture<'_, Result<(Secret, String)>> {
        Box::pin(async {
            let login = self.admin_login().await?;
            if !login.enabled {
                return Err(Error::Conflict(
                    "The user admin is disabled. `kodiak admin reset-password` enables it.".into(),
                ));
            }
            let claims = self.claims_for(&login, drivers::bit("token"), None);
            let project = self.required_admin_project().await?;
            let (token, _) =
                self.issue(Claims { scope: ScopeId::Project(project.clone()), ..claims }).await?;
            Ok((Secret::new(token), project))
        })
    }

    /// Enables the user `admin` with a new password, and ends its tokens.
    pub fn reset_admin_password(&self, password: Secret) -> BoxFuture<'_, Result<()>> {
        Box::pin(async move {
            let enable = Attributes::from_iter([("enabled".to_owned(), true.into())]);
            self.update_user(&self.admin_login().await?.user_id, enable, Some(password)).await.map(drop)
        })
    }

    /// Creates the user and its credential, unless the user exists.
    pub fn ensure_operator_user<'a>(&'a self, wanted: &'a OperatorUser) -> BoxFuture<'a, Result<()>> {
        Box::pin(async move {
            if User::get(&mut *self.db.read().await?, &wanted.id).await?.is_some() {
                return Ok(());
            }
            self.create_operator_user(wanted).await
        })
    }

    /// Ends the user's credential and tokens. A user that does not exist is no error.
    pub fn delete_operator_user<'a>(&'a self, id: &'a str) -> BoxFuture<'a, Result<()>> {
        Box::pin(async move {
            let is_missing = User::get(&mut *self.db.read().await?, id).await?.is_none();
            if is_missing { Ok(()) } else { self.delete::<User>(id).await }
        })
    }

    async fn admin_login(&self) -> Result<LoginRow> {
        let domain = DomainReference { id: Some(DEFAULT_DOMAIN.into()), ..Default::default() };
        let admin = Reference { name: Some(ADMIN.into()), domain: Some(domain), ..Default::default() };
        self.login_of(&admin).await?.ok_or_else(|| not_bootstrapped("user admin"))
    }

    async fn required_admin_project(&self) -> Result<String> {
        self.admin_project_id().await?.ok_or_else(|| not_bootstrapped("administrators' project"))
    }

    async fn create_operator_user(&self, wanted: &OperatorUser) -> Result<()> {
        let project_id = self.required_admin_project().await?;
        let secret_hash = self.passwords.hash(&wanted.secret).await?;
        let mut db = self.change().await?;
        if User::get(&mut db, &wanted.id).await?.is_some() {
            return Ok(());
        }

        let role = if wanted.is_read_only { "reader" } else { ADMIN };
        let roles = Select::<Role>::new().equal("name", role).and("domain_id IS NULL", Vec::new());
        let role = roles.first(&mut db).await?.ok_or_else(|| not_bootstrapped(&format!("role {role}")))?;
        let user = json!({
            "id": wanted.id, "name": wanted.name, "domain_id": DEFAULT_DOMAIN,
            "options": { "ignore_user_inactivity": true },
        });
        insert(serde_json::from_value::<User>(user).map_err(Error::internal)?, &mut db).await?;
        logins::set_password(&mut db, &wanted.id, None).await?;
        let assignment = Assignment {
            actor: Actor::User(wanted.id.clone()),
            place: Place::Project(project_id.clone()),
            role_id: role.id.clone(),
            inherited: false,
        };
        access::assign(&mut db, &assignment).await?;

        let mut access_rules = Vec::new();
        for (service, path) in READ_ONLY_CALLS.into_iter().filter(|_| wanted.is_read_only) {
            let rule = AccessRule {
                id: new_id(),
                user_id: wanted.id.clone(),
                service: service.into(),
                method: "GET".into(),
                path: path.into(),
            };
            access_rules.push(insert(rule, &mut db).await?.id);
        }
        let credential = ApplicationCredential {
            id: wanted.id.clone(),
            name: wanted.name.clone(),
            user_id: wanted.id.clone(),
            project_id,
            description: None,
            secret_hash,
            roles: vec![role.id],
            unrestricted: false,
            access_rules,
            expires_at: wanted.expires_at,
        };
        insert(credential, &mut db).await?;
        db.commit().await
    }
}
