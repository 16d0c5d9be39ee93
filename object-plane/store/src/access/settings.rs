//! The bucket settings that limit ACLs and policies.

use kodiak_storage_api::Directory;

/// S3's Object Ownership setting.
#[derive(Clone, Copy, Debug, PartialEq, Eq)]
#[non_exhaustive]
pub enum Ownership {
    ObjectWriter,
    BucketOwnerPreferred,
    /// ACLs are disabled, and the bucket's account owns every object.
    BucketOwnerEnforced,
}

impl Ownership {
    pub const HEADER: &str = "x-container-sysmeta-s3-ownership";

    pub fn parse(name: &str) -> Option<Ownership> {
        let all = [Ownership::ObjectWriter, Ownership::BucketOwnerPreferred, Ownership::BucketOwnerEnforced];
        all.into_iter().find(|ownership| ownership.name().eq_ignore_ascii_case(name))
    }

    pub fn name(self) -> &'static str {
        match self {
            Ownership::ObjectWriter => "ObjectWriter",
            Ownership::BucketOwnerPreferred => "BucketOwnerPreferred",
            Ownership::BucketOwnerEnforced => "BucketOwnerEnforced",
        }
    }

    /// `None` if the bucket has no ownership controls, which works like `ObjectWriter`.
    pub fn of(bucket: &Directory) -> Option<Ownership> {
        bucket.header(Ownership::HEADER).and_then(Ownership::parse)
    }

    pub fn disables_acls(bucket: &Directory) -> bool {
        Ownership::of(bucket) == Some(Ownership::BucketOwnerEnforced)
    }
}

/// S3's Block Public Access settings.
#[derive(Clone, Copy, Debug, Default, PartialEq, Eq)]
pub struct PublicAccessBlock {
    pub block_public_acls: bool,
    pub ignore_public_acls: bool,
    pub block_public_policy: bool,
    pub restrict_public_buckets: bool,
}

impl PublicAccessBlock {
    /// Holds one digit for each setting, in the order of the fields.
    pub const HEADER: &str = "x-container-sysmeta-s3-public-access-block";

    /// Every setting is off if the bucket has no configuration.
    pub fn of(bucket: &Directory) -> PublicAccessBlock {
        let digits = bucket.header(PublicAccessBlock::HEADER).unwrap_or("").as_bytes();
        let on = |index: usize| digits.get(index) == Some(&b'1');
        PublicAccessBlock {
            block_public_acls: on(0),
            ignore_public_acls: on(1),
            block_public_policy: on(2),
            restrict_public_buckets: on(3),
        }
    }

    /// Each setting with its name in the S3 API.
    pub fn settings(self) -> [(&'static str, bool); 4] {
        [
            ("BlockPublicAcls", self.block_public_acls),
            ("IgnorePublicAcls", self.ignore_public_acls),
            ("BlockPublicPolicy", self.block_public_policy),
            ("RestrictPublicBuckets", self.restrict_public_buckets),
        ]
    }

    pub fn encode(self) -> String {
        self.settings().into_iter().map(|(_, on)| if on { '1' } else { '0' }).collect()
    }
}
