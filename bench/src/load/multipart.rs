//! S3 multipart uploads. One worker sends the parts of an object in sequence.

use std::fmt::Write as _;

use bytes::Bytes;
use percent_encoding::utf8_percent_encode;

use super::connection::{Connection, Response, summary};
use super::content::{Object, Payload};
use super::endpoint::{About, QUERY, Requester};
use super::tally::Fault;

/// An upload of one object.
#[derive(Debug)]
pub struct Upload<'a> {
    pub requester: &'a mut Requester,
    pub connection: &'a mut Connection,
    pub object: Object,
}

/// A successful response with its body.
struct Reply {
    response: Response,
    text: String,
}

impl Upload<'_> {
    /// Creates the upload, sends its parts and completes it.
    pub async fn run(mut self, mut payload: Payload, part_size: u64) -> Result<(), Fault> {
        let created = self.call("POST", "uploads=", Vec::new()).await?;
        let id = element(&created.text, "UploadId").ok_or_else(|| created.lacks("UploadId"))?;
        let upload = format!("uploadId={}", utf8_percent_encode(id, QUERY));
        let mut manifest = String::from("<CompleteMultipartUpload>");
        for number in 1..=payload.remaining().div_ceil(part_size).max(1) {
            let part =
                self.call("PUT", &format!("partNumber={number}&{upload}"), payload.take(part_size)).await?;
            let etag = part.response.header("etag").ok_or_else(|| part.lacks("ETag"))?;
            // Infallible for strings.
            let _ = write!(manifest, "<Part><PartNumber>{number}</PartNumber><ETag>{etag}</ETag></Part>");
        }
        manifest.push_str("</CompleteMultipartUpload>");
        let completed = self.call("POST", &upload, vec![manifest.into()]).await?;
        // S3 can report a failed completion in the body of a 200 response.
        element(&completed.text, "ETag").map(drop).ok_or_else(|| completed.lacks("ETag"))
    }

    async fn call(&mut self, method: &'static str, query: &str, body: Vec<Bytes>) -> Result<Reply, Fault> {
        let mut request = self.requester.request(method, About::Object(self.object));
        request.target.extend(["?", query]);
        request.body = body;
        self.requester.authorize(&mut request).map_err(|error| Fault::Request(format!("{error:#}")))?;
        let response = self.connection.send(&request).await?;
        let text = self.connection.read_text(&response).await?;
        if !response.is_success() {
            return Err(Fault::Status(response.status, summary(&text)));
        }
        Ok(Reply { response, text })
    }
}

impl Reply {
    fn lacks(&self, what: &str) -> Fault {
        Fault::Status(self.response.status, format!("the response has no {what}: {}", summary(&self.text)))
    }
}

/// The text of the first XML element with this name.
fn element<'a>(xml: &'a str, name: &str) -> Option<&'a str> {
    let (_, rest) = xml.split_once(&format!("<{name}>"))?;
    rest.split_once('<').map(|(text, _)| text)
}
