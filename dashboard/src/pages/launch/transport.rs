//! Lets `kodiak_launch` call the APIs as the user who is logged in.

use std::sync::Arc;

use futures_util::future::BoxFuture;
use kodiak_launch::{Cloud, Request, Transport};

use crate::api::{Id, Service};
use crate::context::Context;
use crate::error::{Error, Result};

pub fn cloud(cx: &Context, project: &Id) -> Cloud {
    Cloud::new(Arc::new(cx.clone()), &project.0)
}

async fn forward(cx: &Context, request: Request) -> Result<Vec<u8>> {
    let (service, _) = Service::in_catalog(request.service).ok_or_else(Error::not_found)?;
    let mut call = service.call(request.method, request.path);
    call.json = request.body;
    call = request.query.into_iter().fold(call, |call, (name, value)| call.query(name, value));
    if let Some(condition) = request.if_match {
        call = call.header("if-match", condition);
    }
    let body = cx.send(call).await?.bytes().await;
    body.map(Vec::from).map_err(|error| Error::unexpected(error.without_url()))
}

impl Transport for Context {
    fn offers(&self, service: kodiak_launch::Service) -> bool {
        Service::in_catalog(service).is_some_and(|(service, _)| self.has(service))
    }

    fn exchange(&self, request: Request) -> BoxFuture<'_, kodiak_launch::Result<Vec<u8>>> {
        Box::pin(async move {
            forward(self, request).await.map_err(|error| {
                let mut converted = kodiak_launch::Error::new(error.status, error.message);
                converted.request_id = error.request_id;
                converted
            })
        })
    }
}

impl From<kodiak_launch::Error> for Error {
    fn from(error: kodiak_launch::Error) -> Error {
        Error { request_id: error.request_id, ..Error::new(error.status, error.message) }
    }
}
