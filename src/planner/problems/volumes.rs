//! The conditions of volumes, of their copies on other members, and of their failover.

use raptor_model::display::{abridged_list, format_bytes};
use raptor_model::shell::quote_for_hint;
use raptor_model::snapshot::{LONGER_PAUSE_REMEDY, OmissionReason};
use raptor_model::{AppName, Name, Problem, Reason, Remedy, Subject, steps};

use crate::services::replication::Exclusion;

/// How many volumes or members a message names.
const NAMES_MAX: usize = 3;

/// Something that is wrong with a volume, or with the volumes that one member owns for an app.
///
/// `volumes` is such a group, abridged for a message. Times are formatted for the present day, and
/// each `cause` is the text of an error.
#[derive(Debug, Clone, Copy)]
#[allow(missing_docs, reason = "the wording below shows what each fact means")]
pub enum VolumeCondition<'a> {
    /// The owner has left the cluster, and the volume has no standby.
    LostWithMember {
        volume: &'a str,
    },
    /// `description` says since when, and what becomes of the volumes. `owner` is `None` if it has
    /// left the cluster.
    OwnerUnreachable {
        description: &'a str,
        volume: &'a str,
        owner: Option<&'a Name>,
        recovery: Recovery<'a>,
        fails_over: bool,
    },
    /// `copy` describes the best copy, if a reachable member has one.
    Missing {
        volume: &'a str,
        owner: &'a str,
        copy: Option<&'a str>,
        are_all_reachable: bool,
    },
    /// The directory is gone, suddenly empty, or lacks a mount.
    HostDirectoryMissing {
        volume: &'a str,
        owner: &'a str,
        copy: Option<&'a str>,
    },
    Excluded {
        volume: &'a str,
        reason: Exclusion,
    },
    /// `standby` is the member for which the volume is too large, if that is the reason.
    LeftOut {
        volume: &'a str,
        owner: &'a str,
        reason: &'a OmissionReason,
        standby: Option<&'a str>,
    },
    CopyBehind {
        volumes: &'a str,
        standby: &'a str,
        age: CopyAge<'a>,
        obstacle: Option<CopyObstacle<'a>>,
        is_late: bool,
    },
    NewOwnerNotCopied {
        volumes: &'a str,
    },
    TooFewStandbys {
        volumes: &'a str,
        count: usize,
        required: usize,
        had_standby: bool,
    },
    BackupIsNewer {
        volume: &'a str,
        target: &'a str,
        time: &'a str,
    },

    RepositoryDamaged {
        app: &'a str,
        holder: &'a str,
        cause: &'a str,
    },
    SnapshotDamaged {
        snapshot: NamedSnapshot<'a>,
        holder: &'a str,
    },
    ForkKept {
        fork: NamedSnapshot<'a>,
        owner: &'a str,
    },
    ForkRestored {
        fork: NamedSnapshot<'a>,
    },
    ForkNotSaved {
        app: &'a str,
        member: &'a Name,
        cause: &'a str,
    },
    ForkLost {
        volume: &'a str,
        member: &'a Name,
    },
    /// A reachable former owner has files that nobody has compared with the current data.
    OldVolumeHasWrites {
        volume: &'a str,
        member: &'a Name,
        will_be_compared: bool,
    },
    /// `recovered_from` is the time of the copy that replaced the unreachable former owner's data.
    FormerOwnerMayHaveWrites {
        volume: &'a str,
        member: &'a Name,
        recovered_from: Option<&'a str>,
    },

    LeaseFails {
        volumes: &'a str,
        owner: &'a str,
        cause: &'a str,
    },
    LeaseExpired {
        volumes: &'a str,
        first_volume: &'a str,
        owner: &'a str,
        grantors: &'a str,
    },
    CannotFailOver {
        volumes: &'a str,
        obstacle: &'a FailoverObstacle,
    },
    WitnessBesideOwner {
        volumes: &'a str,
    },
    HostDirectorySplit {
        app: &'a AppName,
        path: &'a str,
        other: &'a AppName,
        directory: &'a str,
    },
    ZoneStopsApp {
        volumes: &'a str,
        zone: &'a str,
        parties: &'a [&'a str],
        has_standby_elsewhere: bool,
    },
    ColdStandby {
        volumes: &'a str,
        standby: &'a str,
        cause: &'a str,
    },
}

/// How a volume could continue without its owner.
#[derive(Debug, Clone, Copy)]
pub enum Recovery<'a> {
    /// A reachable member has a copy from this time.
    FromCopy(&'a str),
    /// No reachable member has a copy, but these unreachable standbys should.
    WithoutCopy(&'a [&'a Name]),
}

/// How old the copy on a standby is.
#[derive(Debug, Clone, Copy)]
pub enum CopyAge<'a> {
    /// The copy is from this time.
    From(&'a str),
    /// The standby has no copy.
    Missing,
    /// The standby has not reported, and the owner knows only of the copies since its agent started.
    Unknown,
}

/// Why a standby does not get a new copy.
#[derive(Debug, Clone, Copy)]
pub enum CopyObstacle<'a> {
    /// The standby is unreachable.
    Unreachable,
    /// The owner, which may be a worker, reports this error.
    Failed(&'a str),
    /// The standby's copy is damaged.
    Damaged,
}

/// A snapshot that has a name.
#[derive(Debug, Clone, Copy)]
pub struct NamedSnapshot<'a> {
    /// The snapshot's name.
    pub name: &'a str,
    /// The volume by which commands refer to the snapshot.
    pub volume: &'a str,
    /// All volumes in the snapshot.
    pub volumes: &'a [String],
}

/// What would prevent a failover.
#[derive(Debug, Clone)]
#[allow(missing_docs, reason = "the wording below shows what each fact means")]
pub enum FailoverObstacle {
    NoGrantors,
    UnfitBucket { cause: String },
    OnOwner { cause: String },
    NoLease { owner: String, grantors: String },
    NotCopied { volume: String },
    HostDirectory { path: String },
    OnGrantor { cause: String },
}

impl FailoverObstacle {
    /// Describes the obstacle.
    pub fn cause(&self) -> String {
        match self {
            Self::NoGrantors => {
                "it needs a standby that can run its services, and a third full member or an S3 \
                 backup target as witness"
                    .to_owned()
            }
            Self::UnfitBucket { cause } => {
                format!("the backup bucket cannot be its witness: {cause}")
            }
            Self::OnOwner { cause } | Self::OnGrantor { cause } => cause.clone(),
            Self::NoLease { owner, grantors } => format!("{owner} gets no lease from {grantors}"),
            Self::NotCopied { volume } | Self::HostDirectory { path: volume } => {
                format!("{volume} is not copied")
            }
        }
    }

    fn remedy(&self) -> Remedy {
        match self {
            Self::NoGrantors => steps![
                "add or bring back a full member, check `x-machines`, or set `failover: manual`"
            ],
            Self::UnfitBucket { .. } => steps![
                "use a bucket that supports conditional writes, add a third full member, or set \
                 `failover: manual`"
            ],
            Self::OnOwner { .. } => steps!["fix that, or set `failover: manual`"],
            Self::NoLease { .. } => steps![
                "run `raptor members` to see which members are reachable",
                "the owner stops its tasks with data if its lease is not renewed",
            ],
            Self::NotCopied { .. } => {
                steps!["set `copies: 0` on that volume to fail over without it"]
            }
            Self::HostDirectory { .. } => {
                steps!["let raptor copy that directory, or mount it with `:ro`"]
            }
            Self::OnGrantor { .. } => steps!["check the standby's and the witness's storage"],
        }
    }
}

impl VolumeCondition<'_> {
    /// Returns the problem of `subjects`, which are the volumes and members in this condition.
    pub fn about(self, subjects: impl IntoIterator<Item = Subject>) -> Problem {
        Problem { subjects: subjects.into_iter().collect(), ..self.describe() }
    }

    /// Returns the volume that the commands in the remedy name, unless the wording quotes it.
    fn named_volume(&self) -> &str {
        match self {
            Self::LostWithMember { volume }
            | Self::Missing { volume, .. }
            | Self::BackupIsNewer { volume, .. }
            | Self::HostDirectorySplit { directory: volume, .. }
            | Self::LeaseExpired { first_volume: volume, .. }
            | Self::SnapshotDamaged { snapshot: NamedSnapshot { volume, .. }, .. }
            | Self::ForkRestored { fork: NamedSnapshot { volume, .. } } => volume,
            _ => "",
        }
    }

    #[allow(clippy::too_many_lines, reason = "it is a table with one entry for each condition")]
    fn describe(self) -> Problem {
        let quoted = quote_for_hint(self.named_volume());
        match self {
            Self::LostWithMember { volume } => problem(
                Reason::OwnerUnreachable,
                format!("{volume}: its member has left the cluster, and it is not replicated"),
                steps![
                    "run `raptor volume create {quoted} --node NAME` to start with an empty volume, or with \
                     the files that this member has"
                ],
            ),
            Self::OwnerUnreachable { description, volume, owner, recovery, fails_over } => {
                owner_unreachable(description, volume, owner, recovery, fails_over)
            }
            Self::Missing { volume, owner, copy: Some(copy), .. } => problem(
                Reason::VolumeMissing,
                format!("{volume} is missing on {owner}. {copy}"),
                steps!["run `raptor volume recover {quoted}` to restore that copy, without the later writes"],
            )
            .with_suggested_command(&format!("volume recover {quoted}")),
            Self::Missing { volume, owner, are_all_reachable: false, .. } => problem(
                Reason::VolumeMissing,
                format!("{volume} is missing on {owner}, and no reachable member has a copy"),
                steps![
                    "bring back the unreachable members, which may have a copy",
                    "otherwise run `raptor volume create {quoted}` to start with an empty volume",
                ],
            ),
            Self::Missing { volume, owner, .. } => problem(
                Reason::VolumeMissing,
                format!("{volume} is missing on {owner}, and has no copy"),
                steps!["run `raptor volume create {quoted}` to start with an empty volume"],
            ),
            Self::HostDirectoryMissing { volume, owner, copy } => host_directory_missing(volume, owner, copy),
            Self::Excluded { volume, reason } => excluded(volume, reason),
            Self::LeftOut { volume, owner, reason, standby } => left_out(volume, owner, reason, standby),
            Self::CopyBehind { volumes, standby, age, obstacle, is_late } => {
                copy_behind(volumes, standby, age, obstacle).into_warning_if(!is_late)
            }
            Self::NewOwnerNotCopied { volumes } => problem(
                Reason::NewOwnerNotCopied,
                format!("{volumes}: no other host has the moved or recovered data yet"),
                steps!["keep the new owner running until its first snapshot has arrived"],
            )
            .into_warning(),
            Self::TooFewStandbys { volumes, count, required, had_standby } => {
                let message = if count == 0 {
                    format!("{volumes}: there is no standby on another host")
                } else {
                    format!("{volumes}: only {count} of {required} standbys are on other hosts")
                };
                let remedy = steps!["add a full member on another host or bring one back, or lower `copies`"];
                let has_lost_protection = had_standby && count == 0;
                problem(Reason::TooFewStandbys, message, remedy).into_warning_if(!has_lost_protection)
            }
            Self::BackupIsNewer { volume, target, time } => {
                let message = format!("{volume}: {target} has a copy from {time}, newer than that of any member");
                let target = quote_for_hint(target);
                let remedy = steps![
                    "if its owner will not return, `raptor volume recover {quoted} --from {target}` continues \
                     from the backup of {time}, without the later writes"
                ];
                problem(Reason::BackupIsNewer, message, remedy).into_warning()
            }

            Self::RepositoryDamaged { app, holder, cause } => problem(
                Reason::RepositoryDamaged,
                format!("the snapshots of {app} on {holder}: {cause}"),
                steps!["check the disk there", "run `raptor volume check` to verify the snapshots again"],
            )
            .into_warning(),
            Self::SnapshotDamaged { snapshot: NamedSnapshot { name, volumes, .. }, holder } => problem(
                Reason::SnapshotDamaged,
                format!("{}: the snapshot {name} on {holder} is damaged", abridged_list(volumes, NAMES_MAX)),
                steps!["a restore recovers the undamaged data", "run `raptor volume forget {quoted} {name}` to delete it"],
            ),
            Self::ForkKept { fork: NamedSnapshot { name, volume, volumes }, owner } => problem(
                Reason::ForkKept,
                format!("{}: {owner} had diverging writes. They are kept as {name}", abridged_list(volumes, NAMES_MAX)),
                unpacking_remedy(name, volume, volumes)
                    .then("with `--all` instead of `--as NEW`, the fork replaces the app's current data"),
            ),
            Self::ForkRestored { fork: NamedSnapshot { name, volumes, .. } } => problem(
                Reason::ForkRestored,
                format!("{}: {name} has been restored, and is still stored", abridged_list(volumes, NAMES_MAX)),
                steps!["run `raptor volume forget {quoted} {name}` to delete it"],
            )
            .into_warning(),
            Self::ForkNotSaved { app, member, cause } => problem(
                Reason::ForkNotSaved,
                format!("{member} cannot save its newer writes of {app}: {cause}"),
                steps!["they stay in the unused volume that `raptor volume ls` shows"],
            ),
            Self::ForkLost { volume, member } => {
                let volume = quote_for_hint(volume);
                let message = format!(
                    "{volume}: a fork was on a member that has been removed, so its writes may be only in the \
                     old volume on {member}"
                );
                problem(Reason::ForkLost, message, copy_or_discard(&volume, member)).into_warning()
            }
            Self::OldVolumeHasWrites { volume, member, will_be_compared } => {
                let volume = quote_for_hint(volume);
                let message = format!("{volume}: the old volume on {member} may have writes that the current data lacks");
                let remedy = if will_be_compared {
                    steps!["wait until {member} has compared them and saved them as a fork"]
                } else {
                    copy_or_discard(&volume, member)
                };
                problem(Reason::OldVolumeHasWrites, message, remedy)
            }
            Self::FormerOwnerMayHaveWrites { volume, member, recovered_from } => {
                let volume = quote_for_hint(volume);
                let message = match recovered_from {
                    Some(time) => format!("{volume}: recovered with the copy from {time}. Later writes are only on {member}"),
                    None => format!("{volume}: {member} may have writes that the current data lacks"),
                };
                let remedy = steps![
                    "bring {member} back to keep those writes",
                    "run `raptor evict {member} --force` to discard them",
                ];
                problem(Reason::OldVolumeHasWrites, message, remedy).into_warning()
            }

            Self::LeaseFails { volumes, owner, cause } => problem(
                Reason::LeaseFails,
                format!("{volumes}: there is a problem with the lease of {owner}: {cause}"),
                steps!["raptor keeps retrying"],
            ),
            Self::LeaseExpired { volumes, owner, grantors, .. } => problem(
                Reason::LeaseExpired,
                format!("{volumes}: {owner} has stopped its tasks with data: it gets no lease from {grantors}"),
                steps![
                    "if the missing members will not return, run `raptor volume recover {quoted}` to \
                     continue with the data on {owner}"
                ],
            ),
            Self::CannotFailOver { volumes, obstacle } => {
                let message = format!("{volumes} cannot fail over: {}", obstacle.cause());
                problem(Reason::CannotFailOver, message, obstacle.remedy()).into_warning()
            }
            Self::WitnessBesideOwner { volumes } => problem(
                Reason::WitnessBesideOwner,
                format!("{volumes} cannot fail over if the owner's host fails, because the witness runs there too"),
                steps!["add a full member on a third host, or an S3 backup target"],
            )
            .into_warning(),
            Self::HostDirectorySplit { app, path, other, directory } => problem(
                Reason::HostDirectorySplit,
                format!("{path} of {app} lacks the files of {other}, which uses a copy of {directory} in raptor's storage"),
                steps![
                    "put the services that share the directory into one app",
                    "or copy the files to that directory on one member, and run `raptor volume create {quoted} --node NAME`",
                ],
            )
            .into_warning(),
            Self::ZoneStopsApp { volumes, zone, parties, has_standby_elsewhere } => problem(
                Reason::ZoneStopsApp,
                format!(
                    "{volumes}: the loss of the zone {zone} would stop the app, because it has {}",
                    parties.join(" and ")
                ),
                if has_standby_elsewhere {
                    steps!["add an S3 backup target or a full member in a third zone, which becomes the witness"]
                } else {
                    steps!["add a full member in another zone that can run the app, which becomes the standby"]
                },
            )
            .into_warning(),
            Self::ColdStandby { volumes, standby, cause } => problem(
                Reason::ColdStandby,
                format!("{volumes}: a failover would be slow, because {standby} has no unpacked copy: {cause}"),
                steps!["make sure that {standby} has free space for the volumes, in addition to their snapshots"],
            )
            .into_warning(),
        }
    }
}

fn problem(reason: Reason, message: String, remedy: Remedy) -> Problem {
    Problem::new(reason, [], message, remedy)
}

/// Offers the remedy that loses the fewest writes first.
fn owner_unreachable(
    description: &str,
    volume: &str,
    owner: Option<&Name>,
    recovery: Recovery<'_>,
    fails_over: bool,
) -> Problem {
    let quoted = quote_for_hint(volume);
    let mut remedy = Remedy::default();
    let mut condition = owner.map_or_default(|owner| format!("if {owner} will not return, "));
    if fails_over {
        remedy = remedy.then("wait for the failover");
        condition = format!("if it does not happen, and {condition}");
    }

    let create = format!(
        "run `raptor volume create {quoted} --node NAME` to start with an empty volume, or with the old files \
         if that member has any"
    );
    let command = format!("volume recover {quoted}");
    let remedy = remedy.then(match recovery {
        Recovery::FromCopy(time) => steps![
            "{condition}run `raptor {command}` to continue from the copy of {time}, without the later writes"
        ],
        Recovery::WithoutCopy([]) => steps!["{condition}{create}"],
        Recovery::WithoutCopy(standbys) => {
            let standbys = abridged_list(standbys, NAMES_MAX);
            steps!["{condition}bring back {standbys}, which should have a copy of {volume}", "as a last resort, {create}"]
        }
    });

    let problem = problem(Reason::OwnerUnreachable, description.to_owned(), remedy);
    // A manual recovery would not wait for the failover, and so until the owner has stopped writing.
    if fails_over || matches!(recovery, Recovery::WithoutCopy(_)) {
        return problem;
    }
    problem.with_suggested_command(&command)
}

fn host_directory_missing(volume: &str, owner: &str, copy: Option<&str>) -> Problem {
    let quoted = quote_for_hint(volume);
    let mut message = format!("{volume} on {owner} is missing, empty or not fully mounted");
    let mut remedy = steps!["mount its disk, or put the files back"];
    if let Some(copy) = copy {
        message = format!("{message}. {copy}");
        remedy = remedy.then(steps!["run `raptor volume recover {quoted}` to restore that copy"]);
    }
    let accept = steps![
        "run `raptor volume create {quoted} --node {owner}` if the directory is right as it is"
    ];
    problem(Reason::VolumeMissing, message, remedy.then(accept))
}

fn excluded(volume: &str, reason: Exclusion) -> Problem {
    let remedy = match reason {
        Exclusion::NeedsConsent => first_copy_remedy(volume),
        _ => steps![
            "use a plain volume or a host directory that only one member has, which raptor copies",
            "otherwise back it up yourself, and set `copies: 0` in its `x-raptor`",
        ],
    };
    let message = format!("{volume} has no copy and no backup ({reason})");
    problem(Reason::VolumeNotCopied, message, remedy)
}

fn first_copy_remedy(volume: &str) -> Remedy {
    let quoted = quote_for_hint(volume);
    steps![
        "run `raptor volume snapshot {quoted}` to copy it from now on",
        "set `copies: 0` in its `x-raptor` to do without a copy",
    ]
}

fn left_out(volume: &str, owner: &str, reason: &OmissionReason, standby: Option<&str>) -> Problem {
    let quoted = quote_for_hint(volume);
    let not_copied = |cause: &str, remedy| {
        problem(Reason::VolumeNotCopied, format!("{volume} is not copied: {cause}"), remedy)
    };

    match reason {
        OmissionReason::PathMissing => not_copied(
            &reason.to_string(),
            steps![
                "run `raptor volume restore {quoted} --at latest` to restore it",
                "to start empty, create the path again on {owner}",
            ],
        ),
        OmissionReason::TooLarge => not_copied(&reason.to_string(), first_copy_remedy(volume)),
        OmissionReason::Unreadable => {
            let cause = format!("the agent of {owner} is not root");
            not_copied(&cause, steps!["run raptor as root there, or set `copies: 0`"])
                .into_warning()
        }
        OmissionReason::DoesNotFit { needed_bytes, free_bytes } => {
            let cause = format!(
                "it needs about {}, and {} has {} free for snapshots",
                format_bytes(*needed_bytes),
                standby.unwrap_or("its last standby"),
                format_bytes(*free_bytes)
            );
            let remedy = steps![
                "free up space there (`raptor volume forget` deletes a snapshot), link `snapshots` in its raptor \
                 home to a larger disk, or add a member",
                "set `copies: 0` in its `x-raptor` to do without a copy",
            ];
            not_copied(&cause, remedy)
        }
        OmissionReason::PauseTooShort { .. } => {
            not_copied(&reason.to_string(), LONGER_PAUSE_REMEDY.into())
        }
        OmissionReason::Incomplete { .. } => problem(
            Reason::VolumePartlyCopied,
            format!("{volume} is only partly copied: {reason}"),
            steps!["move or delete those paths on {owner}"],
        ),
        OmissionReason::Failed { .. } | OmissionReason::NotCreated | OmissionReason::Missing => {
            not_copied(
                &reason.to_string(),
                steps!["fix that on {owner}, or set `copies: 0` in its `x-raptor`"],
            )
        }
    }
}

fn copy_behind(
    volumes: &str,
    standby: &str,
    age: CopyAge<'_>,
    obstacle: Option<CopyObstacle<'_>>,
) -> Problem {
    let state = match age {
        CopyAge::From(time) => format!("the copy on {standby} is from {time}"),
        CopyAge::Missing => format!("{standby} has no copy yet"),
        CopyAge::Unknown => format!("the age of the copy on {standby} is unknown"),
    };
    let (cause, remedy) = match obstacle {
        Some(CopyObstacle::Unreachable) => (
            "it is unreachable",
            steps!["bring it back", "after ten minutes another member takes its place, if one can"],
        ),
        Some(CopyObstacle::Failed(cause)) => (
            cause,
            steps![
                "raptor keeps retrying",
                "to turn replication off, set `copies: 0` in the volume's `x-raptor`"
            ],
        ),
        Some(CopyObstacle::Damaged) => {
            ("its copy is damaged", steps!["the next snapshot sends all data again"])
        }
        None => (
            "the next copy has not arrived yet",
            steps!["wait, or raise `every` or `volumes.max_rate`"],
        ),
    };
    problem(Reason::CopyBehind, format!("{volumes}: {state}: {cause}"), remedy)
}

fn copy_or_discard(volume: &str, member: &Name) -> Remedy {
    steps![
        "copy what you need from the path that `raptor volume ls` shows",
        "run `raptor volume rm {volume} --node {member}` to discard those writes",
    ]
}

/// Explains how to unpack the fork `name` and then delete it. The commands name `volume`, which is
/// one of the fork's `volumes`.
pub(super) fn unpacking_remedy(name: &str, volume: &str, volumes: &[String]) -> Remedy {
    let quoted = quote_for_hint(volume);
    let unpack = format!("`raptor volume restore {quoted} --at {name} --as NEW`");
    let forget = format!("`raptor volume forget {quoted} {name}`");
    let others: Vec<&str> =
        volumes.iter().map(String::as_str).filter(|other| *other != volume).collect();
    if others.is_empty() {
        return steps!["run {unpack} to unpack them, or {forget} to delete them"];
    }

    let others = others.join(", ");
    steps![
        "{unpack} unpacks only {volume}, so repeat it with another name for {others}",
        "then run {forget} to delete the fork of all these volumes",
    ]
}
