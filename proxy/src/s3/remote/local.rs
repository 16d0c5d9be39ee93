//! Reads this store's own buckets, for imports within an account.

use std::sync::Weak;

use async_trait::async_trait;
use http::request::Parts;
use http::{Method, Request, Response};
use kodiak_auth::Principal;

use super::Transport;
use crate::http::{RequestBody, ResponseBody};
use crate::s3::auth::{Holder, Sender};
use crate::s3::call::Call;
use crate::s3::error::{Answer, S3Error};
use crate::s3::operation::Operation;
use crate::s3::{S3Front, query};

pub(super) struct Local {
    pub(super) front: Weak<S3Front>,
    pub(super) account: String,
}

impl Local {
    async fn answer(&self, front: &S3Front, parts: Parts) -> Answer {
        let account = &self.account;
        // Not an administrator, or a symlink could bring in another account's objects.
        let owner = Principal {
            user: format!("{}:.import", account.strip_prefix("AUTH_").unwrap_or(account)),
            account: account.clone(),
            owner: true,
            ..Principal::default()
        };
        let query = query::parse(parts.uri.query().unwrap_or(""))?;
        let mut call = Call::new(parts, query, &front.settings, Sender::of(Holder::of(owner), None))?;
        if !call.is_read() {
            return Err(S3Error::method_not_allowed());
        }
        let operation = Operation::parse(&call)?;
        // Unlike `resolve`, this stays within the account and leaves out the bucket policy.
        if let Some(bucket) = &call.bucket {
            call.record =
                Some(front.store.find_bucket(account, bucket).await?.ok_or_else(S3Error::no_such_bucket)?);
        }
        front.authorize(&mut call, operation).await?;
        match operation {
            Operation::GetObject => front.get_object(&call).await,
            _ => Box::pin(front.dispatch(operation, &call, &mut RequestBody::full(""))).await,
        }
    }
}

#[async_trait]
impl Transport for Local {
    async fn send(&self, request: Request<ResponseBody>) -> Result<Response<ResponseBody>, String> {
        let front = self.front.upgrade().ok_or("the server is stopping")?;
        let is_head = request.method() == Method::HEAD;
        let answer = self.answer(&front, request.into_parts().0).await;
        let mut response = answer.unwrap_or_else(|error| error.into_response("", is_head));
        let now = std::time::UNIX_EPOCH + std::time::Duration::from_secs(front.store.now());
        if let Ok(date) = httpdate::fmt_http_date(now).parse() {
            response.headers_mut().insert(http::header::DATE, date);
        }
        Ok(response)
    }
}
