//! The storage policies as clients see them.

use kodiak_ring::PolicyIndex;

/// Longest name of a policy: it is part of header names.
const MAX_NAME: usize = 64;
/// What S3 calls the default policy.
const STANDARD: &str = "standard";

/// Names of the storage policies, and which of them new containers may have.
#[derive(Clone, PartialEq, Eq, Debug)]
pub struct Policies {
    /// By [`PolicyIndex`].
    list: Vec<PolicyLabel>,
    default: PolicyIndex,
    /// The entries of `list` that are record rings. They only keep the indexes of later policies valid.
    hidden: Vec<PolicyIndex>,
}

/// A storage policy to its users.
#[derive(Clone, PartialEq, Eq, Debug)]
pub struct PolicyLabel {
    /// Its name.
    pub name: String,
    /// It keeps its objects and takes no new containers.
    pub deprecated: bool,
}

impl Policies {
    /// Policies by their index.
    pub fn new(list: Vec<PolicyLabel>, default: PolicyIndex) -> Policies {
        Policies { list, default, hidden: Vec::new() }
    }

    /// The same without the entries that are record rings.
    pub(crate) fn hiding(self, hidden: Vec<PolicyIndex>) -> Policies {
        Policies { hidden, ..self }
    }

    /// Each policy. Their indexes can have gaps.
    pub fn iter(&self) -> impl Iterator<Item = (PolicyIndex, &PolicyLabel)> {
        let all = self.list.iter().enumerate().map(|(index, label)| (PolicyIndex(index as u16), label));
        all.filter(|(index, _)| !self.hidden.contains(index))
    }

    /// How many there are.
    pub fn count(&self) -> usize {
        self.list.len() - self.hidden.len()
    }

    /// The policy of a name, in any case.
    pub fn find(&self, name: &str) -> Option<(PolicyIndex, &PolicyLabel)> {
        self.iter().find(|(_, label)| label.name.eq_ignore_ascii_case(name))
    }

    /// The name of a policy; empty if there is none.
    pub fn name(&self, index: PolicyIndex) -> &str {
        let label = self.list.get(usize::from(index.0)).filter(|_| !self.hidden.contains(&index));
        label.map_or("", |label| &label.name)
    }

    /// The policy of containers that name none.
    pub fn default_index(&self) -> PolicyIndex {
        self.default
    }
}

/// Checks a policy's name.
///
/// # Errors
/// With what a person is to read.
pub fn check_policy_name(name: &str) -> Result<(), String> {
    let letters = name.bytes().all(|byte| byte.is_ascii_alphanumeric() || byte == b'-');
    if name.is_empty() || name.len() > MAX_NAME || !letters {
        return Err(format!(
            "invalid policy name {name:?}: use 1 to {MAX_NAME} letters, digits and hyphens (it appears in header names)"
        ));
    }
    if name.eq_ignore_ascii_case(STANDARD) {
        return Err("STANDARD is reserved as the S3 name of the default policy: choose another name".into());
    }
    Ok(())
}
