//! The owner that is stored with each block. It leads the collector to the records that may name the block.

use kodiak_storage_api::{ObjectPath, PolicyIndex};

use crate::store::{PARTS, UPLOADS, transfer};

/// Begins the account of an owner whose record is in another policy than the block. That policy's index follows.
const OTHER_POLICY: &str = "\0policy-";
/// Follows the index if the owner is a part.
const OF_PART: &str = "-part";
/// Replaces [`HEIR`] in such an owner. Release 0.3.0 would look for the heir in the block's policy, find nothing, and delete
/// the block. It keeps a block whose owner it cannot parse.
const OTHER_HEIR: &str = "\0>";

/// Joins the path of a part and of the object that it is for, in the owner of its blocks.
const HEIR: &str = "\0\0";

/// The owner of the blocks of a part: its record's path, and the object that may take them over.
pub(in crate::store) fn owner(part: &ObjectPath, heir: &ObjectPath) -> ObjectPath {
    let object = format!("{}{HEIR}{heir}", part.object());
    ObjectPath::new(part.account(), part.container(), &object)
}

/// The record's path, and the object that may have taken its extents over; none if nobody knows.
pub(super) fn parse(owner: &ObjectPath) -> Option<(ObjectPath, ObjectPath)> {
    // Apart from those of parts, no other hidden account has objects with blocks.
    if !owner.account().starts_with('\0') || owner.account() == transfer::ACCOUNT {
        return Some((owner.clone(), owner.clone()));
    }
    let (part, heir) = owner.object().split_once(HEIR)?;
    let part = ObjectPath::new(owner.account(), owner.container(), part);
    Some((part, ObjectPath::parse(heir).ok()?))
}

/// The multipart upload that a part belongs to. `None` if the path is not that of a part.
pub(super) fn upload_of(part: &ObjectPath, object: &ObjectPath) -> Option<ObjectPath> {
    let account = part.account().strip_prefix(PARTS)?;
    let (id, _) = part.object().split_once('\0')?;
    let name = format!("{}\0{id}", object.object());
    Some(ObjectPath::new(&format!("{}{account}", UPLOADS), part.container(), &name))
}

/// What is stored with a block in the policy `blocks`, for an owner whose records are in the policy `record`.
pub(in crate::store) fn stored_owner(
    owner: &ObjectPath,
    record: PolicyIndex,
    blocks: PolicyIndex,
) -> ObjectPath {
    if record == blocks {
        return owner.clone();
    }
    // The account keeps the form `NUL KIND NUL NAME`, by which devices share their time fairly.
    let (account, object) = match owner.account().strip_prefix(PARTS) {
        Some(name) => (
            format!("{OTHER_POLICY}{}{OF_PART}\0{name}", record.0),
            owner.object().replacen(HEIR, OTHER_HEIR, 1),
        ),
        None => (format!("{OTHER_POLICY}{}\0{}", record.0, owner.account()), owner.object().to_owned()),
    };
    ObjectPath::new(&account, owner.container(), &object)
}

/// The inverse of [`stored_owner`]: the owner, and the policy of its records.
pub(super) fn read_owner(stored: ObjectPath, blocks: PolicyIndex) -> (ObjectPath, PolicyIndex) {
    let read = || {
        let (kind, name) = stored.account().strip_prefix(OTHER_POLICY)?.split_once('\0')?;
        let (index, account, object) = match kind.strip_suffix(OF_PART) {
            Some(index) => (index, format!("{PARTS}{name}"), stored.object().replacen(OTHER_HEIR, HEIR, 1)),
            None => (kind, name.to_owned(), stored.object().to_owned()),
        };
        Some((ObjectPath::new(&account, stored.container(), &object), PolicyIndex(index.parse().ok()?)))
    };
    read().unwrap_or((stored, blocks))
}

#[cfg(test)]
mod tests {
    use super::*;

    #[test]
    fn an_owner_names_the_part_and_the_object_it_is_for() {
        let part = ObjectPath::new("\0parts\0a", "b", "id\x0000007");
        let object = ObjectPath::new("a", "b", "key/with/slashes");
        assert_eq!(parse(&owner(&part, &object)), Some((part.clone(), object.clone())));
        assert_eq!(parse(&object), Some((object.clone(), object)));
        assert_eq!(parse(&part), None, "nobody knows which object a part alone is for");
    }

    #[test]
    fn an_owner_in_another_policy_is_one_that_earlier_releases_cannot_parse() {
        let object = ObjectPath::new("a", "b", ">key");
        let version = ObjectPath::new("a", "\0versions\0b", "\0>key\x00007");
        let part = owner(&ObjectPath::new("\0parts\0a", "b", "id\x0000007"), &object);
        let record = PolicyIndex(12);
        let blocks = PolicyIndex(1);

        for owner in [object, version, part] {
            let stored = stored_owner(&owner, record, blocks);
            assert_eq!(parse(&stored), None);
            assert_eq!(read_owner(stored, blocks), (owner.clone(), record));
            assert_eq!(read_owner(stored_owner(&owner, blocks, blocks), blocks), (owner, blocks));
        }
    }
}
