//! Lists incomplete uploads, whose names are `KEY NUL ID`.

use kodiak_storage_api::{ListQuery, Page};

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
        self.store.list_by_keys((account, bucket), query, &delimiter).await
    }
}
