//! The `?notification` subresource, and the events of S3 requests. The queue is in `store::events`.

pub(super) mod document;

use std::collections::BTreeMap;

use futures_util::future::join_all;
use http::Response;
use kodiak_storage_api::{Directory, ObjectPath, ObjectRecord};

use super::S3Front;
use super::call::Call;
use super::error::{Answer, S3Error};
use crate::http::{RequestBody, empty};
use crate::store::{Actor, Announced, DestinationKind, EventAction, EventRule, EventRules, StoreError};

const SKIP_VALIDATION: &str = "x-amz-skip-destination-validation";
/// The longest stored configuration. It is part of the bucket's record, which every request reads.
pub(super) const MAX_STORED: usize = 32 << 10;

/// Tools such as Terraform recognise this message.
fn unusable(rule: &EventRule, why: &str) -> S3Error {
    // Most clients show only the message.
    let message = format!("Unable to validate the following destination configurations: {}: {why}", rule.arn);
    S3Error::invalid_argument(message).with("ArgumentName1", &rule.arn).with("ArgumentValue1", why)
}

impl S3Front {
    pub(super) async fn get_notification(&self, call: &Call) -> Answer {
        let bucket = self.bucket_record(call).await?;
        let rules = self.store.setting::<EventRules>(&bucket)?;
        document::render(rules.as_ref().map_or(&[], |rules| &rules.0))
    }

    pub(super) async fn put_notification(&self, call: &Call, body: &mut RequestBody) -> Answer {
        let bucket = self.bucket_record(call).await?;
        let skips_test = match call.header(SKIP_VALIDATION).map(str::to_ascii_lowercase).as_deref() {
            None | Some("false") => false,
            Some("true") => true,
            Some(_) => {
                return Err(S3Error::invalid_argument(format!("{SKIP_VALIDATION} must be true or false.")));
            }
        };
        let rules = EventRules(document::parse(&self.receive_xml(call, body).await?, &self.settings.region)?);
        let mut stored = String::new();
        if !rules.0.is_empty() {
            stored = serde_json::to_string(&rules).map_err(|_| S3Error::internal())?;
            if stored.len() > MAX_STORED {
                return Err(S3Error::invalid_argument("The notification rules take more than 32 KiB."));
            }
            self.store.require_upgraded("event notifications").await?;
            self.check_destinations(call, &rules.0, skips_test).await?;
        }
        self.store.put_setting::<EventRules>(&bucket, stored).await?;
        Ok(Response::builder().header("content-length", 0).body(empty())?)
    }

    /// Every webhook must be configured, even if the test event is skipped. As on AWS, functions get no test event.
    async fn check_destinations(
        &self,
        call: &Call,
        rules: &[EventRule],
        skips_test: bool,
    ) -> Result<(), S3Error> {
        let mut tested = BTreeMap::new();
        for rule in rules {
            let webhook = self
                .store
                .notifications()
                .webhook(&rule.webhook)
                .filter(|webhook| webhook.admits(call.account()));
            let missing = || unusable(rule, "The operator has configured no such webhook for this account.");
            let webhook = webhook.ok_or_else(missing)?;
            if !skips_test && rule.kind != DestinationKind::Function {
                tested.insert(&rule.webhook, (rule, webhook));
            }
        }
        let request_id = call.context.as_ref().map_or("", |context| &context.id);
        let mut tests = Vec::new();
        for (_, webhook) in tested.values() {
            tests.push(webhook.test(call.bucket(), request_id, self.store.clock().now()));
        }
        let results = join_all(tests).await;
        for ((rule, _), result) in tested.values().zip(results) {
            if let Err(error) = result {
                // The cause describes the operator's network, so only the log has it.
                tracing::warn!(webhook = rule.webhook, %error, "a webhook did not accept the test event");
                return Err(unusable(rule, "The webhook did not accept the test event."));
            }
        }
        Ok(())
    }

    /// Edits the metadata of the version that the request names, and queues the events.
    pub(super) async fn edit_as<F>(
        &self,
        call: &Call,
        action: EventAction,
        edit: F,
    ) -> Result<Option<String>, S3Error>
    where
        F: FnMut(&mut ObjectRecord) -> Result<(), StoreError> + Send + 'static,
    {
        let bucket = self.bucket_record(call).await?;
        let event = self.announce(call, &bucket, &call.path(), action).await?;
        event.settle(self.edit_requested(call, edit).await).await
    }

    /// Prepares the events of a change that this request is about to make.
    pub(super) async fn announce(
        &self,
        call: &Call,
        bucket: &Directory,
        path: &ObjectPath,
        action: EventAction,
    ) -> Result<Announced, S3Error> {
        Ok(self.store.notifications().announce(bucket, path, action, || call.origin()).await?)
    }
}
