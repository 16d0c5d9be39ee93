//! Translates a MinIO policy into one that allows no more here.
//!
//! The syntax is the same, but MinIO checks some requests against other actions and resources than AWS does. Where a
//! statement has no equivalent, an `Allow` is dropped and a `Deny` is widened.

use std::collections::{BTreeMap, BTreeSet};

use serde::Deserialize;
use serde_json::{Value, json};

use crate::policy::{Action, Malformed, Policy, PolicyKind};

const ARN: &str = "arn:aws:s3:::";
const MAX_BYTES: usize = 64 << 10;
/// The condition keys that have the same values in both stores, in lowercase and without a tag's name.
const KEYS: &str = "aws:currenttime aws:epochtime aws:referer aws:securetransport aws:sourceip aws:useragent aws:username \
    s3:delimiter s3:existingobjecttag s3:max-keys s3:object-lock-legal-hold s3:object-lock-mode \
    s3:object-lock-remaining-retention-days s3:object-lock-retain-until-date s3:prefix s3:requestobjecttag \
    s3:requestobjecttagkeys s3:x-amz-server-side-encryption s3:x-amz-server-side-encryption-aws-kms-key-id \
    s3:x-amz-server-side-encryption-customer-algorithm s3:x-amz-storage-class";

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
pub(super) fn translate(policy: &Value, notes: &mut Vec<String>) -> Result<Option<String>, String> {
    let statements =
        Option::<Vec<Statement>>::deserialize(policy.get("Statement").ok_or("the policy has no Statement")?)
            .map_err(|error| format!("the policy is not as MinIO exports it: {error}"))?;
    let (mut translated, mut ids) = (Vec::new(), BTreeSet::new());
    for (index, statement) in statements.iter().flatten().enumerate() {
        if statement.action.is_empty() && statement.not_action.is_empty() {
            return Err(format!("statement {} has no action", index + 1));
        }
        let mut note = |text: String| notes.push(format!("statement {}: {text}", index + 1));
        if let Some(mut new) = statement.translate(&mut note) {
            if !statement.sid.is_empty() && ids.insert(&statement.sid) {
                new["Sid"] = json!(statement.sid);
            }
            translated.push(new);
        }
    }
    (!translated.is_empty()).then(|| compile(&translated)).transpose()
}

fn has_foreign_variable(text: &str) -> bool {
    text.replace("${aws:username}", "").contains("${")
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

    fn translate(&self, note: &mut impl FnMut(String)) -> Option<Value> {
        let unknown = self.action.iter().filter(|name| Action::matching(name).next().is_none());
        let unknown: Vec<&str> = unknown.map(String::as_str).collect();
        if !unknown.is_empty() {
            note(format!("dropped {}", unknown.join(", ")));
        }
        let (included, excluded) = self.actions();
        if included.is_empty() {
            return None;
        }
        let mut new = json!({"Effect": if self.allows() { "Allow" } else { "Deny" }});
        let name = |action: &Action| format!("s3:{}", action.name());
        match included.len() <= excluded.len() {
            true => new["Action"] = included.iter().map(name).collect(),
            false => new["NotAction"] = excluded.iter().map(name).chain(["sts:*".into()]).collect(),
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

    /// Kodiak's S3 actions that the statement applies to, and the others.
    fn actions(&self) -> (Vec<Action>, Vec<Action>) {
        use Action::*;
        let (listed, excepted) = (named(&self.action), named(&self.not_action));
        let has =
            |action| (self.action.is_empty() || listed.contains(&action)) && !excepted.contains(&action);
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
                ListBucketVersions => return has(ListBucket) || has(action),
                DeleteObjectVersion => DeleteObject,
                GetObjectVersion => GetObject,
                GetObjectVersionTagging => GetObjectTagging,
                PutObjectVersionTagging => PutObjectTagging,
                DeleteObjectVersionTagging => DeleteObjectTagging,
                GetBucketAcl | GetObjectAcl | GetObjectVersionAcl => GetBucketPolicy,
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
