//! Tests of sentences and folding. `tests/dashboard/test_audit.py` walks the OpenStack routes of a running cloud.

use std::path::Path;

use kodiak_listener::audit::Entry;
use serde_json::{Value, json};

use super::fold::{fold, page_length};
use super::sentence::{audit_sentence, phrase};
use crate::i18n::{LANGUAGE, Language};

/// A successful request of `ada`. `request` is `SERVICE ACTION RESOURCE`, and `fields` replace the defaults.
fn entry(request: &str, fields: Value) -> Entry {
    let words: Vec<&str> = request.splitn(3, ' ').collect();
    let mut entry = json!({
        "time": "2030-01-31T12:00:00.000Z", "service": words[0], "action": words[1], "resource": words[2],
        "user": "ada-id", "user_name": "ada", "result": "success", "status": 201, "request_id": "req-1",
    });
    entry.as_object_mut().unwrap().extend(fields.as_object().unwrap().clone());
    serde_json::from_value(entry).unwrap()
}

fn call(request: &str, details: Value) -> Entry {
    entry(request, json!({ "details": details }))
}

fn deletion(name: &str) -> Entry {
    call("compute servers:delete /v2.1/servers/1", json!({ "method": "DELETE", "name.servers": name }))
}

fn launch() -> Entry {
    call("compute servers:create /v2.1/servers", json!({ "method": "POST", "name": "web" }))
}

/// A call of the compute service, as release 0.3.0 records it.
fn port(result: &str) -> Entry {
    let details = json!({ "method": "POST", "id": "p" });
    let fields = json!({ "user": "kodiak", "user_name": "kodiak", "result": result, "details": details });
    entry("network create_port /v2.0/ports", fields)
}

fn rows(entries: &[Entry]) -> Vec<String> {
    fold(entries).iter().map(|action| audit_sentence(&entries[action.lead])).collect()
}

#[test]
fn entries_of_an_earlier_release_use_ids_where_they_have_no_names() {
    for (request, details, sentence) in [
        ("compute delete /v2.1/servers/1", json!({ "method": "DELETE" }), "ada deleted server 1"),
        ("compute create /v2.1/servers", json!({ "method": "POST" }), "ada launched a server"),
        ("compute os-stop /v2.1/servers/1/action", json!({ "method": "POST" }), "ada stopped server 1"),
        ("compute delete /v2.1/os-keypairs/a%20b", json!({ "method": "DELETE" }), "ada deleted key pair a b"),
        (
            "volume update /v3/volumes/1",
            json!({ "method": "PUT", "id": "1", "name": "db" }),
            "ada changed volume db",
        ),
        ("swift PutContainer photos", json!({}), "ada created bucket photos"),
        ("s3 DeleteBucketPolicy photos", json!({}), "ada removed the policy of bucket photos"),
        ("cluster RemoveNode n2 force=true", json!({}), "ada removed node n2"),
    ] {
        assert_eq!(audit_sentence(&call(request, details)), sentence);
    }
}

#[test]
fn an_unknown_action_is_still_a_sentence() {
    assert_eq!(audit_sentence(&call("s3 ShredBucket photos", json!({}))), "ada ran ShredBucket on photos");

    let action = call("compute melt /v2.1/servers/1/action", json!({ "method": "POST", "name": "web" }));
    assert_eq!(audit_sentence(&action), "ada ran melt on web");
}

#[test]
fn korean_has_its_own_word_order_and_a_name_is_never_a_placeholder() {
    let entry = deletion("{user}");

    assert_eq!(audit_sentence(&entry), "ada deleted server {user}");
    let korean = LANGUAGE.sync_scope(Language::Korean, || audit_sentence(&entry));
    assert_eq!(korean, "ada 님이 서버 {user}을(를) 삭제했습니다");
}

#[test]
fn translations_keep_their_placeholders() {
    let korean: Value = serde_json::from_str(include_str!("../../../locales/ko.json")).unwrap();
    for (english, korean) in korean.as_object().unwrap() {
        for name in ["{user}", "{thing}", "{other}", "{third}", "{kind}", "{name}"] {
            assert_eq!(english.contains(name), korean.as_str().unwrap().contains(name), "{english}");
        }
    }
}

fn source(path: &str) -> String {
    std::fs::read_to_string(Path::new(env!("CARGO_MANIFEST_DIR")).join("..").join(path)).unwrap()
}

/// The text from `start` to the next `end`.
fn section(path: &str, start: &str, end: &str) -> String {
    source(path).split_once(start).expect(path).1.split_once(end).expect(path).0.to_owned()
}

fn literals(code: &str) -> impl Iterator<Item = &str> {
    code.split('"').skip(1).step_by(2)
}

/// The names such as `"DrainNode"` on the lines of a file.
fn operations_in(path: &str) -> Vec<String> {
    let is_name = |text: &&str| {
        let is_camel_case = text.starts_with(char::is_uppercase) && text.contains(char::is_lowercase);
        is_camel_case && text.chars().all(char::is_alphabetic)
    };
    let source = source(path);
    let code = source.split("#[cfg(test)]").next().unwrap();
    let found: Vec<String> = code.lines().flat_map(literals).filter(is_name).map(Into::into).collect();

    assert!(!found.is_empty(), "{path} names no operation");
    found
}

fn assert_sentences(service: &str, resource: &str, actions: Vec<String>) {
    let lacks_sentence = |action: &&String| {
        phrase(&call(&format!("{service} {action} {resource}"), json!({ "method": "POST" }))).is_none()
    };
    assert!(actions.len() > 10, "{actions:?}");
    assert_eq!(actions.iter().filter(lacks_sentence).collect::<Vec<_>>(), [""; 0], "these have no sentence");
}

#[test]
fn every_audited_s3_operation_has_a_sentence() {
    let all = section("proxy/src/s3/operation.rs", "enum Operation {", "}");
    let unaudited = section("proxy/src/s3/audit.rs", "match operation {", "=>");
    let is_audited = |name: &&str| {
        let is_read = ["Get", "Head", "List"].iter().any(|verb| name.starts_with(verb));
        !is_read && !unaudited.split_whitespace().any(|word| word == *name)
    };
    let names = all.lines().map(str::trim).filter(|line| !line.starts_with("//"));

    let audited = names.filter_map(|line| line.strip_suffix(',')).filter(is_audited);
    assert_sentences("s3", "photos", audited.map(Into::into).collect());
}

#[test]
fn every_iam_action_that_writes_has_a_sentence() {
    let requests = source("tests/interface/actions-iam.txt");
    let released =
        requests.lines().filter(|line| !line.starts_with('#')).filter_map(|it| it.split(' ').nth(1));
    let table = section("object-plane/iam/src/api/mod.rs", "const ACTIONS", "\n];");
    let served = table.lines().filter_map(|line| line.strip_prefix("    (\"")?.split('"').next());

    // A name with `*` stands for several kinds, and the released requests have each of them.
    let actions = released.chain(served.filter(|name| !name.contains('*')));
    let writes = actions.filter(|name| !name.starts_with("Get") && !name.starts_with("List"));
    assert_sentences("iam", "robot", writes.map(Into::into).collect());
}

#[test]
fn every_command_has_a_sentence() {
    let files = [
        "cluster/src/membership/audit.rs",
        "kodiak/src/commands/identity.rs",
        "node/src/audit.rs",
        "node/src/command/admin_keys.rs",
        "node/src/command/bucket.rs",
        "node/src/command/host.rs",
        "node/src/command/identity.rs",
        "node/src/command/maintenance.rs",
        "node/src/command/queue.rs",
        "node/src/command/user.rs",
        "node/src/local_server.rs",
        "proxy/src/s3/admin_api.rs",
        "proxy/src/s3/audit.rs",
    ];
    let transfers = section("proxy/src/s3/transfer/admin.rs", "const CHANGES", "\n];");
    let transfers = literals(&transfers).skip(1).step_by(2).map(Into::into);

    assert_sentences("cluster", "n1", files.into_iter().flat_map(operations_in).chain(transfers).collect());
}

#[test]
fn every_action_on_a_server_or_volume_has_a_sentence() {
    let tables = [
        section("compute/src/api/servers/actions.rs", "const RULES", "\n];"),
        section("volume/src/api/actions.rs", "const ACTIONS", "\n];"),
        section("volume/src/api/snapshots.rs", "const ACTIONS", "\n];"),
        section("volume/src/api/backups.rs", "const ACTIONS", "\n];"),
    ];
    let lines = tables.iter().flat_map(|table| table.lines());

    let actions = lines.filter_map(|line| line.strip_prefix("    (\"")?.split('"').next());
    assert_sentences("compute", "/v2.1/servers/1/action", actions.map(Into::into).collect());
}

#[test]
fn a_step_folds_only_if_it_has_succeeded() {
    assert_eq!(rows(&[port("success"), launch()]), ["ada launched server web"]);
    assert_eq!(rows(&[port("success")]), ["kodiak created port p"]);

    for result in ["denied", "failure", "unknown"] {
        assert_eq!(
            rows(&[port(result), launch()]),
            ["kodiak tried to create port p", "ada launched server web"]
        );
    }
}

#[test]
fn a_reused_request_id_hides_nothing() {
    let volume = call("volume delete /v3/volumes/1", json!({ "method": "DELETE" }));

    let expected = ["ada deleted volume 1", "ada deleted server db", "ada launched server web"];
    assert_eq!(rows(&[volume, deletion("db"), launch()]), expected);
}

#[test]
fn each_login_is_one_row() {
    let token = |result| {
        entry(
            "identity Login /v3/auth/tokens",
            json!({ "result": result, "details": { "via": "dashboard" } }),
        )
    };
    let admitted = entry("dashboard Login /login", json!({}));
    let refused = entry("dashboard Login /login", json!({ "result": "denied", "user": "", "user_name": "" }));

    let entries = [admitted, token("success"), token("success"), refused, token("denied"), token("denied")];
    assert_eq!(rows(&entries), ["ada logged in", "ada tried to log in", "ada tried to log in"]);
}

#[test]
fn a_page_ends_between_actions() {
    let mut other = deletion("db");
    other.request_id = "req-2".into();
    let entries = [other.clone(), other.clone(), port("success"), other, launch()];

    assert_eq!(page_length(&entries, 3), 2);
    assert_eq!(page_length(&entries, 4), 5);
    assert_eq!(page_length(&[], 4), 0);
}
