//! Groups problems by their root cause, so that two dead machines are one problem and not five.

use std::collections::{BTreeMap, BTreeSet};

use raptor_model::{Problem, ProblemKind, Reason, Remedy, Subject, SubjectKind};

use crate::problems::RESUME_HEALING;
use crate::problems::missing_members::restart_advice;

/// The services and volumes that each service needs.
pub(super) type Dependencies = BTreeMap<Subject, BTreeSet<Subject>>;

/// The maximum number of remedies of consequences that the remedy of an outage repeats.
const REMEDIES_MAX: usize = 3;

/// Moves each problem that another problem explains into the `consequences` of its root cause.
///
/// The result and each list of consequences are sorted with the worst problem first. The services
/// in `unobservable` may still be running, so they are never said to be down.
pub(super) fn group_by_cause(
    problems: &[Problem],
    dependencies: &Dependencies,
    unobservable: &BTreeSet<Subject>,
) -> Vec<Problem> {
    let direct_cause = |effect: &Problem| {
        let is_cause =
            |cause: &Problem| !cause.is_warning() && explains(cause, effect, dependencies);
        problems.iter().position(is_cause)
    };
    let causes: Vec<Option<usize>> = problems.iter().map(direct_cause).collect();

    let mut groups = BTreeMap::<usize, Vec<Problem>>::new();
    for (index, problem) in problems.iter().enumerate() {
        let root = root_cause(index, &causes);
        let consequences = groups.entry(root).or_default();
        if root != index {
            consequences.push(problem.clone());
        }
    }

    let mut grouped: Vec<Problem> = groups
        .into_iter()
        .map(|(root, consequences)| {
            with_consequences(problems[root].clone(), consequences, unobservable)
        })
        .collect();
    grouped.sort_by_key(|problem| (problem.severity, impact(problem)));
    grouped
}

/// Follows `causes` from `index` to a problem without a cause. A problem that leads into a cycle is
/// its own root.
fn root_cause(index: usize, causes: &[Option<usize>]) -> usize {
    let mut current = index;
    for _ in 0..causes.len() {
        match causes[current] {
            Some(cause) => current = cause,
            None => return current,
        }
    }
    index
}

/// Returns whether `cause` explains `effect`, so that fixing `cause` is the way to fix `effect`.
fn explains(cause: &Problem, effect: &Problem, dependencies: &Dependencies) -> bool {
    let shares = |kind| share_subject(cause, effect, kind);
    let is_needed = || {
        let mut needs = effect.subjects.iter().filter_map(|subject| dependencies.get(subject));
        needs.any(|needs| !needs.is_disjoint(&cause.subjects))
    };

    match (cause.reason, effect.reason) {
        (
            reason,
            Reason::MemberIsolated
            | Reason::NoFullMember
            | Reason::LeaseExpired
            | Reason::AppsUnknown,
        ) => reason.is_outage(),
        (reason, _) if reason.is_outage() => {
            can_result_from_outage(effect.reason) && shares(SubjectKind::Member)
        }

        (
            Reason::EngineUnreachable,
            Reason::ServiceDown | Reason::TooFewReady | Reason::ModuleLacksEngine,
        )
        | (
            Reason::DiskFull,
            Reason::ServiceDown
            | Reason::TooFewReady
            | Reason::ChangesNotSaved
            | Reason::JournalIncomplete
            | Reason::CopyBehind,
        ) => shares(SubjectKind::Member),

        (Reason::OwnerUnreachable, Reason::BackupIsNewer) => shares(SubjectKind::Volume),
        (
            Reason::OwnerUnreachable
            | Reason::VolumeMissing
            | Reason::LeaseExpired
            | Reason::ServiceDown
            | Reason::JobFailed,
            Reason::ServiceDown | Reason::TooFewReady,
        ) => is_needed(),

        // The message of the service already has the error of its task.
        (Reason::ServiceDown | Reason::TooFewReady, Reason::TaskRestarts) => {
            shares(SubjectKind::Service)
        }
        (Reason::NeverReady, Reason::TaskRestarts) => {
            let mut services = effect.subjects.iter().filter_map(Subject::app_name);
            services.any(|app| cause.subjects.contains(&Subject::app(app)))
        }
        _ => false,
    }
}

/// Returns whether a problem with this reason can be caused by an unreachable member.
fn can_result_from_outage(reason: Reason) -> bool {
    matches!(
        reason,
        Reason::ServiceDown
            | Reason::TooFewReady
            | Reason::OwnerUnreachable
            | Reason::CopyBehind
            | Reason::NewOwnerNotCopied
            | Reason::JobOutcomeUnknown
            | Reason::RuleNotMet
            | Reason::TasksUnknown
    )
}

/// How much a problem affects users. The worst impact sorts first.
#[derive(Debug, Clone, Copy, PartialEq, Eq, PartialOrd, Ord)]
enum Impact {
    Theft,
    ServiceDown,
    ServiceDegraded,
    Other,
}

fn impact(problem: &Problem) -> Impact {
    let own_impact = |problem: &Problem| match problem.reason {
        _ if problem.kind == ProblemKind::Theft => Impact::Theft,
        Reason::ServiceDown => Impact::ServiceDown,
        Reason::TooFewReady => Impact::ServiceDegraded,
        _ => Impact::Other,
    };
    problem.iter_with_consequences().map(own_impact).min().unwrap_or(Impact::Other)
}

/// Attaches `consequences` to `cause`, worst first, and mentions them in its message and remedy.
fn with_consequences(
    mut cause: Problem,
    mut consequences: Vec<Problem>,
    unobservable: &BTreeSet<Subject>,
) -> Problem {
    // A service that has lost its data comes before the services that only wait for that service.
    let is_indirect = |problem: &Problem| !share_subject(&cause, problem, SubjectKind::Member);
    consequences.sort_by_key(|problem| (problem.severity, impact(problem), is_indirect(problem)));

    if cause.kind != ProblemKind::Service
        && let Some(headline) = headline(&cause, &consequences, unobservable)
    {
        cause.message = format!("{headline}: {}", cause.message);
    }
    if cause.reason.is_outage() {
        add_remedies(&mut cause, &consequences);
    }
    Problem { consequences, ..cause }
}

/// Describes the worst consequence if it concerns a service, as in "shop/db is down".
fn headline(
    cause: &Problem,
    consequences: &[Problem],
    unobservable: &BTreeSet<Subject>,
) -> Option<String> {
    let worst = consequences.first().filter(|worst| !worst.is_warning())?;
    let service = worst.subject_names(SubjectKind::Service).next()?;
    let may_still_run = !worst.subjects.is_disjoint(unobservable)
        || (cause.reason.is_outage() && share_subject(cause, worst, SubjectKind::Member));
    match worst.reason {
        Reason::ServiceDown if may_still_run => Some(format!("the state of {service} is unknown")),
        Reason::ServiceDown => Some(format!("{service} is down")),
        Reason::TooFewReady => Some(format!("{service} has too few tasks")),
        _ => None,
    }
}

/// Adds the remedies of the consequences to the remedy of `outage`. Remedies that lose no data come
/// first.
fn add_remedies(outage: &mut Problem, consequences: &[Problem]) {
    let has_harmless_remedy = |problem: &&Problem| {
        problem.reason == Reason::MemberIsolated
            || problem.command.as_deref() == Some(RESUME_HEALING)
    };
    let steps_of = |problem: &Problem| problem.remedy.steps().to_vec();
    let harmless: Remedy =
        consequences.iter().filter(has_harmless_remedy).flat_map(steps_of).collect();

    let recoveries = recoveries(consequences);
    if recoveries.is_empty() {
        outage.remedy = outage.remedy.clone().then(harmless);
        return;
    }

    // The outage's own remedy ends with `prune`, which rejects a member whose volumes have not been
    // recovered.
    let members: Vec<&str> = outage.subject_names(SubjectKind::Member).collect();
    let mut remedy = Remedy::from(restart_advice(&members)).then(harmless);
    // The members cannot tell a dead machine from a hung agent or a network partition, and tasks
    // outlive their agent.
    if recoveries.iter().any(|problem| problem.reason != Reason::LeaseExpired) {
        remedy = remedy.then(
            "before you recover a volume, check that its machine is really down: if only the agent is \
             unreachable, the tasks there may still accept writes",
        );
    }
    for recovery in recoveries.iter().take(REMEDIES_MAX) {
        remedy = remedy.then(recovery.remedy.clone());
    }
    if recoveries.len() > REMEDIES_MAX {
        remedy = remedy.then("then run `raptor status` to see the remaining volumes");
    }
    outage.remedy = remedy;

    // A member that is only suspected usually responds again within seconds.
    if outage.reason != Reason::MemberSuspect {
        outage.command = recoveries.iter().find_map(|problem| problem.command.clone());
    }
}

/// Returns the consequences whose remedies recover volumes without waiting for the unreachable
/// members. If several of them concern the same volume, a newer backup is preferred.
fn recoveries(consequences: &[Problem]) -> Vec<&Problem> {
    let with_reason = |reason| consequences.iter().filter(move |problem| problem.reason == reason);

    // A newer backup loses fewer writes than the copy of a member.
    let mut recoveries: Vec<&Problem> = with_reason(Reason::BackupIsNewer).collect();
    for problem in with_reason(Reason::OwnerUnreachable).chain(with_reason(Reason::LeaseExpired)) {
        if !recoveries.iter().any(|better| share_subject(better, problem, SubjectKind::Volume)) {
            recoveries.push(problem);
        }
    }
    recoveries
}

fn share_subject(first: &Problem, second: &Problem, kind: SubjectKind) -> bool {
    first.subjects.intersection(&second.subjects).any(|subject| subject.kind == kind)
}
