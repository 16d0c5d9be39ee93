//! The HTTP side: one file a resource, with its routes and what its bodies look like.

mod access_tokens;
mod application_credentials;
mod assignments;
mod auth;
mod catalog;
mod credentials;
mod crud;
mod discovery;
mod domain_options;
mod domains;
mod ec2;
mod endpoint_filters;
mod federation;
mod grants;
mod groups;
mod hierarchy;
mod implied_roles;
mod limits;
mod oauth1;
mod oauth2;
mod projects;
mod reply;
mod roles;
mod tags;
mod tokens;
mod trusts;
mod users;

use kodiak_service::Routes;

use crate::Identity;

/// Everything that is served.
pub fn routes() -> Routes<Identity> {
    discovery::routes()
        .and(tokens::routes())
        .and(auth::routes())
        .and(domains::routes())
        .and(projects::routes())
        .and(users::routes())
        .and(groups::routes())
        .and(roles::routes())
        .and(grants::routes())
        .and(assignments::routes())
        .and(catalog::routes())
        .and(application_credentials::routes())
        .and(trusts::routes())
        .and(endpoint_filters::routes())
        .and(limits::routes())
        .and(implied_roles::routes())
        .and(tags::routes())
        .and(domain_options::routes())
        .and(credentials::routes())
        .and(ec2::routes())
        .and(oauth1::routes())
        .and(access_tokens::routes())
        .and(oauth2::routes())
        .and(federation::routes())
}
