//! The sentences of OpenStack's routes and actions.

use Slot::{Any, Detail, New, NewSubject, Old, Subject, Word};

use super::verbs::*;
use crate::i18n::{Text, t};

/// What fills a placeholder of a verb. Collections are those of [`super::nouns`].
#[derive(Clone, Copy)]
pub enum Slot {
    /// The first resource in the path.
    Subject,
    /// The resource that is added to the first collection in the path.
    NewSubject,
    /// A resource of this collection in the path, or in an attribute.
    Old(&'static str),
    /// The resource that is added to this collection.
    New(&'static str),
    /// A resource of this kind, which this detail names.
    Detail(Text, &'static str),
    /// A resource of this kind without a name.
    Any(Text),
    /// The value of this detail.
    Value(&'static str),
    Word(Text),
}

const SUBJECT: &[Slot] = &[Subject];
/// The `name` in the body of an action.
const ARGUMENT: &str = "name.argument";
const ROLE: Slot = Old("roles");
const RULE: Slot = Any(t("rule"));
const SYSTEM: Slot = Word(t("the system"));

/// The first match counts. In a pattern, `|` separates choices, `*` is any method or segment, and `**` is the rest.
pub const ROUTES: &[(&str, Verb, &[Slot])] = &[
    // Identity.
    ("PUT projects|domains/*/users/*/roles/**", GRANT, &[Subject, ROLE, Old("users")]),
    ("PUT projects|domains/*/groups/*/roles/**", GRANT, &[Subject, ROLE, Old("groups")]),
    ("PUT system/users/*/roles/*", GRANT, &[SYSTEM, ROLE, Old("users")]),
    ("PUT system/groups/*/roles/*", GRANT, &[SYSTEM, ROLE, Old("groups")]),
    ("DELETE projects|domains/*/users/*/roles/**", WITHDRAW, &[Subject, ROLE, Old("users")]),
    ("DELETE projects|domains/*/groups/*/roles/**", WITHDRAW, &[Subject, ROLE, Old("groups")]),
    ("DELETE system/users/*/roles/*", WITHDRAW, &[SYSTEM, ROLE, Old("users")]),
    ("DELETE system/groups/*/roles/*", WITHDRAW, &[SYSTEM, ROLE, Old("groups")]),
    ("DELETE auth/tokens", REVOKE, &[Any(t("token"))]),
    ("PUT groups/*/users/*", ADD_TO, &[Subject, Old("users")]),
    ("DELETE groups/*/users/*", REMOVE_FROM, &[Subject, Old("users")]),
    ("PUT roles/*/implies/*", ADD_TO, &[Subject, Old("implies")]),
    ("DELETE roles/*/implies/*", REMOVE_FROM, &[Subject, Old("implies")]),
    ("POST users/*/password", CHANGE_PART, &[Subject, Word(t("password"))]),
    ("POST users/*/application_credentials", CREATE, &[New("application_credentials")]),
    ("DELETE users/*/application_credentials/*", DELETE_OF, &[Old("application_credentials"), Subject]),
    ("POST users/*/credentials/OS-EC2", CREATE_FOR, &[Detail(t("access key"), "access"), Subject]),
    ("DELETE users/*/credentials/OS-EC2/*", DELETE_OF, &[Old("OS-EC2"), Subject]),
    ("DELETE users/*/access_rules/*", DELETE_OF, &[Old("access_rules"), Subject]),
    ("DELETE users/*/OS-OAUTH1/access_tokens/*", DELETE_OF, &[Old("access_tokens"), Subject]),
    ("POST access_token|request_token", REQUEST, SUBJECT),
    ("PUT authorize/*", AUTHORIZE, SUBJECT),
    ("* domains/*/config/**", CHANGE_PART, &[Subject, Word(t("configuration"))]),
    ("PUT endpoint_groups/*/projects/*", ADD_TO, &[Old("projects"), Subject]),
    ("DELETE endpoint_groups/*/projects/*", REMOVE_FROM, &[Old("projects"), Subject]),
    ("PUT projects/*/endpoints/*", ADD_TO, &[Subject, Old("endpoints")]),
    ("DELETE projects/*/endpoints/*", REMOVE_FROM, &[Subject, Old("endpoints")]),
    ("PUT identity_providers|mappings|regions/*", CREATE, SUBJECT),
    ("* identity_providers/*/protocols/*", CHANGE_PART, &[Subject, Word(t("protocols"))]),
    // Images.
    ("PUT images/*/file|stage", UPLOAD, SUBJECT),
    ("POST images/*/import|locations", IMPORT, SUBJECT),
    ("POST images/*/actions/deactivate", DISABLE, SUBJECT),
    ("POST images/*/actions/reactivate", ENABLE, SUBJECT),
    ("* images/*/members/**", CHANGE_PART, &[Subject, Word(t("members"))]),
    ("DELETE cache", CLEAR_CACHE, &[]),
    ("PUT cache/*", CACHE, SUBJECT),
    ("DELETE cache/*", UNCACHE, SUBJECT),
    ("DELETE stores/*/*", REMOVE_FROM, &[Subject, Detail(t("image"), "name")]),
    ("* namespaces/*/objects|properties|resource_types/**", CHANGE, SUBJECT),
    // Volumes.
    ("POST snapshots|backups", CREATE_OF, &[NewSubject, Old("volume")]),
    ("POST attachments", CREATE_OF, &[Any(t("attachment")), Old("volume")]),
    ("POST volumes/*/move-to-store", MOVE, &[Subject, Word(t("the object store"))]),
    ("POST os-quota-sets/*/schedule-check", READ_PART, &[Subject, Word(t("quotas"))]),
    ("POST backups/*/restore", RESTORE_TO, &[Subject, Old("volume")]),
    ("POST backups/import_record", IMPORT, &[NewSubject]),
    (
        "POST manageable_volumes|manageable_snapshots|os-volume-manage|os-snapshot-manage",
        IMPORT,
        &[NewSubject],
    ),
    ("POST groups|consistencygroups/action|create_from_src", CREATE, &[NewSubject]),
    ("POST consistencygroups/*/delete", DELETE, SUBJECT),
    ("PUT consistencygroups/*/update", CHANGE, SUBJECT),
    ("POST volume-transfers|os-volume-transfer/*/accept", ACCEPT, SUBJECT),
    ("* default-types/*", CHANGE_PART, &[Subject, Word(t("default volume type"))]),
    ("* types/*/encryption/**", CHANGE_PART, &[Subject, Word(t("encryption"))]),
    ("PUT qos-specs/*/delete_keys", CHANGE, SUBJECT),
    (
        "* qos-specs/*/associate|disassociate|disassociate_all",
        CHANGE_PART,
        &[Subject, Word(t("volume types"))],
    ),
    ("PUT os-services/get-log", READ_SETTING, &[Word(t("log levels"))]),
    ("PUT os-services/set-log", CHANGE_SETTING, &[Word(t("log levels"))]),
    ("PUT os-services|clusters/enable|thaw", ENABLE, &[Any(t("service"))]),
    ("PUT os-services|clusters/disable|disable-log-reason|freeze", DISABLE, &[Any(t("service"))]),
    ("POST workers/cleanup", CLEAN_UP, &[]),
    // Servers.
    ("POST servers|os-volumes_boot", LAUNCH, &[NewSubject]),
    ("POST servers/*/os-volume_attachments", ATTACH, &[Subject, Old("volume")]),
    ("PUT servers/*/os-volume_attachments/*", CHANGE_PART, &[Subject, Word(t("volumes"))]),
    ("DELETE servers/*/os-volume_attachments/*", DETACH, &[Subject, Old("volume")]),
    ("POST servers/*/os-interface", ATTACH, &[Subject, Old("ports")]),
    ("DELETE servers/*/os-interface/*", DETACH, &[Subject, Old("ports")]),
    ("POST servers/*/remote-consoles", OPEN_CONSOLE, SUBJECT),
    ("DELETE servers/*/os-server-password", REMOVE_PART, &[Subject, Word(t("password"))]),
    ("DELETE servers/*/migrations/*", CANCEL_MIGRATION, SUBJECT),
    ("POST servers/*/migrations/*/action", FINISH_MIGRATION, SUBJECT),
    ("POST os-server-external-events", REPORT_EVENTS, &[]),
    // Networks.
    ("POST security-group-rules|os-security-group-rules", ADD_TO, &[Old("security_group"), RULE]),
    ("DELETE security-group-rules|os-security-group-rules/*", REMOVE_FROM, &[Old("security_group"), RULE]),
    ("PUT routers/*/add_router_interface", ATTACH, &[Subject, Old("subnet")]),
    ("PUT routers/*/remove_router_interface", DETACH, &[Subject, Old("subnet")]),
    ("PUT routers/*/add_extraroutes|remove_extraroutes", CHANGE_PART, &[Subject, Word(t("routes"))]),
    ("POST port-checks", CHECK_PORTS, &[]),
    // Several services.
    ("PUT quotas|os-quota-sets/*", CHANGE_PART, &[Subject, Word(t("quotas"))]),
    ("DELETE quotas|os-quota-sets/*", RESET_PART, &[Subject, Word(t("quotas"))]),
    ("* */*/tags/**", CHANGE_PART, &[Subject, Word(t("tags"))]),
    ("* */*/metadata/**", CHANGE_PART, &[Subject, Word(t("metadata"))]),
    ("* */*/extra_specs|os-extra_specs|group_specs/**", CHANGE_PART, &[Subject, Word(t("extra specs"))]),
    ("POST *", CREATE, &[NewSubject]),
    ("PUT|PATCH */*", CHANGE, SUBJECT),
    ("DELETE */*", DELETE, SUBJECT),
];

/// The bodies of `POST …/action`.
pub const ACTIONS: &[(&[&str], Verb, &[Slot])] = &[
    (&["os-start"], START, SUBJECT),
    (&["os-stop"], STOP, SUBJECT),
    (&["reboot"], REBOOT, SUBJECT),
    (&["pause"], PAUSE, SUBJECT),
    (&["suspend"], SUSPEND, SUBJECT),
    (&["unpause", "resume"], RESUME, SUBJECT),
    (&["lock"], LOCK, SUBJECT),
    (&["unlock"], UNLOCK, SUBJECT),
    (&["shelve", "shelveOffload"], SHELVE, SUBJECT),
    (&["unshelve"], UNSHELVE, SUBJECT),
    (&["rescue"], RESCUE, SUBJECT),
    (&["unrescue"], UNRESCUE, SUBJECT),
    (&["rebuild", "os-reimage"], REBUILD, SUBJECT),
    (&["evacuate"], EVACUATE, SUBJECT),
    (&["resize", "os-extend", "os-extend_volume_completion"], RESIZE, SUBJECT),
    (&["confirmResize"], CONFIRM_RESIZE, SUBJECT),
    (&["revertResize"], REVERT_RESIZE, SUBJECT),
    (&["migrate", "os-migrateLive", "os-migrate_volume"], MIGRATE, SUBJECT),
    (&["kodiak:moveToStore"], MOVE, &[Subject, Word(t("the object store"))]),
    (&["kodiak:rollback", "revert"], ROLL_BACK, SUBJECT),
    (&["restore"], RESTORE, SUBJECT),
    (&["forceDelete", "os-force_delete", "delete"], DELETE, SUBJECT),
    (&["os-unmanage"], UNMANAGE, SUBJECT),
    (&["createImage"], CREATE_OF, &[Detail(t("snapshot"), ARGUMENT), Subject]),
    (&["createBackup"], CREATE_OF, &[Detail(t("backup"), ARGUMENT), Subject]),
    (&["os-volume_upload_image"], CREATE_OF, &[Any(t("image")), Subject]),
    (&["addSecurityGroup"], ADD_TO, &[Subject, Detail(t("security group"), ARGUMENT)]),
    (&["removeSecurityGroup"], REMOVE_FROM, &[Subject, Detail(t("security group"), ARGUMENT)]),
    (&["addFixedIp"], ADD_TO, &[Subject, Any(t("address"))]),
    (&["removeFixedIp"], REMOVE_FROM, &[Subject, Any(t("address"))]),
    (&["add_host"], ADD_TO, &[Subject, Any(t("host"))]),
    (&["remove_host"], REMOVE_FROM, &[Subject, Any(t("host"))]),
    (&["addTenantAccess", "addProjectAccess"], ADD_TO, &[Subject, Any(t("project"))]),
    (&["removeTenantAccess", "removeProjectAccess"], REMOVE_FROM, &[Subject, Any(t("project"))]),
    (&["os-getVNCConsole"], OPEN_CONSOLE, SUBJECT),
    (&["os-getConsoleOutput"], READ_PART, &[Subject, Word(t("console log"))]),
    (&["trigger_crash_dump"], CRASH, SUBJECT),
    (&["changePassword"], CHANGE_PART, &[Subject, Word(t("password"))]),
    (&["injectNetworkInfo"], RESET_PART, &[Subject, Word(t("network configuration"))]),
    (&["os-resetState", "os-reset_status", "reset_status"], RESET_PART, &[Subject, Word(t("status"))]),
    (&["os-update_snapshot_status", "os-complete"], CHANGE_PART, &[Subject, Word(t("status"))]),
    (&["os-retype"], CHANGE_PART, &[Subject, Word(t("volume type"))]),
    (&["os-set_bootable"], CHANGE_PART, &[Subject, Word(t("bootable flag"))]),
    (&["os-update_readonly_flag"], CHANGE_PART, &[Subject, Word(t("read-only flag"))]),
    (
        &["set_metadata", "os-set_image_metadata", "os-unset_image_metadata"],
        CHANGE_PART,
        &[Subject, Word(t("metadata"))],
    ),
    (&["os-show_image_metadata"], READ_PART, &[Subject, Word(t("metadata"))]),
    (&["os-attach", "os-initialize_connection"], ATTACH, &[Any(t("server")), Subject]),
    (&["os-detach", "os-force_detach", "os-terminate_connection"], DETACH, &[Any(t("server")), Subject]),
    (
        &["os-reserve", "os-unreserve", "os-begin_detaching", "os-roll_detaching"],
        CHANGE_PART,
        &[Subject, Word(t("status"))],
    ),
];
