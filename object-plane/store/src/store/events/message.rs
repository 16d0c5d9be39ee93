//! The JSON that a webhook receives, in the structure of Amazon S3's event messages.

use kodiak_storage_api::Timestamp;
use percent_encoding::{AsciiSet, NON_ALPHANUMERIC, utf8_percent_encode};
use serde_json::{Value, json};
use time::OffsetDateTime;
use time::macros::format_description;

use super::entry::{Entry, EventAction, Outcome};

/// The principal and source address of an expiry.
const SERVICE: &str = "s3.amazonaws.com";
const ESCAPED: &AsciiSet =
    &NON_ALPHANUMERIC.remove(b'-').remove(b'_').remove(b'.').remove(b'*').remove(b'/').remove(b' ');

/// Form encoding, except that slashes stay.
pub(super) fn encode_key(key: &str) -> String {
    utf8_percent_encode(key, ESCAPED).to_string().replace(' ', "+")
}

fn iso_time(time: Timestamp) -> String {
    let format = format_description!("[year]-[month]-[day]T[hour]:[minute]:[second].[subsecond digits:3]Z");
    OffsetDateTime::from(time.system_time()).format(format).unwrap_or_default()
}

pub(super) fn event(entry: &Entry, outcome: &Outcome, region: &str) -> Value {
    let (change, origin) = (&entry.change, &entry.change.origin);
    let is_expiry = matches!(change.action, EventAction::Expire(_));
    let principal = match origin.user.as_str() {
        _ if is_expiry => SERVICE,
        "" => "Anonymous",
        user => user,
    };
    let sequencer = (!change.action.is_edit()).then(|| hex::encode_upper(outcome.time.to_bytes()));
    let mut object = json!({
        "key": encode_key(&change.key),
        "size": outcome.size,
        "eTag": outcome.etag,
        "versionId": outcome.version,
        "sequencer": sequencer,
    });
    if let Some(fields) = object.as_object_mut() {
        fields.retain(|_, value| !value.is_null());
    }
    let address = origin.address.map_or(SERVICE.to_owned(), |address| address.to_string());
    let owner = change.account.strip_prefix("AUTH_").unwrap_or(&change.account);
    let bucket = json!({
        "name": change.bucket,
        "ownerIdentity": { "principalId": owner },
        "arn": format!("arn:aws:s3:::{}", change.bucket),
    });
    json!({ "Records": [{
        "eventVersion": if is_expiry || change.action.is_edit() { "2.3" } else { "2.1" },
        "eventSource": "aws:s3",
        "awsRegion": region,
        "eventTime": iso_time(outcome.time),
        "eventName": outcome.event,
        "userIdentity": { "principalId": principal },
        "requestParameters": { "sourceIPAddress": address },
        "responseElements": { "x-amz-request-id": origin.request_id, "x-amz-id-2": origin.request_id },
        "s3": { "s3SchemaVersion": "1.0", "configurationId": entry.rule, "bucket": bucket, "object": object },
    }] })
}

pub(super) fn test_event(bucket: &str, request_id: &str, time: Timestamp) -> Value {
    json!({
        "Service": "Amazon S3",
        "Event": "s3:TestEvent",
        "Time": iso_time(time),
        "Bucket": bucket,
        "RequestId": request_id,
        "HostId": request_id,
    })
}
