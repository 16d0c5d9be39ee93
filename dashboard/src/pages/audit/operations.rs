//! The sentences of S3, Swift, IAM and STS operations, and of operators' commands.

use kodiak_listener::audit::Entry;

use super::sentence::{Phrase, Words, detail, name, named, word};
use super::verbs::*;
use crate::i18n::{Text, t};
use Slot::{Detail, Resource, Target, Value, Word};

/// What fills a placeholder of a verb.
#[derive(Clone, Copy)]
enum Slot {
    /// The entry's resource, which is of this kind.
    Resource(Text),
    /// The same for a command, whose resource is followed by options such as `force=true`.
    Target(Text),
    /// A resource of this kind, which this detail names.
    Detail(Text, &'static str),
    /// The value of this detail.
    Value(&'static str),
    Word(Text),
}

const BUCKET: Slot = Resource(t("bucket"));
const OBJECT: Slot = Resource(t("object"));
const USER: Slot = Resource(t("IAM user"));
const GROUP: Slot = Resource(t("IAM group"));
const ROLE: Slot = Resource(t("IAM role"));
const POLICY: Slot = Resource(t("IAM policy"));
const PROVIDER: Slot = Resource(t("identity provider"));
const ACCESS_KEY: Slot = Detail(t("access key"), "AccessKeyId");
const INLINE_POLICY: Slot = Detail(t("policy"), "PolicyName");
const MANAGED_POLICY: Slot = Detail(t("policy"), "PolicyArn");
const NODE: Slot = Target(t("node"));
const DEVICE: Slot = Target(t("device"));
const HOST: Slot = Target(t("host"));
const STORAGE_POLICY: Slot = Target(t("storage policy"));

/// The settings that `Put…` changes and `Delete…` removes.
const SETTINGS: &[(&[&str], Slot, Text)] = &[
    (&["BucketAcl"], BUCKET, t("ACL")),
    (&["BucketCors"], BUCKET, t("CORS rules")),
    (&["BucketEncryption"], BUCKET, t("encryption")),
    (&["BucketLifecycle", "BucketLifecycleConfiguration"], BUCKET, t("lifecycle rules")),
    (&["BucketLogging"], BUCKET, t("logging")),
    (&["BucketNotificationConfiguration"], BUCKET, t("notifications")),
    (&["BucketOwnershipControls"], BUCKET, t("ownership controls")),
    (&["BucketPolicy"], BUCKET, t("policy")),
    (&["BucketReplication"], BUCKET, t("replication rules")),
    (&["BucketTagging"], BUCKET, t("tags")),
    (&["BucketVersioning"], BUCKET, t("versioning")),
    (&["BucketWebsite"], BUCKET, t("website")),
    (&["ObjectLockConfiguration"], BUCKET, t("object lock")),
    (&["PublicAccessBlock"], BUCKET, t("public access block")),
    (&["ObjectAcl"], OBJECT, t("ACL")),
    (&["ObjectLegalHold"], OBJECT, t("legal hold")),
    (&["ObjectRetention"], OBJECT, t("retention")),
];

const OPERATIONS: &[(&[&str], Verb, &[Slot])] = &[
    // S3 and Swift.
    (&["CreateBucket", "PutContainer"], CREATE, &[BUCKET]),
    (&["UpdateContainer", "FixedConfiguration"], CHANGE, &[BUCKET]),
    (&["DeleteBucket", "DeleteContainer"], DELETE, &[BUCKET]),
    (&["PutAccount"], CREATE, &[Resource(t("account"))]),
    (&["UpdateAccount"], CHANGE, &[Resource(t("account"))]),
    (&["DeleteAccount"], DELETE, &[Resource(t("account"))]),
    (&["DeleteObject"], DELETE, &[OBJECT]),
    (&["DeleteObjects"], BYPASS, &[BUCKET]),
    (&["RewindBucket"], REWIND, &[BUCKET, Value("to")]),
    (&["MoveBucket"], MOVE, &[BUCKET, Detail(t("storage policy"), "to")]),
    (&["PauseBucketMove"], PAUSE, &[Resource(t("the move of bucket"))]),
    (&["ResumeBucketMove"], RESUME, &[Resource(t("the move of bucket"))]),
    (&["StartImport"], START_IMPORT, &[BUCKET]),
    (&["ScanImportSource"], SCAN_IMPORT, &[BUCKET]),
    (&["FinishImport"], FINISH_IMPORT, &[BUCKET]),
    (&["VerifyReplication"], VERIFY_REPLICATION, &[BUCKET]),
    (&["ConfirmReplication"], CONFIRM_REPLICATION, &[BUCKET]),
    (&["RefillReplica"], REFILL, &[BUCKET]),
    (&["PromoteReplica"], PROMOTE, &[BUCKET]),
    (&["DemoteToReplica", "AttachReplica"], DEMOTE, &[BUCKET]),
    // Keys.
    (&["CreateLimitedKey"], CREATE, &[Resource(t("limited key"))]),
    (&["RevokeLimitedKey"], REVOKE, &[Resource(t("limited key"))]),
    (&["CreateMasterKey"], CREATE, &[Resource(t("master key"))]),
    (&["RotateMasterKey"], ROTATE, &[Resource(t("master key"))]),
    (&["RewrapMasterKeys"], REWRAP, &[]),
    (&["ImportMasterKeys"], IMPORT_KEYS, &[]),
    (&["ChangeKeyring"], CHANGE_SETTING, &[Word(t("keyring"))]),
    (&["ChangeRootKey"], CHANGE_SETTING, &[Word(t("root key"))]),
    (&["RotateCredentialKey"], ROTATE, &[Word(t("the credential key"))]),
    (&["RetireCredentialKeys"], RETIRE_KEYS, &[]),
    (&["RotateTokenKeys"], ROTATE_TOKEN_KEYS, &[]),
    // IAM and STS.
    (&["CreateUser"], CREATE, &[USER]),
    (&["CreateGroup"], CREATE, &[GROUP]),
    (&["CreateRole"], CREATE, &[ROLE]),
    (&["CreatePolicy"], CREATE, &[POLICY]),
    (&["CreateOpenIDConnectProvider"], CREATE, &[PROVIDER]),
    (&["UpdateUser", "TagUser", "UntagUser"], CHANGE, &[USER]),
    (&["UpdateGroup"], CHANGE, &[GROUP]),
    (&["UpdateRole", "UpdateRoleDescription", "TagRole", "UntagRole"], CHANGE, &[ROLE]),
    (&["UpdateAssumeRolePolicy"], CHANGE_PART, &[ROLE, Word(t("trust policy"))]),
    (&["CreatePolicyVersion", "DeletePolicyVersion", "SetDefaultPolicyVersion"], CHANGE, &[POLICY]),
    (&["TagPolicy", "UntagPolicy"], CHANGE, &[POLICY]),
    (&["AddClientIDToOpenIDConnectProvider", "RemoveClientIDFromOpenIDConnectProvider"], CHANGE, &[PROVIDER]),
    (&["TagOpenIDConnectProvider", "UntagOpenIDConnectProvider"], CHANGE, &[PROVIDER]),
    (&["UpdateOpenIDConnectProviderThumbprint"], CHANGE, &[PROVIDER]),
    (&["DeleteUser"], DELETE, &[USER]),
    (&["DeleteGroup"], DELETE, &[GROUP]),
    (&["DeleteRole"], DELETE, &[ROLE]),
    (&["DeletePolicy"], DELETE, &[POLICY]),
    (&["DeleteOpenIDConnectProvider"], DELETE, &[PROVIDER]),
    (&["DeleteLoginProfile"], REMOVE_PART, &[USER, Word(t("password"))]),
    (&["CreateAccessKey"], CREATE_FOR, &[ACCESS_KEY, USER]),
    (&["UpdateAccessKey"], CHANGE_PART, &[ACCESS_KEY, Word(t("status"))]),
    (&["DeleteAccessKey"], DELETE, &[ACCESS_KEY]),
    (&["AddUserToGroup"], ADD_TO, &[Detail(t("IAM group"), "GroupName"), USER]),
    (&["RemoveUserFromGroup"], REMOVE_FROM, &[Detail(t("IAM group"), "GroupName"), USER]),
    (&["PutUserPolicy"], ADD_TO, &[USER, INLINE_POLICY]),
    (&["PutGroupPolicy"], ADD_TO, &[GROUP, INLINE_POLICY]),
    (&["PutRolePolicy"], ADD_TO, &[ROLE, INLINE_POLICY]),
    (&["DeleteUserPolicy"], REMOVE_FROM, &[USER, INLINE_POLICY]),
    (&["DeleteGroupPolicy"], REMOVE_FROM, &[GROUP, INLINE_POLICY]),
    (&["DeleteRolePolicy"], REMOVE_FROM, &[ROLE, INLINE_POLICY]),
    (&["AttachUserPolicy"], ATTACH, &[USER, MANAGED_POLICY]),
    (&["AttachGroupPolicy"], ATTACH, &[GROUP, MANAGED_POLICY]),
    (&["AttachRolePolicy"], ATTACH, &[ROLE, MANAGED_POLICY]),
    (&["DetachUserPolicy"], DETACH, &[USER, MANAGED_POLICY]),
    (&["DetachGroupPolicy"], DETACH, &[GROUP, MANAGED_POLICY]),
    (&["DetachRolePolicy"], DETACH, &[ROLE, MANAGED_POLICY]),
    (&["ImportUsers"], IMPORT_USERS, &[]),
    (&["GetSessionToken"], REQUEST, &[Detail(t("temporary key"), "AccessKeyId")]),
    (&["AssumeRole", "AssumeRoleWithWebIdentity"], ASSUME, &[ROLE]),
    // Commands.
    (&["JoinNode"], ADD, &[NODE]),
    (&["DrainNode"], DRAIN, &[NODE]),
    (&["RemoveNode"], REMOVE, &[NODE]),
    (&["ReplaceNode"], REPLACE, &[NODE]),
    (&["CreateJoinToken"], CREATE, &[Resource(t("join token"))]),
    (&["AddDevice"], ADD, &[DEVICE]),
    (&["AcceptDevice"], ACCEPT, &[DEVICE]),
    (&["RemoveDevice"], REMOVE, &[DEVICE]),
    (&["ReplaceDevice"], REPLACE, &[DEVICE]),
    (&["SetWeight"], CHANGE_PART, &[DEVICE, Word(t("weight"))]),
    (&["Rebalance"], REBALANCE, &[]),
    (&["AddPolicy"], CREATE, &[STORAGE_POLICY]),
    (&["SetPolicy"], CHANGE, &[STORAGE_POLICY]),
    (&["SetClasses"], CHANGE_SETTING, &[Word(t("device classes"))]),
    (&["SetReplicas"], CHANGE_SETTING, &[Word(t("number of replicas"))]),
    (&["RaiseRecords"], CHANGE_SETTING, &[Word(t("number of metadata replicas"))]),
    (&["UndoRingChange"], RESTORE, &[Word(t("the previous rings"))]),
    (&["IncreasePartPower"], CHANGE_SETTING, &[Word(t("partition power"))]),
    (&["CreateHostToken"], CREATE_FOR, &[Detail(t("join token"), "name"), HOST]),
    (&["BeginDrainHost"], BEGIN_DRAIN, &[HOST]),
    (&["DrainHost"], DRAIN, &[HOST]),
    (&["StartMaintenance"], START_MAINTENANCE, &[HOST]),
    (&["EndMaintenance"], END_MAINTENANCE, &[HOST]),
    (&["RestartNode"], RESTART, &[NODE]),
    (&["ShutDownCloud"], STOP, &[Word(t("the whole cloud"))]),
    (&["RemoveHost"], REMOVE, &[HOST]),
    (&["DeclareGatewayStopped"], DECLARE_STOPPED, &[Resource(t("gateway"))]),
    (&["RetryJobs"], RETRY, &[Resource(t("job"))]),
    (&["DropJobs"], DELETE, &[Resource(t("job"))]),
    (&["CreateCheckpoint"], CREATE, &[Resource(t("checkpoint"))]),
    (&["BootstrapIdentity"], RESTORE, &[Resource(t("user"))]),
    (&["ApplyFile"], APPLY, &[Resource(t("file"))]),
    (&["RunCommand"], RUN, &[Resource(t("command"))]),
    (&["ExceedKeyScope"], CHANGE, &[Word(t("something outside the scope of its key"))]),
    (&["CreateAdminKey"], CREATE, &[Target(t("admin key"))]),
    (&["AcceptLoginToken"], REQUEST, &[Resource(t("admin key"))]),
    (&["RevokeAdminKey"], REVOKE, &[Resource(t("admin key"))]),
    (&["DisableUser"], DISABLE, &[USER]),
    (&["EnableUser"], ENABLE, &[USER]),
    (&["SetBucketQuota"], CHANGE_PART, &[BUCKET, Word(t("quota"))]),
    (&["ResetAdminPassword"], RESET_PART, &[Resource(t("user")), Word(t("password"))]),
    (&["ChangeSettings"], CHANGE, &[Resource(t("shared settings"))]),
    (&["ReloadSettings"], RELOAD, &[]),
    (&["ConfirmCleanup"], CONFIRM_CLEANUP, &[]),
    (&["ConfirmClock"], CONFIRM_CLOCK, &[]),
    (&["EnableLan"], ENABLE_LAN, &[]),
    (&["DisableLan"], DISABLE_LAN, &[]),
    (&["OmitEntries"], OMIT, &[]),
];

pub fn phrase(entry: &Entry) -> Option<Phrase> {
    if let Some((verb, slots)) = special_case(entry).or_else(|| operation(&entry.action)) {
        return Some(Phrase { verb, things: slots.iter().map(|slot| words(entry, *slot)).collect() });
    }

    let (verb, setting) = match entry.action.strip_prefix("Put") {
        Some(setting) => (CHANGE_PART, setting),
        None => (REMOVE_PART, entry.action.strip_prefix("Delete")?),
    };
    let (_, slot, part) = SETTINGS.iter().find(|(names, ..)| names.contains(&setting))?;
    Some(Phrase { verb, things: vec![words(entry, *slot), word(*part)] })
}

fn operation(action: &str) -> Option<(Verb, &'static [Slot])> {
    OPERATIONS.iter().find(|(names, ..)| names.contains(&action)).map(|(_, verb, slots)| (*verb, *slots))
}

/// Requests that do something other than their operation suggests.
fn special_case(entry: &Entry) -> Option<(Verb, &'static [Slot])> {
    const FILE: &[Slot] = &[Resource(t("file"))];
    const USER_IMPORT: &[Slot] = &[Word(t("an import of IAM users"))];
    let is_dry_run = detail(entry, "dry_run") == "true";

    match entry.action.as_str() {
        // Swift responds with 202 if the container exists already.
        "PutContainer" if entry.status == 202 => Some((CHANGE, &[BUCKET])),
        "ApplyFile" if is_dry_run => Some((PREVIEW, FILE)),
        "ImportUsers" if is_dry_run => Some((PREVIEW, USER_IMPORT)),
        _ => None,
    }
}

fn words(entry: &Entry, slot: Slot) -> Words {
    // The administration API records a path, such as `/admin/v1/hosts/NAME/drain`.
    let resource = match entry.service.as_str() {
        "admin" => entry.resource.split('/').nth(4).unwrap_or_default(),
        _ => &entry.resource,
    };
    match slot {
        Resource(kind) => named(kind, resource),
        Target(kind) => named(kind, resource.split(' ').next().unwrap_or_default()),
        Detail(kind, key) => named(kind, detail(entry, key)),
        Value(key) => name(detail(entry, key)),
        Word(text) => word(text),
    }
}
