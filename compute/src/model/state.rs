//! The state machine of a server, with Nova's names for its states.

use kodiak_service::words;

words! {
    /// The stable state of a server.
    pub enum VmState {
        Building = "building",
        Active = "active",
        Paused = "paused",
        Suspended = "suspended",
        Stopped = "stopped",
        Rescued = "rescued",
        Resized = "resized",
        Shelved = "shelved_offloaded",
        Error = "error",
        Deleted = "deleted",
    }
}

words! {
    /// The change in progress. While there is one, most other actions are refused.
    pub enum TaskState {
        Spawning = "spawning",
        PoweringOn = "powering-on",
        PoweringOff = "powering-off",
        Rebooting = "rebooting",
        RebootingHard = "rebooting_hard",
        Pausing = "pausing",
        Unpausing = "unpausing",
        Suspending = "suspending",
        Resuming = "resuming",
        Rebuilding = "rebuilding",
        Resizing = "resize_migrating",
        ResizeConfirming = "resize_confirming",
        ResizeReverting = "resize_reverting",
        Migrating = "migrating",
        Shelving = "shelving",
        Unshelving = "unshelving",
        Rescuing = "rescuing",
        Unrescuing = "unrescuing",
        Snapshotting = "image_snapshot",
        BackingUp = "image_backup",
        Deleting = "deleting",
    }
}

words! {
    /// The `status` that clients see.
    pub enum Status {
        Active = "ACTIVE",
        Build = "BUILD",
        Deleted = "DELETED",
        Error = "ERROR",
        HardReboot = "HARD_REBOOT",
        Migrating = "MIGRATING",
        Paused = "PAUSED",
        Reboot = "REBOOT",
        Rebuild = "REBUILD",
        Rescue = "RESCUE",
        Resize = "RESIZE",
        RevertResize = "REVERT_RESIZE",
        Shelved = "SHELVED_OFFLOADED",
        Shutoff = "SHUTOFF",
        Suspended = "SUSPENDED",
        VerifyResize = "VERIFY_RESIZE",
    }
}

/// Something that can be done to a server.
#[derive(Clone, Copy, PartialEq, Eq, Debug)]
pub enum Verb {
    Create,
    Delete,
    Start,
    Stop,
    SoftReboot,
    HardReboot,
    Pause,
    Unpause,
    Suspend,
    Resume,
    Rebuild,
    /// Return the disks to a snapshot or backup.
    Rollback,
    MoveToStore,
    Resize,
    ConfirmResize,
    RevertResize,
    Migrate,
    /// A cold migration that needs no confirmation.
    Relocate,
    LiveMigrate,
    /// Finish a live migration that a host's failure left undecided.
    ResumeMigration,
    Evacuate,
    Shelve,
    Unshelve,
    Rescue,
    Unrescue,
    Snapshot,
    Backup,
    /// A backup of the root disk and all volumes.
    ScheduledBackup,
    AttachVolume,
    DetachVolume,
    AttachPort,
    DetachPort,
    Lock,
    Unlock,
    ExtendVolume,
    /// Start a guest that stopped because its host did.
    Recover,
}

impl Verb {
    /// The name in the server's history.
    pub fn name(self) -> &'static str {
        match self {
            Verb::Create => "create",
            Verb::Delete => "delete",
            Verb::Start => "start",
            Verb::Stop => "stop",
            Verb::SoftReboot | Verb::HardReboot => "reboot",
            Verb::Pause => "pause",
            Verb::Unpause => "unpause",
            Verb::Suspend => "suspend",
            Verb::Resume => "resume",
            Verb::Rebuild => "rebuild",
            Verb::Rollback => "rollback",
            Verb::MoveToStore => "move_to_store",
            Verb::Resize => "resize",
            Verb::ConfirmResize => "confirmResize",
            Verb::RevertResize => "revertResize",
            Verb::Migrate | Verb::Relocate => "migrate",
            Verb::LiveMigrate => "live-migration",
            Verb::ResumeMigration => "resume_live_migration",
            Verb::Evacuate => "evacuate",
            Verb::Shelve => "shelve",
            Verb::Unshelve => "unshelve",
            Verb::Rescue => "rescue",
            Verb::Unrescue => "unrescue",
            Verb::Snapshot => "createImage",
            Verb::Backup => "createBackup",
            Verb::ScheduledBackup => "scheduled_backup",
            Verb::AttachVolume => "attach_volume",
            Verb::DetachVolume => "detach_volume",
            Verb::AttachPort => "attach_interface",
            Verb::DetachPort => "detach_interface",
            Verb::Lock => "lock",
            Verb::Unlock => "unlock",
            Verb::ExtendVolume => "extend_volume",
            Verb::Recover => "recover",
        }
    }
}

/// What decides which verbs a server accepts.
#[derive(Clone, Copy, PartialEq, Eq, Debug)]
pub struct State {
    pub vm: VmState,
    pub task: Option<TaskState>,
    /// Whether the server was off before the resize that awaits confirmation.
    pub resized_while_stopped: bool,
}

/// The effect of a verb.
#[derive(Clone, Copy, PartialEq, Eq, Debug)]
pub struct Transition {
    /// The task state meanwhile. Verbs without one queue up behind each other.
    pub task: Option<TaskState>,
    /// The state after success, if the verb sets one.
    pub end: Option<VmState>,
}

impl State {
    /// What `verb` does in this state, or `None` if it is not allowed.
    pub fn transition(self, verb: Verb) -> Option<Transition> {
        use {TaskState as Task, VmState::*};
        let interrupts = match verb {
            Verb::Delete | Verb::Lock | Verb::Unlock | Verb::ExtendVolume => true,
            Verb::HardReboot => self.task == Some(Task::Rebooting),
            _ => false,
        };
        if self.vm == Deleted || (self.task.is_some() && !interrupts) {
            return None;
        }
        let after_resize = if self.resized_while_stopped { Stopped } else { Active };
        let (task, end) = match (verb, self.vm) {
            (Verb::Create, Building) => (Some(Task::Spawning), Some(Active)),
            (Verb::Delete, _) => (Some(Task::Deleting), Some(Deleted)),
            (Verb::Start, Stopped) => (Some(Task::PoweringOn), Some(Active)),
            (Verb::Stop, Active | Error) => (Some(Task::PoweringOff), Some(Stopped)),
            (Verb::SoftReboot, Active) => (Some(Task::Rebooting), Some(Active)),
            (Verb::HardReboot, Active | Stopped | Paused | Suspended | Error) => {
                (Some(Task::RebootingHard), Some(Active))
            }
            (Verb::Pause, Active) => (Some(Task::Pausing), Some(Paused)),
            (Verb::Unpause, Paused) => (Some(Task::Unpausing), Some(Active)),
            (Verb::Suspend, Active) => (Some(Task::Suspending), Some(Suspended)),
            (Verb::Resume, Suspended) => (Some(Task::Resuming), Some(Active)),
            (Verb::Rebuild, Active | Error) | (Verb::Rollback, Active | Paused | Suspended | Error) => {
                (Some(Task::Rebuilding), Some(Active))
            }
            (Verb::Rebuild | Verb::Rollback, Stopped) => (Some(Task::Rebuilding), Some(Stopped)),
            (Verb::Resize | Verb::Migrate, Active | Stopped) => (Some(Task::Resizing), Some(Resized)),
            (Verb::Relocate, Active | Stopped) => (Some(Task::Resizing), None),
            (Verb::LiveMigrate, Active | Paused) | (Verb::ResumeMigration, _) => {
                (Some(Task::Migrating), None)
            }
            (Verb::Evacuate, Active | Stopped | Error) => (Some(Task::Rebuilding), None),
            (Verb::ConfirmResize, Resized) => (Some(Task::ResizeConfirming), Some(after_resize)),
            (Verb::RevertResize, Resized) => (Some(Task::ResizeReverting), Some(after_resize)),
            (Verb::Shelve, Active | Stopped | Paused | Suspended) => (Some(Task::Shelving), Some(Shelved)),
            (Verb::Unshelve, Shelved) => (Some(Task::Unshelving), Some(Active)),
            (Verb::Rescue, Active | Stopped | Error) => (Some(Task::Rescuing), Some(Rescued)),
            (Verb::Unrescue, Rescued) => (Some(Task::Unrescuing), Some(Active)),
            (Verb::Snapshot, Active | Stopped | Paused | Suspended) | (Verb::MoveToStore, Stopped) => {
                (Some(Task::Snapshotting), None)
            }
            (Verb::Backup | Verb::ScheduledBackup, Active | Stopped | Paused | Suspended) => {
                (Some(Task::BackingUp), None)
            }
            (Verb::Recover, Active | Paused | Rescued | Resized | Error) => (Some(Task::PoweringOn), None),
            (Verb::AttachVolume | Verb::DetachVolume, Active | Stopped | Paused | Resized | Shelved)
            | (Verb::AttachPort | Verb::DetachPort, Active | Stopped | Paused)
            | (Verb::Lock | Verb::Unlock | Verb::ExtendVolume, _) => (None, None),
            _ => return None,
        };
        Some(Transition { task, end })
    }

    pub fn status(self) -> Status {
        match (self.vm, self.task) {
            (_, Some(TaskState::Rebooting)) => Status::Reboot,
            (_, Some(TaskState::RebootingHard)) => Status::HardReboot,
            (_, Some(TaskState::Rebuilding)) => Status::Rebuild,
            (_, Some(TaskState::Resizing)) => Status::Resize,
            (_, Some(TaskState::Migrating)) => Status::Migrating,
            (_, Some(TaskState::ResizeReverting)) => Status::RevertResize,
            (VmState::Building, _) => Status::Build,
            (VmState::Active, _) => Status::Active,
            (VmState::Paused, _) => Status::Paused,
            (VmState::Suspended, _) => Status::Suspended,
            (VmState::Stopped, _) => Status::Shutoff,
            (VmState::Rescued, _) => Status::Rescue,
            (VmState::Resized, _) => Status::VerifyResize,
            (VmState::Shelved, _) => Status::Shelved,
            (VmState::Error, _) => Status::Error,
            (VmState::Deleted, _) => Status::Deleted,
        }
    }
}

#[cfg(test)]
mod tests {
    use super::*;

    fn state(vm: VmState, task: Option<TaskState>) -> State {
        State { vm, task, resized_while_stopped: false }
    }

    #[test]
    fn a_server_can_be_deleted_in_every_state_but_not_started_during_a_task() {
        for vm in VmState::ALL.iter().filter(|vm| **vm != VmState::Deleted) {
            for task in TaskState::ALL {
                assert!(state(*vm, Some(*task)).transition(Verb::Delete).is_some());
                assert_eq!(state(*vm, Some(*task)).transition(Verb::Start), None);
            }
        }
        assert_eq!(state(VmState::Deleted, None).transition(Verb::Delete), None);
    }

    #[test]
    fn a_stopped_server_stays_stopped_through_a_rebuild_or_resize() {
        let rebuilt = state(VmState::Stopped, None).transition(Verb::Rebuild).unwrap();
        let resized = State { resized_while_stopped: true, ..state(VmState::Resized, None) };
        assert_eq!(rebuilt.end, Some(VmState::Stopped));
        assert_eq!(resized.transition(Verb::ConfirmResize).unwrap().end, Some(VmState::Stopped));
    }
}
