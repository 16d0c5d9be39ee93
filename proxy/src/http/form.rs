//! Streams a `multipart/form-data` body through `multer`, in bounded memory.
//!
//! `multer` buffers everything that its input stream has ready, and it limits neither the preamble nor the headers of
//! a part. So it never sees the request body. It gets one slice at a time, and only when it cannot proceed without.

use std::borrow::BorrowMut;
use std::convert::Infallible;
use std::sync::Arc;
use std::task::Poll;

use bytes::Bytes;
use futures_util::{FutureExt, stream};
use http::HeaderMap;
use http::header::CONTENT_DISPOSITION;
use multer::{Field, Multipart};
use parking_lot::Mutex;

use super::{RequestBody, RequestBodyError};

/// Longest preamble, and longest headers of a part.
const MAX_HEAD: usize = 16 << 10;
/// Most bytes that the parser gets at once.
const MAX_SLICE: usize = 64 << 10;
/// Longest boundary that RFC 2046 allows.
const MAX_BOUNDARY: usize = 70;

/// Why a form cannot be read.
#[derive(Debug, PartialEq, Eq)]
pub(crate) enum FormError {
    Body(RequestBodyError),
    HeadTooLong,
    Malformed(&'static str),
}

const TRUNCATED: FormError = FormError::Malformed("the form is truncated or malformed");

/// Returns the boundary if the content type is that of a form.
///
/// `multer::parse_boundary` is not used because it rejects an unquoted `=` or `/`, which some clients send.
pub(crate) fn boundary(content_type: &str) -> Option<&str> {
    let (kind, parameters) = content_type.split_once(';')?;
    if !kind.trim().eq_ignore_ascii_case("multipart/form-data") {
        return None;
    }
    let mut parameters = parameters.split(';').filter_map(|parameter| parameter.split_once('='));
    let (_, value) = parameters.find(|(name, _)| name.trim().eq_ignore_ascii_case("boundary"))?;
    Some(value.trim().trim_matches('"')).filter(|value| (1..=MAX_BOUNDARY).contains(&value.len()))
}

/// The headers of one part.
#[derive(Debug)]
pub(crate) struct Part {
    pub(crate) name: Option<String>,
    /// `None` for a plain field, and for a file input that was left empty.
    pub(crate) filename: Option<String>,
    pub(crate) headers: HeaderMap,
}

impl Part {
    fn of(field: &Field<'_>) -> Result<Part, FormError> {
        let part = Part {
            name: field.name().map(str::to_owned),
            filename: field.file_name().filter(|name| !name.is_empty()).map(str::to_owned),
            headers: field.headers().clone(),
        };
        if part.head_bytes() > MAX_HEAD {
            return Err(FormError::HeadTooLong);
        }
        // Such a file would otherwise pass for a plain field, and be dropped.
        let disposition = part.headers.get(CONTENT_DISPOSITION).map_or(&[][..], |value| value.as_bytes());
        let has = |parameter: &[u8]| memchr::memmem::find(disposition, parameter).is_some();
        if field.file_name().is_none() && (has(b"filename=") || has(b"filename*=")) {
            return Err(FormError::Malformed("a file has no filename parameter in UTF-8"));
        }
        Ok(part)
    }

    /// The size of the header lines.
    pub(crate) fn head_bytes(&self) -> usize {
        self.headers.iter().map(|(name, value)| name.as_str().len() + value.len() + ": \r\n".len()).sum()
    }
}

/// A form that is being read. `B` is a request body or a mutable reference to one.
pub(crate) struct Form<B> {
    body: B,
    /// Received, but not yet given to the parser.
    unparsed: Bytes,
    /// The parser's input stream, which holds at most one slice.
    input: Arc<Mutex<Option<Bytes>>>,
    parser: Multipart<'static>,
    field: Option<Field<'static>>,
}

impl<B: BorrowMut<RequestBody>> Form<B> {
    pub(crate) fn new(body: B, boundary: &str) -> Form<B> {
        let input = Arc::new(Mutex::new(None::<Bytes>));
        let slot = input.clone();
        // No waker is needed: `Form` polls the parser again after it has filled the slot.
        let slices = stream::poll_fn(move |_| match slot.lock().take() {
            Some(slice) => Poll::Ready(Some(Ok::<_, Infallible>(slice))),
            None => Poll::Pending,
        });
        Form { body, unparsed: Bytes::new(), input, parser: Multipart::new(slices, boundary), field: None }
    }

    /// Skips the rest of the current part and returns the next, or `None` after the last.
    pub(crate) async fn next(&mut self) -> Result<Option<Part>, FormError> {
        while self.read().await?.is_some() {}
        let mut allowed = MAX_HEAD;
        loop {
            if let Some(field) = self.parser.next_field().now_or_never() {
                self.field = field.map_err(|_| TRUNCATED)?;
                return self.field.as_ref().map(Part::of).transpose();
            }
            if allowed == 0 {
                return Err(FormError::HeadTooLong);
            }
            allowed -= self.feed(allowed).await?;
        }
    }

    /// Returns the next bytes of the current part, or `None` at its end.
    pub(crate) async fn read(&mut self) -> Result<Option<Bytes>, FormError> {
        while let Some(field) = &mut self.field {
            let Some(chunk) = field.chunk().now_or_never() else {
                self.feed(MAX_SLICE).await?;
                continue;
            };
            match chunk.map_err(|_| TRUNCATED)? {
                Some(bytes) if bytes.is_empty() => {}
                Some(bytes) => return Ok(Some(bytes)),
                None => self.field = None,
            }
        }
        Ok(None)
    }

    /// Ends parsing, so that the caller can drain the rest of the body.
    pub(crate) fn into_body(self) -> B {
        self.body
    }

    /// Gives the parser at most `limit` more bytes, and returns their number.
    async fn feed(&mut self, limit: usize) -> Result<usize, FormError> {
        if self.unparsed.is_empty() {
            let body: &mut RequestBody = self.body.borrow_mut();
            self.unparsed = body.data().await.ok_or(TRUNCATED)?.map_err(FormError::Body)?;
        }
        let length = self.unparsed.len().min(limit);
        *self.input.lock() = Some(self.unparsed.split_to(length));
        Ok(length)
    }
}

#[cfg(test)]
mod tests {
    use tokio::sync::mpsc;

    use super::*;

    const FORM: &str = "preamble\r\n--b\r\nContent-Disposition: form-data; name=\"a\"\r\n\r\none\r\n\
        --b\r\nContent-Disposition: form-data; name=f; filename=\"x\\\"y\"\r\nContent-Type: t/p\r\n\r\n\
        \r\n--\r\n--x\r\r\n--b\r\nContent-Disposition: form-data; name=\"e\"\r\n\r\n\r\n--b--";

    /// A form whose whole body is ready, in pieces of `size` bytes.
    fn form(text: &[u8], size: usize) -> Form<RequestBody> {
        let (send, pieces) = mpsc::channel(text.len() + 1);
        for piece in text.chunks(size) {
            send.try_send(Ok(Bytes::copy_from_slice(piece))).unwrap();
        }
        Form::new(RequestBody::pieces(pieces, Some(text.len() as u64)), "b")
    }

    fn unread(form: Form<RequestBody>) -> u64 {
        form.into_body().length().unwrap()
    }

    /// Each part as `name filename content`.
    async fn parts(form: &mut Form<RequestBody>) -> Result<Vec<String>, FormError> {
        let mut parts = Vec::new();
        while let Some(part) = form.next().await? {
            let mut text = format!("{} {} ", part.name.unwrap(), part.filename.unwrap_or_default());
            while let Some(bytes) = form.read().await? {
                text.push_str(std::str::from_utf8(&bytes).unwrap());
            }
            parts.push(text);
        }
        Ok(parts)
    }

    #[tokio::test]
    async fn parts_are_the_same_however_the_body_is_split() {
        for size in 1..=FORM.len() {
            let parts = parts(&mut form(FORM.as_bytes(), size)).await.unwrap();
            assert_eq!(parts, ["a  one", "f x\"y \r\n--\r\n--x\r", "e  "], "{size}");
        }
    }

    #[tokio::test]
    async fn every_truncated_form_is_an_error() {
        for length in 0..FORM.len() {
            assert_eq!(parts(&mut form(&FORM.as_bytes()[..length], 9)).await, Err(TRUNCATED), "{length}");
        }
    }

    #[tokio::test]
    async fn a_long_preamble_or_header_is_refused_before_it_is_read() {
        for start in ["", "--b\r\nX: "] {
            let mut form = form(format!("{start}{}", "x".repeat(1_000_000)).as_bytes(), 1000);
            assert_eq!(form.next().await.unwrap_err(), FormError::HeadTooLong);
            assert!(unread(form) > 980_000);
        }
    }

    #[tokio::test]
    async fn small_parts_do_not_pull_in_the_rest_of_the_body() {
        let text = "--b\r\nContent-Disposition: form-data; name=a\r\n\r\n1\r\n".repeat(20_000);
        let mut form = form(text.as_bytes(), 10_000);
        for _ in 0..100 {
            form.next().await.unwrap().unwrap();
        }
        assert_eq!(unread(form), text.len() as u64 - 10_000);
    }

    #[tokio::test]
    async fn a_file_name_that_is_not_utf8_is_an_error() {
        let text = b"--b\r\nContent-Disposition: form-data; name=f; filename=\"\xe9\"\r\n\r\n1\r\n--b--";
        let error = form(text, 100).next().await.unwrap_err();
        assert!(matches!(error, FormError::Malformed(why) if why.contains("filename")));
    }

    #[test]
    fn the_content_type_names_the_boundary() {
        assert_eq!(boundary("multipart/form-data; boundary=\"a b\""), Some("a b"));
        assert_eq!(boundary("Multipart/Form-Data;charset=x; Boundary=--=_a/b; c=d"), Some("--=_a/b"));
        assert_eq!(boundary("multipart/mixed; boundary=ab"), None);
        assert_eq!(boundary("multipart/form-data"), None);
    }
}
