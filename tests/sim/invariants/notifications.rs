//! Compares the messages that a target has accepted with the faults of a history.

use std::collections::BTreeSet;
use std::time::Duration;

use raptor_model::notification::Notification;

use crate::history::Fault;
use crate::world::{InjectedFault, World};

/// An outage of this length must cause a message, if the sender and the target work meanwhile.
const MESSAGE_DEADLINE: Duration = Duration::from_secs(90);

/// How long the problems that a fault causes may outlast the fault.
const SETTLING_TIME: Duration = Duration::from_secs(60);

/// How long a problem must last to cause a message, minus the time by which a fast clock can
/// shorten it.
const MIN_PROBLEM_DURATION: Duration = Duration::from_secs(55);

pub struct Message {
    pub at: Duration,
    pub notification: Notification,
}

/// Checks the messages of a history whose faults have all healed long ago, and whose commands cause
/// no problems.
pub fn check_messages(world: &World) -> Result<(), String> {
    for injected in &world.faults {
        check_outage_is_reported(world, injected)?;
    }

    let messages = &world.checker.messages;
    for (index, message) in messages.iter().enumerate() {
        check_message_has_cause(world, message)?;

        let first = messages[..index]
            .iter()
            .find(|earlier| earlier.notification.id == message.notification.id);
        if let Some(first) = first
            && world.faults_since(first.at).all(|injected| injected.time.start > message.at)
        {
            return Err(format!("a duplicate at {:?}, although nothing has failed", message.at));
        }
    }
    Ok(())
}

/// Checks that every problem that a message has announced was also reported as resolved.
pub fn check_all_resolved(world: &World) -> Result<(), String> {
    let notifications = || world.checker.messages.iter().map(|message| &message.notification);
    let resolved: BTreeSet<&String> = notifications()
        .flat_map(|notification| &notification.resolved)
        .map(|entry| &entry.id)
        .collect();

    let mut problems = notifications().flat_map(|notification| &notification.problems);
    match problems.find(|firing| firing.ids.iter().any(|id| !resolved.contains(id))) {
        Some(firing) => Err(format!("no end of: {}", firing.problem.message)),
        None => Ok(()),
    }
}

fn check_outage_is_reported(world: &World, outage: &InjectedFault) -> Result<(), String> {
    let is_outage = matches!(
        outage.fault,
        Fault::PowerCut | Fault::KillAgent | Fault::SuspendAgent | Fault::Partition
    );
    let deadline = outage.time.start + MESSAGE_DEADLINE;
    if !is_outage || outage.time.end < deadline {
        return Ok(());
    }

    // A member without faults must be there to see the outage.
    let others: Vec<&InjectedFault> = world
        .faults_since(outage.time.start.saturating_sub(SETTLING_TIME))
        .filter(|other| other.time.start < deadline && !std::ptr::eq(*other, outage))
        .collect();
    let is_witness =
        |machine| machine != outage.machine && others.iter().all(|other| other.machine != machine);
    if !(0..world.machines.len()).any(is_witness) {
        return Ok(());
    }

    let name = &world.machines[outage.machine].name;
    let mentions = |message: &&Message| {
        let Notification { problems, resolved, .. } = &message.notification;
        let mut subjects = resolved.iter().filter_map(|resolved| resolved.key.subject.as_ref());
        problems.iter().any(|firing| firing.problem.is_about_member(name))
            || subjects.any(|subject| subject.name == *name)
    };
    let mut reports = world.checker.messages.iter().filter(mentions).map(|message| message.at);

    // Other faults can delay the message, or make this outage part of an outage that is already
    // reported.
    let is_alone = world.faults.iter().all(|other| {
        std::ptr::eq(other, outage)
            || other.time.start > deadline
            || other.time.end + Duration::from_mins(6) < outage.time.start
    });
    let expected =
        if is_alone { outage.time.start..deadline } else { outage.time.start..Duration::MAX };
    if reports.any(|time| expected.contains(&time)) {
        return Ok(());
    }
    Err(format!("no message in time about the outage of {name} at {:?}", outage.time.start))
}

/// Checks that a message about a problem is no false alarm: a fault must have begun long enough
/// ago, and a fault must be recent.
fn check_message_has_cause(world: &World, message: &Message) -> Result<(), String> {
    if message.notification.problems.is_empty() {
        return Ok(());
    }

    let is_harmful = |injected: &&InjectedFault| {
        !matches!(injected.fault, Fault::NoInternet | Fault::FailingTarget)
    };
    let harmful = || world.faults.iter().filter(is_harmful);
    let is_recent = harmful().any(|injected| {
        injected.time.start < message.at && message.at < injected.time.end + SETTLING_TIME
    });
    let has_lasted =
        harmful().any(|injected| injected.time.start + MIN_PROBLEM_DURATION < message.at);
    if is_recent && has_lasted {
        return Ok(());
    }
    Err(format!("a false alarm at {:?}: {}", message.at, message.notification.title))
}
