//! Requests to IAM and STS, and the `aws` commands that are equivalent to them.

use http::StatusCode;
use percent_encoding::percent_decode_str;

use crate::api::Service::S3;
use crate::api::encode;
use crate::context::Context;
use crate::error::{Error, Result};
use crate::i18n::t;
use crate::pages::access::parent_key;
use crate::s3::Element;
use crate::s3::sign::KeyPair;
use crate::ui::quote;

pub const SESSION_POLICY: &str = "PolicyArns.member.1.arn";

#[derive(Clone)]
pub struct Request {
    service: &'static str,
    pub action: String,
    parameters: Vec<(&'static str, String)>,
}

impl Request {
    pub fn iam(action: impl Into<String>) -> Request {
        Request { service: "iam", action: action.into(), parameters: Vec::new() }
    }

    pub fn sts(action: &str) -> Request {
        Request { service: "sts", ..Request::iam(action) }
    }

    /// Adds a parameter, unless its value is empty.
    pub fn with(mut self, name: &'static str, value: &str) -> Request {
        self.parameters.extend((!value.is_empty()).then(|| (name, value.to_owned())));
        self
    }

    /// It names the endpoint, because `aws` would otherwise change the user's account at AWS.
    pub fn command(&self, cx: &Context) -> String {
        let option = |(name, value): &(&str, String)| match *name {
            SESSION_POLICY => format!(" --policy-arns arn={}", quote(value)),
            _ => format!(
                " --{}{}{}",
                kebab_case(name),
                if value.starts_with('-') { '=' } else { ' ' },
                quote(value)
            ),
        };
        let options: String = self.parameters.iter().map(option).collect();
        format!(
            "aws {} {}{options} --endpoint-url {}",
            self.service,
            kebab_case(&self.action),
            quote(cx.public_url(S3))
        )
    }
}

fn kebab_case(name: &str) -> String {
    let hyphen = |at: usize, letter: char| (at > 0 && letter.is_ascii_uppercase()).then_some('-');
    name.char_indices()
        .flat_map(|(at, letter)| hyphen(at, letter).into_iter().chain([letter.to_ascii_lowercase()]))
        .collect()
}

pub struct Client<'a> {
    cx: &'a Context,
    key: KeyPair,
}

impl Client<'_> {
    pub async fn new(cx: &Context) -> Result<Client<'_>> {
        // IAM would refuse a reader too, but only after the parent key had been created.
        if !cx.session.may_write && cx.key().is_none() {
            return Err(Error::new(StatusCode::FORBIDDEN, t("Your role in this project cannot manage IAM.")));
        }
        Ok(Client { cx, key: parent_key::find_or_create(cx).await? })
    }

    /// Returns the `ActionResult` element.
    pub async fn send(&self, Request { service, action, parameters }: Request) -> Result<Element> {
        let pairs: Vec<String> =
            parameters.iter().map(|(name, value)| format!("&{name}={}", encode(value))).collect();
        let body = format!("Action={action}{}", pairs.concat());
        let response = self.cx.send_signed(S3.post("").text(body), &self.key, service).await?;
        let mut document = Element::parse(&response.text().await.map_err(Error::unexpected)?)?;
        Ok(std::mem::take(document.child(&format!("{action}Result"))))
    }

    /// The members of the list `name` on all pages. IAM's limits bound their number.
    pub async fn list(&self, request: Request, name: &str) -> Result<Vec<Element>> {
        let (mut members, mut marker) = (Vec::new(), String::new());
        loop {
            let mut page =
                self.send(request.clone().with("MaxItems", "1000").with("Marker", &marker)).await?;
            members.append(&mut page.child(name).children);
            page.get("Marker").clone_into(&mut marker);
            if marker.is_empty() {
                return Ok(members);
            }
        }
    }
}

/// IAM returns policies percent-encoded.
pub fn document(result: &Element, path: &str) -> String {
    percent_decode_str(result.get(path)).decode_utf8_lossy().into_owned()
}
