//! Translates operations to HTTP requests, and responses to outcomes.

use std::collections::HashMap;

use bytes::Bytes;
use http::Method;
use serde_json::Value;

use super::session::{Call, describe, header};
use super::{ERASURE_CLASS, Size};
use crate::Answer;
use crate::history::{Api, Condition, Content, Edit, Entry, Id, Name, Operation, Outcome, Seen, Target};

/// An object's content type is this and the number of its write. Copies replace it, and edits keep it.
const CONTENT_TYPE: &str = "application/x-write-";
/// A retain-until date is this, minutes and seconds.
const RETENTION_HOUR: &str = "2100-01-01T00:";
/// Too large to be stored in the object's record.
const LARGE: usize = 70_000;
/// Too large for the record even in a replicated policy.
const LARGE_IN_ANY_POLICY: usize = 270_000;
/// Too large for the record under erasure coding, and small enough to be hashed on the request's thread.
const MEDIUM: usize = 17_000;

/// The names and contents that the clients of one key use.
pub(super) struct Wire {
    pub bucket: String,
    pub key: String,
    /// Every so manieth write is large. 0: none.
    large_every: u32,
    large_len: usize,
    /// Some S3 writes ask for [`ERASURE_CLASS`].
    has_classes: bool,
    /// By [`Id`].
    pub ids: Vec<String>,
    /// By ETag.
    contents: HashMap<String, Content>,
}

impl Wire {
    pub fn new(bucket: &str, key: String, large_every: u32) -> Wire {
        Wire {
            bucket: bucket.to_owned(),
            key,
            large_every,
            large_len: LARGE,
            has_classes: false,
            ids: Vec::new(),
            contents: HashMap::new(),
        }
    }

    /// Gives more objects blocks, because only blocks move.
    pub fn for_moves(self, size: Size) -> Wire {
        let large_len = if size.large_objects { LARGE_IN_ANY_POLICY } else { MEDIUM };
        Wire { large_every: 3, large_len, has_classes: true, ..self }
    }

    /// Adds the headers of write `number`.
    fn write(&self, call: Call, number: u32) -> Call {
        let has_class = self.has_classes && call.api == Api::S3 && number % 5 < 2;
        typed(call, number).header_if(has_class, "x-amz-storage-class", ERASURE_CLASS)
    }

    fn bytes(&self, content: Content) -> Bytes {
        let line = format!("{} {} {}\n", self.bucket, self.key, content.data);
        let is_large = content.data.checked_rem(self.large_every) == Some(0);
        line.repeat(if is_large { self.large_len / line.len() } else { 2 }).into()
    }

    fn etag(&mut self, content: Content) -> String {
        let md5 = md5_simd::digest(&self.bytes(content));
        let etag = match content.multipart {
            true => format!("{}-1", hex::encode(md5_simd::digest(&md5))),
            false => hex::encode(md5),
        };
        self.contents.insert(etag.clone(), content);
        format!("\"{etag}\"")
    }

    fn call(&self, api: Api, method: Method, target: Target) -> Call {
        Call::new(api, method, &format!("{}/{}", self.bucket, self.key)).query(&self.selector(api, target))
    }

    fn selector(&self, api: Api, target: Target) -> String {
        let parameter = if api == Api::S3 { "versionId" } else { "version-id" };
        match target {
            Target::Current => String::new(),
            Target::Version(Name::Null) => format!("{parameter}=null"),
            Target::Version(Name::Id(Id(id))) => format!("{parameter}={}", self.ids[id as usize]),
        }
    }

    fn conditional(&mut self, call: Call, condition: Condition) -> Call {
        match condition {
            Condition::None => call,
            Condition::Absent => call.header("if-none-match", "*"),
            Condition::Matches(content) => call.header("if-match", self.etag(content)),
        }
    }

    /// The request of event `number`.
    pub fn request(&mut self, api: Api, operation: Operation, number: u32) -> Call {
        const BYPASS: &str = "x-amz-bypass-governance-retention";
        let listing =
            |prefix: &str| Call::new(api, Method::GET, &self.bucket).query(&format!("{prefix}{}", self.key));
        match operation {
            Operation::Put(content, condition) => {
                self.etag(content);
                let put = self.call(api, Method::PUT, Target::Current).body(self.bytes(content));
                self.conditional(self.write(put, number), condition)
            }
            Operation::CopySource(source, content) => {
                let copy = self.copy(api, source, content);
                self.write(copy, number)
            }
            Operation::Delete(condition) => {
                self.conditional(self.call(api, Method::DELETE, Target::Current), condition)
            }
            Operation::DeleteVersion { name, bypass } => {
                self.call(api, Method::DELETE, Target::Version(name)).header_if(bypass, BYPASS, "true")
            }
            Operation::Restore(id) => self.call(api, Method::PUT, Target::Version(Name::Id(id))),
            Operation::Edit(target, Edit::Metadata(value)) => {
                self.call(api, Method::POST, target).header("x-object-meta-value", value)
            }
            Operation::Edit(target, Edit::Tag(tag)) => {
                let odd = format!("<Tag><Key>odd</Key><Value>{}</Value></Tag>", tag % 2 == 1);
                let tags = format!(
                    "<Tagging><TagSet><Tag><Key>n</Key><Value>{tag}</Value></Tag>{odd}</TagSet></Tagging>"
                );
                self.call(api, Method::PUT, target).query("tagging").body(tags)
            }
            Operation::Edit(target, Edit::Retention { until, bypass }) => {
                let date = format!("{RETENTION_HOUR}{:02}:{:02}Z", until / 60, until % 60);
                let fields = format!("<Mode>GOVERNANCE</Mode><RetainUntilDate>{date}</RetainUntilDate>");
                let document = format!("<Retention>{}</Retention>", if until == 0 { "" } else { &fields });
                self.call(api, Method::PUT, target)
                    .query("retention")
                    .header_if(bypass, BYPASS, "true")
                    .body(document)
            }
            Operation::Edit(target, Edit::LegalHold(held)) => {
                let document =
                    format!("<LegalHold><Status>{}</Status></LegalHold>", if held { "ON" } else { "OFF" });
                self.call(api, Method::PUT, target).query("legal-hold").body(document)
            }
            Operation::Get(target) => self.call(api, Method::GET, target),
            Operation::GetTag(target) => self.call(api, Method::GET, target).query("tagging"),
            Operation::List if api == Api::S3 => listing("list-type=2&prefix="),
            Operation::List => listing("format=json&prefix="),
            Operation::ListVersions if api == Api::S3 => listing("versions&prefix="),
            Operation::ListVersions => listing("versions&format=json&prefix="),
        }
    }

    /// Copies a version of the key onto the key, with new metadata and no tags.
    fn copy(&mut self, api: Api, source: Target, content: Content) -> Call {
        self.etag(Content { multipart: false, ..content });
        let (path, etag) = (format!("/{}/{}", self.bucket, self.key), self.etag(content));
        if api == Api::Swift {
            let copy = self.call(api, Method::PUT, source).header("x-copy-from", path);
            return copy.header("if-match", etag).header("x-fresh-metadata", "true");
        }
        let source = format!("{path}?{}", self.selector(api, source));
        self.call(api, Method::PUT, Target::Current)
            .header("x-amz-copy-source", source.trim_end_matches('?'))
            .header("x-amz-copy-source-if-match", etag)
            .header("x-amz-metadata-directive", "REPLACE")
            .header("x-amz-tagging-directive", "REPLACE")
    }

    pub fn create_upload(&self, number: u32) -> Call {
        self.write(self.call(Api::S3, Method::POST, Target::Current).query("uploads"), number)
    }

    /// The upload of the only part, and the completion.
    pub fn finish_upload(
        &mut self,
        created: &Answer,
        content: Content,
        condition: Condition,
    ) -> Option<[Call; 2]> {
        let upload = format!("uploadId={}", element(std::str::from_utf8(&created.body).ok()?, "UploadId")?);
        let part = self.call(Api::S3, Method::PUT, Target::Current).query("partNumber=1").query(&upload);
        self.etag(content);
        let etag = self.etag(Content { multipart: false, ..content });
        let parts = format!("<Part><PartNumber>1</PartNumber><ETag>{etag}</ETag></Part>");
        let complete = self.call(Api::S3, Method::POST, Target::Current).query(&upload);
        let complete = complete.body(format!("<CompleteMultipartUpload>{parts}</CompleteMultipartUpload>"));
        Some([part.body(self.bytes(content)), self.conditional(complete, condition)])
    }

    pub fn outcome(&mut self, api: Api, operation: Operation, answer: &Answer) -> Outcome {
        self.parse(api, operation, answer).unwrap_or_else(|| Outcome::Invalid(describe(answer)))
    }

    fn parse(&mut self, api: Api, operation: Operation, answer: &Answer) -> Option<Outcome> {
        let id = header(answer, if api == Api::S3 { "x-amz-version-id" } else { "x-object-version-id" });
        let text = std::str::from_utf8(&answer.body).ok()?;
        Some(match (answer.status.as_u16(), operation) {
            (500.., _) => Outcome::Unknown,
            (200, Operation::Get(_)) => Outcome::Object(self.object(id, answer)?),
            (200, Operation::GetTag(_)) => {
                let tag = text.split_once("<Key>n</Key>").and_then(|(_, rest)| element(rest, "Value"));
                Outcome::Tag(self.name(id), tag.unwrap_or("0").parse().ok()?)
            }
            (200, Operation::List | Operation::ListVersions) => Outcome::Listed(match api {
                Api::S3 => self.s3_entries(text)?,
                Api::Swift => self.swift_entries(text)?,
            }),
            (200..300, _) => Outcome::Done(self.name(id)),
            (404, Operation::Delete(Condition::None)) => Outcome::NothingToDelete(self.name(id)),
            (404, _) if matches!(element(text, "Code"), Some("NoSuchBucket" | "NoSuchUpload")) => {
                return None;
            }
            (404 | 405 | 412, _) => Outcome::Unmet,
            (400, Operation::CopySource(..)) if text.contains("delete marker") => Outcome::Unmet,
            // The simulation allows an upload only two seconds.
            (400, _) if text.contains("the upload took longer") => Outcome::Unknown,
            (403, _) if text.contains("object lock") => Outcome::Locked,
            (409, _) => Outcome::Conflict,
            _ => return None,
        })
    }

    fn name(&mut self, id: Option<&str>) -> Name {
        let Some(id) = id.filter(|id| *id != "null") else { return Name::Null };
        let known = self.ids.iter().position(|known| known == id).unwrap_or_else(|| {
            self.ids.push(id.to_owned());
            self.ids.len() - 1
        });
        Name::Id(Id(known as u32))
    }

    fn content(&self, etag: &str) -> Option<Content> {
        self.contents.get(etag.replace("&quot;", "").trim_matches('"')).copied()
    }

    fn object(&mut self, id: Option<&str>, answer: &Answer) -> Option<Seen> {
        let content =
            self.content(header(answer, "etag")?).filter(|content| self.bytes(*content) == answer.body)?;
        let write = write_of(header(answer, "content-type")?)?;
        let metadata = header(answer, "x-amz-meta-value").or(header(answer, "x-object-meta-value"));
        let retention = match header(answer, "x-amz-object-lock-retain-until-date") {
            Some(date) => {
                let (minutes, seconds) = date.strip_prefix(RETENTION_HOUR)?.get(..5)?.split_once(':')?;
                60 * minutes.parse::<u32>().ok()? + seconds.parse::<u32>().ok()?
            }
            None => 0,
        };
        Some(Seen {
            entry: Entry { name: self.name(id), content: Some(content), write: Some(write), latest: false },
            metadata: metadata.unwrap_or("0").parse().ok()?,
            retention,
            legal_hold: header(answer, "x-amz-object-lock-legal-hold") == Some("ON"),
        })
    }

    fn s3_entries(&mut self, text: &str) -> Option<Vec<Entry>> {
        const KINDS: [&str; 3] = ["Contents", "Version", "DeleteMarker"];
        let mut entries = Vec::new();
        for (at, _) in text.match_indices('<') {
            let opens =
                |kind: &&str| text[at + 1..].strip_prefix(kind).is_some_and(|rest| rest.starts_with('>'));
            let Some(kind) = KINDS.into_iter().find(opens) else { continue };
            let fields = element(&text[at..], kind)?;
            let content =
                if kind == "DeleteMarker" { None } else { Some(self.content(element(fields, "ETag")?)?) };
            let latest = element(fields, "IsLatest") == Some("true");
            entries.push(Entry {
                name: self.name(element(fields, "VersionId")),
                content,
                write: None,
                latest,
            });
        }
        Some(entries)
    }

    fn swift_entries(&mut self, text: &str) -> Option<Vec<Entry>> {
        let entry = |listed: &Value| {
            let content_type = listed["content_type"].as_str()?;
            let (content, write) = match content_type.starts_with("application/x-deleted") {
                true => (None, None),
                false => (Some(self.content(listed["hash"].as_str()?)?), Some(write_of(content_type)?)),
            };
            let name = self.name(listed["version_id"].as_str());
            Some(Entry { name, content, write, latest: listed["is_latest"] == true })
        };
        serde_json::from_str::<Vec<Value>>(text).ok()?.iter().map(entry).collect()
    }
}

fn typed(call: Call, number: u32) -> Call {
    call.header("content-type", format!("{CONTENT_TYPE}{number}"))
}

fn write_of(content_type: &str) -> Option<u32> {
    content_type.strip_prefix(CONTENT_TYPE)?.parse().ok()
}

/// The text of the first XML element with this name.
fn element<'a>(text: &'a str, name: &str) -> Option<&'a str> {
    Some(text.split_once(&format!("<{name}>"))?.1.split_once(&format!("</{name}>"))?.0)
}
