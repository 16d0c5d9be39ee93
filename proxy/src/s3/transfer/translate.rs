//! Rewrites a source's settings so that they mean the same here.

use serde_json::Value;

use super::source::Source;
use crate::s3::error::S3Error;

/// MinIO accepts a rule with neither a filter nor a prefix, and applies it to every object.
pub(super) fn lifecycle(text: &str) -> String {
    let complete = |rule: &str| match rule.contains("<Filter") || rule.contains("<Prefix") {
        true => rule.to_owned(),
        false => rule.replace("</Rule>", "<Filter/></Rule>"),
    };
    text.split_inclusive("</Rule>").map(complete).collect()
}

/// Renames the bucket in the resources. A policy that needs no change keeps its text.
pub(super) fn policy(
    text: String,
    source: &Source,
    bucket: &str,
    warnings: &mut Vec<String>,
) -> Result<String, S3Error> {
    let Ok(Value::Object(original)) = serde_json::from_str(&text) else { return Ok(text) };
    let mut policy = original.clone();
    // MinIO's spelling.
    if let Some(id) = policy.remove("ID") {
        policy.insert("Id".into(), id);
    }
    let name =
        crate::s3::access::split_qualified(&source.bucket).map_or(source.bucket.as_str(), |(_, name)| name);
    let old = format!("arn:aws:s3:::{name}");
    let statements = policy.get_mut("Statement").map(items).unwrap_or_default();
    for (element, value) in statements.iter_mut().filter_map(Value::as_object_mut).flatten() {
        match element.as_str() {
            "Resource" | "NotResource" => items(value).iter_mut().for_each(|arn| rename(arn, &old, bucket)),
            "Principal" | "NotPrincipal" if !source.is_kodiak => check_principals(value, warnings)?,
            "Effect" if *value == "Deny" && !source.is_kodiak => {
                warnings.push(
                    "The policy's Deny statements will apply to signed requests too, including the owner's."
                        .into(),
                );
            }
            _ => {}
        }
    }
    Ok(if policy == original { text } else { Value::Object(policy).to_string() })
}

fn items(value: &mut Value) -> &mut [Value] {
    match value {
        Value::Array(items) => items,
        single => std::slice::from_mut(single),
    }
}

fn rename(arn: &mut Value, old: &str, bucket: &str) {
    let rest = arn.as_str().and_then(|arn| arn.strip_prefix(old));
    if let Some(rest) = rest.filter(|rest| rest.is_empty() || rest.starts_with(['/', '*'])) {
        *arn = format!("arn:aws:s3:::{bucket}{rest}").into();
    }
}

/// Only an account number cannot be mistaken for a local account. MinIO's user `bob` would be the project `bob` here.
fn check_principals(element: &mut Value, warnings: &mut Vec<String>) -> Result<(), S3Error> {
    for (kind, names) in element.as_object_mut().into_iter().flatten() {
        for name in items(names).iter().filter_map(Value::as_str).filter(|name| *name != "*") {
            let account = name.split(':').nth(4).unwrap_or(name);
            if kind == "AWS" && !(account.len() == 12 && account.bytes().all(|byte| byte.is_ascii_digit())) {
                return Err(S3Error::invalid_request(format!(
                    "The principal {name:?} could mean another user here."
                )));
            }
            warnings.push(format!(
                "The policy names {name:?}, a principal of the source. Replace it after the import."
            ));
        }
    }
    Ok(())
}
