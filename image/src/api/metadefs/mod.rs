//! `/v2/metadefs`: definitions of properties.

mod conform;
mod items;
mod namespaces;
mod schemas;

use kodiak_service::db::Select;
use kodiak_service::page::Query;
use kodiak_service::policy::Target;
use kodiak_service::{Context, Error, Result, Routes, values};

use super::viewer;
use crate::Images;
use crate::model::{Kind, Namespace, Scope};

use conform::read_item;
pub use schemas::schema;

pub fn routes() -> Routes<Images> {
    namespaces::routes().and(items::routes())
}

fn target(namespace: &Namespace) -> Target {
    let owner = namespace.owner.clone().unwrap_or_else(|| "None".into());
    vec![("project_id", owner), ("visibility", namespace.visibility.word().to_owned())]
}

/// A namespace that is seen and that the route's rule permits this to be done to.
async fn permitted(images: &Images, context: &Context, name: &str) -> Result<Namespace> {
    let namespace = images.namespace(&viewer(context), name).await?;
    context.permit(&target(&namespace))?;
    Ok(namespace)
}

/// Applies the filters `visibility` and `resource_types`.
fn filtered(mut select: Select<Namespace>, query: &Query) -> Result<Select<Namespace>> {
    if let Some(wanted) = query.one("visibility")? {
        let known = Scope::called(wanted);
        let known = known.ok_or_else(|| Error::invalid(format!("Invalid visibility value: {wanted}")))?;
        select = select.equal("visibility", known);
    }
    // Clients separate the types with commas, or repeat the parameter.
    let types = query.all("resource_types").flat_map(|types| types.split(','));
    let names: Vec<_> = types.flat_map(|name| values![name.trim()]).collect();
    if !names.is_empty() {
        let (kind, places) = (Kind::ResourceType.word(), vec!["?"; names.len()].join(", "));
        let sql = format!(
            "EXISTS (SELECT 1 FROM metadef_items i WHERE i.namespace_id = metadef_namespaces.id
                           AND i.kind = '{kind}' AND i.name IN ({places}))"
        );
        select = select.and(&sql, names);
    }
    Ok(select)
}

/// Where parts of a namespace are.
fn path(namespace: &str, kind: Kind, name: &str) -> String {
    format!("/v2/metadefs/namespaces/{namespace}/{}/{name}", kind.word())
}
