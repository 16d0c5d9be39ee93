//! No sequence of calls gives a session more than its role or its caller has, and removing either ends it.

mod jobs;

use http::{Method, Request, StatusCode};
use proptest::prelude::*;
use proptest::sample::{Index, select};
use proptest::strategy::ValueTree;
use proptest::test_runner::TestRunner;
use serde_json::{Value, json};

use super::{Cloud, Key, send};
use crate::policy::account_number;

const ROLES: [&str; 2] = ["first", "second"];
/// None of these changes what a later one finds.
const PROBES: [(Method, &str); 8] = [
    (Method::GET, "/data/a/k"),
    (Method::GET, "/data/b/k"),
    (Method::PUT, "/data/a/new"),
    (Method::PUT, "/data/b/new"),
    (Method::DELETE, "/data/a/absent"),
    (Method::GET, "/data?prefix=a"),
    (Method::GET, "/data?policy="),
    (Method::GET, "/"),
];
const OWNER: usize = 0;

#[derive(Clone, Debug)]
enum Step {
    Narrow(Option<Value>),
    SessionToken,
    Assume(usize, Option<Value>),
    /// The kind and name of an entity, and its new policy.
    Permit(&'static str, &'static str, Value),
    BucketPolicy(Value),
    RecreateRole(usize),
    ReplaceUserKey,
}

fn policy() -> impl Strategy<Value = Value> {
    let statement = (
        select(&["Allow", "Allow", "Allow", "Deny"][..]),
        select(&["Action", "Action", "NotAction"][..]),
        select(&["*", "s3:*", "s3:Get*", "s3:PutObject", "s3:List*", "sts:*", "iam:*"][..]),
        select(&["Resource", "Resource", "NotResource"][..]),
        select(
            &[
                "*",
                "*",
                "arn:aws:s3:::data*",
                "arn:aws:s3:::data/a/*",
                "arn:aws:s3:::data/${aws:PrincipalTag/team}/*",
            ][..],
        ),
        select(vec![
            json!({}),
            json!({}),
            json!({}),
            json!({"StringEquals": {"aws:PrincipalTag/team": "b"}}),
            json!({"Null": {"aws:TokenIssueTime": "false"}}),
            json!({"Null": {"aws:TokenIssueTime": "true"}}),
            json!({"StringLike": {"aws:userid": "*:narrowed"}}),
        ]),
    );
    let statement = statement.prop_map(|(effect, actions, action, resources, resource, condition)| {
        json!({"Effect": effect, actions: action, resources: resource, "Condition": condition})
    });
    prop::collection::vec(statement, 1..4).prop_map(|all| json!({"Version": "2012-10-17", "Statement": all}))
}

fn step() -> impl Strategy<Value = Step> {
    let entities = select(&[("User", "app"), ("Group", "staff"), ("Role", ROLES[0]), ("Role", ROLES[1])][..]);
    prop_oneof![
        6 => prop::option::of(policy()).prop_map(Step::Narrow),
        1 => Just(Step::SessionToken),
        6 => (0..ROLES.len(), prop::option::of(policy())).prop_map(|(role, policy)| Step::Assume(role, policy)),
        6 => (entities, policy()).prop_map(|((kind, name), policy)| Step::Permit(kind, name, policy)),
        2 => policy().prop_map(Step::BucketPolicy),
        1 => (0..ROLES.len()).prop_map(Step::RecreateRole),
        1 => Just(Step::ReplaceUserKey),
    ]
}

/// Credentials, which refer to earlier ones by position.
struct Issued {
    key: Key,
    /// The caller, or an unlimited session of the role.
    at_most: Option<usize>,
    ends_with: Vec<usize>,
    removed: bool,
}

#[derive(Debug, Default)]
struct Coverage {
    narrower: usize,
    ended: usize,
    chained: usize,
}

struct World {
    cloud: Cloud,
    issued: Vec<Issued>,
    user: usize,
    roles: [usize; 2],
}

fn role_arn(name: &str) -> String {
    format!("arn:aws:iam::{}:role/{name}", account_number("AUTH_t"))
}

impl World {
    async fn new() -> World {
        let cloud = Cloud::new().await;
        for (_, object) in &PROBES[..2] {
            assert_eq!(cloud.s3(&Key::owner(), Method::PUT, object, "x").await.0, StatusCode::OK);
        }
        cloud.as_owner("CreateUser", &[("UserName", "app")]).await;
        cloud.as_owner("CreateGroup", &[("GroupName", "staff")]).await;
        cloud.as_owner("AddUserToGroup", &[("UserName", "app"), ("GroupName", "staff")]).await;
        let (_, limited) = cloud
            .s3(&Key::owner(), Method::POST, "/?kodiak-keys=", r#"{"bucket":"data","prefix":"a"}"#)
            .await;
        let limited: Value = serde_json::from_str(&limited).unwrap();
        let [id, secret] =
            ["access_key", "secret_key"].map(|name| limited[name].as_str().unwrap().to_owned());
        let mut world = World { cloud, issued: Vec::new(), user: 0, roles: [0; 2] };
        world.add(Key::owner(), None, Vec::new());
        world.add(Key { id, secret, token: None }, Some(OWNER), Vec::new());
        world.create_key().await;
        for role in 0..ROLES.len() {
            world.create_role(role).await;
        }
        world
    }

    fn add(&mut self, key: Key, at_most: Option<usize>, ends_with: Vec<usize>) -> usize {
        self.issued.push(Issued { key, at_most, ends_with, removed: false });
        self.issued.len() - 1
    }

    async fn create_key(&mut self) {
        let created = self.cloud.as_owner("CreateAccessKey", &[("UserName", "app")]).await;
        self.user = self.add(Key::from_xml(&created).unwrap(), None, Vec::new());
    }

    async fn create_role(&mut self, role: usize) {
        let trust = json!({"Statement": {"Effect": "Allow", "Principal": {"AWS": (["*", "t"][role])}, "Action": "sts:AssumeRole"}});
        self.cloud
            .as_owner(
                "CreateRole",
                &[("RoleName", ROLES[role]), ("AssumeRolePolicyDocument", &trust.to_string())],
            )
            .await;
        let session = self
            .cloud
            .as_owner("AssumeRole", &[("RoleArn", &role_arn(ROLES[role])), ("RoleSessionName", "job")])
            .await;
        self.roles[role] = self.add(Key::from_xml(&session).unwrap(), None, Vec::new());
    }

    async fn ask(
        &mut self,
        caller: usize,
        at_most: usize,
        action: &str,
        parameters: &[(&str, &str)],
        policy: Option<Value>,
    ) {
        let policy = policy.map(|policy| policy.to_string());
        let parameters: Vec<_> =
            parameters.iter().copied().chain(policy.as_deref().map(|policy| ("Policy", policy))).collect();
        if let Some(key) =
            Key::from_xml(&self.cloud.call(&self.issued[caller].key, action, &parameters).await.1)
        {
            self.add(key, Some(at_most), vec![caller, at_most]);
        }
    }

    async fn run(&mut self, caller: usize, step: Step) {
        let tag = [("Tags.member.1.Key", "team"), ("Tags.member.1.Value", "b")];
        match step {
            Step::Narrow(policy) => {
                self.ask(
                    caller,
                    caller,
                    "AssumeRole",
                    &[("RoleSessionName", "narrowed"), tag[0], tag[1]],
                    policy,
                )
                .await
            }
            Step::SessionToken => self.ask(caller, caller, "GetSessionToken", &[], None).await,
            Step::Assume(role, policy) => {
                let parameters =
                    [("RoleArn", &*role_arn(ROLES[role])), ("RoleSessionName", "job"), tag[0], tag[1]];
                for parameters in [&parameters[..2], &parameters] {
                    self.ask(caller, self.roles[role], "AssumeRole", parameters, policy.clone()).await;
                }
            }
            Step::Permit(kind, name, policy) => {
                let action = format!("Put{kind}Policy");
                let parameters = [
                    (&*format!("{kind}Name"), name),
                    ("PolicyName", "p"),
                    ("PolicyDocument", &policy.to_string()),
                ];
                let (status, _) = self.cloud.call(&self.issued[caller].key, &action, &parameters).await;
                assert_eq!(status, if caller == OWNER { StatusCode::OK } else { StatusCode::FORBIDDEN });
                self.cloud.as_owner(&action, &parameters).await;
            }
            Step::BucketPolicy(mut policy) => {
                for statement in policy["Statement"].as_array_mut().unwrap() {
                    let (effect, condition) = (statement["Effect"].take(), statement["Condition"].take());
                    *statement = json!({"Effect": effect, "Principal": "*", "Action": "s3:*", "Resource": "arn:aws:s3:::data/b/*", "Condition": condition});
                }
                assert!(
                    self.cloud
                        .s3(&Key::owner(), Method::PUT, "/data?policy=", &policy.to_string())
                        .await
                        .0
                        .is_success()
                );
            }
            Step::RecreateRole(role) => {
                self.cloud
                    .call(
                        &Key::owner(),
                        "DeleteRolePolicy",
                        &[("RoleName", ROLES[role]), ("PolicyName", "p")],
                    )
                    .await;
                self.cloud.as_owner("DeleteRole", &[("RoleName", ROLES[role])]).await;
                self.issued[self.roles[role]].removed = true;
                self.create_role(role).await;
            }
            Step::ReplaceUserKey => {
                self.cloud
                    .as_owner(
                        "DeleteAccessKey",
                        &[("UserName", "app"), ("AccessKeyId", &self.issued[self.user].key.id)],
                    )
                    .await;
                self.issued[self.user].removed = true;
                self.create_key().await;
            }
        }
    }

    async fn check(&self, coverage: &mut Coverage) {
        let (mut allowed, mut ended) = (Vec::<u8>::new(), Vec::<bool>::new());
        for issued in &self.issued {
            let has_ended = issued.removed || issued.ends_with.iter().any(|earlier| ended[*earlier]);
            let mut probes = 0;
            for (bit, (method, target)) in PROBES.into_iter().enumerate() {
                let (status, body) = self.cloud.s3(&issued.key, method, target, "").await;
                assert_eq!(body.contains("InvalidAccessKeyId"), has_ended, "{body}");
                assert!(
                    has_ended
                        || status.is_success()
                        || body.contains("AccessDenied")
                        || body.contains("NoSuchBucketPolicy"),
                    "{body}"
                );
                probes |= u8::from(status != StatusCode::FORBIDDEN) << bit;
            }
            if let Some(bound) = issued.at_most {
                assert_eq!(
                    probes & !allowed[bound],
                    0,
                    "credentials {} exceed credentials {bound}",
                    allowed.len()
                );
                coverage.narrower +=
                    usize::from(issued.key.token.is_some() && probes != 0 && probes != allowed[bound]);
                coverage.ended += usize::from(has_ended);
                coverage.chained += usize::from(probes != 0 && !self.issued[bound].ends_with.is_empty());
            }
            allowed.push(probes);
            ended.push(has_ended);
        }
    }

    /// No credentials but the owner's reach Swift or create keys.
    async fn check_other_routes(&self) {
        for (index, Issued { key, .. }) in self.issued.iter().enumerate() {
            let (created, _) =
                self.cloud.s3(key, Method::POST, "/?kodiak-keys=", r#"{"bucket":"data"}"#).await;
            let login =
                Request::get("/auth/v1.0").header("x-auth-user", &key.id).header("x-auth-key", &key.secret);
            let (logged_in, _) = send(&*self.cloud.swift, login.body(Vec::new()).unwrap()).await;
            assert_eq!([created.is_success(), logged_in.is_success()], [index == OWNER; 2]);
            let read = Request::get("/v1/AUTH_t/data/a/k")
                .header("x-auth-token", key.token.as_ref().unwrap_or(&key.secret));
            assert_eq!(
                send(&*self.cloud.swift, read.body(Vec::new()).unwrap()).await.0,
                StatusCode::UNAUTHORIZED
            );
        }
    }
}

#[tokio::test(start_paused = true)]
async fn a_session_never_exceeds_or_outlives_its_role_or_caller() {
    let (mut runner, mut coverage) = (TestRunner::deterministic(), Coverage::default());
    let cases = if std::env::var_os("KODIAK_LONG_TESTS").is_some() { 300 } else { 20 };
    for case in 0..cases {
        let mut world = World::new().await;
        for _ in 0..20 {
            let (caller, step) = (any::<Index>(), step()).new_tree(&mut runner).unwrap().current();
            let caller = caller.index(world.issued.len());
            println!("case {case}: credentials {caller}: {step:?}");
            world.run(caller, step).await;
            world.check(&mut coverage).await;
        }
        world.check_other_routes().await;
        world.check_jobs().await;
    }
    assert!(coverage.narrower > 10 && coverage.ended > 10 && coverage.chained > 10, "{coverage:?}");
}
