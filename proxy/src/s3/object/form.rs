//! The form of POST Object: small fields, then one file that is streamed.

use bytes::Bytes;
use http::StatusCode;
use tokio::sync::mpsc;

pub(super) use crate::http::form::boundary;
use crate::http::form::{self, FormError};
use crate::http::{RequestBody, RequestBodyError};
use crate::s3::call::MAX_KEY;
use crate::s3::error::S3Error;

/// Longest fields before the file together, as with AWS.
const MAX_FIELDS: usize = 20 * 1024;

/// A form being read.
pub(super) struct Form(form::Form<RequestBody>);

/// The fields of a form, names in lower case, up to its file.
#[derive(Debug, Default, PartialEq, Eq)]
pub(super) struct Fields {
    pub(super) fields: Vec<(String, String)>,
}

impl Fields {
    pub(super) fn get(&self, name: &str) -> Option<&str> {
        self.fields.iter().find(|(n, _)| n == name).map(|(_, value)| value.as_str())
    }

    /// Replaces `${filename}` in every field. The policy applies to the result.
    fn expand(mut self, filename: &str) -> Result<Fields, S3Error> {
        const VARIABLE: &str = "${filename}";
        for (_, value) in self.fields.iter_mut().filter(|(_, value)| value.contains(VARIABLE)) {
            if filename.len() > MAX_KEY {
                return Err(S3Error::key_too_long());
            }
            // Browsers send a quotation mark as %22.
            *value = value.replace(VARIABLE, &filename.replace("%22", "\""));
        }
        let total: usize = self.fields.iter().map(|(_, value)| value.len()).sum();
        if total > MAX_FIELDS { Err(too_long()) } else { Ok(self) }
    }
}

fn malformed() -> S3Error {
    S3Error::new(
        StatusCode::BAD_REQUEST,
        "MalformedPOSTRequest",
        "The body of your POST request is not well-formed multipart/form-data.",
    )
}

fn too_long() -> S3Error {
    let message = "The fields before the file are longer than 20 KiB.";
    S3Error::new(StatusCode::BAD_REQUEST, "MaxPostPreDataLengthExceededError", message)
}

impl From<FormError> for S3Error {
    fn from(error: FormError) -> S3Error {
        match error {
            FormError::Body(error) => error.into(),
            FormError::HeadTooLong => too_long(),
            FormError::Malformed(_) => malformed(),
        }
    }
}

impl Form {
    pub(super) fn new(body: RequestBody, boundary: &str) -> Form {
        Form(form::Form::new(body, boundary))
    }

    /// Reads up to where the file begins.
    pub(super) async fn fields(&mut self) -> Result<Fields, S3Error> {
        let mut fields = Fields::default();
        let mut left = MAX_FIELDS;
        while let Some(part) = self.0.next().await? {
            left = left.checked_sub(part.head_bytes()).ok_or_else(too_long)?;
            let name = part.name.ok_or_else(malformed)?.to_ascii_lowercase();
            if name == "file" {
                return fields.expand(&part.filename.unwrap_or_default());
            }
            let mut value = Vec::new();
            while let Some(bytes) = self.0.read().await? {
                left = left.checked_sub(bytes.len()).ok_or_else(too_long)?;
                value.extend_from_slice(&bytes);
            }
            fields.fields.push((name, String::from_utf8(value).map_err(|_| malformed())?));
        }
        let message = "POST requires exactly one file upload per request.";
        Err(S3Error::invalid_argument(message).with("ArgumentName", "file"))
    }

    /// More of the file; none at its end.
    async fn file(&mut self) -> Option<Result<Bytes, RequestBodyError>> {
        let read = self.0.read().await.map_err(|error| match error {
            FormError::Body(error) => error,
            FormError::HeadTooLong | FormError::Malformed(_) => RequestBodyError::CutShort,
        });
        read.transpose()
    }

    /// Sends the file to the upload, then discards the rest of the body.
    pub(super) async fn send(mut self, to: mpsc::Sender<Result<Bytes, RequestBodyError>>) {
        while let Some(piece) = self.file().await {
            let broken = piece.is_err();
            if to.send(piece).await.is_err() || broken {
                break;
            }
        }
        self.0.into_body().linger();
    }
}

#[cfg(test)]
mod tests {
    use super::*;

    const BODY: &str = "--b0\r\nContent-Disposition: form-data; name=\"Key\"\r\n\r\nu/${filename}\r\n--b0\r\n\
        Content-Disposition: form-data; name=\"file\"; filename=\"a b\"\r\nContent-Type: x/y\r\n\r\n\
        one\r\ntwo\r\n--b\r\n--b0--\r\n";

    async fn file(form: &mut Form) -> Result<Vec<u8>, RequestBodyError> {
        let mut all = Vec::new();
        while let Some(piece) = form.file().await {
            all.extend_from_slice(&piece?);
        }
        Ok(all)
    }

    #[tokio::test]
    async fn fields_come_before_the_file_whose_lines_are_its_own() {
        let mut form = Form::new(RequestBody::full(BODY), "b0");
        let fields = form.fields().await.expect("fields");
        assert_eq!(fields.get("key"), Some("u/a b"));
        assert_eq!(file(&mut form).await.expect("a file"), b"one\r\ntwo\r\n--b");
    }

    #[tokio::test]
    async fn what_is_no_form_or_is_cut_short_is_an_error() {
        let mut cut = Form::new(RequestBody::full(&BODY.as_bytes()[..BODY.len() - 10]), "b0");
        cut.fields().await.expect("fields");
        assert_eq!(file(&mut cut).await, Err(RequestBodyError::CutShort));
        for (body, code) in [
            ("", "MalformedPOSTRequest"),
            ("--b0\r\nno name\r\n\r\n", "MalformedPOSTRequest"),
            ("--b0--\r\n\r\n", "InvalidArgument"),
            (&format!("--b0\r\n{}", "x".repeat(30_000)), "MaxPostPreDataLengthExceededError"),
        ] {
            let error = Form::new(RequestBody::full(body.to_owned()), "b0").fields().await;
            assert_eq!(error.expect_err(body).code, code);
        }
    }
}
