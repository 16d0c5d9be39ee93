//! Writes the file that describes an account.

use std::collections::BTreeMap;

use http_body_util::BodyExt;
use kodiak_storage_api::Directory;
use serde_json::{Map, Value, json};

use super::settings::{QUOTAS, SETTINGS, Setting};
use super::{Result, documents, yaml};
use crate::access::{Acl, Grantee, Ownership, account_of, container_acl, decode_tags};
use crate::policy::Policy;
use crate::s3::access::grants::GROUPS;
use crate::s3::call::{Call, valid_bucket_name};
use crate::s3::error::S3Error;
use crate::s3::iam::declared::Snapshot;
use crate::s3::lifecycle::Lifecycle;
use crate::s3::storage_class::STANDARD;
use crate::s3::{S3Front, tags};
use crate::store::{BucketSetting, LockConfiguration, Period, Versioning, data_policy};

impl S3Front {
    pub(super) async fn export_file(&self, call: &Call, snapshot: &Snapshot) -> Result<String> {
        let mut omitted = Vec::new();
        let mut buckets = Map::new();
        for name in self.store.container_names(call.account()).await? {
            if !valid_bucket_name(&name) {
                omitted.push(format!("the container {name:?}, whose name is not valid in S3"));
                continue;
            }
            let call = self.bucket_call(call, &name).await?;
            let Some(record) = &call.record else { continue };
            let mut settings = Map::new();
            if self.class(data_policy(record)) != STANDARD {
                settings.insert("storage_class".into(), self.class(data_policy(record)).into());
            }
            for (field, setting) in SETTINGS {
                if setting == Setting::Acl && has_swift_grants(record) {
                    omitted.push(format!("the ACL of the bucket {name}, which only Swift can express"));
                } else if let Some(value) = self.export_setting(&call, setting).await? {
                    settings.insert(field.into(), value);
                }
            }
            buckets.insert(name, settings.into());
        }

        let mut sections = vec![("buckets", buckets)];
        sections.extend(snapshot.export(&mut omitted)?);
        let mut lines: Vec<String> = omitted.iter().map(|what| format!("# Left out: {what}.")).collect();
        sections.retain(|(_, entries)| !entries.is_empty());
        if !sections.is_empty() {
            let content =
                sections.iter().map(|(name, entries)| (*name, Value::from(entries.clone()))).collect();
            let notes = Box::pin(self.portability_notes(call, content)).await?;
            // A note can quote a name, which must not end the comment.
            lines.extend(notes.iter().map(|note| format!("# {}", note.replace(char::is_control, " "))));
        }
        lines.push(format!("revision: {}", snapshot.ledger().revision));
        for (name, entries) in sections {
            lines.extend(yaml::render(&json!({ name: entries })));
        }
        Ok(lines.join("\n") + "\nend: true")
    }

    /// A setting of the call's bucket, as the file declares it.
    pub(super) async fn export_setting(&self, call: &Call, setting: Setting) -> Result<Option<Value>> {
        let Some(bucket) = call.record.as_deref().filter(|bucket| setting.is_set(bucket)) else {
            return Ok(None);
        };
        let stored = |header: &str| bucket.header(header).unwrap_or("");
        let body = match setting {
            Setting::Versioning => return Ok(Some(json!(Versioning::of(bucket) == Versioning::Enabled))),
            Setting::ObjectLock => {
                return Ok(self.store.setting::<LockConfiguration>(bucket)?.map(|it| lock(*it)));
            }
            Setting::Quota => {
                let limit = |(field, header)| Some((field, stored(header).parse::<u64>().ok()?));
                return Ok(Some(QUOTAS.into_iter().filter_map(limit).collect()));
            }
            Setting::Tags => return Ok(Some(decode_tags(stored(tags::BUCKET)).into_iter().collect())),
            Setting::Acl => return Ok(Some(acl(bucket))),
            Setting::Ownership => return Ok(Some(stored(Ownership::HEADER).into())),
            Setting::Policy => {
                return serde_json::from_str(stored(Policy::HEADER)).map_err(|_| S3Error::internal());
            }
            Setting::Encryption => self.get_encryption(call).await?,
            Setting::PublicAccessBlock => self.get_public_access_block(call).await?,
            Setting::Lifecycle => self.get_lifecycle(call).await?,
            Setting::Cors => self.get_cors(call).await?,
            Setting::Website => self.get_website(call).await?,
            Setting::Notification => self.get_notification(call).await?,
            Setting::Logging => self.get_logging(call).await?,
            Setting::Replication => Box::pin(self.get_replication(call)).await?,
        };
        let xml = body.into_body().collect().await?.to_bytes();
        let mut document = documents::from_xml(&String::from_utf8_lossy(&xml))?;
        if setting == Setting::Lifecycle
            && let Some(minimum) =
                self.store.setting::<Lifecycle>(bucket)?.as_deref().and_then(Lifecycle::unusual_minimum)
        {
            document["TransitionDefaultMinimumObjectSize"] = minimum.into();
        }
        Ok(Some(document))
    }
}

fn lock(configuration: LockConfiguration) -> Value {
    let Some(default) = configuration.default else { return json!(true) };
    match default.period {
        Period::Days(days) => json!({"mode": default.mode.name(), "days": days}),
        Period::Years(years) => json!({"mode": default.mode.name(), "years": years}),
    }
}

/// Whether the container ACL is not what S3's view of it would store.
fn has_swift_grants(bucket: &Directory) -> bool {
    Acl::of_bucket(bucket).bucket_headers(true).changes().iter().any(|(name, value)| {
        [container_acl::READ, container_acl::WRITE].contains(&name.as_str())
            && bucket.header(name).is_some_and(|stored| stored != value)
    })
}

fn acl(bucket: &Directory) -> Value {
    let mut grants: BTreeMap<String, Vec<String>> = BTreeMap::new();
    for grant in Acl::of_bucket(bucket).grants {
        let grantee = match (GROUPS.into_iter().find(|(_, group)| *group == grant.grantee), &grant.grantee) {
            (Some((uri, _)), _) => format!("uri={uri}"),
            (None, Grantee::User(id)) => format!("id={id}"),
            (None, _) => format!("id={}", account_of(bucket)),
        };
        grants.entry(grant.permission.name().to_lowercase()).or_default().push(grantee);
    }
    grants.into_iter().map(|(permission, grantees)| (permission, grantees.join(", "))).collect()
}
