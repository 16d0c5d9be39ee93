//! Groups the entries that one action of a user has caused.
//!
//! A step that has not succeeded always keeps a row of its own, except where two services record the same failed
//! login. A client can choose its request ID, so an equal ID alone never makes an entry a step.

use kodiak_listener::audit::Entry;
use time::format_description::well_known::Rfc3339;
use time::{Duration, OffsetDateTime};

use super::sentence::{detail, has_succeeded, is_by_service, is_login, is_via_dashboard};

/// The longest pause between two calls that a program makes for one click.
const ONE_CLICK: Duration = Duration::seconds(2);
/// The longest pause between two calls of a login, a launch or a rewind.
const ONE_TASK: Duration = Duration::seconds(30);
/// The security group that a launch creates to open port 22.
const SSH_GROUP: &str = "kodiak-ssh";

/// One row. Its numbers are positions in the list of entries.
#[derive(PartialEq, Eq, Debug)]
pub struct Action {
    /// The entry whose sentence is shown.
    pub lead: usize,
    /// The lead and its steps, newest first.
    pub members: Vec<usize>,
}

/// Two entries, of which `step` may be a part of `parent`.
struct Pair<'a> {
    step: &'a Entry,
    parent: &'a Entry,
    /// How long after the parent the step has ended.
    delay: Duration,
    is_step_newer: bool,
}

impl Pair<'_> {
    fn is_step(&self) -> bool {
        if !has_succeeded(self.step) {
            return self.is_same_failed_login();
        }
        self.is_service_call()
            || self.is_image_data()
            || self.step.user == self.parent.user
                && self.step.address == self.parent.address
                && (self.is_login_step() || self.is_set_up() || self.is_repetition() || self.is_segments())
            || self.is_ssh_access()
    }

    fn follows_within(&self, limit: Duration) -> bool {
        self.is_step_newer && self.delay <= limit
    }

    fn precedes_within(&self, limit: Duration) -> bool {
        !self.is_step_newer && -self.delay <= limit
    }

    /// Whether the parent has created the resource with this ID.
    fn has_created(&self, id: &str) -> bool {
        !id.is_empty() && self.parent.status == 201 && detail(self.parent, "id") == id
    }

    /// Only the identity service's entry names the user, so it leads.
    fn is_same_failed_login(&self) -> bool {
        let Pair { step, parent, .. } = *self;
        let is_pair =
            is_login(step) && step.service == "dashboard" && is_login(parent) && is_via_dashboard(parent);
        is_pair
            && step.result == parent.result
            && step.address == parent.address
            && self.follows_within(ONE_CLICK)
    }

    /// The dashboard gets one token with the password, and another for the project.
    fn is_login_step(&self) -> bool {
        let is_token = is_login(self.step) && is_via_dashboard(self.step);
        is_token
            && is_login(self.parent)
            && self.parent.service == "dashboard"
            && self.precedes_within(ONE_TASK)
    }

    fn is_service_call(&self) -> bool {
        let Pair { step, parent, .. } = *self;
        if step.request_id.is_empty() || step.request_id != parent.request_id || is_by_service(parent) {
            return false;
        }

        // The compute service passes these on with the user's own token.
        let is_proxy =
            ["/v2.1/os-security-group", "/v2.1/images/"].iter().any(|it| step.resource.starts_with(it));
        let is_group_change = step.action == "update_port" && parent.action.ends_with("SecurityGroup");
        let is_relayed = step.user == parent.user && step.service != parent.service;
        is_by_service(step) || is_relayed && (is_proxy || is_group_change)
    }

    /// The first data of a new image.
    fn is_image_data(&self) -> bool {
        let path = self.step.resource.strip_prefix("/v2/images/").and_then(|path| path.split_once('/'));
        let Some((image, "file" | "stage" | "import")) = path else { return false };
        self.has_created(image) && (self.step.user == self.parent.user || is_by_service(self.step))
    }

    /// The subnet of the dashboard's new network, and the rules of a launch's new security group.
    fn is_set_up(&self) -> bool {
        let parent = match self.step.action.as_str() {
            "create_subnet" if is_via_dashboard(self.step) => detail(self.step, "id.network"),
            "create_security_group_rule" | "delete_security_group_rule"
                if detail(self.parent, "name") == SSH_GROUP =>
            {
                detail(self.step, "id.security_group")
            }
            _ => return false,
        };
        self.has_created(parent) && self.follows_within(ONE_CLICK)
    }

    /// A launch gives the port that it has just got a security group and a floating IP.
    fn is_ssh_access(&self) -> bool {
        let port = match self.step.action.as_str() {
            "update_port" if detail(self.step, "fields") == "security_groups" => detail(self.step, "id"),
            "create_floatingip" | "update_floatingip" => detail(self.step, "id.port"),
            _ => return false,
        };
        let is_same_project = self.step.account == self.parent.owner;
        is_by_service(self.parent)
            && is_same_project
            && self.has_created(port)
            && self.follows_within(ONE_TASK)
    }

    /// A logout revokes several tokens, a rewind has a request for each batch, and a long command records its start.
    fn is_repetition(&self) -> bool {
        let Pair { step, parent, .. } = *self;
        if step.action != parent.action || step.resource != parent.resource {
            return false;
        }
        match step.action.as_str() {
            "identity:revoke_token" => is_via_dashboard(step) && self.precedes_within(ONE_CLICK),
            "RewindBucket" => step.details == parent.details && self.precedes_within(ONE_TASK),
            _ => step.service == "cluster" && step.status == 202 && !self.is_step_newer,
        }
    }

    /// The dashboard changes a bucket together with the container that holds the parts of its large objects.
    fn is_segments(&self) -> bool {
        let Pair { step, parent, .. } = *self;
        let is_pair = step.resource.strip_suffix("_segments") == Some(parent.resource.as_str())
            && is_via_dashboard(step);
        is_pair && step.action == parent.action && has_succeeded(parent) && self.delay.abs() <= ONE_CLICK
    }
}

/// For each entry, the nearest one of which it is a step.
fn parents(entries: &[Entry]) -> Vec<Option<usize>> {
    let time = |entry: &Entry| OffsetDateTime::parse(&entry.time, &Rfc3339).ok();
    let times: Vec<_> = entries.iter().map(time).collect();

    let distance = |step: usize, parent: usize| {
        let delay = times[step]? - times[parent]?;
        let pair =
            Pair { step: &entries[step], parent: &entries[parent], delay, is_step_newer: step < parent };
        (step != parent && pair.is_step()).then_some((delay.abs(), parent))
    };
    let nearest = |step| (0..entries.len()).filter_map(|parent| distance(step, parent)).min();
    (0..entries.len()).map(|step| nearest(step).map(|(_, parent)| parent)).collect()
}

/// Puts every entry in exactly one action. Both lists have the newest first.
pub fn fold(entries: &[Entry]) -> Vec<Action> {
    let parents = parents(entries);
    let mut actions: Vec<Action> = Vec::new();
    for member in 0..entries.len() {
        let ancestors = std::iter::successors(Some(member), |entry| parents[*entry]);
        // Entries that are each other's steps have no root, and are shown apart.
        let lead = ancestors.take(entries.len()).find(|entry| parents[*entry].is_none()).unwrap_or(member);

        match actions.iter_mut().find(|action| action.lead == lead) {
            Some(action) => action.members.push(member),
            None => actions.push(Action { lead, members: vec![member] }),
        }
    }
    actions
}

/// How many entries make a page of about `rows` actions. Where possible, no action is split between two pages.
pub fn page_length(entries: &[Entry], rows: usize) -> usize {
    let actions = fold(entries);
    let longest = actions.get(rows).map_or(entries.len(), |action| action.members[0]);

    let splits = |action: &Action, length| {
        action.members[0] < length && action.members.iter().any(|member| *member >= length)
    };
    let is_clean = |length: &usize| !actions.iter().any(|action| splits(action, *length));
    (longest.div_ceil(2)..=longest).rev().find(is_clean).unwrap_or(longest)
}
