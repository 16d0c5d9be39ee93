//! The `Resource` and `NotResource` elements.

use super::Request;
use super::key::Key;
use super::parse::{Malformed, PolicyKind};
use super::pattern::{Pattern, Syntax};
use crate::store::is_user_account;

#[derive(Debug, Default)]
pub(super) struct Resources {
    /// These match `bucket` or `bucket/key`.
    paths: Vec<Pattern>,
    /// These match a whole ARN.
    roles: Vec<Pattern>,
    in_bucket_policy: bool,
}

impl Resources {
    pub(super) fn parse(arns: &[&str], kind: PolicyKind, variables: bool) -> Result<Resources, Malformed> {
        let mut resources =
            Resources { in_bucket_policy: kind == PolicyKind::Bucket, ..Resources::default() };
        for arn in arns {
            match kind {
                PolicyKind::Bucket => {
                    resources.paths.push(Pattern::parse(resource_path(arn)?, Syntax::Glob, variables)?)
                }
                _ => resources.add_of_any_service(arn, variables)?,
            }
        }
        Ok(resources)
    }

    /// The resources of services that Kodiak lacks are valid and match nothing.
    fn add_of_any_service(&mut self, arn: &str, variables: bool) -> Result<(), Malformed> {
        let invalid =
            || Malformed(format!("Resource {arn} must be \"*\" or an ARN such as arn:aws:s3:::BUCKET/KEY."));
        let mut parts: Vec<&str> = if arn == "*" { vec!["arn", "*"] } else { arn.splitn(6, ':').collect() };
        if arn.ends_with('*') {
            parts.resize(6, "*");
        }
        let ["arn", partition, service, region, account, path] = parts[..] else { return Err(invalid()) };
        let fits = |pattern: &str, text: &str| Pattern::glob(pattern).matches_fixed(text);
        if !fits(partition, "aws")
            || path.is_empty()
            || service.is_empty()
            || service.contains(char::is_uppercase)
        {
            return Err(invalid());
        }
        if fits(service, "s3") && fits(region, "") && fits(account, "") {
            self.paths.push(Pattern::parse(path, Syntax::Glob, variables)?);
        } else if service == "s3" && !path.starts_with("accesspoint/") {
            // A misplaced colon must not turn a Deny into a statement without effect.
            return Err(invalid());
        }
        if fits(service, "iam") {
            self.roles.push(Pattern::parse(arn, Syntax::Arn, variables)?);
        }
        Ok(())
    }

    /// `widens` says whether a match gives the caller more access.
    pub(super) fn include(&self, request: &Request<'_>, widens: bool) -> bool {
        let patterns = if request.action.is_on_role() { &self.roles } else { &self.paths };
        if self.in_bucket_policy || request.action.is_on_role() {
            return patterns.iter().any(|pattern| pattern.matches_resource(request));
        }
        // A bare name grants only the caller's own bucket, which is what it means in the caller's requests.
        let needs_account = widens && request.is_foreign() && !request.context.has_global_names();
        patterns.iter().any(|pattern| {
            let qualified = || format!("{}__{}", request.account, request.bucket);
            (needs_account || is_user_account(pattern.literal_start()))
                && pattern.matches_resource(&Request { bucket: &qualified(), ..*request })
                || !needs_account && pattern.matches_resource(request)
        })
    }

    pub(super) fn patterns(&self) -> impl Iterator<Item = &Pattern> {
        self.paths.iter().chain(&self.roles)
    }

    pub(super) fn variables(&self) -> impl Iterator<Item = &Key> {
        self.paths.iter().flat_map(Pattern::variables)
    }
}

/// The `bucket` or `bucket/key` part of an S3 ARN.
pub(super) fn resource_path(arn: &str) -> Result<&str, Malformed> {
    let path = arn.strip_prefix("arn:aws:s3:::").filter(|path| !path.is_empty());
    path.ok_or_else(|| {
        Malformed(format!("Policy has invalid resource: {arn} is not arn:aws:s3:::BUCKET[/KEY]."))
    })
}
