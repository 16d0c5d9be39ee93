//! Lists incomplete uploads, whose names are `KEY NUL ID`.

use kodiak_storage_api::{Entry, ListQuery, Page};

use crate::s3::S3Front;
use crate::store::StoreError;

impl S3Front {
    /// One page of uploads. A delimiter applies only to keys.
    pub(super) async fn upload_page(
        &self,
        account: &str,
        bucket: &str,
        mut query: ListQuery,
    ) -> Result<Page, StoreError> {
        let can_match_id =
            |text: &mut String| text.contains('\0') || text.bytes().all(|byte| byte.is_ascii_hexdigit());
        let Some(delimiter) = query.delimiter.take_if(can_match_id) else {
            return self.store.list_objects(account, bucket, query).await;
        };
        // The store would find this delimiter in upload ids too, so keys are grouped here.
        let (mut page, start) = (Page::default(), query.marker.clone().unwrap_or_default());
        loop {
            let rows = self.store.list_objects(account, bucket, query.clone()).await?;
            for row in rows.entries {
                let entry = match common_prefix(row.name(), &query.prefix, &delimiter) {
                    Some(prefix) => Entry::Prefix(prefix.to_owned()),
                    None => row.clone(),
                };
                let skip_group = if matches!(entry, Entry::Prefix(_)) { "\u{10ffff}" } else { "" };
                query.marker = Some(format!("{}{skip_group}", entry.name()).max(row.name().to_owned()));
                if entry.name() <= page.entries.last().map_or(start.as_str(), Entry::name) {
                    continue;
                }
                if page.entries.len() == query.limit {
                    page.truncated = true;
                    return Ok(page);
                }
                page.entries.push(entry);
            }
            if !rows.truncated {
                return Ok(page);
            }
        }
    }
}

/// The key through the first delimiter after the prefix.
fn common_prefix<'a>(name: &'a str, prefix: &str, delimiter: &str) -> Option<&'a str> {
    let (key, _) = name.split_once('\0')?;
    key.get(..prefix.len() + key.strip_prefix(prefix)?.find(delimiter)? + delimiter.len())
}
