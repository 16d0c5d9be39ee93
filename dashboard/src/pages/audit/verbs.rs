//! The sentences of the audit trail. A translation may reorder `{user}`, `{thing}`, `{other}` and `{third}`.

use crate::i18n::{Text, t};

#[derive(Clone, Copy, PartialEq, Eq, Debug)]
pub struct Verb {
    pub done: Text,
    /// For a request that failed, or whose result is unknown.
    pub tried: Text,
}

const fn verb(done: Text, tried: Text) -> Verb {
    Verb { done, tried }
}

// Any resource.
pub const CREATE: Verb = verb(t("{user} created {thing}"), t("{user} tried to create {thing}"));
pub const CHANGE: Verb = verb(t("{user} changed {thing}"), t("{user} tried to change {thing}"));
pub const RENAME: Verb =
    verb(t("{user} renamed {thing} to {other}"), t("{user} tried to rename {thing} to {other}"));
pub const DELETE: Verb = verb(t("{user} deleted {thing}"), t("{user} tried to delete {thing}"));
pub const CREATE_OF: Verb =
    verb(t("{user} created {thing} of {other}"), t("{user} tried to create {thing} of {other}"));
pub const CREATE_FOR: Verb =
    verb(t("{user} created {thing} for {other}"), t("{user} tried to create {thing} for {other}"));
pub const DELETE_OF: Verb =
    verb(t("{user} deleted {thing} of {other}"), t("{user} tried to delete {thing} of {other}"));
pub const CHANGE_PART: Verb =
    verb(t("{user} changed the {other} of {thing}"), t("{user} tried to change the {other} of {thing}"));
pub const REMOVE_PART: Verb =
    verb(t("{user} removed the {other} of {thing}"), t("{user} tried to remove the {other} of {thing}"));
pub const RESET_PART: Verb =
    verb(t("{user} reset the {other} of {thing}"), t("{user} tried to reset the {other} of {thing}"));
pub const READ_PART: Verb =
    verb(t("{user} read the {other} of {thing}"), t("{user} tried to read the {other} of {thing}"));
pub const CHANGE_SETTING: Verb =
    verb(t("{user} changed the {thing}"), t("{user} tried to change the {thing}"));
pub const READ_SETTING: Verb = verb(t("{user} read the {thing}"), t("{user} tried to read the {thing}"));
pub const ADD: Verb = verb(t("{user} added {thing}"), t("{user} tried to add {thing}"));
pub const REMOVE: Verb = verb(t("{user} removed {thing}"), t("{user} tried to remove {thing}"));
pub const ADD_TO: Verb =
    verb(t("{user} added {other} to {thing}"), t("{user} tried to add {other} to {thing}"));
pub const REMOVE_FROM: Verb =
    verb(t("{user} removed {other} from {thing}"), t("{user} tried to remove {other} from {thing}"));
pub const ATTACH: Verb =
    verb(t("{user} attached {other} to {thing}"), t("{user} tried to attach {other} to {thing}"));
pub const DETACH: Verb =
    verb(t("{user} detached {other} from {thing}"), t("{user} tried to detach {other} from {thing}"));
pub const IMPORT: Verb = verb(t("{user} imported {thing}"), t("{user} tried to import {thing}"));
pub const ENABLE: Verb = verb(t("{user} enabled {thing}"), t("{user} tried to enable {thing}"));
pub const DISABLE: Verb = verb(t("{user} disabled {thing}"), t("{user} tried to disable {thing}"));
pub const ACCEPT: Verb = verb(t("{user} accepted {thing}"), t("{user} tried to accept {thing}"));
pub const RESTORE: Verb = verb(t("{user} restored {thing}"), t("{user} tried to restore {thing}"));
pub const RESTORE_TO: Verb =
    verb(t("{user} restored {thing} to {other}"), t("{user} tried to restore {thing} to {other}"));
pub const ROLL_BACK: Verb = verb(t("{user} rolled back {thing}"), t("{user} tried to roll back {thing}"));
pub const RESIZE: Verb = verb(t("{user} resized {thing}"), t("{user} tried to resize {thing}"));
pub const MIGRATE: Verb = verb(t("{user} migrated {thing}"), t("{user} tried to migrate {thing}"));

// For an action that has no sentence of its own.
pub const RUN: Verb = verb(t("{user} ran {thing}"), t("{user} tried to run {thing}"));
pub const RUN_ON: Verb =
    verb(t("{user} ran {other} on {thing}"), t("{user} tried to run {other} on {thing}"));

// Logins and permissions.
pub const LOG_IN: Verb = verb(t("{user} logged in"), t("{user} tried to log in"));
pub const LOG_OUT: Verb = verb(t("{user} logged out"), t("{user} tried to log out"));
pub const SWITCH: Verb = verb(t("{user} switched to {thing}"), t("{user} tried to switch to {thing}"));
pub const REQUEST: Verb = verb(t("{user} obtained {thing}"), t("{user} tried to obtain {thing}"));
pub const AUTHORIZE: Verb = verb(t("{user} authorized {thing}"), t("{user} tried to authorize {thing}"));
pub const REVOKE: Verb = verb(t("{user} revoked {thing}"), t("{user} tried to revoke {thing}"));
pub const ROTATE: Verb = verb(t("{user} rotated {thing}"), t("{user} tried to rotate {thing}"));
pub const ASSUME: Verb = verb(t("{user} assumed {thing}"), t("{user} tried to assume {thing}"));
pub const GRANT: Verb = verb(
    t("{user} granted {other} on {thing} to {third}"),
    t("{user} tried to grant {other} on {thing} to {third}"),
);
pub const WITHDRAW: Verb = verb(
    t("{user} revoked {other} on {thing} from {third}"),
    t("{user} tried to revoke {other} on {thing} from {third}"),
);

// Servers, volumes and images.
pub const LAUNCH: Verb = verb(t("{user} launched {thing}"), t("{user} tried to launch {thing}"));
pub const START: Verb = verb(t("{user} started {thing}"), t("{user} tried to start {thing}"));
pub const STOP: Verb = verb(t("{user} stopped {thing}"), t("{user} tried to stop {thing}"));
pub const REBOOT: Verb = verb(t("{user} rebooted {thing}"), t("{user} tried to reboot {thing}"));
pub const PAUSE: Verb = verb(t("{user} paused {thing}"), t("{user} tried to pause {thing}"));
pub const SUSPEND: Verb = verb(t("{user} suspended {thing}"), t("{user} tried to suspend {thing}"));
pub const RESUME: Verb = verb(t("{user} resumed {thing}"), t("{user} tried to resume {thing}"));
pub const LOCK: Verb = verb(t("{user} locked {thing}"), t("{user} tried to lock {thing}"));
pub const UNLOCK: Verb = verb(t("{user} unlocked {thing}"), t("{user} tried to unlock {thing}"));
pub const SHELVE: Verb = verb(t("{user} shelved {thing}"), t("{user} tried to shelve {thing}"));
pub const UNSHELVE: Verb = verb(t("{user} unshelved {thing}"), t("{user} tried to unshelve {thing}"));
pub const RESCUE: Verb = verb(t("{user} rescued {thing}"), t("{user} tried to rescue {thing}"));
pub const UNRESCUE: Verb =
    verb(t("{user} ended the rescue mode of {thing}"), t("{user} tried to end the rescue mode of {thing}"));
pub const REBUILD: Verb = verb(t("{user} rebuilt {thing}"), t("{user} tried to rebuild {thing}"));
pub const EVACUATE: Verb = verb(t("{user} evacuated {thing}"), t("{user} tried to evacuate {thing}"));
pub const CONFIRM_RESIZE: Verb =
    verb(t("{user} confirmed the resize of {thing}"), t("{user} tried to confirm the resize of {thing}"));
pub const REVERT_RESIZE: Verb =
    verb(t("{user} reverted the resize of {thing}"), t("{user} tried to revert the resize of {thing}"));
pub const CANCEL_MIGRATION: Verb = verb(
    t("{user} cancelled the migration of {thing}"),
    t("{user} tried to cancel the migration of {thing}"),
);
pub const FINISH_MIGRATION: Verb = verb(
    t("{user} completed the migration of {thing}"),
    t("{user} tried to complete the migration of {thing}"),
);
pub const OPEN_CONSOLE: Verb =
    verb(t("{user} opened the console of {thing}"), t("{user} tried to open the console of {thing}"));
pub const CRASH: Verb =
    verb(t("{user} triggered a crash dump of {thing}"), t("{user} tried to trigger a crash dump of {thing}"));
pub const REPORT_EVENTS: Verb =
    verb(t("{user} reported events of servers"), t("{user} tried to report events of servers"));
pub const CHECK_PORTS: Verb = verb(
    t("{user} checked the ports for a new server"),
    t("{user} tried to check the ports for a new server"),
);
pub const UNMANAGE: Verb =
    verb(t("{user} stopped managing {thing}"), t("{user} tried to stop managing {thing}"));
pub const UPLOAD: Verb =
    verb(t("{user} uploaded the data of {thing}"), t("{user} tried to upload the data of {thing}"));
pub const CACHE: Verb = verb(t("{user} cached {thing}"), t("{user} tried to cache {thing}"));
pub const UNCACHE: Verb =
    verb(t("{user} removed {thing} from the cache"), t("{user} tried to remove {thing} from the cache"));
pub const CLEAR_CACHE: Verb =
    verb(t("{user} cleared the image cache"), t("{user} tried to clear the image cache"));
pub const CLEAN_UP: Verb = verb(
    t("{user} cleaned up interrupted volume operations"),
    t("{user} tried to clean up interrupted volume operations"),
);

// Buckets.
pub const BYPASS: Verb = verb(
    t("{user} deleted locked objects in {thing}"),
    t("{user} tried to delete locked objects in {thing}"),
);
pub const REWIND: Verb =
    verb(t("{user} rewound {thing} to {other}"), t("{user} tried to rewind {thing} to {other}"));
pub const MOVE: Verb =
    verb(t("{user} moved {thing} to {other}"), t("{user} tried to move {thing} to {other}"));
pub const START_IMPORT: Verb =
    verb(t("{user} started an import into {thing}"), t("{user} tried to start an import into {thing}"));
pub const SCAN_IMPORT: Verb = verb(
    t("{user} scanned the import source of {thing}"),
    t("{user} tried to scan the import source of {thing}"),
);
pub const FINISH_IMPORT: Verb =
    verb(t("{user} finished the import into {thing}"), t("{user} tried to finish the import into {thing}"));
pub const VERIFY_REPLICATION: Verb = verb(
    t("{user} verified the replication of {thing}"),
    t("{user} tried to verify the replication of {thing}"),
);
pub const CONFIRM_REPLICATION: Verb = verb(
    t("{user} confirmed the replication of {thing}"),
    t("{user} tried to confirm the replication of {thing}"),
);
pub const REFILL: Verb =
    verb(t("{user} refilled the replica of {thing}"), t("{user} tried to refill the replica of {thing}"));
pub const PROMOTE: Verb =
    verb(t("{user} promoted {thing} from a replica"), t("{user} tried to promote {thing} from a replica"));
pub const DEMOTE: Verb =
    verb(t("{user} made {thing} a replica"), t("{user} tried to make {thing} a replica"));

// The cluster and its keys.
pub const APPLY: Verb = verb(t("{user} applied {thing}"), t("{user} tried to apply {thing}"));
pub const PREVIEW: Verb = verb(t("{user} previewed {thing}"), t("{user} tried to preview {thing}"));
pub const DRAIN: Verb = verb(t("{user} drained {thing}"), t("{user} tried to drain {thing}"));
pub const START_MAINTENANCE: Verb = verb(
    t("{user} started the maintenance of {thing}"),
    t("{user} tried to start the maintenance of {thing}"),
);
pub const END_MAINTENANCE: Verb =
    verb(t("{user} ended the maintenance of {thing}"), t("{user} tried to end the maintenance of {thing}"));
pub const RESTART: Verb = verb(t("{user} restarted {thing}"), t("{user} tried to restart {thing}"));
pub const BEGIN_DRAIN: Verb =
    verb(t("{user} began to drain {thing}"), t("{user} tried to begin to drain {thing}"));
pub const REPLACE: Verb = verb(t("{user} replaced {thing}"), t("{user} tried to replace {thing}"));
pub const RETRY: Verb = verb(t("{user} retried {thing}"), t("{user} tried to retry {thing}"));
pub const REBALANCE: Verb =
    verb(t("{user} rebalanced the cluster"), t("{user} tried to rebalance the cluster"));
pub const RELOAD: Verb =
    verb(t("{user} reloaded the configuration"), t("{user} tried to reload the configuration"));
pub const CONFIRM_CLEANUP: Verb =
    verb(t("{user} confirmed a cleanup"), t("{user} tried to confirm a cleanup"));
pub const CONFIRM_CLOCK: Verb =
    verb(t("{user} confirmed the node's clock"), t("{user} tried to confirm the node's clock"));
pub const DECLARE_STOPPED: Verb =
    verb(t("{user} declared {thing} stopped"), t("{user} tried to declare {thing} stopped"));
pub const ROTATE_TOKEN_KEYS: Verb =
    verb(t("{user} rotated the token keys"), t("{user} tried to rotate the token keys"));
pub const REWRAP: Verb =
    verb(t("{user} rewrapped the master keys"), t("{user} tried to rewrap the master keys"));
pub const IMPORT_KEYS: Verb = verb(t("{user} imported master keys"), t("{user} tried to import master keys"));
pub const RETIRE_KEYS: Verb =
    verb(t("{user} retired old credential keys"), t("{user} tried to retire old credential keys"));
pub const IMPORT_USERS: Verb = verb(t("{user} imported IAM users"), t("{user} tried to import IAM users"));
pub const ENABLE_LAN: Verb =
    verb(t("{user} connected servers to the LAN"), t("{user} tried to connect servers to the LAN"));
pub const DISABLE_LAN: Verb =
    verb(t("{user} disconnected servers from the LAN"), t("{user} tried to disconnect servers from the LAN"));
pub const OMIT: Verb = verb(
    t("{user} omitted entries from the audit trail"),
    t("{user} tried to omit entries from the audit trail"),
);
