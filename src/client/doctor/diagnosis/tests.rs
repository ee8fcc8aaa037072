//! Tests for the checks of `raptor doctor`, which each break one thing in a healthy cluster.

use raptor_api::MeshView;
use raptor_machines::config::Config;
use raptor_machines::ssh::{HostError, SshCause};
use raptor_model::identity::testing::key;
use raptor_model::{Genesis, RELEASE_VERSION, Role, Subject};
use raptor_planner::workers::WORKER_MARK;
use serde_json::{Value, json};

use super::*;
use crate::machines::machine_shell::Target;
use crate::network::port_check::PortCheck;

const NOW_S: u64 = 1_800_000_000;

const NAMES: [&str; 3] = ["one", "two", "three"];

fn at(seconds: u64) -> Timestamp {
    Timestamp::from_millis(seconds * 1000)
}

/// Returns a healthy member with links to the two others.
fn machine(number: u8) -> MachineEvidence {
    let name = NAMES[usize::from(number)];
    let id = key(number.into()).node_id();
    let endpoint = format!("10.0.0.{number}:4863");
    let since = at(NOW_S - 100);
    let others = (0..3).filter(|other| *other != number).map(|other| {
        let id = key(other.into()).node_id();
        json!({
            "node": NAMES[usize::from(other)], "id": id, "address": id.address(), "endpoint": endpoint,
            "mtu": 1500, "cost_ms": 1.0, "suspect": false, "wanted": true, "since": since, "bytes_sent": 0,
            "bytes_received": 0, "packets_sent": 0, "packets_received": 0, "status": "alive", "reason": "",
        })
    });
    let others: Vec<Value> = others.collect();
    let genesis = Genesis { founder: key(0).node_id(), nonce: 1, name: "lab".parse().unwrap() };
    let all = json!({
        "id": id, "name": name, "address": id.address(), "status": "alive", "type": "headless",
        "build": RELEASE_VERSION, "protocol": 1, "dc": "lab", "compute_type": "adopted", "endpoints": [endpoint],
        "joined_at": since, "labels": {}, "node": id, "cluster": "lab", "cluster_id": genesis.cluster_id(),
        "genesis": genesis, "pid": 7, "started_at": since, "document_updates": 1, "problems": [],
        "links": [{"node": id, "endpoint": endpoint}],
    });
    let mesh = json!({
        "node": name, "id": id, "address": id.address(), "endpoints": [], "nat": "none", "links": others,
        "routes": others,
    });
    let target = Target {
        name: name.to_owned(),
        member: Some(serde_json::from_value(all.clone()).unwrap()),
        endpoint: Some(format!("ann@10.0.0.{number}:23").parse().unwrap()),
        ..Target::default()
    };
    let mesh = Some(serde_json::from_value(mesh).unwrap());
    let login = Some(Ok(()));
    let login_command = Some(vec!["ssh".to_owned(), name.to_owned()]);
    let mut machine =
        MachineEvidence { target, login, login_command, mesh, ..MachineEvidence::default() };
    let survey = format!(
        "\n=== first_time\n{NOW_S}\n=== process\n7\n=== status\n{all}\n=== host_keys\nssh-ed25519 {name}\n\
         === devices\neth0 1500\n=== host_name\nyes\n=== mesh_name\nyes\n\
         === nsswitch\nhosts: files\n=== nft\n\n=== docker\nversion 26\n\
         === disk\ntitle\n/dev/a 9 9 9000000 1% /\n=== last_time\n{NOW_S}\n=== end\n"
    );
    machine.parse_survey(&survey, at(NOW_S), at(NOW_S));
    machine
}

fn healthy_cluster() -> ClusterEvidence {
    ClusterEvidence {
        machines: (0..3).map(machine).collect(),
        only: None,
        status: machine(0).agent,
        document: Some(json!({
            "backups": {"nas": {"at": at(NOW_S - 86_400)}}, "recovery": {"age1": {}}, "recovery_saved": "age1",
        }).into()),
        config: Ok(Config::default()),
        key_file: None,
        raptor: "raptor".to_owned(),
        now: at(NOW_S),
    }
}

/// Replaces a section in the survey of the machine `two`.
fn set_section(cluster: &mut ClusterEvidence, section: &str, text: &str) {
    cluster.machines[1].survey.insert(section.to_owned(), text.to_owned());
}

fn mesh(cluster: &mut ClusterEvidence, number: usize) -> &mut MeshView {
    cluster.machines[number].mesh.as_mut().unwrap()
}

/// Applies `change` to a healthy cluster, and returns each finding as `RESULT CHECK NODE: COMMAND`.
fn findings_after(change: impl FnOnce(&mut ClusterEvidence)) -> Vec<String> {
    let mut cluster = healthy_cluster();
    change(&mut cluster);
    let line = |Finding { result, check, node, command, .. }| {
        let node = Option::unwrap_or_default(node);
        let command = Option::unwrap_or_default(command);
        format!("{result:?} {check:?} {node}: {command}")
    };
    diagnose(&cluster).findings.into_iter().map(line).collect()
}

#[test]
fn healthy_cluster_passes_every_check() {
    let Diagnosis { checks, findings } = diagnose(&healthy_cluster());
    assert_eq!(findings, []);
    assert!(checks.values().all(|result| *result == Verdict::Ok), "{checks:?}");
}

#[test]
fn what_could_not_be_seen_is_never_ok() {
    let login = Some(Err("no answer".to_owned().into()));
    let machine = MachineEvidence {
        target: Target::from_endpoint("box".parse().unwrap()),
        login,
        ..MachineEvidence::default()
    };
    let cluster = ClusterEvidence {
        machines: vec![machine],
        status: None,
        document: None,
        ..healthy_cluster()
    };
    for (check, result) in diagnose(&cluster).checks {
        let expected = if check == Check::Ssh { Verdict::Problem } else { Verdict::NotChecked };
        assert_eq!(result, expected, "{check:?}");
    }
    let mut cut = MachineEvidence::default();
    cut.parse_survey("\n=== disk\nwhole\n=== docker\n", at(0), at(0));
    assert_eq!((cut.survey_section("disk"), cut.survey_section("docker")), (Some("whole"), None));
}

#[test]
fn silent_agent_is_mended_over_ssh() {
    let silent = |process: &str| {
        findings_after(|cluster| {
            cluster.machines[1].agent = None;
            set_section(cluster, "process", process);
            set_section(cluster, "disk", "title\n/dev/a 9 9 0 100% /");
        })
    };
    let ssh = "two: ssh two 'sudo sh -c ";
    let dead = silent("");
    assert!(dead[0].starts_with(&format!("Problem Disk {ssh}")), "{dead:?}");
    assert!(
        dead[1].starts_with(&format!("Problem Agent {ssh}")) && dead[1].contains("agent start")
    );
    assert!(silent("7")[1].contains("kill -9 7"));
}

#[test]
fn status_is_not_ok_while_a_finding_about_the_agent_replaces_its_problem() {
    let mut cluster = healthy_cluster();
    cluster.machines[1].agent = None;
    let failed = Problem::new(Reason::MemberFailed, [Subject::member("two")], "", "");
    cluster.status.as_mut().unwrap().set_problems(vec![failed]);

    let Diagnosis { checks, findings } = diagnose(&cluster);
    assert!(findings.iter().all(|finding| finding.check != Check::Status), "{findings:?}");
    assert_eq!(checks[&Check::Status], Verdict::Problem);
}

#[test]
fn firewall_is_blamed_only_where_a_link_is_missing() {
    let wall = |cluster: &mut ClusterEvidence| set_section(cluster, "iptables", "-P INPUT DROP");
    assert_eq!(findings_after(wall), [""; 0]);
    let cut_off = findings_after(|cluster| {
        wall(cluster);
        cluster.machines[1].target.member.as_mut().unwrap().status = raptor_model::Status::Failed;
        let failed = Problem::new(Reason::MemberFailed, [Subject::member("two")], "", "");
        cluster.status.as_mut().unwrap().set_problems(vec![failed]);
    });
    assert!(
        cut_off[0].starts_with("Problem Firewall two: ssh") && cut_off[0].contains("--dport 4863")
    );
    assert_eq!(cut_off[1..], ["Problem Udp two: ", "NotChecked Nat two: ", "NotChecked Mtu two: "]);
}

#[test]
fn problem_of_an_agent_is_listed_once_and_with_the_command_that_mends_it() {
    let told = |reason, subjects: &[Subject], section: &str, text: &str| {
        findings_after(|cluster| {
            set_section(cluster, section, text);
            let problem = Problem::new(reason, subjects.to_vec(), "any words", "mend it");
            cluster.status.as_mut().unwrap().set_problems(vec![problem]);
        })
    };
    let both = ["one", "two"].map(Subject::member);

    let restart = "Docker two: raptor exec two 'service docker stop; service docker start'";
    for reason in [Reason::EngineUnreachable, Reason::ModuleLacksEngine] {
        assert_eq!(told(reason, &both[1..], "docker", "failed: "), [format!("Problem {restart}")]);
    }
    let findings = told(Reason::ModuleLacksEngine, &both, "docker", "failed: ");
    assert_eq!(findings.len(), 2, "one is unexplained");

    let blocked = |member: &str, interface: &str| {
        let subjects = [Subject::member(member), Subject::new(SubjectKind::Interface, interface)];
        told(Reason::FirewallBlocksMesh, &subjects, "ufw", "Status: active")
    };
    let allow = "Problem Firewall two: raptor exec two 'ufw allow in on raptor0'";
    assert_eq!(blocked("two", "raptor0"), [allow]);
    assert_eq!(blocked("one", "eth0"), ["Problem Firewall : "], "only two has ufw");
    assert_eq!(blocked("two", "$(reboot)"), ["Problem Firewall : "]);
}

#[test]
fn problem_concerns_a_machine_by_its_subjects_and_not_by_its_words() {
    let about = |member: &str, message: &str| {
        findings_after(|cluster| {
            cluster.only = Some("two".to_owned());
            let problem = Problem::new(Reason::DiskFull, [Subject::member(member)], message, "");
            cluster.status.as_mut().unwrap().set_problems(vec![problem]);
        })
    };
    assert!(about("two", "no space")[0].starts_with("Problem Disk two: raptor exec two"));
    assert_eq!(about("one", "the disk of two is full"), [""; 0]);
}

#[test]
fn status_of_a_worker_offers_no_command_and_blames_no_other_member() {
    let advice = |member: &str| {
        let subjects = [Subject::member(member)];
        Problem::with_command(Reason::ClockSkewed, subjects, "it is late", "destroy one", "helps")
    };
    let mut cluster = healthy_cluster();
    let worker = &mut cluster.machines[1];
    worker.target.member.as_mut().unwrap().role = Role::Worker;
    worker.agent.as_mut().unwrap().set_problems(vec![advice("one"), advice("two")]);

    let findings = diagnose(&cluster).findings;
    let [finding] = &findings[..] else { panic!("{findings:?}") };
    assert_eq!(finding.command, None);
    assert!(finding.problem.remedy.to_string().starts_with(WORKER_MARK), "{finding:?}");
}

#[test]
fn missing_link_is_put_down_to_nat_only_if_both_ends_have_it() {
    let missing = |nat: [&str; 2]| {
        findings_after(|cluster| {
            for (number, nat) in nat.into_iter().enumerate() {
                mesh(cluster, number).links.remove(0);
                mesh(cluster, number).nat = Some(nat.to_owned());
            }
            cluster.only = Some("one".to_owned());
        })
    };
    assert_eq!(missing(["none", "easy"]), ["Warning Udp one: "]);
    let mapping = "Warning Nat one: raptor config set mesh.port_mapping true";
    assert_eq!(missing(["symmetric", "easy"]), [mapping]);
}

#[test]
fn narrow_path_is_named_at_its_end_unless_the_device_knows_it() {
    let narrow = |mtu: usize, device: &str| {
        findings_after(|cluster| {
            for (number, link) in [(0, 0), (2, 1)] {
                mesh(cluster, number).links[link].mtu = mtu;
            }
            set_section(cluster, "devices", device);
        })
    };
    let set_mtu =
        |mtu| format!("Warning Mtu two: raptor exec two 'ip link set dev eth0 mtu {mtu}'");
    assert_eq!(narrow(1_420, "eth0 1500"), [""; 0]);
    assert_eq!(narrow(1_280, "eth0 1500"), [set_mtu(1_280)]);
    assert_eq!(narrow(1_280, "eth0 1280"), [""; 0]);
    assert_eq!(narrow(576, "eth0 1000"), [set_mtu(1_500)]);
}

#[test]
fn slow_response_is_no_wrong_clock_and_the_odd_one_is_blamed() {
    let offset = |first: u64, last: u64| {
        let mut machine = MachineEvidence::default();
        let text = "\n=== first_time\nA\n=== last_time\nB\n=== end";
        let text = text.replace('A', &first.to_string()).replace('B', &last.to_string());
        machine.parse_survey(&text, at(100), at(140));
        machine.clock_s.unwrap()
    };
    assert_eq!([offset(115, 130), offset(400, 440), offset(40, 80)], [0, 300, -60]);
    let one = findings_after(|cluster| {
        cluster.machines[1].clock_s = Some(-300);
        set_section(cluster, "systemd", "yes");
    });
    assert_eq!(one, ["Problem Clock two: raptor exec two 'timedatectl set-ntp true'"]);
    let all = findings_after(|cluster| {
        for machine in &mut cluster.machines {
            machine.clock_s = Some(300);
        }
    });
    assert_eq!(all, ["Warning Clock : "]);
}

#[test]
fn faults_of_one_machine_have_their_commands() {
    for (section, text, expected) in [
        ("mesh_name", "no", "Problem Names two: raptor exec two 'sed"),
        ("host_name", "no", "Warning Names two: raptor exec two 'echo"),
        ("host_name", "unknown", "NotChecked Names two: "),
        ("docker", "failed: ", "Warning Docker two: raptor exec two 'service docker"),
        ("host_keys", "ssh-ed25519 one", "Warning HostKeys one: raptor exec one 'rm /etc/ssh"),
    ] {
        let found = findings_after(|cluster| set_section(cluster, section, text));
        assert!(found[0].starts_with(expected), "{found:?}");
    }
    let older = findings_after(|cluster| {
        cluster.machines[1].agent.as_mut().unwrap().build = "0.0.1".to_owned();
    });
    assert_eq!(older, ["Warning Version two: raptor upgrade"]);

    let after_failed_login = |cause| {
        let error = HostError { machine: "two".to_owned(), step: "connecting".to_owned(), cause };
        findings_after(|cluster| cluster.machines[1].login = Some(Err(error.into())))
    };
    let changed = after_failed_login(SshCause::HostKeyNotRecorded);
    assert_eq!(changed, ["Warning Ssh two: raptor doctor two --record-host-keys"]);
    let refused = after_failed_login(SshCause::Refused { detail: String::new() });
    assert!(refused[0].contains("ssh start"));
}

#[test]
fn backup_ages_by_its_schedule_and_a_new_recovery_key_must_be_saved_again() {
    let late = findings_after(|cluster| cluster.now = at(NOW_S + 7 * 86_400));
    assert_eq!(late, ["Warning Backup : raptor backup ~/raptor-backups"]);
    let hourly = json!({"every_ms": 3_600_000, "targets": {"nas": {"url": "/a"}}});
    let hourly = serde_json::from_value(hourly).unwrap();
    assert_eq!(
        findings_after(|cluster| cluster.config.as_mut().unwrap().backup = hourly),
        ["Warning Backup : raptor backup"]
    );
    let replaced = findings_after(|cluster| {
        cluster.document.as_mut().unwrap().raw_mut()["recovery"] = json!({"age2": {}});
    });
    assert_eq!(replaced, ["Warning RecoveryKey : raptor secret recovery --saved"]);
    assert_eq!(
        findings_after(|cluster| cluster.document = Some(json!({"throwaway": true}).into())),
        [""; 0]
    );
}

#[test]
fn firewall_is_not_ok_if_published_ports_are_unreachable_or_untried() {
    let unreachable = findings_after(|cluster| {
        cluster.machines[1].ports = PortCheck::Unreachable(vec!["10.0.0.1:80".parse().unwrap()]);
    });
    assert_eq!(unreachable, ["Warning Firewall two: "]);

    let untried = findings_after(|cluster| {
        cluster.machines[1].ports = PortCheck::NotTried;
        set_section(cluster, "iptables", "-A INPUT -p tcp -j REJECT");
    });
    assert_eq!(untried, ["Warning Firewall two: "]);
}

#[test]
fn unsupported_engine_is_not_ok() {
    let findings = findings_after(|cluster| {
        set_section(cluster, "engine", r#"{"SecurityOptions": ["name=userns"]}"#);
    });
    assert_eq!(findings, ["Warning Docker two: "]);
}

#[test]
fn podman_without_its_socket_or_a_client_is_not_ok() {
    for state in ["no_socket", "no_client"] {
        assert_eq!(
            findings_after(|cluster| set_section(cluster, "podman", state)),
            ["Warning Docker two: "]
        );
    }
}

#[test]
fn replaced_member_is_only_a_warning_as_in_status() {
    let findings = findings_after(|cluster| {
        cluster.machines[1].agent = None;
        cluster.machines[1].target.member.as_mut().unwrap().status = raptor_model::Status::Failed;
        set_section(cluster, "process", "");
        let replaced = Problem::new(Reason::MemberReplaced, [Subject::member("two")], "", "");
        cluster.status.as_mut().unwrap().set_problems(vec![replaced.into_warning()]);
    });
    assert_eq!(findings, ["Warning Status : "]);
}

#[test]
fn failed_login_at_an_old_address_names_the_new_address() {
    let findings = findings_after(|cluster| {
        let machine = &mut cluster.machines[1];
        machine.target.endpoint = Some("ann@10.0.0.77:23".parse().unwrap());
        machine.login = Some(Err("no route to the host".to_owned().into()));
    });
    assert_eq!(findings, ["Warning Ssh two: raptor slave ann@10.0.0.1:23"]);
}
