//! OpenID Connect providers: the issuers that an account trusts, among those that the operator allows.

use kodiak_aws::Xml;

use super::{Request, check_limit, render};
use crate::Result;
use crate::records::{Kind, Provider};
use crate::wire::{bad_request, date};

const MAX_CLIENT_IDS: usize = 100;

fn thumbprints(request: &Request<'_>) -> Result<Vec<String>> {
    Ok(request.params.list("ThumbprintList", "", 5, 40..=40)?.into_iter().map(str::to_owned).collect())
}

pub(super) fn create(request: &mut Request<'_>, xml: &mut Xml) -> Result {
    let url = request.params.required_text("Url", 1..=255)?;
    let is_allowed = request.issuers.is_some_and(|issuers| issuers.allows(url, &request.records.account));
    let Some((_, name)) = url.split_once("://").filter(|_| is_allowed) else {
        let message = format!(
            "The issuer {url} is not allowed for this account. The operator can add it as [proxy.issuer.NAME]."
        );
        return Err(bad_request("InvalidInput", message));
    };
    // A token would match both.
    request.check_unused(&name.strip_suffix('/').map_or_else(|| format!("{name}/"), str::to_owned))?;
    let mut record = request.new_record(name, "/")?;
    let client_ids = request
        .params
        .list("ClientIDList", "", MAX_CLIENT_IDS, 1..=255)?
        .into_iter()
        .map(str::to_owned)
        .collect();
    record.provider = Provider { url: url.to_owned(), client_ids, thumbprints: thumbprints(request)? };
    xml.element("OpenIDConnectProviderArn", &request.records.arn(&record));
    render::tags(xml, &record);
    request.insert(record)
}

pub(super) fn get(request: &mut Request<'_>, xml: &mut Xml) -> Result {
    let record = request.subject()?;
    xml.element("Url", &record.name);
    xml.element("CreateDate", &date(record.created));
    render::members(xml, "ClientIDList", &record.provider.client_ids, |xml, id| xml.text(id));
    render::members(xml, "ThumbprintList", &record.provider.thumbprints, |xml, thumbprint| {
        xml.text(thumbprint)
    });
    render::tags(xml, record);
    Ok(())
}

pub(super) fn list(request: &mut Request<'_>, xml: &mut Xml) -> Result {
    let arns = request.records.all(Kind::Provider).map(|provider| request.records.arn(provider));
    render::members(xml, "OpenIDConnectProviderList", arns, |xml, arn| xml.element("Arn", &arn));
    Ok(())
}

pub(super) fn add_client(request: &mut Request<'_>, _: &mut Xml) -> Result {
    let (id, ids) =
        (request.params.required_text("ClientID", 1..=255)?, &mut request.subject_mut()?.provider.client_ids);
    ids.insert(id.to_owned());
    check_limit(ids.len(), MAX_CLIENT_IDS, "client IDs for a provider")
}

pub(super) fn remove_client(request: &mut Request<'_>, _: &mut Xml) -> Result {
    let id = request.params.required_text("ClientID", 1..=255)?;
    request.subject_mut()?.provider.client_ids.remove(id);
    Ok(())
}

pub(super) fn update_thumbprints(request: &mut Request<'_>, _: &mut Xml) -> Result {
    request.params.require_list("ThumbprintList")?;
    request.subject_mut()?.provider.thumbprints = thumbprints(request)?;
    Ok(())
}
