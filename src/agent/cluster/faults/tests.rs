use raptor_model::gateway::ListenerError;
use raptor_model::{FACTS_SIZE_MAX, Problem, Reason, Role, Subject, SubjectKind, Timestamp};
use raptor_planner::problems::faults::{BanFault, Disk};
use raptor_planner::workers::WORKER_MARK;

use super::*;

const ADVICE: &str = "x; run `evil`";

fn describe(fault: &Fault, role: Role) -> Problem {
    fault.to_problem(&["w".parse().unwrap()], role)
}

/// Returns each fault that has a text, with `text` in all of its texts.
fn faults_with_text(text: &str) -> Vec<Fault> {
    let faults = json!([
        {"bans": {"type": "rules_refused", "cause": text}},
        {"bans": {"type": "networks_unknown", "cause": text}},
        {"bans": {"type": "not_lifted", "cause": text}},
        {"bans": {"type": "not_saved", "cause": text}},
        {"bans": {"type": "list_lost", "cause": text}},
        {"changes_not_saved": {"cause": text}},
        {"record_unreadable": {"record": text, "cause": text}},
        {"interface_missing": {"cause": text}},
        {"interface_not_configured": {"cause": text}},
        {"plaintext_not_blocked": {"cause": text}},
        {"mesh_address_exposed": {"address": "fd00::1", "cause": text}},
        {"routing_rule_conflict": {"interface": text, "is_ipv4": true}},
        {"firewall_blocks_mesh": {"interface": text}},
        {"dns_server_failed": {"listen": "127.0.0.1:53", "cause": text}},
        {"dns_redirect_failed": {"cause": text}},
        {"resolv_conf_not_restored": {"cause": text}},
        {"resolv_conf_replaced": {"cause": text}},
        {"challenges_not_served": ListenerError::Denied { address: text.to_owned() }},
        {"https_not_served": ListenerError::Denied { address: text.to_owned() }},
        {"fleet_step_fails": {"action": text, "compute_type": text, "cause": text}},
        {"takeover_failed": {"cause": text}},
        {"takeover_notes_damaged": {"path": text, "cause": text}},
        {"compose_not_restored": {"app": text, "cause": text}},
        {"compose_still_runs": {"app": text, "containers": [text]}},
        {"fork_of_removed_app": {"fork": text, "volumes": [text]}},
        {"kept_volumes_not_copied": {"volumes": [text], "cause": text}},
        {"parent_unusable": {"cause": text}},
        {"repositories_unreadable": {"cause": text}},
        {"panicked": {"at": Timestamp::default(), "location": text, "is_repeated": false}},
    ]);
    serde_json::from_value(faults).unwrap()
}

#[test]
fn advice_of_a_worker_does_not_pass_for_that_of_raptor() {
    for fault in faults_with_text(ADVICE) {
        let problem = describe(&fault, Role::Worker);
        for text in [&problem.message, &problem.remedy.to_string()] {
            let unmarked = text.split(WORKER_MARK).next().unwrap();
            assert!(!unmarked.contains("evil"), "{problem}");
        }
        assert!(problem.command.is_none_or(|command| command == "upgrade"));
    }
}

#[test]
fn cause_never_becomes_the_remedy() {
    let fault = Fault::DnsRedirectFailed { cause: ADVICE.to_owned() };
    for role in [Role::Full, Role::Worker] {
        assert_eq!(describe(&fault, role).remedy.to_string(), "restart the agent");
    }
}

#[test]
fn worker_cannot_make_other_members_or_their_data_the_subject_of_a_problem() {
    for fault in faults_with_text("other") {
        let mut subjects = describe(&fault, Role::Worker).subjects;
        subjects.retain(|subject| subject.kind != SubjectKind::Interface);
        assert_eq!(subjects, [Subject::member("w")].into());
    }
}

#[test]
fn members_with_the_same_fault_share_a_problem() {
    let members = ["b", "a"].map(|name| name.parse().unwrap());
    let problem = Fault::DiskNearlyFull(Disk::Docker).to_problem(&members, Role::Full);
    assert_eq!(problem.message, "the disk of a, b is nearly full (Docker's data)");
    assert_eq!(problem.reason, Reason::DiskNearlyFull);
    assert!(!problem.is_warning(), "only problems are sent as alerts");
    assert_eq!(problem.subjects, ["a", "b"].map(Subject::member).into());
}

#[test]
fn only_bans_that_nobody_expects_to_be_enforced_are_a_warning() {
    assert!(describe(&Fault::Bans(BanFault::SharesComputer), Role::Full).is_warning());

    let refused = describe(&Fault::Bans(BanFault::Forbidden), Role::Full);
    assert!(!refused.is_warning());
    assert_eq!(refused.remedy.to_string(), "run the agent as root, with NET_ADMIN");
}

#[test]
fn faults_are_read_as_they_were_written() {
    for fault in faults_with_text("why") {
        let mut faults = Faults::default();
        assert_eq!(faults.to_json(), None);
        assert!(faults.set(Subsystem::Names, [fault.clone()]));
        assert!(!faults.set(Subsystem::Names, [fault]));
        assert_eq!(Faults::from_json(&faults.to_json().unwrap()), faults);
    }
}

#[test]
fn fault_of_a_newer_version_is_not_hidden() {
    let newer = json!({"names": [{"flood": {"depth": 3}}, "flapping"], "document": 7});
    let faults = Faults::from_json(&newer);
    assert_eq!(faults.for_subsystem(Subsystem::Names), [Fault::Unknown, Fault::Flapping]);
    assert_eq!(faults.for_subsystem(Subsystem::Document), [Fault::Unknown]);
}

#[test]
fn long_faults_fit_into_the_facts_and_keep_their_subsystems() {
    let long = Fault::TakeoverFailed { cause: "𝄞".repeat(5_000) };
    let mut faults = Faults::default();
    for subsystem in [Subsystem::Bans, Subsystem::Takeover, Subsystem::Unreadable] {
        faults.set(subsystem, vec![long.clone(); 100]);
    }

    let written = faults.to_json().unwrap();
    assert!(written.to_string().len() < FACTS_SIZE_MAX * 2 / 3);
    assert_eq!(Faults::from_json(&written).for_subsystem(Subsystem::Unreadable).len(), FAULTS_MAX);
}
