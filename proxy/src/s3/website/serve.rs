//! The website endpoint. Every object is read as an anonymous GetObject, so a website exposes nothing else.

use http::header::{CONTENT_LENGTH, CONTENT_TYPE, LOCATION};
use http::request::Parts;
use http::{HeaderMap, Method, Response, StatusCode};
use percent_encoding::{AsciiSet, CONTROLS, percent_decode_str, utf8_percent_encode};
use quick_xml::escape::escape;

use super::configuration::{RoutingRule, Website};
use super::{REDIRECT_HEADER, no_website};
use crate::http::{ResponseBody, empty, full};
use crate::rate_limits;
use crate::s3::S3Front;
use crate::s3::call::{Call, MAX_KEY};
use crate::s3::cors::CorsState;
use crate::s3::error::{Answer, S3Error};
use crate::s3::operation::Operation;

/// The request headers that policies can test. Other S3 options have no effect on a website.
const CONTEXT_HEADERS: [&str; 3] = ["host", "referer", "user-agent"];
/// These apply to the requested page, but not to the error document.
const PAGE_HEADERS: [&str; 6] =
    ["range", "if-range", "if-match", "if-none-match", "if-modified-since", "if-unmodified-since"];
/// The characters of a key that a URL path cannot contain.
const PATH: &AsciiSet =
    &CONTROLS.add(b' ').add(b'"').add(b'#').add(b'%').add(b'<').add(b'>').add(b'?').add(b'\\').add(b'`');

/// One request to a website.
struct Visit {
    /// Has the bucket, and only the [`CONTEXT_HEADERS`].
    call: Call,
    page_headers: HeaderMap,
    /// The decoded path without its first slash.
    key: String,
    /// Empty, or starts with `?`.
    query: String,
}

impl S3Front {
    /// Errors are rendered as HTML pages.
    pub(in crate::s3) async fn serve_website(
        &self,
        parts: Parts,
        bucket: &str,
        cors: &mut CorsState,
        request_id: &str,
    ) -> Answer {
        self.observe_unverified(&parts);
        let head = parts.method == Method::HEAD;
        let served = async {
            rate_limits::admit("", "", bucket).await?;
            let visit = self.begin_visit(parts, bucket).await?;
            self.log_access(&visit.call, &visit.key, || format!("WEBSITE.{}.OBJECT", visit.call.method));
            let record = self.bucket_record(&visit.call).await?;
            let site = self.store.setting::<Website>(&record)?;
            cors.bucket = Some(record);
            self.route(&visit, &*site.ok_or_else(|| no_website(&visit.call))?).await
        };
        served
            .await
            .inspect_err(crate::s3::audit::error)
            .or_else(|error| error_page(&error, request_id, head))
    }

    async fn begin_visit(&self, mut parts: Parts, bucket: &str) -> Result<Visit, S3Error> {
        if !matches!(parts.method, Method::GET | Method::HEAD) {
            return Err(S3Error::method_not_allowed());
        }
        let path =
            percent_decode_str(parts.uri.path()).decode_utf8().ok().filter(|path| !path.contains('\0'));
        let path = path.ok_or_else(S3Error::invalid_uri)?;
        let key = path.strip_prefix('/').unwrap_or(&path).to_owned();
        let query = parts.uri.query().map(|query| format!("?{query}")).unwrap_or_default();
        let only = |names: &[&str]| -> HeaderMap {
            let kept = parts.headers.iter().filter(|(name, _)| names.contains(&name.as_str()));
            kept.map(|(name, value)| (name.clone(), value.clone())).collect()
        };
        let page_headers = only(&PAGE_HEADERS);
        parts.headers = only(&CONTEXT_HEADERS);
        let call = self.anonymous_call_to(parts, bucket, None).await.map_err(|error| match error.status {
            StatusCode::FORBIDDEN => S3Error::no_such_bucket().with("BucketName", bucket),
            _ => error,
        })?;
        Ok(Visit { call, page_headers, key, query })
    }

    async fn route(&self, visit: &Visit, site: &Website) -> Answer {
        let key = visit.key.as_str();
        if let Some(all) = &site.redirect_all_requests_to {
            let origin = visit.origin(all.protocol.as_deref(), Some(&all.host_name));
            return redirect(301, &format!("{origin}/{}{}", utf8_percent_encode(key, PATH), visit.query));
        }
        if let Some(rule) = site.rule_for(key, None) {
            return visit.follow(rule);
        }
        let is_folder = key.is_empty() || key.ends_with('/');
        let mut page = visit.call_for(format!("{key}{}", if is_folder { site.index() } else { "" }));
        page.headers.extend(visit.page_headers.clone());
        let error = match self.read_page(page).await {
            Ok(response) => return Ok(response),
            Err(error) => error,
        };
        let is_missing = matches!(error.status, StatusCode::NOT_FOUND | StatusCode::FORBIDDEN);
        if is_missing && !is_folder {
            let mut index = visit.call_for(format!("{key}/{}", site.index()));
            index.method = Method::HEAD;
            match self.read_page(index).await {
                Ok(_) => return redirect(302, &format!("{}/{}", local_path(key), visit.query)),
                Err(error) if error.status.is_server_error() => return Err(error),
                Err(_) => {}
            }
        }
        if let Some(rule) = site.rule_for(key, Some(error.status.as_u16())) {
            return visit.follow(rule);
        }
        let Some(document) = site.error_key().filter(|_| error.status.is_client_error()) else {
            return Err(error);
        };
        match self.read_page(visit.call_for(document.to_owned())).await {
            Ok(mut response) => {
                if response.status().is_success() {
                    *response.status_mut() = error.status;
                }
                Ok(response)
            }
            Err(failure) => Err(error.with("ErrorDocument", format!("{document}: {}", failure.code))),
        }
    }

    /// Returns the object, or the redirect that it carries.
    async fn read_page(&self, mut call: Call) -> Answer {
        if call.key().len() > MAX_KEY {
            return Err(S3Error::key_too_long());
        }
        self.authorize(&mut call, Operation::GetObject).await?;
        let response = self.get_object(&call).await.map_err(|error| match error.code {
            "NoSuchKey" => S3Error::no_such_key().with("Key", call.key()),
            _ => error,
        })?;
        rate_limits::charge(call.account()).await?;
        match response.headers().get(REDIRECT_HEADER) {
            Some(location) => redirect(301, &String::from_utf8_lossy(location.as_bytes())),
            None => Ok(response),
        }
    }
}

impl Visit {
    fn call_for(&self, key: String) -> Call {
        let mut call = self.call.clone();
        call.key = Some(key);
        call
    }

    /// `scheme://host`. Each part defaults to that of the request.
    fn origin(&self, protocol: Option<&str>, host: Option<&str>) -> String {
        let protocol = protocol.unwrap_or(if self.call.client.secure { "https" } else { "http" });
        format!("{protocol}://{}", host.or(self.call.header("host")).unwrap_or(""))
    }

    fn follow(&self, rule: &RoutingRule) -> Answer {
        let to = &rule.redirect;
        let origin = self.origin(to.protocol.as_deref(), to.host_name.as_deref());
        // The configured text is part of a URL, such as `#!/` for a single-page application. Only the key is encoded.
        let target = rule.rewrite(&self.key, |rest| utf8_percent_encode(rest, PATH).to_string());
        let query = if target.contains(['?', '#']) { "" } else { &self.query };
        redirect(to.http_redirect_code.unwrap_or(301), &format!("{origin}/{target}{query}"))
    }
}

/// The path of a key. It never starts with `//`, which a browser would read as another host.
fn local_path(key: &str) -> String {
    match key.strip_prefix('/') {
        Some(rest) => format!("/%2F{}", utf8_percent_encode(rest, PATH)),
        None => format!("/{}", utf8_percent_encode(key, PATH)),
    }
}

fn redirect(status: u16, location: &str) -> Answer {
    const UNSAFE: &AsciiSet = &CONTROLS.add(b' ');
    let location = utf8_percent_encode(location, UNSAFE).to_string();
    Ok(Response::builder()
        .status(status)
        .header(LOCATION, location)
        .header(CONTENT_LENGTH, 0)
        .body(empty())?)
}

fn error_page(error: &S3Error, request_id: &str, head: bool) -> Result<Response<ResponseBody>, S3Error> {
    let facts = [("Code", error.code), ("Message", error.message())].into_iter().chain(error.details());
    let items = facts.chain([("RequestId", request_id), ("HostId", request_id)]);
    let items: Vec<String> = items.map(|(name, text)| format!("<li>{name}: {}</li>", escape(text))).collect();
    let (status, items) = (error.status, items.join("\n"));
    let page = format!(
        "<html>\n<head><title>{status}</title></head>\n<body>\n<h1>{status}</h1>\n<ul>\n{items}\n</ul>\n</body>\n</html>\n"
    );
    let builder = Response::builder()
        .status(status)
        .header(CONTENT_TYPE, "text/html; charset=utf-8")
        .header(CONTENT_LENGTH, page.len())
        .header("x-amz-error-code", error.code);
    Ok(builder.body(if head { empty() } else { full(page) })?)
}
