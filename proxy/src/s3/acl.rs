//! The `?acl` subresource of buckets and objects.

use http::{Response, StatusCode};
use kodiak_storage_api::ObjectRecord;

use super::S3Front;
use super::access::grants::{self, GROUPS, Owners};
use super::call::Call;
use super::error::{Answer, S3Error};
use super::object::versions::insert_version;
use super::response::user;
use super::xml::Xml;
use crate::access::{Acl, Grant, Grantee, OBJECT_ACL, OBJECT_OWNER, ObjectOwner};
use crate::http::{RequestBody, empty};
use crate::store::{BucketNames, EventAction, OpenObject, StoreError, Versioning, is_delete_marker, is_null};

const ROOT: &str = "AccessControlPolicy";

impl S3Front {
    pub(super) async fn get_bucket_acl(&self, call: &Call) -> Answer {
        let bucket = self.bucket_record(call).await?;
        document(&Acl::of_bucket(&bucket).effective(&bucket), Owners::of_bucket(call))
    }

    pub(super) async fn put_bucket_acl(&self, call: &Call, body: &mut RequestBody) -> Answer {
        let bucket = self.bucket_record(call).await?;
        let acl = self.receive_acl(call, body, Owners::of_bucket(call)).await?;
        grants::check_allowed(&bucket, &acl)?;
        let changes = self.bucket_acl_changes(call, &acl).await?;
        self.store.update_container(call.account(), call.bucket(), changes).await?;
        Ok(Response::builder().header("content-length", 0).body(empty())?)
    }

    /// The container headers that store a bucket ACL. A public ACL claims the bucket's name first.
    pub(super) async fn bucket_acl_changes(
        &self,
        call: &Call,
        acl: &Acl,
    ) -> Result<Vec<(String, String)>, S3Error> {
        // With global names, as on AWS, READ on a bucket allows listing only. A container ACL would open the objects.
        let headers = acl.bucket_headers(self.store.bucket_names() == BucketNames::PerAccount);
        if !headers.is_container_acl() {
            self.store.require_upgraded("this bucket ACL").await?;
        }
        if acl.is_public() {
            self.claim_name(call).await?;
        }
        Ok(headers.changes())
    }

    pub(super) async fn get_object_acl(&self, call: &Call) -> Answer {
        let bucket = self.bucket_record(call).await?;
        let object = self.acl_holder(call).await?;
        let record = object.record();
        let owners = Owners::of_object(call, ObjectOwner::of(&bucket, record));
        let mut response = document(&Acl::of_object(&bucket, record).effective(&bucket), owners)?;
        if Versioning::of(&bucket) != Versioning::Never {
            let id = object.version().filter(|_| !is_null(record)).map(|id| id.to_string());
            insert_version(&mut response, Some(id.as_deref().unwrap_or("null")));
        }
        Ok(response)
    }

    pub(super) async fn put_object_acl(&self, call: &Call, body: &mut RequestBody) -> Answer {
        let bucket = self.bucket_record(call).await?;
        let object = self.acl_holder(call).await?;
        let owners = Owners::of_object(call, ObjectOwner::of(&bucket, object.record()));
        let acl = self.receive_acl(call, body, owners).await?;
        let mut response = Response::builder().header("content-length", 0).body(empty())?;
        let Some(stored) = self.admit_object_acl(call, &bucket, &acl).await? else {
            return Ok(response);
        };
        let owner = object.record().header(OBJECT_OWNER).map(str::to_owned);
        let edit = move |record: &mut ObjectRecord| {
            // The grants refer to the owner, who changes if the object is replaced meanwhile.
            if record.header(OBJECT_OWNER) != owner.as_deref() {
                return Err(StoreError::Denied);
            }
            record.headers.retain(|(name, _)| name != OBJECT_ACL);
            record.headers.push((OBJECT_ACL.into(), stored.clone()));
            Ok(())
        };
        insert_version(&mut response, self.edit_as(call, EventAction::PutAcl, edit).await?.as_deref());
        Ok(response)
    }

    /// The version whose ACL the request names. A symlink has an ACL of its own.
    async fn acl_holder(&self, call: &Call) -> Result<OpenObject, S3Error> {
        match self.stored_version(call).await? {
            Some(object) if !is_delete_marker(object.record()) => {
                self.check_object(call, Some(object.record()))?;
                Ok(object)
            }
            // The error is that of a read, which tells of versions and delete markers.
            _ => Err(self.open(call).await.err().unwrap_or_else(S3Error::no_such_key)),
        }
    }

    async fn receive_acl(
        &self,
        call: &Call,
        body: &mut RequestBody,
        owners: Owners<'_>,
    ) -> Result<Acl, S3Error> {
        let text = self.receive_xml(call, body).await?;
        match (grants::requested(call, owners)?, text.is_empty()) {
            (Some(acl), true) => Ok(acl),
            (None, false) => grants::parse(&text, owners),
            (Some(_), false) => {
                let message = "Specify the ACL in a header or in the body, not both.";
                Err(S3Error::new(StatusCode::BAD_REQUEST, "UnexpectedContent", message))
            }
            (None, true) => {
                let message = "The x-amz-acl header is missing.";
                Err(S3Error::new(StatusCode::BAD_REQUEST, "MissingSecurityHeader", message))
            }
        }
    }
}

fn document(acl: &Acl, owners: Owners<'_>) -> Answer {
    let mut xml = Xml::root(ROOT);
    user(&mut xml, "Owner", owners.owner().user);
    xml.open("AccessControlList");
    for Grant { grantee, permission } in &acl.grants {
        let id = match grantee {
            Grantee::Owner => Some(owners.owner().user),
            Grantee::BucketOwner => Some(owners.bucket.user),
            Grantee::User(id) => Some(id.as_str()),
            Grantee::Everyone | Grantee::Authenticated | Grantee::LogDelivery => None,
        };
        let kind = if id.is_some() { "CanonicalUser" } else { "Group" };
        xml.open("Grant");
        let attributes =
            format!("xmlns:xsi=\"http://www.w3.org/2001/XMLSchema-instance\" xsi:type=\"{kind}\"");
        xml.open_with("Grantee", &attributes);
        if let Some(id) = id {
            xml.element("ID", id);
            xml.element("DisplayName", id);
        } else if let Some((uri, _)) = GROUPS.into_iter().find(|(_, group)| group == grantee) {
            xml.element("URI", uri);
        }
        xml.close("Grantee");
        xml.element("Permission", permission.name());
        xml.close("Grant");
    }
    xml.close("AccessControlList");
    xml.answer(ROOT)
}
