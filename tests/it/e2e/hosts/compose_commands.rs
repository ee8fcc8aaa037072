//! Tests the commands that Compose users know, run in the project directory.

use rustix::process::Signal;

use crate::e2e::hosts::services::Containers;
use crate::support::docker::{LABEL, image, run_name};
use crate::support::sandbox::CONVERGENCE_LIMIT;
use crate::support::wait::wait_until;

/// Returns a Compose file in which `web` can start only after a migration.
fn compose_file(app: &str) -> String {
    format!(
        "name: {app}
x-common: &common {{image: {}, labels: {{{LABEL}: {}}}, stop_grace_period: 1s}}
services:
  db:
    <<: *common
    command: perl /server.pl 8000
    environment: {{WORD: '${{WORD:-db}}', BIND: 0.0.0.0}}
    expose: [8000]
    networks: [second]
    volumes: ['./server.pl:/server.pl:ro']
  web:
    <<: *common
    command: sh -c 'cat /data/schema && exec sleep 1000'
    depends_on: [db]
    networks: [first, second]
    volumes: ['data:/data']
  job: {{<<: *common, command: 'true'}}
  tool:
    provider: {{type: process, options: {{command: sh -c 'echo $$WORD; cat'}}}}
    environment: [WORD=tool, RAPTOR_TEST_SANDBOX]
    profiles: [tools]
networks: {{first: , second: }}
volumes: {{data: }}
",
        image(),
        run_name()
    )
}

#[test]
#[ignore = "end to end: run by ./runtests.sh --all"]
fn first_migration_runs_before_its_service_and_the_usual_commands_work() {
    let app = Containers::new("commands");
    app.shop.write("compose.yaml", &compose_file(&app.name));
    app.shop.write("other.env", "WORD=other");
    let directory = app.shop.sandbox.path().join("shop");
    let raptor =
        |command: &str| app.shop.sandbox.raptor(command.split(' ')).current_dir(&directory);
    raptor("service config --services").success().stdout_is("db\njob\nweb\n");
    let config = raptor("service config -f compose.yaml --env-file other.env -o json").success();
    assert_eq!(config.stdout_json()["services"]["db"]["environment"]["WORD"], "other");

    let migrate = "perl -MIO::Socket::INET -e 'IO::Socket::INET->new(q(db:8000)) or die' \
                   && cat >/data/schema; echo $A; exit 7";
    let run = raptor("service run -e A=b web sh -c").arg(migrate).stdin("tables\n").run();
    run.status(7).stdout_is("b\n").stderr_contains("deploying what web needs");
    raptor("deploy").success();
    raptor("logs").success().stdout_contains("web.1  tables").stdout_contains("db listens");
    assert!(!raptor("logs web").success().stdout.contains("db listens"));
    let exec = raptor("service exec -T -u 1234 -w /data -e A=b web sh -c");
    exec.arg("echo $(id -u) $PWD $A").success().stdout_is("1234 /data b\n");
    raptor("cp other.env web:/data").success();
    raptor("cp -r web.1:/data saved").success();
    assert_eq!(std::fs::read_to_string(directory.join("saved/other.env")).unwrap(), "WORD=other");
    // Docker mounts this file, so `cp` must overwrite it in place.
    raptor("cp other.env web:/etc/hostname").success();
    let mounted = raptor("service exec -T web sh -c");
    let mounted = mounted.arg("grep -q ' /etc/hostname ' /proc/mounts && cat /etc/hostname");
    mounted.success().stdout_is("WORD=other");
    raptor("cp web:/data/none .").run().status(1).stderr_contains("/data/none");
    raptor("cp other.env web:/none/").run().status(1).stderr_contains("/none");
    let rejected = raptor("service exec job -- true").run().status(1);
    rejected.stderr_contains(&format!("`raptor service run {}/job", app.name));

    let mut run = raptor("service run web sh -c").arg("echo here; exec sleep 1000").start();
    assert_eq!(run.lines(1), ["here"]);
    assert_eq!(app.shop.service("web")["tasks"].as_array().unwrap().len(), 1);
    run.signal(Signal::INT);
    run.finish(CONVERGENCE_LIMIT).status(130);
    wait_until(CONVERGENCE_LIMIT, "the end of the one-off tasks", || {
        let left = app.list(&["ps", "--all", "--filter", "label=raptor.slot=0"]);
        if left.is_empty() { Ok(()) } else { Err(left.join(" ")) }
    });

    raptor("service run tool").stdin("input").success().stdout_is("tool\ninput");
    raptor("service run -u 1 tool").run().status(1).stderr_contains("is a process");
    let history = raptor("service history -o json").success().stdout_json();
    let states: Vec<_> = history.as_array().unwrap().iter().map(|row| &row["state"]).collect();
    assert_eq!(states, ["earlier", "previous", "running"]);
    raptor("service rm --volumes --yes").arg(&app.name).success();
}
