//! The reasons for problems, by kind.

use serde::{Deserialize, Serialize};

use crate::problem::ProblemKind;

/// Defines [`Reason`] and [`Reason::kind`] from one list, so that each reason has exactly one kind.
macro_rules! reasons {
    ($($kind:ident: [$($(#[$attribute:meta])* $reason:ident),+ $(,)?])+) => {
        /// Tells the problems of one [`ProblemKind`] apart. Unlike a message, a reason stays the same for as
        /// long as the problem lasts.
        #[derive(
            Debug, Clone, Copy, Default, PartialEq, Eq, PartialOrd, Ord, Hash, Serialize, Deserialize,
        )]
        #[serde(rename_all = "snake_case")]
        pub enum Reason {
            $($($(#[$attribute])* $reason,)+)+
        }

        impl Reason {
            pub fn kind(self) -> ProblemKind {
                match self {
                    $($(Self::$reason)|+ => ProblemKind::$kind,)+
                }
            }
        }
    };
}

reasons! {
    Theft: [
        UnreviewedChanges,
        HiddenMember,
        SecretStolen,
        ExtraRecoveryKeys,
        ForeignRecoveryKey,
    ]
    Member: [
        MemberFailed,
        MemberSuspect,
        MemberLeft,
        MemberRestarting,
        MemberNotSeen,
        MemberReplaced,
        /// The member that reports this reaches no other member.
        MemberIsolated,
        MemberFlapping,
        /// Another machine uses the member's key.
        MemberCopied,
        NoFullMember,
        FactsRejected,
        AgentPanicked,
        AgentKeepsPanicking,
    ]
    Disk: [DiskFull, DiskNearlyFull, ChangesNotSaved]
    Engine: [EngineUnreachable]
    Clock: [ClockSkewed, ClockSetBack, ChangesDatedAhead]
    Network: [
        InterfaceMissing,
        InterfaceNotConfigured,
        PlaintextNotBlocked,
        MeshAddressExposed,
        RoutingRuleConflict,
        FirewallBlocksMesh,
        Ipv4RangeOverlaps,
        Ipv4RangeExhausted,
        DnsServerFailed,
        DnsRedirectFailed,
        ResolvConfReplaced,
        ResolvConfNotRestored,
        ParentUnusable,
        PortNotMapped,
    ]
    Document: [DocumentNotReceived, DocumentRepaired, RecordUnreadable, ChangeOverwritten, MemberReverted]
    Journal: [JournalIncomplete]
    Configuration: [SettingInvalid, LocalFileInvalid, AcceptNotApplied]
    Upgrade: [UpgradeStopped, UpgradeUnfinished, VersionOlder]
    Fleet: [
        RuleNotMet,
        RuleCannotReplace,
        FleetWaits,
        FleetStepFails,
        MachineOverdue,
        MachineEvicted,
    ]
    Deploy: [
        NeverReady,
        RolledBack,
        DeployUnattended,
        TakeoverFailed,
        ComposeNotRestored,
        ComposeStillRuns,
    ]
    Volume: [
        OwnerUnreachable,
        VolumeMissing,
        VolumeNotCopied,
        VolumePartlyCopied,
        /// The copy on a standby is too old, or the last attempts to renew it have failed.
        CopyBehind,
        NewOwnerNotCopied,
        TooFewStandbys,
        BackupIsNewer,
        SnapshotDamaged,
        StoreDamaged,
        StoresUnreadable,
        ForkKept,
        ForkRestored,
        ForkNotSaved,
        ForkLost,
        /// A former owner may have writes that the current data lacks.
        OldVolumeHasWrites,
        DeletionPending,
        LeaseFails,
        LeaseExpired,
        CannotFailOver,
        WitnessBesideOwner,
    ]
    Service: [
        /// No task of the service is ready.
        ServiceDown,
        TooFewReady,
        StoppedListening,
        PluginMissing,
    ]
    Task: [TaskRestarts, TaskNotStopped, ProcessesUnreadable]
    Job: [JobFailed, JobOutcomeUnknown, JobMissed, JobSkipped, JobPaused]
    Port: [
        PortTaken,
        PortConflict,
        PortDenied,
        PortFailed,
        PortAwaitsConsent,
        FirewallBlocksPort,
        GatewayFailed,
        GatewayIsRoot,
        MetadataReachable,
        ClientAddressHidden,
        NamesOnlyLocal,
    ]
    Certificate: [CertificateFailed, ChallengesNotServed, HttpsNotServed]
    Image: [NoSpareImage]
    Spread: [ReplicasUneven]
    Backup: [
        BackupFailed,
        VolumeBackupFailed,
        VolumeBackupLate,
        OldBackupsKept,
        OldVolumeBackupsKept,
        RestoreUnfinished,
    ]
    Bans: [BansNotEnforced, BansNotLifted, BansNotSaved, BanListLost, BanListFull, LoginsUnread]
    Notify: [NotificationFails, NotificationsMuted]
    Module: [
        ModuleUnhealthy,
        /// A module does not work because Docker does not respond.
        ModuleLacksEngine,
        ModuleSilent,
    ]
    Unknown: [
        AgentUnreachable,
        AppsUnknown,
        MachinesUnknown,
        TasksUnknown,
        OrdersIgnored,
        /// A newer version uses a reason that this version does not know.
        #[default]
        #[serde(other)]
        Unknown,
    ]
}

impl Reason {
    /// Returns whether the members among the problem's subjects have run before, and are unreachable now.
    pub fn is_outage(self) -> bool {
        matches!(
            self,
            Self::MemberFailed | Self::MemberSuspect | Self::MemberLeft | Self::MemberRestarting
        )
    }

    /// Returns whether only the affected member reports such a problem.
    ///
    /// That member cannot reach the others, or they already know the cause: a wrong clock.
    pub fn is_local(self) -> bool {
        matches!(
            self,
            Self::MemberIsolated
                | Self::FactsRejected
                | Self::DocumentNotReceived
                | Self::DocumentRepaired
                | Self::ClockSetBack
                | Self::ChangesDatedAhead
        )
    }
}
