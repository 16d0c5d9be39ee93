//! Projects that images are shared with.

use http::StatusCode;
use kodiak_service::clock::Timestamp;
use kodiak_service::db::{Record, Select};
use kodiak_service::{Error, Result};

use super::Images;
use super::images::load;
use crate::model::{Consent, Member};

/// Members of an image.
const MOST: i64 = 128;

impl Images {
    /// All members of an image.
    pub async fn members(&self, image: &str) -> Result<Vec<Member>> {
        let all = Select::<Member>::new().equal("image_id", image).order("created_at, id".into());
        Ok(all.all(&mut *self.db.read().await?).await?)
    }

    /// One of them.
    pub async fn member(&self, image: &str, project: &str) -> Result<Member> {
        let found = Member::get(&mut *self.db.read().await?, &Member::id(image, project)).await?;
        found.ok_or_else(|| Error::not_found("member", project))
    }

    /// Shares an image with a project, which has yet to say whether it wants it.
    pub async fn share(&self, image: &str, project: &str) -> Result<Member> {
        let now = Timestamp::now();
        let member = Member {
            id: Member::id(image, project),
            image_id: image.to_owned(),
            member_id: project.to_owned(),
            status: Consent::Pending,
            created_at: now,
            updated_at: now,
        };
        let shared = self.db.group(member, |member, db| {
            Box::pin(async move {
                load(db, &member.image_id).await?;
                let others = Select::<Member>::new().equal("image_id", &member.image_id);
                if others.limit(MOST).all(db).await?.len() as i64 == MOST {
                    let message = format!("An image can have at most {MOST} members.");
                    return Err(Error::OverQuota { status: StatusCode::PAYLOAD_TOO_LARGE, message });
                }
                member.insert(db).await?;
                Ok(member.clone())
            })
        });
        shared.await
    }

    /// What a project says to an image that is shared with it.
    pub async fn answer(&self, image: &str, project: &str, status: Consent) -> Result<Member> {
        let answered = self.db.group((Member::id(image, project), status), |(id, status), db| {
            Box::pin(async move {
                let member = Member::get(db, id).await?.ok_or_else(|| Error::not_found("member", id))?;
                let member = Member { status: *status, updated_at: Timestamp::now(), ..member };
                member.update(db).await?;
                Ok(member)
            })
        });
        answered.await
    }

    /// Shares it no longer.
    pub async fn unshare(&self, image: &str, project: &str) -> Result<()> {
        let taken = self.db.group(Member::id(image, project), |id, db| {
            Box::pin(async move { Ok(Member::delete(db, id).await?) })
        });
        if taken.await? { Ok(()) } else { Err(Error::not_found("member", project)) }
    }
}
