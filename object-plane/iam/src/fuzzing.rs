//! The fuzzer's way into the parsers of STS and IAM.

use std::borrow::Cow;

use kodiak_aws::Xml;
use kodiak_storage_api::Timestamp;
use kodiak_store::policy::{PolicyKind, minify};

use super::accounts::Account;
use super::api::{Operation, Request};
use super::records::{Records, account_of_key};
use super::session_request::SessionRequest;
use super::wire::{Params, compile};
use super::{Keys, Result, token};

pub fn run(data: &[u8]) {
    let (keys, text) = (Keys::derive(&[1; 32]), String::from_utf8_lossy(data));
    for kind in [PolicyKind::Identity, PolicyKind::Trust] {
        assert!(compile(&text, kind).is_err() || compile(&minify(&text), kind).is_ok());
    }
    assert!(keys.tokens.decrypt("key", &format!("{}{text}", token::PREFIX)).is_none());
    assert!(keys.imported.decrypt_secret("key", &text).is_none());
    let _ = (account_of_key(&text), Account::decode(Timestamp::ZERO, data));

    let mut records = Records { account: "AUTH_a".into(), ..Records::default() };
    for line in data.split(|byte| *byte == b'\n').take(20) {
        records = apply(&records, line, &keys).unwrap_or(records);
    }
    // What was accepted must be readable, with no broken reference.
    let stored = serde_json::to_vec(&records).unwrap_or_default();
    let is_whole = |account: Account| {
        account.records == records && records.entities.keys().all(|id| account.identity(id).is_ok())
    };
    assert!(Account::decode(Timestamp::ZERO, &stored).is_ok_and(is_whole));
}

fn apply(records: &Records, form: &[u8], keys: &Keys) -> Result<Records> {
    let params = &Params::parse(&[], form)?;
    let _ = SessionRequest::parse(params).map(|request| (request.role_account(), request.limit(records)));
    let Operation { kind, handler, .. } = Operation::named(params.action()?)?;
    let mut request = Request { kind, records: Cow::Borrowed(records), params, now: 0, keys, issuers: None };
    handler(&mut request, &mut Xml::fragment()).map(|()| request.records.into_owned())
}
