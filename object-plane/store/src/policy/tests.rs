use kodiak_auth::Principal;
use kodiak_storage_api::Timestamp;
use proptest::prelude::*;
use serde_json::{Value, json};

use super::pattern::{Pattern, Text};
use super::*;

/// 2024-01-01T00:00:00Z
const NOW: u64 = 1_704_067_200;

/// Serves headers and query parameters from one list.
#[derive(Default)]
struct Facts {
    values: Vec<(&'static str, &'static str)>,
    tags: Vec<(String, String)>,
}

impl Context for Facts {
    fn client(&self) -> Client {
        let mut extensions = http::Extensions::new();
        Client::default_to(&mut extensions, "::ffff:192.0.2.7".parse().unwrap());
        Client::of(&extensions)
    }

    fn now(&self) -> Timestamp {
        Timestamp::from_micros(NOW * 1_000_000, 0)
    }

    fn header(&self, name: &str) -> Option<&str> {
        self.values.iter().find(|(key, _)| *key == name).map(|(_, value)| *value)
    }

    fn query(&self, name: &str) -> Option<&str> {
        self.header(name)
    }

    fn request_tags(&self) -> &[(String, String)] {
        &self.tags
    }
}

fn user(name: &str, owner: bool) -> Principal {
    Principal { user: name.into(), owner, ..Principal::default() }
}

fn get<'a>(principal: Option<&'a Principal>, key: &'a str, context: &'a Facts) -> Request<'a> {
    Request {
        principal,
        caller: Caller::default(),
        action: Action::GetObject,
        account: "AUTH_a",
        bucket: "b",
        key: Some(key),
        context,
    }
}

/// A statement that lets everyone read, with some elements replaced. `null` removes one.
fn statement(changes: Value) -> Value {
    let mut statement = json!({"Effect": "Allow", "Principal": "*", "Action": "s3:GetObject", "Resource": "arn:aws:s3:::b/*"});
    let fields = statement.as_object_mut().unwrap();
    fields.extend(changes.as_object().unwrap().clone());
    fields.retain(|_, value| !value.is_null());
    statement
}

fn parse(statements: Value) -> Result<Policy, Malformed> {
    Policy::parse(&json!({"Version": "2012-10-17", "Statement": statements}).to_string(), Some("b"))
}

fn policy(changes: Value) -> Policy {
    parse(statement(changes)).unwrap()
}

#[test]
fn deny_overrides_allow_in_any_order() {
    let deny = statement(json!({"Effect": "Deny", "Resource": "arn:aws:s3:::b/secret/*"}));
    let facts = Facts::default();
    for statements in [json!([statement(json!({})), deny]), json!([deny, statement(json!({}))])] {
        let policy = parse(statements).unwrap();
        assert_eq!(policy.evaluate(&get(None, "secret/a", &facts)), Decision::Deny);
        assert_eq!(policy.evaluate(&get(None, "a", &facts)), Decision::Allow);
        let put = Request { action: Action::PutObject, ..get(None, "a", &facts) };
        assert_eq!(policy.evaluate(&put), Decision::Neither);
    }
}

#[test]
fn not_forms_invert_their_element() {
    let facts = Facts::default();
    let policy = policy(json!({
        "Action": null, "NotAction": "S3:put*", "Resource": null, "NotResource": "arn:aws:s3:::b/x?"
    }));
    assert_eq!(policy.evaluate(&get(None, "x", &facts)), Decision::Allow);
    assert_eq!(policy.evaluate(&get(None, "xé", &facts)), Decision::Neither);
    let put = Request { action: Action::PutObjectAcl, ..get(None, "x", &facts) };
    assert_eq!(policy.evaluate(&put), Decision::Neither);
}

#[test]
fn principals_match_users_and_accounts() {
    let facts = Facts::default();
    let (owner, plain, other) = (user("t:boss", true), user("t:app", false), user("u:boss", true));
    let applies = |changes: Value| {
        let policy = policy(changes);
        [Some(&owner), Some(&plain), Some(&other), None]
            .map(|principal| policy.evaluate(&get(principal, "k", &facts)) != Decision::Neither)
    };
    for id in ["arn:aws:iam::t:root", "t", "AUTH_t"] {
        assert_eq!(applies(json!({"Principal": {"AWS": id}})), [true, false, false, false]);
        assert_eq!(applies(json!({"Effect": "Deny", "Principal": {"AWS": id}})), [true, true, false, false]);
    }
    for app in [json!({"AWS": "arn:aws:iam::t:user/app"}), json!({"CanonicalUser": "t:app"})] {
        assert_eq!(applies(json!({"Principal": app})), [false, true, false, false]);
    }
    assert_eq!(applies(json!({"Principal": {"Service": "logging.s3.amazonaws.com"}})), [false; 4]);
    let except =
        |ids: Value| applies(json!({"Effect": "Deny", "Principal": null, "NotPrincipal": {"AWS": ids}}));
    assert_eq!(except(json!("arn:aws:iam::t:root")), [false, true, true, true]);
    assert_eq!(except(json!(["arn:aws:iam::t:root", "arn:aws:iam::t:user/app"])), [true, false, true, true]);
}

#[test]
fn variables_are_substituted_literally() {
    let facts = Facts::default();
    let allows = |resource: &str, principal: Option<&Principal>, key: &str| {
        let policy = policy(json!({"Resource": format!("arn:aws:s3:::b/{resource}")}));
        policy.evaluate(&get(principal, key, &facts)) == Decision::Allow
    };
    let (ada, star) = (user("t:ada", false), user("t:*", false));
    assert!(allows("${aws:username}/*", Some(&ada), "ada/x"));
    assert!(!allows("${aws:username}/*", Some(&ada), "adam/x"));
    assert!(!allows("${aws:username}/*", Some(&star), "ada/x"));
    assert!(!allows("${aws:username}/*", None, "/x"));
    assert!(allows("${aws:username, 'guest'}/*", None, "guest/x"));
    assert!(allows("${*}${$}", None, "*$") && !allows("${*}", None, "a"));
    let old = json!({"Statement": statement(json!({"Resource": "arn:aws:s3:::b/${aws:username}"}))});
    let old = Policy::parse(&old.to_string(), Some("b")).unwrap();
    assert_eq!(old.evaluate(&get(Some(&ada), "${aws:username}", &facts)), Decision::Allow);
}

#[test]
fn operators_compare_values() {
    let facts = Facts {
        values: vec![
            ("referer", "https://É.example/a"),
            ("max-keys", "10"),
            ("x-amz-copy-source", "b/%70ub/x"),
        ],
        tags: vec![("team".into(), "red".into()), ("cost".into(), "1".into())],
    };
    let ada = user("t:ada", false);
    let cases = [
        ("StringEquals", "AWS:REFERER", json!(["x", "https://É.example/a"]), true),
        ("StringEquals", "aws:Referer", json!("https://*"), false),
        ("StringNotEquals", "aws:Referer", json!(["x", "https://É.example/a"]), false),
        ("StringEqualsIgnoreCase", "aws:Referer", json!("HTTPS://é.example/A"), true),
        ("StringLike", "aws:Referer", json!("https://?.example/*"), true),
        ("StringLike", "s3:x-amz-copy-source", json!("/b/pub/*"), true),
        ("StringLike", "s3:x-amz-acl", json!("*"), false),
        ("StringNotLike", "s3:x-amz-acl", json!("*"), true),
        ("StringLikeIfExists", "s3:x-amz-acl", json!("x"), true),
        ("StringLikeIfExists", "aws:Referer", json!("x"), false),
        ("NumericLessThan", "s3:max-keys", json!(10), false),
        ("NumericLessThanEquals", "s3:max-keys", json!("10"), true),
        ("NumericNotEquals", "s3:max-keys", json!([9, 11]), true),
        ("DateGreaterThan", "aws:CurrentTime", json!("2023-12-31"), true),
        ("DateEquals", "aws:CurrentTime", json!("2024-01-01T01:00:00+01:00"), true),
        ("DateLessThan", "aws:EpochTime", json!(NOW), false),
        ("Bool", "aws:SecureTransport", json!(false), true),
        ("Bool", "aws:MultiFactorAuthPresent", json!("false"), false),
        ("BinaryEquals", "s3:RequestObjectTag/team", json!("cmVk"), true),
        ("IpAddress", "aws:SourceIp", json!(["2001:db8::/32", "192.0.2.0/24"]), true),
        ("NotIpAddress", "aws:SourceIp", json!("192.0.2.7"), false),
        ("ArnLike", "aws:PrincipalArn", json!("arn:aws:iam::*:user/a*"), true),
        ("ArnLike", "aws:PrincipalArn", json!("arn:*::t:*:*"), false),
        ("ArnNotEquals", "aws:PrincipalArn", json!("arn:aws:iam::t:user/ada"), false),
        ("Null", "s3:x-amz-acl", json!("true"), true),
        ("Null", "aws:Referer", json!(true), false),
        ("ForAllValues:StringEquals", "s3:RequestObjectTagKeys", json!(["team", "cost", "x"]), true),
        ("ForAllValues:StringEquals", "s3:RequestObjectTagKeys", json!("team"), false),
        ("ForAnyValue:StringEquals", "s3:RequestObjectTagKeys", json!("team"), true),
        ("ForAnyValue:StringNotEquals", "s3:RequestObjectTagKeys", json!("team"), true),
        ("ForAllValues:StringEquals", "aws:TagKeys", json!("team"), true),
        ("ForAnyValue:StringNotEquals", "aws:TagKeys", json!("team"), false),
    ];
    for (operator, key, values, holds) in cases {
        let policy = policy(json!({
            "Action": "s3:*", "Resource": "arn:aws:s3:::b", "Condition": {operator: {key: values}}
        }));
        let list = Request { action: Action::ListBucket, key: None, ..get(Some(&ada), "", &facts) };
        assert_eq!(policy.evaluate(&list) == Decision::Allow, holds, "{operator} {key} {values}");
    }
}

#[test]
fn invalid_statements_are_rejected() {
    let cases = [
        (json!({"Effect": "allow"}), "Invalid effect"),
        (json!({"Principal": null}), "Missing required field Principal"),
        (json!({"Principal": {"AWS": "arn:aws:iam::t:user/*"}}), "Invalid principal"),
        (json!({"Principal": {"AWS": []}}), "Invalid principal"),
        (json!({"Principal": null, "NotPrincipal": "*"}), "only with"),
        (json!({"NotAction": "s3:PutObject"}), "both"),
        (json!({"Action": "s3:GetObjects"}), "invalid action"),
        (json!({"Action": "iam:*"}), "invalid action"),
        (json!({"Action": ["s3:GetObject", "s3:ListBucket"]}), "does not apply"),
        (json!({"Resource": "arn:aws:s3:::other/*"}), "invalid resource"),
        (json!({"Resource": "*"}), "invalid resource"),
        (json!({"Resource": "arn:aws:s3:::b/${aws:nobody}"}), "variable"),
        (json!({"Conditions": {}}), "Unknown field"),
        (json!({"Condition": {"StringIs": {"aws:Referer": "x"}}}), "Invalid Condition type"),
        (json!({"Condition": {"NullIfExists": {"aws:Referer": "true"}}}), "Invalid Condition type"),
        (json!({"Condition": {"StringLike": {"aws:Referrer": "x"}}}), "invalid condition key"),
        (json!({"Condition": {"StringLike": {"s3:prefix": "x"}}}), "do not apply"),
        (json!({"Condition": {"IpAddress": {"aws:SourceIp": "10.0.0.0/33"}}}), "CIDR"),
        (json!({"Condition": {"DateLessThan": {"aws:CurrentTime": "soon"}}}), "not a date"),
        (json!({"Condition": {"NumericLessThan": {"s3:TlsVersion": 1.3}}}), "versions above"),
    ];
    for (changes, expected) in cases {
        let Malformed(why) = parse(statement(changes.clone())).unwrap_err();
        assert!(why.contains(expected), "{changes}: {why}");
    }
    let named = statement(json!({"Sid": "a"}));
    assert!(parse(json!([named, named])).is_err() && parse(json!([])).is_err());
    let twice = format!(r#"{{"Statement": {named}, "Statement": {named}}}"#);
    assert!(Policy::parse(&twice, None).unwrap_err().0.contains("duplicate key"));
    assert!(Policy::parse(&"[".repeat(MAX_BYTES), None).is_err());
}

#[test]
fn only_fixed_audiences_make_a_policy_non_public() {
    let cases = [
        (json!({}), true),
        (json!({"IpAddress": {"aws:SourceIp": "10.0.0.0/8"}}), false),
        (json!({"IpAddress": {"aws:SourceIp": ["10.0.0.0/8", "0.0.0.0/1"]}}), true),
        (json!({"NotIpAddress": {"aws:SourceIp": "10.0.0.0/8"}}), true),
        (json!({"StringEquals": {"aws:SourceVpc": "vpc-1"}}), false),
        (json!({"StringLike": {"aws:SourceVpc": "vpc-*"}}), true),
        (json!({"StringEqualsIfExists": {"aws:SourceVpc": "vpc-1"}}), true),
        (json!({"ForAllValues:StringEquals": {"aws:SourceVpc": "vpc-1"}}), true),
        (json!({"StringEquals": {"aws:userid": "anonymous"}}), true),
        (json!({"StringEquals": {"aws:Referer": "x"}}), true),
    ];
    for (condition, public) in cases {
        assert_eq!(policy(json!({"Condition": condition})).is_public(), public, "{condition}");
    }
    assert!(!policy(json!({"Effect": "Deny"})).is_public());
    assert!(!policy(json!({"Principal": {"AWS": "t"}})).is_public());
}

#[test]
fn facts_are_reported_for_the_actions_that_use_them() {
    let policy = policy(json!({"Resource": "arn:aws:s3:::b/${s3:ExistingObjectTag/a}"}));
    assert!(policy.uses(Fact::ExistingTags, Action::GetObject));
    assert!(!policy.uses(Fact::ExistingTags, Action::PutObject));
    assert!(!policy.uses(Fact::RequestTags, Action::GetObject));
}

#[test]
fn a_scope_confines_requests() {
    let scope = Scope { account: "AUTH_a".into(), bucket: "b".into(), prefix: "p/".into(), read_only: false };
    let (none, public) =
        (Facts::default(), Facts { values: vec![("x-amz-acl", "public-read")], tags: vec![] });
    let inside = get(None, "p/x", &none);
    let put = Request { action: Action::PutObject, ..inside };
    assert!(scope.allows(&inside) && scope.allows(&put));
    for outside in [
        get(None, "px", &none),
        Request { account: "AUTH_other", ..inside },
        Request { bucket: "b2", ..inside },
        Request { context: &public, ..put },
        Request { action: Action::PutObjectAcl, ..inside },
        Request { action: Action::ListBucket, key: None, ..inside },
    ] {
        assert!(!scope.allows(&outside), "{:?} {:?}", outside.action, outside.key);
    }
    assert!(!Scope { read_only: true, ..scope }.allows(&put));
}

#[test]
fn minifying_keeps_strings() {
    assert_eq!(minify("{ \"a \\\" \\\\\" :\r\n [ 1 ] }"), "{\"a \\\" \\\\\":[1]}");
}

#[test]
fn many_wildcards_do_not_take_exponential_time() {
    assert!(!Pattern::glob(&format!("{}b", "a*".repeat(500))).matches_fixed(&"a".repeat(1024)));
}

fn reference_match(glob: &[char], text: &[char]) -> bool {
    match glob {
        [] => text.is_empty(),
        ['*', rest @ ..] => (0..=text.len()).any(|skip| reference_match(rest, &text[skip..])),
        [first, rest @ ..] => {
            text.first().is_some_and(|c| *first == '?' || c == first) && reference_match(rest, &text[1..])
        }
    }
}

proptest! {
    #![proptest_config(ProptestConfig { rng_seed: proptest::test_runner::RngSeed::Fixed(1), cases: 4000, ..ProptestConfig::default() })]

    #[test]
    fn globs_match_like_the_reference(glob in "[aé*?]{0,6}", head in "[aé]{0,3}", tail in "[aé]{0,3}") {
        let text: Vec<char> = head.chars().chain(tail.chars()).collect();
        let expected = reference_match(&glob.chars().collect::<Vec<_>>(), &text);
        prop_assert_eq!(Pattern::glob(&glob).matches(Text([&head, "", &tail, ""]), None), expected);
    }
}
