//! The HTTP side: one file a resource, with its routes and what its bodies look like.

mod actions;
mod cache;
mod data;
mod discovery;
mod images;
mod import;
mod info;
mod locations;
mod members;
mod metadefs;
mod paging;
mod patch;
mod query;
mod schemas;
mod shown;
mod tags;
mod tasks;
mod unseen;

use http::{HeaderMap, StatusCode};
use kodiak_service::body::Attributes;
use kodiak_service::context::Scope;
use kodiak_service::policy::Target;
use kodiak_service::request::REQUEST_ID;
use kodiak_service::{Context, Result, Routes};

pub use data::downloadable;
pub use unseen::{Unseen, hide};

use crate::Images;
use crate::manager::Asked;
use crate::model::Image;
use crate::store::Viewer;

/// Everything that is served.
pub fn routes() -> Routes<Images> {
    discovery::routes()
        .and(images::routes())
        .and(data::routes())
        .and(import::routes())
        .and(cache::routes())
        .and(locations::routes())
        .and(actions::routes())
        .and(members::routes())
        .and(tags::routes())
        .and(tasks::routes())
        .and(info::routes())
        .and(schemas::routes())
        .and(metadefs::routes())
}

/// Whose view of images a request has.
fn viewer(context: &Context) -> Viewer {
    let project = match &context.asker().scope {
        Scope::Project { project, .. } => Some(project.id.clone()),
        _ => None,
    };
    Viewer { project, is_admin: context.passes("context_is_admin", &Target::new()) }
}

/// What rules compare an image with. Whom it is shared with is known by its being seen.
fn target(image: &Image) -> Target {
    let owner = image.owner.clone().unwrap_or_else(|| "None".into());
    vec![("project_id", owner.clone()), ("owner", owner), ("visibility", image.visibility.word().to_owned())]
}

/// Things of the project that is acted on.
fn own(context: &Context) -> Target {
    vec![("project_id", viewer(context).project.unwrap_or_else(|| "None".into()))]
}

/// An image that is seen and that the route's rule permits this to be done to.
async fn permitted(images: &Images, context: &Context, id: &str) -> Result<Image> {
    let image = images.find(&viewer(context), id).await?;
    context.permit(&target(&image))?;
    Ok(image)
}

const DONE: StatusCode = StatusCode::NO_CONTENT;

/// Who asks for an import, and in which words.
fn asked(context: &Context, headers: &HeaderMap, body: Attributes) -> Asked {
    // The logs of all services have it.
    let request = headers.get(REQUEST_ID).and_then(|id| id.to_str().ok()).unwrap_or_default().to_owned();
    Asked { user: context.asker().user.id.clone(), project: viewer(context).project, request, body }
}
