//! Only a caller with the permissions that a job uses can start it.

use std::collections::BTreeSet;

use super::*;

/// A request after which the store acts by itself.
struct Job {
    method: Method,
    target: &'static str,
    body: &'static str,
    needs: &'static [&'static str],
    /// Actions that need no grant, but that a Deny forbids.
    uses: &'static [&'static str],
}

const fn put(target: &'static str, needs: &'static [&'static str], body: &'static str) -> Job {
    Job { method: Method::PUT, target, body, needs, uses: &[] }
}

const fn post(target: &'static str, needs: &'static [&'static str], body: &'static str) -> Job {
    Job { method: Method::POST, target, body, needs, uses: &[] }
}

/// Stands for a role that no policy can grant.
const OWNERSHIP: &str = "ownership";

const JOBS: [Job; 10] = [
    put(
        "/data?replication=",
        &["s3:PutReplicationConfiguration", "s3:GetObject", "s3:GetObjectVersion", "iam:PassRole"],
        "<ReplicationConfiguration><Role>arn:aws:iam:::role/far</Role><Rule><Status>Enabled</Status>\
         <Destination><Bucket>arn:aws:s3:::copy</Bucket></Destination></Rule></ReplicationConfiguration>",
    ),
    Job {
        method: Method::PUT,
        target: "/data?lifecycle=",
        body: "<LifecycleConfiguration><Rule><Status>Enabled</Status><Filter/>\
               <Expiration><Days>1</Days></Expiration></Rule></LifecycleConfiguration>",
        needs: &["s3:PutLifecycleConfiguration"],
        uses: &["s3:DeleteObject"],
    },
    Job {
        method: Method::PUT,
        target: "/data?lifecycle=",
        body: "<LifecycleConfiguration><Rule><Status>Enabled</Status><Filter/><NoncurrentVersionExpiration>\
               <NoncurrentDays>1</NoncurrentDays></NoncurrentVersionExpiration></Rule></LifecycleConfiguration>",
        needs: &["s3:PutLifecycleConfiguration"],
        uses: &["s3:DeleteObjectVersion"],
    },
    put(
        "/data?logging=",
        &["s3:PutBucketLogging", "s3:PutObject"],
        "<BucketLoggingStatus><LoggingEnabled><TargetBucket>data</TargetBucket>\
         <TargetPrefix>b/</TargetPrefix></LoggingEnabled></BucketLoggingStatus>",
    ),
    put(
        "/data?notification=",
        &["s3:PutBucketNotification"],
        "<NotificationConfiguration><QueueConfiguration><Queue>arn:aws:sqs:::hook</Queue>\
         <Event>s3:ObjectCreated:*</Event></QueueConfiguration></NotificationConfiguration>",
    ),
    post(
        "/?kodiak-rewind=",
        &["s3:ListBucketVersions", "s3:DeleteObject"],
        r#"{"bucket": "data", "prefix": "a/k", "to": "1970-01-01T00:00:00Z", "dry_run": true}"#,
    ),
    post("/?kodiak-move=start", &[OWNERSHIP], r#"{"bucket": "data", "to": "Policy-0"}"#),
    post("/?kodiak-transfer=confirm", &[OWNERSHIP], r#"{"bucket": "data", "allow_loss": []}"#),
    post("/?kodiak-transfer=refill", &[OWNERSHIP], r#"{"bucket": "data"}"#),
    post("/?kodiak-transfer=start", &[OWNERSHIP], r#"{"source": "data", "bucket": "copy"}"#),
];

impl World {
    async fn enable_versioning(&self) {
        let enabled = "<VersioningConfiguration><Status>Enabled</Status></VersioningConfiguration>";
        assert_eq!(
            self.cloud.s3(&Key::owner(), Method::PUT, "/data?versioning=", enabled).await.0,
            StatusCode::OK
        );
    }

    /// This store has no remote and no webhook, so a request that needs one fails after its authorization.
    async fn may_start(&self, caller: usize, job: &Job) -> bool {
        let (status, body) =
            self.cloud.s3(&self.issued[caller].key, job.method.clone(), job.target, job.body).await;
        if status.is_success() && !job.uses.is_empty() {
            // Repeating a stored lifecycle rule starts nothing.
            let (removed, _) = self.cloud.s3(&Key::owner(), Method::DELETE, job.target, "").await;
            assert_eq!(removed, StatusCode::NO_CONTENT);
        }
        status != StatusCode::FORBIDDEN && !body.contains("AccessDenied")
    }

    pub(super) async fn check_jobs(&self) {
        self.enable_versioning().await;
        for (caller, issued) in self.issued.iter().enumerate() {
            let Some(bound) = issued.at_most else { continue };
            for job in &JOBS {
                let exceeds = self.may_start(caller, job).await && !self.may_start(bound, job).await;
                assert!(!exceeds, "credentials {caller} exceed credentials {bound} at {}", job.target);
            }
        }
    }
}

#[tokio::test(start_paused = true)]
async fn a_job_starts_only_with_the_permissions_that_it_uses() {
    let actions: BTreeSet<&str> =
        JOBS.iter().flat_map(|job| job.needs.iter().chain(job.uses)).copied().collect();
    let actions: Vec<&str> = actions.into_iter().filter(|action| *action != OWNERSHIP).collect();
    let subset = |sizes: std::ops::RangeInclusive<usize>| prop::sample::subsequence(actions.clone(), sizes);
    let mut runner = TestRunner::deterministic();
    let mut started = BTreeSet::new();
    let mut world = World::new().await;
    world.enable_versioning().await;

    for _ in 0..60 {
        let (allowed, denied) =
            (subset(8..=actions.len()), subset(1..=2)).new_tree(&mut runner).unwrap().current();
        let policy = json!({"Statement": [
            {"Effect": "Allow", "Action": allowed, "Resource": "*"},
            {"Effect": "Deny", "Action": denied, "Resource": "*"},
        ]});
        world.run(OWNER, Step::Permit("User", "app", policy.clone())).await;
        world.run(OWNER, Step::Permit("Role", ROLES[0], policy.clone())).await;
        let session = world.issued.len();
        world.run(OWNER, Step::Narrow(Some(policy.clone()))).await;

        for (index, job) in JOBS.iter().enumerate() {
            let expected = job.needs.iter().all(|action| allowed.contains(action))
                && !job.needs.iter().chain(job.uses).any(|action| denied.contains(action));
            for caller in [world.user, world.roles[0], session] {
                assert_eq!(
                    world.may_start(caller, job).await,
                    expected,
                    "job {index}, caller {caller}: {policy}"
                );
            }
            started.extend(expected.then_some(index));
        }
    }
    assert_eq!(started.len(), JOBS.iter().filter(|job| job.needs != [OWNERSHIP]).count());
}

#[tokio::test(start_paused = true)]
async fn a_statement_about_buckets_grants_no_remote() {
    let [replication, ..] = &JOBS;
    let mut world = World::new().await;
    world.enable_versioning().await;

    for (mut statement, grants) in [
        // The first two are what 0.3.0 stored for MinIO's `s3:*`.
        (json!({"NotAction": ["s3:PutBucketAcl", "sts:*"], "NotResource": "arn:aws:s3:::secret/*"}), false),
        (json!({"NotAction": ["s3:PutBucketAcl", "sts:*"], "Resource": "arn:aws:s3:::*"}), false),
        (json!({"NotAction": "s3:DeleteBucket", "Resource": "*"}), false),
        (json!({"Action": "*", "NotResource": "arn:aws:s3:::secret/*"}), false),
        (json!({"Action": "*", "Resource": "arn:aws:s3:::*"}), false),
        (json!({"Action": "iam:PassRole", "NotResource": "arn:aws:iam:::role/far"}), false),
        (json!({"Action": "iam:PassRole", "NotResource": "arn:aws:iam:::role/other"}), true),
        (json!({"Action": "*", "Resource": "*"}), true),
    ] {
        statement["Effect"] = "Allow".into();
        let policy =
            json!({"Statement": [{"Effect": "Allow", "Action": "s3:*", "Resource": "*"}, statement]});
        world.run(OWNER, Step::Permit("User", "app", policy)).await;
        assert_eq!(world.may_start(world.user, replication).await, grants, "{statement}");
    }
}

#[tokio::test(start_paused = true)]
async fn a_deny_refuses_only_lifecycle_rules_that_are_not_yet_in_force() {
    let mut world = World::new().await;
    let policy = json!({"Statement": [
        {"Effect": "Allow", "Action": "s3:*", "Resource": "*"},
        {"Effect": "Deny", "Action": "s3:DeleteObject", "Resource": "arn:aws:s3:::data/a/*"},
    ]});
    world.run(OWNER, Step::Permit("User", "app", policy)).await;
    let rule = |status: &str, prefix: &str, days: u32| {
        format!(
            "<Rule><Status>{status}</Status><Filter><Prefix>{prefix}</Prefix></Filter>\
             <Expiration><Days>{days}</Days></Expiration></Rule>"
        )
    };
    let stored = rule("Enabled", "a/old", 30);

    for (caller, rules, expected) in [
        (OWNER, stored.clone(), StatusCode::OK),
        (world.user, stored.clone() + &rule("Enabled", "b/", 1), StatusCode::OK),
        (world.user, rule("Enabled", "a/old", 1), StatusCode::FORBIDDEN),
        (world.user, rule("Enabled", "a/", 30), StatusCode::FORBIDDEN),
        (world.user, rule("Disabled", "a/old", 30), StatusCode::OK),
        (world.user, stored, StatusCode::FORBIDDEN),
    ] {
        let body = format!("<LifecycleConfiguration>{rules}</LifecycleConfiguration>");
        let (status, _) =
            world.cloud.s3(&world.issued[caller].key, Method::PUT, "/data?lifecycle=", &body).await;
        assert_eq!(status, expected, "{rules}");
    }
}
