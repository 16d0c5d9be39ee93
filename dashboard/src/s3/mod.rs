//! The client of the S3 API, for what Swift's API lacks: bucket settings, object lock and multipart uploads.

pub mod sign;
mod xml;

use base64::Engine;
use base64::engine::general_purpose::STANDARD;
use http::Method;
use md5::{Digest, Md5};
pub use xml::Element;

use crate::api::{Call, Id, Service, encode, header, url};
use crate::context::Context;
use crate::error::{Error, Result, optional};
use crate::ui::{Form, Input, quote};

const TRANSITION_MINIMUM: &str = "x-amz-transition-default-minimum-object-size";
const DEFAULT_TRANSITION_MINIMUM: &str = "all_storage_classes_128K";

/// A bucket, or one version of an object.
#[derive(Clone)]
pub struct Target {
    bucket: Id,
    key: String,
    version: String,
    /// The id of the project's account. S3 could otherwise resolve the name to another account's bucket.
    owner: Option<String>,
    /// A lifecycle option that S3 takes as a header and resets if a PUT omits it. [`Setting::load`] fills it in.
    transition_minimum: Option<String>,
}

impl Target {
    pub fn bucket(cx: &Context, bucket: &Id) -> Target {
        let owner = cx.public_url(Service::Swift).rsplit_once("/AUTH_").map(|(_, id)| id.to_owned());
        Target {
            bucket: bucket.clone(),
            key: String::new(),
            version: String::new(),
            owner,
            transition_minimum: None,
        }
    }

    /// An empty version means the current one.
    pub fn object(self, key: &str, version: &str) -> Target {
        Target { key: key.to_owned(), version: version.to_owned(), ..self }
    }

    fn path(&self) -> String {
        let key = if self.key.is_empty() { String::new() } else { format!("/{}", encode(&self.key)) };
        // The qualified name works if another account holds the bare name, and is never one of Swift's paths, such as
        // `/healthcheck`. The proxy still claims the bare name if it is free.
        format!("/{}{}{key}", self.qualifier(), self.bucket)
    }

    fn qualifier(&self) -> String {
        self.owner.as_ref().map(|owner| format!("AUTH_{owner}__")).unwrap_or_default()
    }

    /// The name that reaches this bucket from any account.
    pub fn qualified_bucket(&self) -> String {
        self.qualifier() + &self.bucket.0
    }

    pub fn call(&self, method: Method) -> Call {
        let call = Service::S3.call(method, self.path()).query("versionId", &self.version);
        self.owner.iter().fold(call, |call, owner| call.header("x-amz-expected-bucket-owner", owner))
    }

    /// CopyObject, or UploadPartCopy. The empty body gives it the timeout of a transfer.
    pub fn copy_from(&self, source: &Target) -> Call {
        let source = url(&source.path(), &[("versionId", &source.version)]);
        self.call(Method::PUT)
            .header("x-amz-copy-source", source)
            .header("content-length", "0")
            .text(String::new())
    }

    /// An `aws s3api` command that addresses this target.
    pub fn command(&self, operation: &str) -> String {
        let options = [("--bucket", &self.bucket.0), ("--key", &self.key), ("--version-id", &self.version)];
        let option = |(name, value): &(&str, &String)| {
            format!(" {name}{}{}", if value.starts_with('-') { '=' } else { ' ' }, quote(value))
        };
        let options: String = options.iter().filter(|(_, value)| !value.is_empty()).map(option).collect();
        format!("aws s3api {operation}{options}")
    }
}

/// Adds a body and its `Content-MD5`, which S3 requires for most settings.
pub fn with_body(call: Call, body: String) -> Call {
    call.header("content-md5", STANDARD.encode(Md5::digest(body.as_bytes()))).text(body)
}

/// Makes a call and parses its response.
pub async fn fetch(cx: &Context, call: Call) -> Result<Element> {
    parse_response(cx.send(call).await?).await
}

async fn parse_response(response: reqwest::Response) -> Result<Element> {
    let document = Element::parse(&response.text().await.map_err(Error::unexpected)?)?;
    // CompleteMultipartUpload may report an error after the status 200.
    if document.name == "Error" { Err(Error::unexpected(document.get("Message"))) } else { Ok(document) }
}

/// A subresource whose value is one XML document.
pub struct Setting {
    /// The query parameter.
    pub resource: &'static str,
    pub root: &'static str,
    /// The CLI's operation without `put-` or `delete-`.
    pub operation: &'static str,
    /// The CLI's option for the document.
    pub option: &'static str,
    /// Whether S3 has a DELETE for it, which takes the place of an empty document.
    pub is_deletable: bool,
}

impl Setting {
    /// The document, which is empty if the setting is not set.
    pub async fn get(&self, cx: &Context, target: &Target) -> Result<Element> {
        Ok(self.load(cx, target.clone()).await?.1)
    }

    /// Like [`Setting::get`], and also returns a target that keeps the setting's header options when it is saved.
    pub async fn load(&self, cx: &Context, mut target: Target) -> Result<(Target, Element)> {
        let mut document = Element::new(self.root);
        let call = target.call(Method::GET).flag(self.resource);
        let Some(response) = optional(cx.send(call).await)? else { return Ok((target, document)) };
        let minimum = header(response.headers(), TRANSITION_MINIMUM).to_owned();
        target.transition_minimum = Some(minimum).filter(|value| !value.is_empty());
        document.children = parse_response(response).await?.children;
        Ok((target, document))
    }

    pub fn call(&self, target: &Target, document: &Element) -> Call {
        if self.is_deletable && document.children.is_empty() {
            return target.call(Method::DELETE).flag(self.resource);
        }
        let mut call = target.call(Method::PUT).flag(self.resource);
        if let Some(minimum) = &target.transition_minimum {
            call = call.header(TRANSITION_MINIMUM, minimum);
        }
        with_body(call, document.to_string())
    }

    pub fn command(&self, target: &Target, document: &Element) -> String {
        if self.is_deletable && document.children.is_empty() {
            return target.command(&format!("delete-{}", self.operation));
        }
        let operation = match self.resource {
            "lifecycle" => "put-bucket-lifecycle-configuration".to_owned(),
            _ => format!("put-{}", self.operation),
        };
        let json = serde_json::Value::Object(document.cli_members()).to_string();
        let command = format!("{} {} {}", target.command(&operation), self.option, quote(&json));
        match target.transition_minimum.as_deref() {
            None | Some(DEFAULT_TRANSITION_MINIMUM) => command,
            Some(minimum) => format!("{command} --transition-default-minimum-object-size {}", quote(minimum)),
        }
    }

    /// Makes a form apply `edit` to `document` and save it. The form's command saves the same document.
    pub fn save(
        &'static self,
        form: Form,
        target: Target,
        document: Element,
        edit: impl Fn(&mut Element, &Input) + Clone + Send + 'static,
    ) -> Form {
        let edited = move |input: &Input| {
            let mut document = document.clone();
            edit(&mut document, input);
            document
        };
        let (shown, shown_target) = (edited.clone(), target.clone());
        form.computed_command(move |input| self.command(&shown_target, &shown(input)))
            .request(move |input| self.call(&target, &edited(&input)))
    }
}
