//! What the operator allows Kodiak to do with a remote's key.

use http::Method;
use kodiak_transfer::TransferError;
use percent_encoding::percent_decode_str;

use super::Result;

#[derive(Default)]
pub(super) struct Limits {
    pub(super) read_only: bool,
    /// `None` allows all.
    pub(super) buckets: Option<Vec<String>>,
}

impl Limits {
    /// Checks a request as it is about to be sent. `path` is percent-encoded.
    pub(super) fn check(&self, method: &Method, path: &str) -> Result<()> {
        if !method.is_safe() {
            self.check_writable()?;
        }
        let Some(buckets) = self.buckets.as_ref().filter(|_| path != "/") else { return Ok(()) };

        let path = percent_decode_str(path.strip_prefix('/').unwrap_or(path)).decode_utf8_lossy();
        let (bucket, key) = path.split_once('/').unwrap_or((&*path, ""));
        if !buckets.iter().any(|allowed| allowed == bucket) {
            return Err(TransferError::Rejected(format!(
                "the remote does not allow the bucket {bucket:?}: add it to the remote's `buckets` on every node"
            )));
        }
        if leaves_bucket(key) {
            return Err(TransferError::Rejected(
                "the key's \"..\" could lead out of the buckets that the remote allows: rename the object"
                    .into(),
            ));
        }
        Ok(())
    }

    pub(super) fn check_writable(&self) -> Result<()> {
        if self.read_only {
            return Err(TransferError::Rejected(
                "the remote has read_only = true: use another remote for replication".into(),
            ));
        }
        Ok(())
    }
}

/// Whether a gateway that normalizes paths would send a request for this key to another bucket.
fn leaves_bucket(key: &str) -> bool {
    let descend = |depth: usize, segment: &str| match segment {
        "" | "." => Some(depth),
        ".." => depth.checked_sub(1),
        _ => Some(depth + 1),
    };
    key.split('/').try_fold(0, descend).is_none()
}

#[cfg(test)]
mod tests {
    use super::*;

    #[test]
    fn only_the_exact_names_are_allowed() {
        let limits = Limits { read_only: false, buckets: Some(vec!["data".into()]) };
        for path in ["/data", "/data/key", "/data/a/../b", "/data/..a", "/data/%252E%252E/other"] {
            assert_eq!(limits.check(&Method::PUT, path), Ok(()), "{path}");
        }
        for path in
            ["/data2", "/Data", "/AUTH_t__data", "//data", "/data/../other/k", "/data/a/.//../../other"]
        {
            assert!(limits.check(&Method::GET, path).is_err(), "{path}");
        }
    }

    #[test]
    fn a_read_only_remote_takes_only_reads() {
        let limits = Limits { read_only: true, buckets: None };
        let methods = [Method::GET, Method::HEAD, Method::PUT, Method::POST, Method::DELETE];
        let allowed = methods.map(|method| limits.check(&method, "/data/key").is_ok());
        assert_eq!(allowed, [true, true, false, false, false]);
    }
}
