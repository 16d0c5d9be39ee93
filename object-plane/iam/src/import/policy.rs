//! Translates a MinIO policy into one that allows no more here.
//!
//! The syntax is the same, but MinIO checks some requests against other actions and resources than AWS does. Where a
//! statement has no equivalent, an `Allow` is dropped and a `Deny` is widened.

use std::collections::{BTreeMap, BTreeSet};

use kodiak_store::policy::{Action, Malformed, Policy, PolicyKind};
use serde::{Deserialize, Serialize};
use serde_json::{Value, json};

const ARN: &str = "arn:aws:s3:::";
const MAX_BYTES: usize = 64 << 10;
/// The condition keys that have the same values in both stores, in lowercase and without a tag's name.
const KEYS: &str = "aws:currenttime aws:epochtime aws:referer aws:securetransport aws:sourceip aws:useragent aws:username \
    s3:delimiter s3:existingobjecttag s3:max-keys s3:object-lock-legal-hold s3:object-lock-mode \
    s3:object-lock-remaining-retention-days s3:object-lock-retain-until-date s3:prefix s3:requestobjecttag \
    s3:requestobjecttagkeys s3:x-amz-server-side-encryption s3:x-amz-server-side-encryption-aws-kms-key-id \
    s3:x-amz-server-side-encryption-customer-algorithm s3:x-amz-storage-class";

/// What the report says about one entity.
#[derive(Default, Serialize)]
pub(super) struct Notes {
    #[serde(rename = "notes")]
    pub(super) remarks: Vec<String>,
    /// The kinds of request that MinIO may have allowed, and that the translated policy does not.
    newly_denied: BTreeSet<String>,
}

impl Notes {
    pub(super) fn push(&mut self, remark: String) {
        self.remarks.push(remark);
    }
}

#[derive(Deserialize)]
#[serde(rename_all = "PascalCase", deny_unknown_fields)]
struct Statement {
    #[serde(default)]
    sid: String,
    effect: Effect,
    #[serde(default)]
    action: BTreeSet<String>,
    #[serde(default)]
    not_action: BTreeSet<String>,
    #[serde(default)]
    resource: BTreeSet<String>,
    #[serde(default)]
    not_resource: BTreeSet<String>,
    #[serde(default)]
    condition: BTreeMap<String, BTreeMap<String, Value>>,
}

#[derive(PartialEq, Deserialize)]
enum Effect {
    Allow,
    Deny,
}

pub(super) fn document(statements: &[Value]) -> String {
    json!({"Version": "2012-10-17", "Statement": statements}).to_string()
}

fn compile(statements: &[Value]) -> Result<String, String> {
    let document = document(statements);
    if document.len() > MAX_BYTES {
        return Err(format!("the policy is larger than {} KiB", MAX_BYTES >> 10));
    }
    Policy::parse_as(&document, PolicyKind::Identity).map(|_| document).map_err(|Malformed(why)| why)
}

/// `None` if no statement is left. `notes` receives what was lost.
pub(super) fn translate(policy: &Value, notes: &mut Notes) -> Result<Option<String>, String> {
    let statements =
        Option::<Vec<Statement>>::deserialize(policy.get("Statement").ok_or("the policy has no Statement")?)
            .map_err(|error| format!("the policy is not as MinIO exports it: {error}"))?;
    let (mut translated, mut ids) = (Vec::new(), BTreeSet::new());
    let mut acl_reads = Vec::new();
    for (index, statement) in statements.iter().flatten().enumerate() {
        if statement.action.is_empty() && statement.not_action.is_empty() {
            return Err(format!("statement {} has no action", index + 1));
        }
        if let Some(mut new) = statement.translate(index + 1, notes) {
            notes.newly_denied.extend(statement.losses().map(str::to_owned));
            acl_reads.extend(statement.object_acl_reads(&new));
            if !statement.sid.is_empty() && ids.insert(&statement.sid) {
                new["Sid"] = json!(statement.sid);
            }
            translated.push(new);
        }
    }
    translated.extend(acl_reads);
    (!translated.is_empty()).then(|| compile(&translated)).transpose()
}

fn has_foreign_variable(text: &str) -> bool {
    text.replace("${aws:username}", "").contains("${")
}

/// Whether the pattern's bucket has a wildcard before its end.
fn has_inner_wildcard(arn: &str) -> bool {
    arn.split('/').next().unwrap_or(arn).trim_end_matches('*').contains(['*', '?'])
}

/// The actions that MinIO takes these names to mean.
fn named(names: &BTreeSet<String>) -> Vec<Action> {
    let mut actions: Vec<Action> = names.iter().flat_map(|name| Action::matching(name)).collect();
    if actions.contains(&Action::GetObjectVersion) {
        actions.push(Action::GetObject);
    }
    actions
}

impl Statement {
    fn allows(&self) -> bool {
        self.effect == Effect::Allow
    }

    fn translate(&self, number: usize, notes: &mut Notes) -> Option<Value> {
        let unknown = self.action.iter().filter(|name| Action::matching(name).next().is_none());
        let unknown: Vec<&str> = unknown.map(String::as_str).collect();
        if !unknown.is_empty() {
            notes.push(format!("statement {number}: dropped {}", unknown.join(", ")));
        }
        let mut note = |text: String| {
            notes.push(format!("statement {number}: {text}"));
            let verb = if self.allows() { "allowed" } else { "exempted" };
            notes.newly_denied.insert(format!("requests that statement {number} {verb}"));
        };
        let (included, excluded) = self.actions();
        if included.is_empty() {
            return None;
        }
        let mut new = json!({"Effect": if self.allows() { "Allow" } else { "Deny" }});
        let name = |action: &Action| format!("s3:{}", action.name());
        match included.len() <= excluded.len() {
            true => new["Action"] = included.iter().map(name).collect(),
            false => {
                new["NotAction"] = excluded.iter().map(name).chain(["sts:*".into(), "iam:*".into()]).collect()
            }
        }
        match self.resources(included.iter().any(|action| !action.is_on_object())) {
            Ok((element, arns)) => new[element] = json!(arns),
            Err(what) if self.allows() => {
                note(format!("dropped, because {what} has no equivalent"));
                return None;
            }
            Err(what) => {
                note(format!("now denies every resource, because {what} has no equivalent"));
                new["Resource"] = json!("*");
            }
        }
        for (operator, tests) in &self.condition {
            for (key, values) in tests {
                if is_equivalent(operator, key, values) {
                    new["Condition"][operator][key] = values.clone();
                } else if self.allows() {
                    note(format!("dropped, because {operator} on {key} has no equivalent"));
                    return None;
                } else {
                    note(format!("now denies regardless of {operator} on {key}, which has no equivalent"));
                }
            }
        }
        Some(new)
    }

    /// Tests whether MinIO applies the statement to an action.
    fn matcher(&self) -> impl Fn(Action) -> bool {
        let listed = named(&self.action);
        let excepted = named(&self.not_action);
        move |action| (self.action.is_empty() || listed.contains(&action)) && !excepted.contains(&action)
    }

    /// The kinds of request for which the translation is stricter than the statement was in MinIO.
    fn losses(&self) -> impl Iterator<Item = &'static str> {
        use Action::*;
        let has = self.matcher();
        let denies = !self.allows();
        // MinIO checks only the first action, and Kodiak also the second.
        let also_needs = |first, second| has(first) != denies && has(second) == denies;
        let version_tags = also_needs(GetObjectTagging, GetObjectVersionTagging)
            || also_needs(PutObjectTagging, PutObjectVersionTagging)
            || also_needs(DeleteObjectTagging, DeleteObjectVersionTagging);
        let version_attributes =
            !has(GetObjectVersion) && has(if denies { GetObject } else { GetObjectVersionAttributes });
        let by_tag =
            self.condition.values().flat_map(BTreeMap::keys).any(|key| key.contains("ExistingObjectTag"));
        let on_buckets = Action::matching("*").any(|action| !action.is_on_object() && has(action));
        let has_pattern = self.resource.iter().chain(&self.not_resource).any(|arn| has_inner_wildcard(arn));

        let kinds = [
            ("deleting versions", also_needs(DeleteObject, DeleteObjectVersion)),
            ("uploads with a legal hold", also_needs(PutObject, PutObjectLegalHold)),
            ("uploads with tags", denies && also_needs(PutObject, PutObjectTagging)),
            ("uploads with an ACL", denies && also_needs(PutObject, PutObjectAcl)),
            ("setting ACLs", !denies && has(PutBucketPolicy)),
            ("reading object ACLs", has(GetBucketPolicy) && (has_pattern || !self.not_resource.is_empty())),
            ("reading CORS rules", has(GetBucketPolicy) != has(GetBucketCORS)),
            ("attributes of versions", version_attributes),
            ("copies and attributes of tagged objects", by_tag && has(GetObject)),
            ("tags of versions", denies && version_tags),
            ("listing versions", denies && (has(ListBucket) || has(ListBucketVersions))),
            ("listing buckets", denies && has(ListAllMyBuckets)),
            ("requests on buckets that a wildcard names", on_buckets && has_pattern),
        ];
        kinds.into_iter().filter_map(|(kind, is_lost)| is_lost.then_some(kind))
    }

    /// MinIO decides the read of an object's ACL by `GetBucketPolicy` on its bucket. That takes a second statement.
    fn object_acl_reads(&self, translated: &Value) -> Option<Value> {
        if !self.matcher()(Action::GetBucketPolicy) {
            return None;
        }
        let contents = |arn: &str| if arn.ends_with('*') { arn.to_owned() } else { format!("{arn}/*") };
        let resources: Vec<String> = match translated["Resource"].as_array() {
            Some(arns) => {
                let buckets = arns.iter().filter_map(Value::as_str).filter(|arn| !arn.contains('/'));
                buckets.filter(|arn| !(self.allows() && has_inner_wildcard(arn))).map(contents).collect()
            }
            None if self.allows() => return None,
            None => vec!["*".into()],
        };

        let actions = ["s3:GetObjectAcl", "s3:GetObjectVersionAcl"];
        let mut statement = json!({"Effect": translated["Effect"], "Action": actions, "Resource": resources});
        if let Some(condition) = translated.get("Condition") {
            statement["Condition"] = condition.clone();
        }
        (!resources.is_empty()).then_some(statement)
    }

    /// Kodiak's S3 actions that the statement applies to, and the others.
    fn actions(&self) -> (Vec<Action>, Vec<Action>) {
        use Action::*;
        let has = self.matcher();
        Action::matching("*").partition(|&action| {
            let checked_as = match action {
                // MinIO lacks these, and they could publish data.
                PutObjectAcl
                | PutObjectVersionAcl
                | PutBucketAcl
                | PutBucketOwnershipControls
                | PutBucketPublicAccessBlock
                | PutBucketWebsite
                | DeleteBucketWebsite
                | PutBucketLogging => {
                    return !self.allows() && has(action);
                }
                // MinIO can accept DeleteObject alone, but a permanent deletion is not granted by implication.
                DeleteObjectVersion if self.allows() => return has(DeleteObject) && has(action),
                GetObjectVersionAttributes if self.allows() => return has(GetObjectVersion) && has(action),
                ListBucketVersions => return has(ListBucket) || has(action),
                DeleteObjectVersion => DeleteObject,
                GetObjectVersion => GetObject,
                GetObjectVersionTagging => GetObjectTagging,
                PutObjectVersionTagging => PutObjectTagging,
                DeleteObjectVersionTagging => DeleteObjectTagging,
                // See `object_acl_reads`.
                GetObjectAcl | GetObjectVersionAcl => return false,
                // MinIO's releases differ in which of the two they check.
                GetBucketCORS if self.allows() => return has(GetBucketPolicy) && has(action),
                GetBucketAcl
                | GetBucketCORS
                | GetBucketWebsite
                | GetBucketLogging
                | GetAccelerateConfiguration
                | GetBucketRequestPayment => GetBucketPolicy,
                same => same,
            };
            has(checked_as) || !self.allows() && has(action)
        })
    }

    /// MinIO matches a request on a bucket as `BUCKET/`, so `BUCKET/*` covers the bucket too.
    fn resources(&self, on_buckets: bool) -> Result<(&'static str, BTreeSet<String>), String> {
        let (element, arns, grants) = match (self.resource.is_empty(), self.not_resource.is_empty()) {
            (false, true) => ("Resource", &self.resource, self.allows()),
            (true, false) => ("NotResource", &self.not_resource, !self.allows()),
            _ => return Err("its combination of Resource and NotResource".into()),
        };
        let mut translated = BTreeSet::new();
        for arn in arns {
            let path = arn.strip_prefix(ARN).or((arn == "*").then_some("*"));
            let path = path.filter(|path| !has_foreign_variable(path)).ok_or(arn)?;
            // A pattern such as `*-logs` matches keys in MinIO, but no bucket.
            let is_exact = |bucket: &str| bucket.ends_with('*') || !bucket.contains(['*', '?']);
            match path.split_once('/') {
                None if on_buckets && grants && !is_exact(path) => return Err(arn.clone()),
                Some((bucket, key)) if on_buckets && key.trim_matches('*').is_empty() => {
                    // Without the slash, a wildcard could match more keys than before.
                    let fixed = if key.is_empty() { bucket } else { bucket.trim_end_matches('*') };
                    if !grants || !fixed.contains(['*', '?']) {
                        translated.insert(format!("{ARN}{bucket}"));
                    }
                }
                _ => {}
            }
            translated.insert(format!("{ARN}{path}"));
        }
        Ok((element, translated))
    }
}

fn is_equivalent(operator: &str, key: &str, values: &Value) -> bool {
    let name = key.split('/').next().unwrap_or(key);
    // The stores may disagree on other negations when the key is missing or has several values.
    let is_plain =
        !operator.contains("Not") || operator.starts_with("StringNot") || operator == "NotIpAddress";
    let alone =
        json!({"Effect": "Deny", "Action": "*", "Resource": "*", "Condition": {operator: {key: values}}});
    KEYS.split(' ').any(|known| known.eq_ignore_ascii_case(name))
        && is_plain
        && !has_foreign_variable(&values.to_string())
        && compile(&[alone]).is_ok()
}
