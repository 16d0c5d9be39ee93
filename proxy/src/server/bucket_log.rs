//! Completes a request's bucket log records with its response.

use http::{Method, Response, Uri, Version};
use http_body_util::BodyExt;
use kodiak_listener::access::ByteCount;

use crate::http::ResponseBody;
use crate::logging::{Record, request_line};

/// Makes the response's body log the records when it is dropped.
#[cold]
pub(super) fn respond(
    mut records: Vec<Record>,
    (method, uri, version): (&Method, &Uri, Version),
    response: &mut Response<ResponseBody>,
) {
    let (request, sent) = (request_line(method, uri, version), ByteCount::default());
    records.iter_mut().for_each(|record| record.set_response(&request, response, sent.clone()));
    let body = sent.count(std::mem::replace(response.body_mut(), crate::http::empty()));
    let interrupted = move |error| {
        records.iter_mut().for_each(|record| record.error = "InternalError");
        error
    };
    *response.body_mut() = body.map_err(interrupted).boxed_unsync();
}
