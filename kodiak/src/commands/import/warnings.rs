//! Shows a warning once, however many buckets it applies to.

use std::collections::BTreeMap;

use kodiak_node::text::printable;

#[derive(Default)]
pub(super) struct Warnings {
    buckets_by_text: BTreeMap<String, Vec<String>>,
}

impl Warnings {
    pub(super) fn add(&mut self, bucket: &str, texts: &[String]) {
        for text in texts {
            self.buckets_by_text.entry(text.clone()).or_default().push(bucket.to_owned());
        }
    }

    pub(super) fn lines(&self) -> impl Iterator<Item = String> {
        self.buckets_by_text
            .iter()
            .map(|(text, buckets)| printable(&format!("Warning: {}: {text}", buckets.join(", "))))
    }
}
